"""A run of every data provider trains a step and evaluates, through the trainer that peers use."""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from lab.trainer.commands import make_apply, make_train

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config
from psyche_p2p.config.load import check_run_config, with_changes
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.node.jobs.weights import Weights
from psyche_p2p.training.ipc.messages import Evaluate
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import open_replica_state, open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.data.web_server import WebServer
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

CONFIG = ROOT / "configs" / "nano.toml"
BITS = learning_rate_to_bits(2e-3)
LENGTH = 16
Make = Callable[[Path, str], dict[str, Any]]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Everything that the providers read."""
    folder = tmp_path_factory.mktemp("data")
    source = Path(__file__).read_bytes()
    (folder / "text.txt").write_bytes(source)
    prepare(
        Preparation(find_sources([folder / "text.txt"]).sources, "text", ByteEncoder()),
        folder / "tokens",
    )
    return folder


@pytest.fixture(scope="module")
def server(folder: Path) -> Iterator[WebServer]:
    server = WebServer(folder / "tokens")
    yield server
    server.close()


def builtin(_folder: Path, _address: str) -> dict[str, Any]:
    return {"provider": "builtin"}


def tokens(_folder: Path, _address: str) -> dict[str, Any]:
    return {"provider": "tokens", "files": ("tokens/shard-*.bin",)}


def http(_folder: Path, address: str) -> dict[str, Any]:
    return {"provider": "http", "mirrors": (address,)}


def parquet(folder: Path, _address: str) -> dict[str, Any]:
    pyarrow = pytest.importorskip("pyarrow")
    rows = np.random.default_rng(3).integers(0, 256, (64, LENGTH + 1)).tolist()
    labels = [[-100] * 5 + row[5:] for row in rows]
    table = pyarrow.table({"inputs": rows, "labels": labels})
    pytest.importorskip("pyarrow.parquet").write_table(table, folder / "rows.parquet")
    return {"provider": "parquet", "files": ("rows.parquet",)}


def mixture(folder: Path, address: str) -> dict[str, Any]:
    parts = [make(folder, address) for make in (builtin, tokens, http, parquet)]
    named = tuple(
        {"name": part["provider"], "weight": weight, **part} for weight, part in enumerate(parts, 1)
    )
    return {"provider": "mixture", "parts": named}


def run_config(data: dict[str, Any]) -> RunConfig:
    values = load_run_config(CONFIG).model_dump()
    values["data"] = {**values["data"], "sequence_length": LENGTH, "heldout_fraction": 0.1, **data}
    return check_run_config(values, "test")


@pytest.mark.slow
@pytest.mark.parametrize("make", [builtin, tokens, http, parquet, mixture])
def test_a_run_of_every_provider_trains_a_step(
    folder: Path, server: WebServer, tmp_path: Path, make: Make
) -> None:
    config = run_config(make(folder, server.address))
    events: list[object] = []
    setup = make_setup(tmp_path, config, tier=2, micro_batch=4, data_dir=folder)
    setup = replace(setup, download_dir=str(tmp_path / "data"), allowed_hosts=(server.host,))
    trainer = Trainer(open_training_state(setup), events.append)
    manifest = trainer.ready(0.0).data_manifest
    pinned = config.data.model_copy(update={"manifest": manifest.hex()})
    config = config.model_copy(update={"data": pinned})
    setup = replace(setup, config=canonical_bytes(config).decode())
    trainer = Trainer(open_training_state(setup), events.append)
    assert trainer.ready(0.0).data_manifest == manifest
    command = make_train(0, 0, 10, BITS)
    trained = trainer.train(command)
    assert 4 < trained.loss < 7
    assert trained.tokens == 10 * LENGTH
    trainer.apply(make_apply(0, (trained.commitment.blob_hash,), BITS))
    assert all(4 < loss < 7 for loss in trainer.evaluate(Evaluate(8)).losses)


def test_data_with_another_manifest_is_refused(folder: Path, tmp_path: Path) -> None:
    pinned = {"provider": "tokens", "files": ("tokens/*.bin",), "manifest": "ab" * 32}
    setup = make_setup(tmp_path, run_config(pinned), tier=2, data_dir=folder)
    with pytest.raises(DataError, match="the data's manifest is"):
        open_training_state(setup)


def test_trainer_that_only_applies_needs_no_data(folder: Path, tmp_path: Path) -> None:
    """A witness has no data, and applies rounds to recompute an epoch's weights."""
    config = run_config(tokens(folder, ""))
    setup = make_setup(tmp_path, config, tier=2, micro_batch=4)
    with pytest.raises(DataError, match="give their directory with --data-dir"):
        open_training_state(setup)
    trainer = Replicator(open_replica_state(setup))
    applied = trainer.apply(make_apply(0, (), BITS))
    assert applied.roots == trainer.ready(0.0).roots


@pytest.mark.slow
@pytest.mark.parametrize("is_mixture", [False, True])
def test_trainer_does_not_wait_for_the_samples_that_it_expected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_mixture: bool
) -> None:
    # The first step counts tokens in thousands of samples, which lie in all of these few chunks.
    monkeypatch.setattr("psyche_p2p.training.state._COUNTED_TOKENS", LENGTH)
    (tmp_path / "text.txt").write_bytes(b"So many chunks. " * 400_000)
    plan = Preparation(find_sources([tmp_path / "text.txt"]).sources, "text", ByteEncoder())
    prepare(plan, tmp_path / "tokens")
    with closing(WebServer(tmp_path / "tokens")) as server:
        data = http(tmp_path, server.address)
        if is_mixture:
            parts = tuple({"name": name, "weight": 3, **data} for name in ("one", "other"))
            data = {"provider": "mixture", "parts": parts}
        setup = make_setup(tmp_path, run_config(data), tier=2, micro_batch=4)
        setup = replace(setup, download_dir=str(tmp_path / "data"), allowed_hosts=(server.host,))
        trainer = Trainer(open_training_state(setup), lambda _: None)
        trainer.train(replace(make_train(0, 100, 104, BITS), upcoming=BatchInterval(104, 112)))
        for thread in threading.enumerate():
            if thread.name == "prefetch":
                thread.join(60)
        server.asked.clear()
        trainer.train(make_train(0, 108, 112, BITS))
        assert not server.asked
        trainer.train(make_train(0, 112, 116, BITS))
        assert server.asked, "other samples are still missing"


@pytest.mark.slow
@pytest.mark.parametrize("files", [[], [f"generation_config.json 2 {'0' * 64}"]])
def test_joiner_computes_the_initial_weights_also_if_the_run_has_a_tokenizer(
    tmp_path: Path, files: list[str]
) -> None:
    config = with_changes(run_config({}), {"model.pretrained.files": files})
    state = open_training_state(make_setup(tmp_path, config, tier=0, micro_batch=4))
    ready = Trainer(state, lambda _: None).ready(0.0)
    history = Mock(start_round=0, agreed_roots={0: ready.roots})
    assert Weights(Mock(ready=ready), history, Mock()).keep_initial()
