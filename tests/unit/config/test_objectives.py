"""One table holds the traits of the objectives. `test_structure.py` keeps decisions on it."""

from typing import Any, get_args

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config.objectives import TRAITS, ObjectiveName
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.runs.creation.datasets import plan_dataset
from psyche_p2p.runs.creation.request import Dataset


def test_every_objective_has_traits() -> None:
    assert tuple(TRAITS) == get_args(ObjectiveName)


@pytest.mark.parametrize("name", ["orpo", "GRPO", ["dpo"]])  # `--set` takes any TOML value
def test_unknown_objective_is_refused_before_the_data_is_read(name: Any) -> None:
    with pytest.raises(ConfigError, match=r"no objective .* choose from cross_entropy, dpo, grpo"):
        plan_dataset(Dataset("absent.jsonl"), ByteEncoder(), name, has_lora=True)
