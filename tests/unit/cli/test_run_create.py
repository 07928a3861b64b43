"""`psyche-peer run create FILE`: the run is reproducible on another machine."""

import json
import re
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner, Result

from psyche_p2p.cli.run.group import run
from psyche_p2p.cli.start import start
from psyche_p2p.common.errors import ModelError, StorageError
from psyche_p2p.config import load_run_config
from psyche_p2p.crypto.identity import load_key
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.node.founding import found_run
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.consent import describe_footprint
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.node.storage.home import Home
from tests.support.paths import ROOT

NANO = str(ROOT / "configs" / "nano.toml")
SMALL = ("--set", "model.num_layers=1", "--sequence-length", "8")
"""Creating a run measures its model, which takes seconds at nano's size."""


def create(*arguments: str) -> Result:
    return CliRunner().invoke(run, ["create", NANO, *arguments])


@pytest.mark.slow
def test_run_file_pins_the_data_and_checkpoint_holds_the_initial_weights(tmp_path: Path) -> None:
    result = create("--out", str(tmp_path / "run"), "--json", "--sequence-length", "8")
    assert result.exit_code == 0, result.output
    values = json.loads(result.stdout)
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.is_template
    assert config.data.manifest == values["data_manifest"]
    checkpoint = open_checkpoint(tmp_path / "run" / "checkpoint")
    assert checkpoint.manifest is not None
    assert checkpoint.manifest.param_root.hex() == values["param_root"]
    assert values["update_bytes"] == pytest.approx(1_115_000 * 4.15 / 8, rel=0.001)
    assert (values["prediction"]["speeds"], values["prediction"]["link_mbit"]) == ([1, 1], 100)


@pytest.mark.slow
def test_create_reports_the_traffic_and_the_disk_requirement(tmp_path: Path) -> None:
    """1.1 million parameters at 2.15 bits, to two other machines."""
    named = ("--machines", "2", "--predict-for", "4:1:1", "--link-mbit", "0.01")
    output = create("--out", str(tmp_path / "run"), *named).stdout
    assert "training begins once 2 machines have joined\n" in output
    assert "with 3 machines of speeds 4:1:1 at 0.01 Mbit/s" in output
    assert "each machine sends and receives 0.6 MB per round (2-bit updates)" in output
    config = load_run_config(tmp_path / "run" / "run.toml")
    joiner = PeerOptions()
    prompt = "\n".join(describe_footprint(config, joiner, compute_footprint(config, joiner)))
    (download,) = re.findall("download: (.*)", prompt)
    (disk,) = re.findall("disk: +(.*) in ", prompt)
    assert f"a machine that joins downloads {download}\n" in output
    assert f"each trainer needs {disk}\n" in output


def test_existing_directory_is_left_untouched(tmp_path: Path) -> None:
    result = create("--out", str(tmp_path))
    assert isinstance(result.exception, StorageError)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_deciding_owner_is_told_the_price(tmp_path: Path) -> None:
    options = (*SMALL, "--owner-decides")
    assert (
        "they wait while that machine is offline"
        in create("--out", str(tmp_path / "run"), *options).output
    )
    assert load_run_config(tmp_path / "run" / "run.toml").committee.owner_decides


def test_model_too_large_to_transfer_is_refused(tmp_path: Path) -> None:
    path, text = tmp_path / "large.toml", Path(NANO).read_text()
    for small, large in (("128", "8192"), ("512", "32768"), ("num_layers = 4", "num_layers = 8")):
        text = text.replace(small, large)
    path.write_text(text)
    result = CliRunner().invoke(run, ["create", str(path), "--out", str(tmp_path / "run")])
    assert isinstance(result.exception, ModelError)
    output = "this model has 8.59 billion parameters, a run can train 8.57 billion at most; choose"
    assert str(result.exception).startswith(output)
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("options", "trainers"), [((), 1), (("--machines", "3"), 3)])
def test_run_has_an_owner_and_waits_for_its_machines(
    tmp_path: Path, options: tuple[str, ...], trainers: int
) -> None:
    assert create("--out", str(tmp_path / "run"), *SMALL, *options).exit_code == 0
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.members.init_min_members == trainers
    founded = found_run(config, None, Home(tmp_path), Random(0), 0)
    assert load_key(tmp_path / "owner.key").peer_id == founded.run.owner
    assert not list((tmp_path / "run").glob("*.key")), "the directory can be copied"


@pytest.mark.slow
def test_budget_and_overrides_apply_to_a_run_file(tmp_path: Path) -> None:
    options = ["--tokens", "312", "--learning-rate", "0.003", "--set", "run.seed=7"]
    assert create("--out", str(tmp_path / "run"), *SMALL, *options).exit_code == 0
    config = load_run_config(tmp_path / "run" / "run.toml")
    assert config.run.total_tokens == 3 * config.round_tokens
    assert (config.schedule.learning_rate, config.run.seed) == (0.003, 7)
    assert 0 < config.schedule.warmup_tokens < config.round_tokens


@pytest.mark.slow
def test_another_optimizer_brings_its_own_learning_rate(tmp_path: Path) -> None:
    options = ("--set", "optimizer.name=adamw")
    assert create("--out", str(tmp_path / "run"), *SMALL, *options).exit_code == 0
    assert load_run_config(tmp_path / "run" / "run.toml").schedule.learning_rate == 3e-3


@pytest.mark.slow
def test_blob_limit_leaves_room_for_an_update(tmp_path: Path) -> None:
    path = tmp_path / "tight.toml"
    path.write_text(f"{Path(NANO).read_text()}[network]\nmax_blob_bytes = 65536\n")
    options = [str(path), "--out", str(tmp_path / "run"), "--json", *SMALL]
    made = json.loads(CliRunner().invoke(run, ["create", *options]).stdout)
    limit_bytes = load_run_config(Path(made["run_file"])).network.max_blob_bytes
    assert limit_bytes > made["update_bytes"] > 65536


@pytest.mark.slow
def test_run_file_explains_its_keys_and_omits_defaults(tmp_path: Path) -> None:
    assert create("--out", str(tmp_path / "run"), *SMALL).exit_code == 0
    text = (tmp_path / "run" / "run.toml").read_text()
    assert "# The number of tokens per training sample.\nsequence_length = 8\n" in text
    assert "\nprotocol_version = " in text
    assert "adam_beta1" not in text
    assert "[network]" not in text


def test_start_names_the_remedy_for_a_directory_without_a_run(tmp_path: Path) -> None:
    result = CliRunner().invoke(start, [str(tmp_path), "--home", str(tmp_path / "home")])
    assert "it has no run.toml; make one with `psyche-peer run create`" in str(result.exception)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("budget", [("--tokens", "100"), ("--epochs", "0.0001")])
def test_too_small_budget_fails_before_the_benchmark(
    budget: tuple[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("psyche_p2p.runs.creation.create.measure_model")
    result = create("--out", str(tmp_path / "run"), *budget)
    assert "the budget is too small for one round" in str(result.exception)
