"""`--helper-fraction`: what is refused, and where it is switched off."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from psyche_p2p.cli.start import start
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.node.jobs import local_model
from tests.support.node.builders import NANO, make_config, options_of

HELPER = Helper(50)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("1.5", "not between 0 and 1"),
        ("-0.1", "not between 0 and 1"),
        ("nan", "not between 0 and 1"),
        ("0.5 --tier 1", "needs the full model"),
        ("0.5 --device cpu,cpu", "one device"),
    ],
)
def test_impossible_helper_is_refused_with_a_remedy(
    tmp_path: Path, arguments: str, cause: str
) -> None:
    words = [str(NANO), "--home", str(tmp_path), "--helper-fraction", *arguments.split()]
    with pytest.raises(ConfigError, match=f"{cause}.*; (use|add|leave)"):
        CliRunner().invoke(start, words, catch_exceptions=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("held", "has_gate", "cause"), [(0, False, ""), (1, False, "sliced"), (0, True, "suffix gate")]
)
def test_helper_falls_back_to_the_checkpoints_tier_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, held: Tier, has_gate: bool, cause: str
) -> None:
    monkeypatch.setattr(local_model, "_log", log := Mock())
    config = make_config(distillation={"suffix_gate": {"enabled": has_gate}})
    write_checkpoint(tmp_path / "c", config.model, initial_state(config.model, 0, held), held)
    options = options_of(tmp_path, tier=0, helper=HELPER, checkpoint=tmp_path / "c")
    settled = local_model.settle_helper(config, options)
    assert (settled.tier, settled.helper) == ((held, None) if cause else (0, HELPER))
    assert log.warning.called == bool(cause)
    assert cause in str(log.warning.call_args)
