"""Downloading a pinned model from a hub, or from peers of which one is Byzantine."""

import logging
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import LoRAConfig
from psyche_p2p.config.load import check_run_config
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.serving import PIECE_BYTES, PinnedFileServer
from psyche_p2p.model.checkpoint.base_model import describe_base, find_tokenizer, open_pinned
from psyche_p2p.model.checkpoint.peft import ADAPTER_CONFIG
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.training.ipc.messages import Download
from psyche_p2p.training.lora_base import open_frozen_base
from psyche_p2p.training.pinned_files import (
    complete_model,
    download_model,
    fetch_model,
    write_file_index,
)
from tests.support.data.web_server import Request, WebServer
from tests.support.model.configs import tiny_config
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.training.teams import make_setup

NAME = "model.safetensors"
DATA = bytes(range(1, 251)) * (PIECE_BYTES // 100)
"""Two pieces and a half."""
LINE = f"{NAME} {len(DATA)} {hash_bytes(DATA).hex()}"


@pytest.fixture
def model() -> PinnedModel:
    return PinnedModel("base", "", "", (LINE,))


class Peers:
    """A server for numbered peers: peer 1 has the file; peer 0 may serve a corrupt copy once."""

    def __init__(self, folder: Path) -> None:
        (folder / NAME).write_bytes(DATA)
        self._server = PinnedFileServer(folder, [LINE])
        self.serves_corrupt = False
        self.given: list[int] = []
        """The offsets of the pieces served."""
        self.web = WebServer(folder, self._respond)

    def _respond(self, request: Request) -> None:
        number, name = request.name.split("/")
        assert request.span is not None
        start, stop = request.span
        data = self._server.read(name, start)
        assert len(data) == stop - start
        if number != ("0" if self.serves_corrupt else "1"):
            request.answer(b"", 404)
            return
        if stop < len(DATA) or start % PIECE_BYTES == 0:
            self.given.append(start)
            self.serves_corrupt &= stop < len(DATA)
        data = data if number == "1" else bytes(len(data))
        request.answer(data, Content_Range=f"bytes {start}-{stop - 1}/*")


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[Peers]:
    (tmp_path / "1").mkdir()
    peers = Peers(tmp_path / "1")
    yield peers
    peers.web.close()


def fetch(folder: Path, model: PinnedModel, peers: Peers) -> None:
    """Fetch the model without pauses, failing after three retries."""
    pauses: list[float] = []

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        assert len(pauses) < 4

    fetch_model(folder, model, peers.web.address, pause)


def test_corrupt_file_is_fetched_again_from_another_peer(
    tmp_path: Path, model: PinnedModel, peers: Peers
) -> None:
    peers.serves_corrupt = True
    fetch(tmp_path / "base", model, peers)
    assert peers.given == 2 * [0, PIECE_BYTES, 2 * PIECE_BYTES]
    assert [path.read_bytes() for path in (tmp_path / "base").iterdir()] == [DATA]


def test_only_a_long_wait_for_peers_causes_a_warning(
    tmp_path: Path, model: PinnedModel, hub: WebServer, caplog: pytest.LogCaptureFixture
) -> None:
    quiet_s: list[float] = []

    def pause(seconds: float) -> None:
        if "no peer serves the base model" in caplog.text:
            raise InterruptedError
        quiet_s.append(seconds)
        assert sum(quiet_s) < 60

    with pytest.raises(InterruptedError):
        fetch_model(tmp_path / "base", model, hub.address, pause)
    assert sum(quiet_s) >= 30


def test_partial_download_is_resumed(tmp_path: Path, model: PinnedModel, peers: Peers) -> None:
    (tmp_path / "base").mkdir()
    (tmp_path / "base" / f"{NAME}.partial").write_bytes(DATA[:PIECE_BYTES])
    for _ in range(2):
        fetch(tmp_path / "base", model, peers)
    assert peers.given == [PIECE_BYTES, 2 * PIECE_BYTES], "a complete file is not requested again"
    assert (tmp_path / "base" / NAME).read_bytes() == DATA


@pytest.mark.slow
def test_model_in_several_files_opens_after_download(tmp_path: Path) -> None:
    config = tiny_config()
    options = WriteOptions(max_file_bytes=16 << 10, plain=True)
    write_checkpoint(tmp_path / "1", config, initial_state(config, seed=0), options=options)
    given = open_checkpoint(tmp_path / "1")
    lora = LoRAConfig(rank=1, files=describe_base(given))
    model = PinnedModel.of_base(config.model_copy(update={"lora": lora}))
    web = WebServer(tmp_path)
    try:
        fetch_model(tmp_path / "base", model, web.address)
    finally:
        web.close()
    assert len(lora.files) > 2
    write_file_index(tmp_path / "base", model)
    assert open_pinned(model, tmp_path / "base").tensors.keys() == given.tensors.keys()


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[WebServer]:
    (tmp_path / "hub").mkdir()
    server = WebServer(tmp_path / "hub")
    yield server
    server.close()


def test_hub_is_asked_for_pinned_files_only(
    tmp_path: Path, model: PinnedModel, hub: WebServer
) -> None:
    for name in (NAME, "model-extra.safetensors", "modeling.py"):
        (tmp_path / "hub" / name).write_bytes(DATA)
    download_model(tmp_path / "base", model, hub.address, [hub.host])
    assert hub.asked == [NAME]
    assert [path.read_bytes() for path in (tmp_path / "base").iterdir()] == [DATA]


@pytest.mark.parametrize(
    ("content", "reason"),
    [(DATA * 2, "its file has 5242500 bytes"), (DATA[::-1], "does not have the hash")],
    ids=["larger", "other"],
)
def test_hub_file_that_is_not_the_pinned_one_is_not_kept(
    tmp_path: Path, model: PinnedModel, hub: WebServer, content: bytes, reason: str
) -> None:
    (tmp_path / "hub" / NAME).write_bytes(content)
    with pytest.raises(ModelError, match=reason):
        download_model(tmp_path / "base", model, hub.address, [hub.host])
    assert not any(path.stat().st_size for path in (tmp_path / "base").iterdir())


def test_download_from_peers_in_place_of_the_hub_asks_for_nothing(
    tmp_path: Path, model: PinnedModel, hub: WebServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    download = Download(tmp_path / "base", hub.address, peers="http://127.0.0.1:1/")
    with (
        patch("psyche_p2p.training.pinned_files.fetch_model") as fetch,
        patch("psyche_p2p.training.pinned_files.write_file_index"),
    ):
        complete_model(model, download, [hub.host])
    fetch.assert_called_once()
    record = caplog.records[-1]
    assert record.getMessage() == "downloading the base model from the run's peers"
    assert "hf download" not in str(vars(record)["fields"])


@pytest.mark.slow
def test_trainer_uses_the_model_name_neither_on_a_hub_nor_as_a_path(
    tmp_path: Path, hub: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the operator's --base and an accepted URL are sources of the base model."""
    values = make_pretrained_run(tmp_path, "llama", lora=4).model_dump()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.address)
    cpu = torch.device("cpu")
    for name in ("known", "stranger/huge"):
        values["model"]["pretrained"]["name"] = name
        config = check_run_config(values, "a hostile run")
        setup = replace(
            make_setup(tmp_path, config, tier=0), base_download=Download(tmp_path / "base")
        )
        with pytest.raises(ModelError, match="base model is not here"):
            open_frozen_base(config, setup, cpu)
    with pytest.raises(ModelError, match="hf download stranger/huge"):
        open_frozen_base(config, replace(setup, base="stranger/huge"), cpu)
    setup = replace(setup, base_download=Download(tmp_path / "base", f"{hub.address}known/"))
    with pytest.raises(ModelError, match="not a public address"):
        open_frozen_base(config, setup, cpu)
    assert hub.asked == []
    (tmp_path / "known").rename(tmp_path / "hub" / "known")
    base = open_frozen_base(config, replace(setup, allowed_hosts=(hub.host,)), cpu)
    assert base.checkpoint.folder == tmp_path / "base"


def test_adapter_checkpoint_uses_the_downloaded_base_and_no_hub(
    tmp_path: Path, hub: WebServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", hub.address)
    checkpoint, base = tmp_path / "checkpoints" / "round-1", tmp_path / "base"
    checkpoint.mkdir(parents=True)
    (checkpoint / ADAPTER_CONFIG).write_text('{"base_model_name_or_path": "stranger/huge"}')
    with pytest.raises(ModelError, match="hf download stranger/huge"):
        find_tokenizer(checkpoint)
    assert hub.asked == []
    base.mkdir()
    for name in ("config.json", "tokenizer.json"):
        (base / name).write_text("{}")
    assert find_tokenizer(checkpoint) == base / "tokenizer.json"
