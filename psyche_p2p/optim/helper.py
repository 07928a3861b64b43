"""Helper mode: `SignMuon` on a tier's FFN prefix and a rotating block of the suffix.

A helper holds the full master weights in host memory, so to other peers it is a holder of tier 0
whose updates have signs on some neurons only. Its model, gradients, momentum and residual have just
those neurons, side by side. The block changes with the optimizer window, when that state is reset
anyway.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import SignUpdate, map_positions
from psyche_p2p.config import ModelConfig, OptimizerConfig
from psyche_p2p.ids import Helper
from psyche_p2p.model.nn.transformer import Transformer, model_from_state
from psyche_p2p.model.spec.tiers import (
    draw_neurons,
    helper_width,
    matformer_prefix_dim,
    slice_state,
)
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.optim.reputation import GradientSignSample


def make_helper(
    config: OptimizerConfig,
    full: Transformer,
    helper: Helper,
    seed: bytes,
    device: torch.device,
    rng: np.random.Generator | None = None,
) -> tuple[Transformer, HelperMuon]:
    """Build a helper's model on a device, and its optimizer, from the full model on the host."""
    masters, width = dict(full.named_parameters()), helper_width(full.config, helper)
    model = model_from_state(full.config, slice_state(masters, width), helper.tier, width)
    parameters = dict(model.to(device).named_parameters())
    return model, HelperMuon(config, full.config, parameters, masters, helper, seed, rng)


class HelperMuon(SignMuon):
    """A helper's optimizer. The sign updates that it takes and returns index the full model."""

    def __init__(
        self,
        config: OptimizerConfig,
        model: ModelConfig,
        parameters: Mapping[str, Tensor],
        masters: Mapping[str, Tensor],
        helper: Helper,
        seed: bytes,
        rng: np.random.Generator | None,
    ) -> None:
        """`parameters` have `helper_width` neurons, `masters` all; `seed` is for `draw_neurons`."""
        super().__init__(config, model, parameters, rng=rng)
        self._full = self._aggregator.layout
        self._masters = torch.cat([masters[name].detach().flatten() for name in self._full.shapes])
        self.masters = self._full.split(self._masters)
        self._width = helper_width(model, helper)
        self._draw = partial(draw_neurons, model, helper, seed)

    def begin_round(
        self,
        epoch: int,
        round_index: int,
        learning_rate: float,
        stretch: int = 1,
        samples: int | None = None,
    ) -> None:
        window = round_index // self._config.reset_interval_rounds
        if window != self._window[1]:
            self._pending = {
                index: replace(pending, signs=self._narrow(self._widen(pending.signs), window))
                for index, pending in self._pending.items()
            }
        super().begin_round(epoch, round_index, learning_rate, stretch, samples)

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor]) -> None:
        if self._gradient_sample is None:
            signs = {name: self._spread_signs(name, value) for name, value in gradients.items()}
            self._gradient_sample = GradientSignSample.of(signs, self._full, self._rng)
        super().step(gradients)

    def choose_signs(self) -> SignUpdate:
        return self._widen(super().choose_signs())

    def measure_distance(self, signs: SignUpdate) -> float:
        own = self._narrow(signs, self._window[1])
        return super().measure_distance(own) + len(signs) - len(own)

    def commit_update(self, round_index: int, signs: SignUpdate) -> None:
        sample, self._gradient_sample = self._gradient_sample, None  # it indexes the full model
        super().commit_update(round_index, self._narrow(signs, self._window[1]))
        if sample is not None:
            sample.hide(0, signs)
            self._pending[round_index] = replace(self._pending[round_index], gradient_sample=sample)

    def _read_masters(self, working: Tensor) -> Tensor:
        neurons_f = torch.from_numpy(self._list_neurons(self._window[1]))
        for name, part in self._working.items():
            master, dimension = self.masters[name], matformer_prefix_dim(name)
            part.copy_(master if dimension is None else master.index_select(dimension, neurons_f))
        return working

    def _spread_signs(self, name: str, gradient: Tensor) -> Tensor:
        """Return a gradient's signs in the full tensor's shape, in host memory."""
        signs, dimension = gradient.sign().to("cpu", torch.int8), matformer_prefix_dim(name)
        if dimension is None:
            return signs
        neurons_f = torch.from_numpy(self._list_neurons(self._window[1]))
        return signs.new_zeros(self._full.shapes[name]).index_copy_(dimension, neurons_f, signs)

    def _list_neurons(self, window: int) -> NDArray[np.int64]:
        return np.concatenate([np.arange(part.start, part.stop) for part in self._draw(window)])

    def _widen(self, signs: SignUpdate) -> SignUpdate:
        """Map signs from the working vector to the full model's."""
        neurons_f = self._list_neurons(self._window[1])
        positions, _ = map_positions(signs.positions, self.layout, self._full, neurons_f)
        return SignUpdate(positions, signs.down)

    def _narrow(self, signs: SignUpdate, window: int) -> SignUpdate:
        """Map signs to the working vector of a window, dropping those on other neurons."""
        places_f = np.full(self._model.intermediate_size, self._width)
        places_f[self._list_neurons(window)] = np.arange(self._width)
        positions, is_held = map_positions(signs.positions, self._full, self.layout, places_f)
        return SignUpdate(positions, signs.down[is_held])
