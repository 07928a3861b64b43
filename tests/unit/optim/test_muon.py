"""Local Muon steps: their sizes, the step by token frequency, and the working copy."""

import math

import pytest
import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.optim import muon
from psyche_p2p.optim.muloco import MuLoCo
from psyche_p2p.optim.muon import muon_step_, orthogonalize
from psyche_p2p.optim.optimizer import LocalWork, Tensors
from psyche_p2p.optim.working import WorkingCopy
from tests.support.optim.rounds import MODEL, draw_values

EVEN_V = torch.ones(MODEL.vocab_size)
HEAD = "lm_head.weight"


def draw(seed: int) -> dict[str, Tensor]:
    return {name: torch.from_numpy(values) for name, values in draw_values(seed).items()}


def take_round(working: WorkingCopy, steps: int, rate: float = 0.01) -> Tensors:
    """Take local steps from the same weights, with gradients that are always the same."""
    working.load(draw(0))
    work = LocalWork(steps, lambda _: draw(1), lambda: EVEN_V, rate, steps)
    return MuLoCo(MODEL).local(working, work)


def test_update_is_the_way_travelled_and_a_round_leaves_nothing_behind() -> None:
    parameters = draw(5)
    working = WorkingCopy(parameters, 1.0)
    first = {name: tensor.clone() for name, tensor in take_round(working, 6).items()}
    torch.testing.assert_close(parameters, {n: w - 0.01 * first[n] for n, w in draw(0).items()})
    working.descend(draw(2), EVEN_V, 0.01)
    torch.testing.assert_close(take_round(working, 6), first, rtol=0, atol=0)


@pytest.mark.parametrize("steps", [1, 8])
def test_norm_bound_is_that_of_steps_in_a_straight_line(steps: int) -> None:
    update = take_round(WorkingCopy(draw(0), 1.0), steps)
    norm = math.hypot(*(float(tensor.norm()) for tensor in update.values()))
    assert norm == pytest.approx(MuLoCo(MODEL).compute_norm_bound(steps), rel=0.02)


@pytest.mark.parametrize("value", [math.nan, math.inf])
def test_non_finite_gradient_moves_no_weight(value: float) -> None:
    parameters, gradients = draw(0), draw(1)
    gradients[HEAD][3, 3] = value
    with pytest.raises(ModelError, match="the gradient's norm"):
        WorkingCopy(parameters, 1.0).descend(gradients, EVEN_V, 0.01)
    torch.testing.assert_close(parameters, draw(0), rtol=0, atol=0)


def test_gradient_spike_is_clipped_before_it_enters_the_momentum() -> None:
    def descend(spike: float) -> Tensors:
        working = WorkingCopy(draw(0), 1.0)
        working.descend({name: g * spike for name, g in draw(1).items()}, EVEN_V, 0.01)
        working.descend(draw(2), EVEN_V, 0.01)
        return working.sum_steps(0.01)

    torch.testing.assert_close(descend(1000), descend(10), rtol=0, atol=1e-3)


def test_steps_are_even_in_size() -> None:
    steps = draw(1)
    muon_step_(steps, EVEN_V)
    for name, step in steps.items():
        size = float(step.square().mean().sqrt())
        in_matrix = 0.2 if ".layers." in name else 0.6
        assert size == pytest.approx(in_matrix if step.ndim > 1 else 0.8, rel=0.25)


def test_matrices_that_do_not_fit_at_once_take_the_same_steps() -> None:
    """A CPU takes two matrices of this size at a time, so the last batch is not full."""
    drawn_nrc = torch.randn(5, 128, 1024, generator=torch.Generator().manual_seed(1))
    together = {f"model.layers.{n}.mlp.down_proj.weight": m for n, m in enumerate(drawn_nrc)}
    apart = {name: matrix.clone() for name, matrix in together.items()}
    muon_step_(together, EVEN_V, torch.float32)
    for name, matrix in apart.items():
        muon_step_({name: matrix}, EVEN_V, torch.float32)
        torch.testing.assert_close(together[name], matrix)


@pytest.mark.parametrize("shape", [(1024, 64), (64, 256)])
@pytest.mark.parametrize("scale", [1.0, 1e-6])
def test_one_token_cannot_take_the_step_of_the_whole_head(
    shape: tuple[int, int], scale: float
) -> None:
    head_vd = scale * torch.randn(shape)
    head_vd[7] *= 3 * head_vd.norm() / head_vd[7].norm()  # nine tenths of the energy
    muon_step_({HEAD: head_vd}, torch.ones(len(head_vd)))
    assert float(head_vd[7].square().sum() / head_vd.square().sum()) < 0.05
    assert float(head_vd.square().mean().sqrt()) > 0.4


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("width", [4, 8, 16, 32, 64])
def test_table_keeps_to_its_part_of_the_norm_bound(width: int, dtype: torch.dtype) -> None:
    head_vd = torch.randn(256, width)
    muon_step_({HEAD: head_vd}, torch.ones(256), dtype)
    assert float(head_vd.square().mean().sqrt()) <= 0.6001


def test_table_without_a_gradient_stays() -> None:
    head_vd = torch.zeros(256, 8)
    muon_step_({HEAD: head_vd}, torch.ones(256))
    assert not head_vd.any()


def test_token_rows_step_by_frequency_and_in_proportion_to_their_gradient() -> None:
    """Dividing a row by its own size would bias the mean over trainers."""
    rows_vd = torch.tensor([[1.0], [1.0], [0.01], [1.0]]).repeat(1, 3)
    muon_step_({HEAD: rows_vd}, torch.tensor([39.0, 0.5, 0.5, 0.0]))
    expected = torch.tensor([4.0, 0.15, 0.15e4, 0.1]).rsqrt()
    torch.testing.assert_close(rows_vd[:, 0] / rows_vd[0, 0], expected / expected[0])


@pytest.mark.slow
@pytest.mark.parametrize("widening", [1, 1.5, 4])
@pytest.mark.parametrize(("rows", "least", "error"), [(16, 0.02, 0.53), (272, 0.01, 0.29)])
def test_matrices_become_nearly_orthogonal(
    widening: float, rows: int, least: float, error: float
) -> None:
    shape = (3, rows, int(widening * rows))
    matrices = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    left, before, right = torch.linalg.svd(matrices.double(), full_matrices=False)
    sizes = before = before / before.norm(8, dim=1, keepdim=True)
    for a, b, c in muon._POLYNOMIALS if rows > 256 else muon._NARROW_POLYNOMIALS:
        sizes = a * sizes + b * sizes**3 + c * sizes**5
    expected = left @ torch.diag_embed(sizes) @ right
    for stored in (matrices.mT.contiguous().mT, matrices):
        torch.testing.assert_close(orthogonalize(stored).double(), expected, atol=1e-4, rtol=0)
    assert float((sizes[before >= least] - 1).abs().max()) < error


def test_neuron_with_a_small_gradient_learns_and_a_dead_one_does_not() -> None:
    units_rc = torch.randn(256, 32, generator=torch.Generator().manual_seed(0))
    units_rc[3] *= 0.2
    units_rc[4] *= 1e-6
    muon_step_({"model.layers.0.mlp.up_proj.weight": units_rc}, EVEN_V)
    steps_r = units_rc.norm(dim=1) / units_rc.norm(dim=1).median()
    assert float(steps_r[4]) < 1e-4 < 0.5 < float(steps_r[3])
