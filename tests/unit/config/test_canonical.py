"""The run id depends on every value of a configuration, and never on its TOML spelling."""

from enum import Enum
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import (
    DataPartConfig,
    RunConfig,
    canonical_bytes,
    decode_run_config,
    load_run_config,
    parse_run_config,
    run_id,
    toml_lines,
)
from psyche_p2p.config.load import known_keys
from psyche_p2p.config.schema import CarriedCredit, ConfigSection, ReasoningEffortConfig
from psyche_p2p.crypto.identity import Identity
from tests.support.paths import ROOT

CONFIGS = ROOT / "configs"
NANO = (CONFIGS / "nano.toml").read_text()


def nano_id(text: str) -> bytes:
    return run_id(parse_run_config(text.encode(), "test.toml"))


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("*.toml")), ids=lambda path: path.stem)
def test_every_shipped_configuration_round_trips(path: Path) -> None:
    config = load_run_config(path)
    assert decode_run_config(canonical_bytes(config), "peer") == config


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("learning_rate = 1.2e-2", "learning_rate = 0.012"),
        ("learning_rate = 1.2e-2", "learning_rate = 0.12e-1   # a comment"),
        ("epoch_s = 600.0", "epoch_s = 600"),
        ("hidden_size = 128", "hidden_size = 0x80"),
        ("total_tokens = 460_800", "total_tokens = 460800"),
        ('name = "nano"', "name = 'nano'"),
        ('name = "nano"', 'name = "n\\u0061no"'),
        ("warmup_tokens = 15_360", "warmup_tokens = 15_360\nfinal_ratio = 0.1"),
        ("[optimizer]", "[optimizer]\nmax_grad_norm = 1\nweight_decay = -0.0"),
        ("[schedule]", "resume = { round = 0 }"),
    ],
)
def test_spelling_does_not_matter(old: str, new: str) -> None:
    assert old in NANO
    text = NANO.replace(old, new)
    if new.startswith("resume ="):  # an inline table must stand before the first header
        text = new + "\n" + NANO
    assert nano_id(text) == nano_id(NANO)


@given(st.permutations(NANO.split("\n\n")))
def test_the_order_of_sections_does_not_matter(sections: list[str]) -> None:
    assert nano_id("\n\n".join(sections)) == nano_id(NANO)


def test_every_value_changes_the_run_id() -> None:
    """Changing any one leaf of the configuration changes the canonical bytes and the id."""
    config = load_run_config(CONFIGS / "nano.toml")
    seen = {run_id(config)}
    leaves = [key for key in known_keys(RunConfig) if not _is_section(config, key)]
    for key in leaves:
        seen.add(run_id(_with_other_value(config, key)))
    assert len(leaves) > 80
    assert len(seen) == len(leaves) + 1


def test_adjacent_floats_give_different_run_ids() -> None:
    assert nano_id(NANO.replace("1.2e-2", "0.012000000000000002")) != nano_id(NANO)


@given(st.binary(max_size=200))
def test_random_bytes_are_refused(data: bytes) -> None:
    for candidate in (data, b"psyche-p2p run config %d\n" % PROTOCOL_VERSION + data):
        with pytest.raises(ConfigError, match="peer"):
            decode_run_config(candidate, "peer")


@given(st.data())
def test_changed_canonical_bytes_are_another_run_or_refused(data: st.DataObject) -> None:
    config = load_run_config(CONFIGS / "nano.toml")
    changed = bytearray(canonical_bytes(config))
    changed[data.draw(st.integers(0, len(changed) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        other = decode_run_config(bytes(changed), "peer")
    except ConfigError:
        return
    assert run_id(other) != run_id(config)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"{", b"{ "),
        (b'"f64":"', b'"f64":"0'),
        (b'"total_tokens":460800', b'"total_tokens":4608e2'),
        (b'"total_tokens":460800', b'"total_tokens":460800,"total_tokens":460800'),
        (b'{"f64":"3f', b'{"f64":"3F'),
        (b'{"f64":"', b'{"f64":"7ff8000000000000","x":"'),
    ],
)
def test_non_canonical_encoding_is_refused(old: bytes, new: bytes) -> None:
    data = canonical_bytes(load_run_config(CONFIGS / "nano.toml"))
    assert old in data
    with pytest.raises(ConfigError):
        decode_run_config(data.replace(old, new, 1), "peer")


def test_a_deeply_nested_document_from_a_peer_is_refused() -> None:
    with pytest.raises(ConfigError, match="not a canonical run configuration"):
        decode_run_config(b"psyche-p2p run config %d\n" % PROTOCOL_VERSION + b"[" * 100_000, "peer")


def _get(config: Any, key: str) -> Any:
    for part in key.split("."):
        config = getattr(config, part)
    return config


def _is_section(config: RunConfig, key: str) -> bool:
    return hasattr(_get(config, key), "model_fields_set")


def _with_other_value(config: RunConfig, key: str) -> RunConfig:
    value = _get(config, key)
    other: Any
    if isinstance(value, bool):
        other = not value
    elif isinstance(value, (int, float)):
        other = value + 1
    elif isinstance(value, Enum):
        other = next(member for member in type(value) if member is not value)
    elif isinstance(value, str):
        other = value + "x"
    elif key == "resume.credits":
        other = (CarriedCredit(peer=Identity.generate().peer_id, points=1),)
    elif key == "data.parts":
        other = (DataPartConfig(name="a", weight=1, provider="builtin"),)
    elif key == "objective.reasoning_effort":
        other = (ReasoningEffortConfig(until_tokens=1, low=1.0),)
    elif value and isinstance(value[0], int):
        other = value[::-1]
    elif key in (
        "objective.reward_weights",
        "objective.stop_tokens",
        "model.lora.eos_tokens",
        "teacher.probe",
    ):
        other = (1,)
    elif key == "model.pretrained.probes.output":
        other = (1.0,)
    else:
        other = (*value, "x")
    return _replaced(config, key.split("."), other)


def _replaced[SectionT: ConfigSection](section: SectionT, path: list[str], value: Any) -> SectionT:
    name, *rest = path
    inner = _replaced(getattr(section, name), rest, value) if rest else value
    return section.model_copy(update={name: inner})


MIXTURE = """provider = "mixture"

[[data.parts]]
name = "web"
weight = 7
provider = "http"
mirrors = ["https://a.example/web/", "http://b.example:8080/web"]

[[data.parts]]
name = "code"
weight = 3
provider = "tokens"
files = ["code/*.bin"]
"""


@pytest.mark.slow
def test_data_mixture_round_trips_through_canonical_bytes_and_toml() -> None:
    text = NANO.replace(
        'provider = "builtin"\nsequence_length = 128', f"sequence_length = 128\n{MIXTURE}"
    )
    config = parse_run_config(text.encode(), "test.toml")
    assert [part.weight for part in config.data.parts] == [7, 3]
    assert decode_run_config(canonical_bytes(config), "peer") == config
    brief = "\n".join(toml_lines(config, is_brief=True)).encode()
    assert parse_run_config(brief, "brief") == config
    again = "\n".join(toml_lines(config)).encode()
    assert parse_run_config(again, "again.toml") == config
    assert nano_id(text.replace("weight = 7", "weight = 8")) != nano_id(text)
