"""One vector for all parameters, and a smaller tier's elements in it."""

from __future__ import annotations

import numpy as np
import pytest

from psyche_p2p.codec import VectorLayout, map_positions
from psyche_p2p.errors import ModelError
from tests.support.codec.builders import make_layout


def test_the_tensors_share_the_vectors_memory() -> None:
    layout = make_layout()
    vector = np.arange(layout.size)
    parts = layout.split(vector)
    assert list(parts) == sorted(parts)
    assert np.concatenate([part.reshape(-1) for part in parts.values()]).tolist() == vector.tolist()
    parts["norm"][3] = -1
    assert vector[layout.parts["norm"].start + 3] == -1


@pytest.mark.slow
@pytest.mark.parametrize("source_tier", [0, 1, 2])
@pytest.mark.parametrize("target_tier", [0, 1, 2])
def test_elements_of_one_tier_are_found_in_another(source_tier: int, target_tier: int) -> None:
    """Each is named by its tensor, row and column."""
    source, target = make_layout(source_tier), make_layout(target_tier)
    names, wanted = _name_elements(source), _name_elements(target)
    mapped, held = map_positions(np.arange(source.size), source, target)
    assert [name for name, is_held in zip(names, held, strict=True) if is_held] == [
        wanted[position] for position in mapped
    ]
    assert not {name for name, is_held in zip(names, held, strict=True) if not is_held} & set(
        wanted
    )
    assert (np.diff(mapped) > 0).all()


def test_another_model_is_refused() -> None:
    with pytest.raises(ModelError, match="not tiers of one model"):
        map_positions(np.arange(4), VectorLayout.of({"a": (4,)}), VectorLayout.of({"b": (4,)}))


def _name_elements(layout: VectorLayout) -> list[tuple[str, tuple[int, ...]]]:
    return [(name, index) for name, shape in layout.shapes.items() for index in np.ndindex(shape)]
