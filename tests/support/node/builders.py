"""Run configurations and peer options for the tests of a node's parts."""

from pathlib import Path
from typing import Any

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import RunConfig, load_run_config, toml_lines
from psyche_p2p.config.load import check_run_config
from psyche_p2p.node.options import PeerOptions, parse_listen
from tests.support.config.budget import convert_rounds_to_tokens
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
SMALL_MODEL = {"num_layers": 1, "hidden_size": 64, "intermediate_size": 256}
"""A tenth of nano's parameters."""


def make_config(**sections: dict[str, Any]) -> RunConfig:
    """Return the nano config with short waits; keyword arguments override keys by section."""
    values = load_run_config(NANO).model_dump()
    values["members"] |= {"waiting_for_members_extra_s": 0.5}
    values["rounds"] |= {"cooldown_s": 0.5, "max_round_train_s": 120.0, "epoch_s": 3600.0}
    for name, section in sections.items():
        values[name] |= section
    return check_run_config(convert_rounds_to_tokens(values), "a test's configuration")


def write_run_file(config: RunConfig, path: Path) -> Path:
    path.write_text("\n".join([*toml_lines(config), ""]))
    return path


def options_of(home: Path, **changes: Any) -> PeerOptions:
    values: dict[str, Any] = {
        "home": home,
        "tier": Tier(2),
        "listen": parse_listen("127.0.0.1"),
        "device": "cpu",
        "threads": 1,
        "micro_batch": 4,
        "assume_yes": True,
    }
    return PeerOptions(**values | changes)
