"""The options of the `verify` command that summaries and model cards print."""

from pathlib import Path
from typing import Any

from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.observe.verify_command import VerifyFiles, format_verify_command

_NANO = load_run_config(Path("nano"))
_START = "psyche-peer verify MODEL --archive ARCHIVE"
_FILES = VerifyFiles(
    data_dirs={"aa": Path("my data")},
    base=Path("base"),
    reward=Path("reward.py"),
    allowed_hosts=("cdn.example.org",),
)


def change(section: Any, key: str, value: object) -> Any:
    """Set a dotted key without validation, which would ask for a whole model and dataset."""
    name, _, rest = key.partition(".")
    if rest:
        value = change(getattr(section, name), rest, value)
    return section.model_copy(update={name: value})


def make_run(changes: dict[str, object]) -> RunConfig:
    config = _NANO
    for key, value in changes.items():
        config = change(config, key, value)
    return config


def test_run_from_a_seed_and_builtin_data_needs_only_the_archive() -> None:
    assert format_verify_command([_NANO], VerifyFiles(allowed_hosts=("a.org",))) == _START


def test_local_inputs_are_paths_or_placeholders() -> None:
    changes = {"data.provider": "tokens", "data.manifest": "aa", "objective.reward_hash": "bb"}
    config = make_run({"model.lora.rank": 8, **changes})
    published = "--base BASE_MODEL --data-dir DATA --reward REWARD_FILE"
    assert format_verify_command([config], VerifyFiles()) == f"{_START} {published}"
    local = "--base base --data-dir 'my data' --reward reward.py"
    assert format_verify_command([config, config], _FILES) == f"{_START} {local}"


def test_base_on_the_hub_is_named_in_place_of_a_local_copy() -> None:
    config = make_run({"model.pretrained.name": "owner/model"})
    assert format_verify_command([config], _FILES) == f"{_START} --base owner/model"


def test_every_host_of_the_data_is_allowed() -> None:
    on_hub = make_run({"data.provider": "http", "data.hub.dataset": "owner/data"})
    assert format_verify_command([on_hub], VerifyFiles()) == f"{_START} --allow-host huggingface.co"
    mirrors = ("https://a.org/tokens/", "http://b.org:8000/")
    mirrored = make_run({"data.provider": "http", "data.mirrors": mirrors})
    hosts = "--allow-host a.org --allow-host b.org:8000 --allow-host cdn.example.org"
    assert format_verify_command([mirrored], _FILES).endswith(hosts)
