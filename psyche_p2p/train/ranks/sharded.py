"""The model, gradients and optimizer of all ranks, behind the interfaces of a single process."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from psyche_p2p.codec import SignUpdate, join_signs
from psyche_p2p.config import RunConfig
from psyche_p2p.distill.loss import StudentLoss
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.gradients import BatchLoss
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.optim.optimizer import SignMuon, compute_clip_scale
from psyche_p2p.train.gradients import GradientAccumulator
from psyche_p2p.train.ranks.leader import Team
from psyche_p2p.train.ranks.rank import Rank


class ShardedModel(Transformer):
    """A model for inference whose forward pass runs on all ranks."""

    def __init__(self, team: Team) -> None:
        nn.Module.__init__(self)
        own, self.team, self.suffix_gate = team.rank.model, team, None
        self.config, self.held_tier, self.softcap = own.config, own.held_tier, own.softcap
        self.model, self.lm_head = own.model, own.lm_head

    def hidden(self, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
        view = view or self.view_at(self.held_tier)
        return torch.cat(self.team.call(Rank.compute_hidden, tokens_bt, view))

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        self.team.rank.masters = weights
        self.team.call(Rank.load_weights)


class ShardedAccumulator(GradientAccumulator):
    """Gradients of a `ShardedModel`. A micro-batch is that of all ranks, and never shrinks."""

    def __init__(self, config: RunConfig, model: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(config, model, *args, **kwargs)
        self._team: Team = model.team
        self._team.rank.pause = self._pause
        self.micro_batch *= len(self._team.members)

    def read(self) -> Mapping[str, Tensor]:
        """Return the gradients of the tensors that rank 0 owns."""
        return self._team.rank.gradients

    def _try(self, _round_index: int, tokens_bt: Tensor, loss: BatchLoss | None) -> float:
        gate = self._model.suffix_gate
        results = self._team.call(Rank.compute_gradients, tokens_bt, loss, gate, self.micro_batch)
        if isinstance(loss, StudentLoss):
            for record in (record for _, records in results[1:] for record in records):
                loss.record(*record)
        return sum(value for value, _ in results)


class ShardedSignMuon(SignMuon):
    """The optimizer of a `ShardedModel`: master weights here, all other state at its owners."""

    def __init__(self, config: RunConfig, weights: Mapping[str, Tensor], team: Team) -> None:
        tier = team.rank.model.held_tier
        super().__init__(config.optimizer, config.model, weights, tier, has_state=False)
        self._team = team

    def begin_round(self, *args: Any, **kwargs: Any) -> None:
        super().begin_round(*args, **kwargs)
        self._team.rank.masters = self.masters
        self._team.call(Rank.begin_round, min(self._pending, default=1 << 62), args, kwargs)

    def step(self, _gradients: Mapping[str, Tensor]) -> None:
        seed = None if self._gradient_sample else int(self._rng.integers(1 << 62))
        norms, samples = zip(*self._team.call(Rank.inspect_gradients, seed), strict=True)
        scale = compute_clip_scale({"all": torch.cat(norms)}, self._config.clip_grad_norm)
        if seed is not None:
            downhill_2n = np.sum([sample.downhill_2n for sample in samples], 0, np.int8)
            self._gradient_sample = replace(samples[0], downhill_2n=downhill_2n)
        self._team.call(Rank.descend, scale, self.learning_rate)

    def keep_working(self) -> None:
        self._team.rank.masters = self.masters
        self._team.call(Rank.keep_working)

    def choose_signs(self) -> SignUpdate:
        chosen = self._team.call(Rank.choose_signs)
        above = [signs for signs, peak in chosen if peak > np.float32(self._threshold)]
        signs = join_signs(above or [max(chosen, key=lambda result: result[1])[0]])
        order = np.argsort(signs.positions, kind="stable")  # merges the sorted runs
        return SignUpdate(signs.positions[order], signs.down[order])

    def commit_update(self, round_index: int, signs: SignUpdate) -> None:
        self._team.call(Rank.commit_update, round_index, signs)
        if self._gradient_sample is not None:
            self._gradient_sample.hide(0, signs)
        super().commit_update(round_index, signs)

    def reset_state(self) -> None:
        self._team.call(Rank.reset_state)
        super().reset_state()

    def _send_working(self, _share: float) -> None:
        """Do nothing: the owners compute the look-ahead weights."""
