"""A simulation whose peers follow a researcher's rule, and which audits them halfway.

Shape suffixes: p update, n parameter, b sample or block, t token.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lab.compare.entry import Entry
from lab.compare.rule import Rule, Shipped, Work, replaces
from lab.simulate_training import Setting, Simulation
from psyche_p2p.codec import Quantized, VectorLayout
from psyche_p2p.codec.grid import STEPS
from psyche_p2p.common.errors import ConfigError, LossDiverged
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate
from psyche_p2p.optim.optimizer import Step, Tensors
from psyche_p2p.optim.replica import Means
from psyche_p2p.optim.working import compute_clip_scale
from psyche_p2p.training.audits.replay import MIN_LIMIT
from psyche_p2p.training.ipc.rounds import count_local_steps
from psyche_p2p.training.quantizing import pack_stripe

VERDICTS = ("yes", "unclear: false work passes", "unclear: bf16 differs", "no: private state")
"""The findings of an audit, from the best to the worst."""
_UNIT_STEP = int(np.searchsorted(STEPS, 1.0))


class Trial(Simulation):
    """One seed's run of a rule. Training raises LossDiverged for a value that is not finite."""

    def __init__(self, setting: Setting, entry: Entry) -> None:
        super().__init__(setting)
        self._entry = entry
        self._layout = VectorLayout.of(parameter_shapes(setting.config.model))
        self._has_own_steps = replaces(entry.rule, "local")
        steps = setting.config.optimizer.steps_per_round
        bound = self._replica.optimizer.compute_norm_bound(steps)
        self._norm_bound = math.inf if self._has_own_steps else bound
        self._honest_count = len(self._tiers) - entry.attackers
        self._trainers = [self._make(tier) for tier in self._tiers]
        self._receivers = [self._make(tier) for tier in self._tiers]
        self._aggregator = self._make(UNIVERSAL)
        self._seen: dict[int, Tensors] = {}
        """Each honest trainer's latest update, if there are attackers to see it."""
        self.verdicts: list[str] = []

    def _make(self, tier: Tier) -> Rule:
        device = self._setting.device
        shipped = Shipped(self._replica, self._stripes, tier, self._bits, self._norm_bound, device)
        return self._entry.make(shipped, parameter_shapes(self._setting.config.model, tier))

    def _train(
        self, peer: int, index: int, predicted: Tensors | None, tokens_bt: Tensor, step: Step
    ) -> PeerUpdate:
        config = self._setting.config
        rule = self._trainers[peer]
        tier = self._tiers[peer]
        run_local = partial(self._run_local, peer, index, predicted, step)
        update = run_local(rule, tokens_bt)
        if peer >= self._honest_count:
            forged = rule.attack(update, list(self._seen.values()))
            update = self._check("attack", forged, rule.shapes)
        elif self._entry.attackers:
            self._seen[peer] = update
        message = self._encode(peer, index, rule, update)
        sent = self._serialize(message)
        # The round is odd, or state that is reset every few rounds might look like a new auditor's.
        is_audited = index == (self._setting.rounds // 2) | 1 and peer == self._tiers.index(tier)
        if is_audited and peer < self._honest_count:
            self.verdicts.append(self._audit(peer, index, run_local, update, sent))
        self._seed(peer, index)
        steps = count_local_steps(config, step.local_steps, len(tokens_bt))
        return PeerUpdate(
            tier,
            {0: sent},  # only its length is read
            self._objective.count(tokens_bt),
            quantized=self._receive(self._receivers[peer], message, tier),
            local_steps=None if self._has_own_steps else steps,
        )

    def _run_local(
        self,
        peer: int,
        index: int,
        predicted: Tensors | None,
        step: Step,
        rule: Rule,
        tokens_bt: Tensor,
        precision: Precision | None = None,
    ) -> Tensors:
        self._seed(peer, index)
        working, job, _ = self._begin(peer, index, predicted, tokens_bt, step, precision)
        weights = dict(self._models[self._tiers[peer], None].named_parameters())
        return self._check("local", rule.local(Work(weights, working, job)), rule.shapes)

    def _encode(self, peer: int, index: int, rule: Rule, update: Tensors) -> Any:
        scale = compute_clip_scale(update, self._norm_bound)
        self._seed(peer, index)
        return rule.encode({name: tensor * scale for name, tensor in update.items()})

    def _seed(self, peer: int, index: int) -> None:
        """Derive torch's random numbers from public data, so that an auditor can repeat them."""
        torch.manual_seed(hash((self._setting.config.run.seed, peer, index)))

    def _audit(
        self, peer: int, index: int, run_local: Callable[..., Tensors], update: Tensors, sent: bytes
    ) -> str:
        """Replay a trainer's round with new instances, which know only what is public."""
        tier = self._tiers[peer]
        tokens_bt = self._setting.load_batches(index)[peer]
        auditor = self._make(tier)
        replay = run_local(auditor, tokens_bt)
        # A CPU repeats its bits, so it reveals even a faint memory. A GPU's backward pass does not.
        limit = 0.0 if self._setting.device == "cpu" else MIN_LIMIT
        encoded = self._serialize(self._encode(peer, index, auditor, update))
        if _measure_distance(update, replay) > limit or encoded != sent:
            return VERDICTS[3]
        exact = run_local(self._make(tier), tokens_bt, Precision.FLOAT32)
        rounded = run_local(self._make(tier), tokens_bt, Precision.BFLOAT16)
        if _measure_distance(rounded, exact) > MIN_LIMIT:
            return VERDICTS[2]
        false = run_local(self._make(tier), self._setting.load_batches(index - 1)[peer])
        return VERDICTS[0] if _measure_distance(false, exact) > MIN_LIMIT else VERDICTS[1]

    def _receive(self, receiver: Rule, message: Any, tier: Tier) -> list[Quantized]:
        if replaces(self._entry.rule, "decode"):
            update = self._check("decode", receiver.decode(message), receiver.shapes)
            return self._wrap(update, tier)
        if not isinstance(message, list) or not all(isinstance(part, bytes) for part in message):
            cause = f"{self._entry.locate('encode')} returns a message of its own format"
            raise ConfigError(cause, "define decode too, or return super().encode(update)")
        pairs = zip(message, self._stripes, strict=True)
        return [Quantized.decode(data, stripe.count_blocks(tier)) for data, stripe in pairs]

    def _wrap(self, update: Tensors, tier: Tier) -> list[Quantized]:
        """Pass values to the package's mean unrounded, as floats on a grid whose step is 1."""
        arrays = {name: tensor.cpu().numpy() for name, tensor in update.items()}
        blocks: list[Any] = [pack_stripe(arrays, stripe, tier) for stripe in self._stripes]
        return [Quantized(8, np.full(len(each), _UNIT_STEP, np.uint8), each) for each in blocks]

    def _apply(self, index: int, updates: Sequence[PeerUpdate]) -> None:
        self._seed(-1, index)
        if replaces(self._entry.rule, "aggregate"):
            # The mean of this one update is itself, rounded again if the round is sharded.
            whole = self._wrap(self._layout.split(self._aggregate(updates)), UNIVERSAL)
            updates = [PeerUpdate(UNIVERSAL, {}, quantized=whole)]
        mean = self._layout.split(_join(self._average(updates, self._setting.groups)))
        weights = {name: torch.from_numpy(array) for name, array in self._replica.weights.items()}
        outer: Callable[..., object] = self._aggregator.outer
        if outer(weights, mean, self._setting.make_step(index)) is not None:
            cause = f"{self._entry.locate('outer')} returns a value"
            raise ConfigError(cause, "change the weights in place, as with `weight -= ...`")

    def _aggregate(self, updates: Sequence[PeerUpdate]) -> Tensor:
        updates_pn = torch.stack([_join(self._widen(update)) for update in updates])
        tokens_p = torch.tensor([float(update.weight) for update in updates])
        tiers_p = torch.tensor([update.tier for update in updates])
        # Tiers are nested, so the smallest model that has a parameter decides who holds it.
        smallest_n = torch.full((self._layout.size,), -1)
        tiers = sorted(set(self._tiers))
        for tier in tiers:
            shapes = parameter_shapes(self._setting.config.model, tier)
            for name, tensor in self._layout.split(smallest_n).items():
                tensor[tuple(map(slice, shapes[name]))] = tier
        result_n = torch.zeros(self._layout.size)
        for tier in tiers:
            holds_p = tiers_p <= tier
            is_held_n = smallest_n == tier
            held_pn = updates_pn[holds_p][:, is_held_n]
            label = f"updates of shape {tuple(held_pn.shape)}"
            row_n = self._aggregator.aggregate(held_pn, tokens_p[holds_p])
            row_n = self._check("aggregate", {label: row_n}, {label: (held_pn.shape[1],)})[label]
            result_n[is_held_n] = row_n * (tokens_p[holds_p].sum() / tokens_p.sum()).sqrt()
        return result_n

    def _check(self, hook: str, result: Any, shapes: Mapping[str, tuple[int, ...]]) -> Tensors:
        """Return a float32 copy of a hook's result, or raise an error that names the hook."""
        place = self._entry.locate(hook)
        if not isinstance(result, Mapping) or not result:
            raise ConfigError(f"{place} returns no update", "return tensors by parameter name")
        for name, value in result.items():
            if name not in shapes:
                raise ConfigError(f"{place} returns {name!r}", "use the names of self.shapes")
            found = tuple(value.shape) if isinstance(value, Tensor) else type(value).__name__
            if found != shapes[name]:
                remedy = f"return a tensor of shape {shapes[name]}"
                raise ConfigError(f"{place} returns {found} for {name}", remedy)
            if not value.isfinite().all():
                raise LossDiverged(f"{hook} returned NaN or infinity for {name}")
        return {name: value.detach().to(torch.float32, copy=True) for name, value in result.items()}

    def _serialize(self, message: Any) -> bytes:
        """Return a message's payload. Its structure and its keys count as known to receivers."""
        if isinstance(message, bytes):
            return message
        if isinstance(message, Mapping):
            return self._serialize(list(message.values()))
        if isinstance(message, list | tuple):
            return b"".join(map(self._serialize, message))
        if not isinstance(message, Tensor | np.ndarray | int | float):
            cause = f"{self._entry.locate('encode')} returns a {type(message).__name__}"
            raise ConfigError(cause, "send tensors, numbers or bytes")
        values_n = torch.as_tensor(message).detach().cpu().flatten().contiguous()
        return values_n.view(torch.uint8).numpy().tobytes()


def _join(means: Means) -> Tensor:
    return torch.from_numpy(np.concatenate([values_n for _, values_n in means]))


def _measure_distance(update: Tensors, replay: Tensors) -> float:
    """Return |update - replay| / |replay|, before compression. A missing tensor is zero."""
    names = update.keys() | replay.keys()
    gaps: list[Any] = [update.get(name, 0) - replay.get(name, 0) for name in names]
    error = math.hypot(*(float(gap.norm()) for gap in gaps))
    norm = math.hypot(*(float(tensor.norm()) for tensor in replay.values()))
    return error / max(norm, 1e-30)
