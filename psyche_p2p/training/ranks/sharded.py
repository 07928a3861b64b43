"""The model, gradients and working copy of all ranks, behind the interfaces of a single process."""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.gradients import add_terms
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.working import EarlySteps, WorkingCopy, compute_clip_scale
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.gradients import FindEnd, GradientAccumulator
from psyche_p2p.training.ranks.leader import Team
from psyche_p2p.training.ranks.rank import Rank


class ShardedModel(Transformer):
    """A model for inference whose forward pass runs on all ranks."""

    def __init__(self, team: Team) -> None:
        nn.Module.__init__(self)  # not `Transformer`'s: the modules are those of rank 0's shard
        own = team.rank.model
        self.team = team
        self.suffix_gate = None
        self.config = own.config
        self.held_tier = own.held_tier
        self.model = own.model
        self.lm_head = own.lm_head

    def hidden(
        self,
        tokens_bt: Tensor,
        view: FfnView | None = None,
        may_be_packed: bool = True,  # noqa: ARG002 - each rank looks
    ) -> Tensor:
        view = view or self.view_at(self.held_tier)
        return torch.cat(self.team.call(Rank.compute_hidden, tokens_bt, view))

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        self.team.rank.masters = weights
        self.team.call(Rank.load_weights)
        self.team.rank.masters = {}


class ShardedAccumulator(GradientAccumulator):
    """The gradient accumulator of a `ShardedModel`.

    Its `micro_batch` counts the samples of all ranks together, and never shrinks.
    """

    def __init__(self, config: RunConfig, model: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(config, model, *args, **kwargs)
        self._team: Team = model.team
        self._team.rank.pause = self._pause
        self.micro_batch *= len(self._team.members)
        self.environment = f"{len(self._team.members)} ranks, {self.environment}"

    def read(self) -> Mapping[str, Tensor]:
        """Return the gradients of the tensors that rank 0 owns."""
        return self._team.rank.gradients

    def fit_memory[ResultT](self, round_index: int, attempt: Callable[[], ResultT]) -> ResultT:  # noqa: ARG002
        """Make one attempt: the other ranks would wait in a collective for one that retries."""
        return attempt()

    def _accumulate(
        self, batch: Batch, find_end: FindEnd = None, *, is_warm_up: bool = False
    ) -> dict[str, float]:
        self._team.rank.find_end = find_end or (lambda _: len(batch))
        gate = self._model.suffix_gate
        shares = self._team.call(Rank.compute_gradients, batch, gate, self.micro_batch, is_warm_up)
        finished = [share for share in shares if share is not None]
        if not finished:
            raise RoundCancelled
        return add_terms(finished)


class ShardedCopy(WorkingCopy):
    """The working copy of a `ShardedModel`, each of whose tensors is at the rank that owns it."""

    def __init__(self, model: ShardedModel, max_grad_norm: float) -> None:
        super().__init__({}, max_grad_norm)
        self._model = model
        self._team = model.team

    def load(self, weights: Tensors, round_index: int = 0) -> None:  # noqa: ARG002
        self.start = weights
        self._model.load_weights(weights)

    def descend(
        self,
        gradients: Tensors,  # noqa: ARG002 - only rank 0's part
        token_counts_v: Tensor,
        learning_rate: float,
        gain: float = 1.0,
    ) -> None:
        norms = torch.cat(self._team.call(Rank.measure_gradients))
        # The norm of all tensors' norms is the global one.
        scale = compute_clip_scale({"all": norms}, self._max_grad_norm)
        self._team.call(Rank.descend, scale, token_counts_v, learning_rate, gain)

    def sum_steps(self, learning_rate: float) -> Tensors:
        self._team.rank.masters = self.start
        self._team.call(Rank.sum_steps, learning_rate)
        return self._team.rank.gradients  # `complete` gathers the other ranks' parts

    def pause(self, learning_rate: float) -> EarlySteps:
        self._team.rank.masters = self.start
        self._team.call(Rank.pause_steps, learning_rate)
        self._team.rank.masters = {}
        self.release()
        return EarlySteps({}, {})  # each rank keeps its own

    def rebase(self, early: EarlySteps, learning_rate: float) -> None:  # noqa: ARG002
        self._team.call(Rank.rebase, learning_rate)

    def complete(self, update: Tensors) -> Tensors:  # noqa: ARG002 - only rank 0's part
        rank = self._team.rank
        whole = rank.layout.split(torch.empty(rank.layout.size))
        rank.masters = whole
        self._team.call(Rank.gather_update)
        return whole
