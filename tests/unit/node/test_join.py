"""Errors for a run file that differs from the network's run, and announced addresses."""

from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, ModelError
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.node.joining.join import explain_difference, require_asked_for
from psyche_p2p.node.options import Listen
from tests.support.node.builders import options_of
from tests.support.paths import ROOT

NANO = load_run_config(ROOT / "configs" / "nano.toml")


def changed(section: str, **values: Any) -> RunConfig:
    part = getattr(NANO, section).model_copy(update=values)
    return NANO.model_copy(update={section: part})


def test_a_model_that_differs_is_a_schema_mismatch_with_the_field() -> None:
    theirs = changed("model", num_layers=5)
    error = explain_difference(NANO, theirs)
    assert isinstance(error, ModelError)
    assert "schema mismatch: the run 'nano' of this network has " in error.cause
    assert error.cause.endswith("config.num_layers is 5 there, 4 here")


def test_any_other_value_is_named_with_the_runs_id() -> None:
    theirs = changed("rounds", epoch_s=17.0)
    error = explain_difference(NANO, theirs)
    assert isinstance(error, ConfigError)
    assert run_id(theirs).hex() in error.cause
    assert error.cause.endswith("rounds.epoch_s is 17.0 there, 600.0 here")


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        (None, []),
        ("203.0.113.7", ["/ip4/203.0.113.7/tcp/4001"]),
        ("203.0.113.7:40123", ["/ip4/203.0.113.7/tcp/40123"]),
        ("2001:db8::7", ["/ip6/2001:db8::7/tcp/4001"]),
        ("[2001:db8::7]:40123", ["/ip6/2001:db8::7/tcp/40123"]),
        ("7.pod.example.org:40123", ["/dns4/7.pod.example.org/tcp/40123"]),
        ("home.example.org", ["/dns4/home.example.org/tcp/4001"]),
    ],
)
def test_announced_host_may_be_an_address_or_a_dns_name(
    host: str | None, expected: list[str]
) -> None:
    options = options_of(Path("home"), listen=Listen("0.0.0.0", 4001), announce=host)
    assert list(map(str, options.announced)) == expected


@pytest.mark.parametrize("wanted", [None, "nano", run_id(NANO).hex()])
def test_a_run_and_its_file_may_both_be_named(wanted: str | None) -> None:
    require_asked_for(NANO, wanted)


def test_run_option_that_contradicts_the_run_file_is_refused() -> None:
    with pytest.raises(ConfigError, match="--run other is not the run of --run-file"):
        require_asked_for(NANO, "other")
