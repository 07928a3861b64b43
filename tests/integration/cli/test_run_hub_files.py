"""`run create` pins as many of a Hub dataset's token files as its budget needs."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.node.storage.home import Home
from psyche_p2p.runs.creation.origins import _FromFile
from tests.support.cli import shell
from tests.support.data.fineweb_hub import VALIDATION, FineWebHub, name_file, write_tokens

FILE_TOKENS = 100 * 8
_SMALL = (
    *("--sequence-length", 8, "--batch-size", 8, "--machines", 1),
    *("--set", "model.num_layers=1", "--set", "model.hidden_size=24"),
    *("--set", "model.intermediate_size=256"),
)


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FineWebHub]:
    with closing(FineWebHub(tmp_path / "hub")) as served:
        for number in range(21):
            write_tokens(served.folder / name_file(number), np.arange(FILE_TOKENS + 1))
        monkeypatch.setenv("HF_ENDPOINT", served.site.address)
        with patch.object(_FromFile, "find_tokenizer", return_value={}):  # which is a download
            yield served


def create(hub: FineWebHub, source: object, name: str, *budget: object) -> RunConfig:
    out = hub.folder.with_name(name)
    options = ("--out", out, "--allow-host", hub.cdn.host, *_SMALL, *budget)
    assert shell.run("run", "create", source, *options) == ExitCode.OK
    config = load_run_config(out / "run.toml")
    load_samples(config)  # which checks the pinned manifest
    return config


def test_pins_follow_the_budget_also_in_a_copy_of_a_run(
    hub: FineWebHub, capsys: pytest.CaptureFixture[str]
) -> None:
    short = create(hub, "fineweb-124m", "short", "--tokens", 4 * FILE_TOKENS)
    names = [pin.split()[0] for pin in short.data.hub.files]
    assert names == [*map(name_file, range(1, 6)), VALIDATION]
    assert short.data.size_bytes == sum((hub.folder / name).stat().st_size for name in names)
    assert "has pinned" not in capsys.readouterr().err

    copied = hub.folder.with_name("short") / "run.toml"
    long = create(hub, copied, "long", "--tokens", 50 * FILE_TOKENS)
    assert len(long.data.hub.files) == 21
    assert "2.50 times the 16k tokens that the run has pinned" in capsys.readouterr().err


def test_presets_state_is_in_float16_unless_it_begins_from_a_model(hub: FineWebHub) -> None:
    budget = ("--tokens", 4 * FILE_TOKENS)
    seeded = create(hub, "fineweb-124m", "seeded", *budget)
    initial = open_checkpoint(hub.folder.with_name("seeded") / "checkpoint")
    assert initial.dtype == "float16"
    assert initial.compute_roots(seeded) == initial_roots(seeded)
    tuned = create(hub, "fineweb-124m", "tuned", *budget, "--from", initial.folder)
    assert tuned.optimizer.state_dtype == "float32"


def test_a_budget_in_minutes_pins_files_for_its_tokens(hub: FineWebHub) -> None:
    for number in range(1, 21):
        write_tokens(hub.folder / name_file(number), np.zeros(1_000_000))
    config = create(hub, "fineweb-124m", "timed", "--minutes", 3)
    assert config.run.total_tokens < (config.data.epoch_tokens or 0)
    assert len(config.data.hub.files) < 21


def test_an_epoch_is_a_pass_over_all_files(hub: FineWebHub) -> None:
    config = create(hub, "fineweb-124m", "half", "--epochs", 0.5)
    assert len(config.data.hub.files) == 21
    assert config.run.total_tokens == 10 * FILE_TOKENS


def test_eval_reads_the_validation_file_that_the_peer_has_downloaded(hub: FineWebHub) -> None:
    config = create(hub, "fineweb-124m", "run", "--tokens", 4 * FILE_TOKENS)
    home = hub.folder.with_name("home")
    downloaded = Home(home).run_folder(run_id(config)).data
    downloaded.mkdir()
    shutil.copy(hub.folder / VALIDATION, downloaded)
    hub.downloads.clear()
    options = ("--home", home, "--samples", 2, "--allow-host", hub.cdn.host)
    assert shell.run("eval", hub.folder.with_name("run"), *options) == ExitCode.OK
    assert hub.downloads == []
