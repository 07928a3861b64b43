"""One table holds the traits of the optimizers, and nothing else decides by their names."""

import ast
from collections.abc import Iterator
from typing import get_args

import pytest

from psyche_p2p.config import OptimizerConfig
from psyche_p2p.config.optimizers import TRAITS, OptimizerName
from psyche_p2p.optim.replica import make_optimizer
from tests.support.optim.rounds import MODEL
from tests.support.paths import ROOT


def find_tested_values(source: str) -> Iterator[object]:
    """Yield the constants that some code compares with, matches, or keys a table by."""
    for node in ast.walk(ast.parse(source)):
        keys = filter(None, node.keys) if isinstance(node, ast.Dict) else ()
        tested = ast.walk(node) if isinstance(node, ast.Compare | ast.MatchValue) else keys
        yield from (part.value for part in tested if isinstance(part, ast.Constant))


def test_only_the_table_and_the_defaults_decide_by_a_name() -> None:
    deciding = set()
    for path in (ROOT / "psyche_p2p").rglob("*.py"):
        source = path.read_text()
        is_named = any(f'"{name}"' in source for name in TRAITS)
        if is_named and TRAITS.keys() & set(find_tested_values(source)):
            deciding.add(path.relative_to(ROOT / "psyche_p2p").as_posix())
    assert deciding == {"config/optimizers.py", "runs/creation/defaults.py"}


@pytest.mark.parametrize("name", get_args(OptimizerName))
def test_the_table_counts_the_moments_that_are_replicated(name: OptimizerName) -> None:
    config = OptimizerConfig(name=name)
    assert len(make_optimizer(config, MODEL).moment_names) == config.traits.moments
