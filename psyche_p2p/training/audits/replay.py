"""Replaying a round of another trainer: its update, or its targets, must follow from the log.

The auditor rebuilds that round's weights (`past.py`), and runs the training step (`step.py`) with
the trainer's arithmetic if it can (`arithmetic.py`), and else with its own. Equal values end the
audit. If the result is further than `MIN_LIMIT` from the published one, the auditor confirms:

    distance = published against the fp32 replay
    limit    = max(MIN_LIMIT, 4 * the bf16 replay against the fp32 one)

A distance within `MIN_LIMIT` still passes. Otherwise, if the limit is too wide for a verdict, local
steps fail if they contain little of the replay.

A replay runs a few micro-batches at a time, between the peer's own rounds. It uses the peer's own
model, resized to the producer's shapes, and waits on the host during those rounds (`spill.py`).
Only a trainer with several ranks needs a second model.
"""

import gc
import math
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torch import Tensor

from psyche_p2p.annotators.on_policy import measure_score_error
from psyche_p2p.annotators.targets import TeacherTargets, make_targets
from psyche_p2p.blobs import read_layout
from psyche_p2p.blobs.rollouts import decode_rollouts, round_scores
from psyche_p2p.common.errors import (
    LocalError,
    PsycheError,
    RemoteError,
    ResourceError,
    StorageError,
    Unavailable,
)
from psyche_p2p.common.events import AuditOutcome
from psyche_p2p.common.ids import PeerId, can_replay
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec.memory import count_working_bytes
from psyche_p2p.objectives.distillation import get_targets
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.training.arithmetic import adopt, list_unlike, use_threads
from psyche_p2p.training.audits.coroutine import Coroutine
from psyche_p2p.training.audits.distance import FAR, measure_distance, measure_projection
from psyche_p2p.training.audits.past import HeldWeights, PastWeights, read_header, recall_command
from psyche_p2p.training.audits.spill import copy_to_host, needs_files
from psyche_p2p.training.batches import RoundBatch, open_batch_maker, read_batch
from psyche_p2p.training.devices.memory import (
    choose_audit_device,
    require_replay_memory,
    return_freed_memory,
    translate_out_of_memory,
)
from psyche_p2p.training.gradients import GradientAccumulator, open_accumulator
from psyche_p2p.training.ipc.messages import (
    ComputeUpdate,
    Rebuild,
    Rebuilt,
    Reexecute,
    Reexecuted,
    Suspended,
    Work,
)
from psyche_p2p.training.ipc.rounds import find_earliest_start, read_update
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.ranks.sharded import ShardedModel
from psyche_p2p.training.rollouts import (
    ask_teacher,
    collect_rollouts,
    compare_margins,
    make_batch,
    measure_margins,
    recall_groups,
)
from psyche_p2p.training.state import TrainingState, make_working_copy, open_beside
from psyche_p2p.training.step import (
    begin_update,
    clip,
    clip_and_quantize,
    compute_update,
    describe_prefix,
    is_rebased,
)
from psyche_p2p.training.targets_io import seal_targets
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.messages import Arithmetic

MIN_LIMIT = 0.2
"""The distance (`distance.py`) up to which work always passes. An honest bf16 update is at a
distance of about 0.04, and an update computed from other data at about 1.3.
"""
_ROUTED_LIMIT = 0.75
"""What replaces `MIN_LIMIT` in a confirming replay of a mixture-of-experts model: the trainer's
rounding may send a token to other experts even where the auditor's rounding does not.
"""
_ROUTED_LOCAL_STEPS_LIMIT = 1.1
"""What replaces `_ROUTED_LIMIT` in a round of several local steps, where one flipped route changes
all later steps. Honest updates have reached 0.94, and those from other data at least 1.2.
"""
_MARGIN = 4
"""The limit, as a multiple of the distance between the auditor's own bf16 and fp32 replays."""
_LOCAL_STEPS_MARGIN = 8
"""What replaces `_MARGIN` in a round of several local steps, which amplify an error unevenly."""
_LEAST_PROJECTION = 0.25
"""The projection (`distance.py`) below which local steps fail although they are within the limit.

The limit for a mixture of experts would otherwise admit an update of zeros. Of about 600 honest
updates of tiny models within `_MAX_STABLE_ROUNDING`, none was below 0.76.
"""
_MAX_STABLE_ROUNDING = 0.5
"""The distance between the auditor's own replays up to which a projection counts.

Chaotic local steps take honest updates below `_LEAST_PROJECTION`, but have done so only where the
auditor's own replays were more than 0.95 apart.
"""
_SLACK = 2
"""The factor by which a peer shrinks its micro-batch, or its threads, for an exact replay."""
_THOROUGH_SLACK = 16
"""The same for a verifier, which has no rounds to keep up with."""
_SCORED_AT_ONCE = 8
"""The rollouts that an auditor's teacher scores between two chances to suspend the replay."""
_SEVERITY: tuple[AuditOutcome, ...] = ("pass", "abstain", "differ", "mismatch", "fail")
"""The outcomes from the mildest to the worst; `Reexecuted.outcome` defines them."""


class AuditExecutor:
    """The trainer process's side of audits, which holds at most one suspended replay."""

    def __init__(self, state: TrainingState, clock: Callable[[], float] = time.monotonic) -> None:
        self._state = state
        self._clock = clock
        self._call = Coroutine[Reexecuted](state.device, clock)
        self._replay: Replay | None = None
        self._past: PastWeights | None = None
        """The weights that `rebuild` prepares for the next replay."""
        self._earlier_samples = 0
        self._spare_s = 0.0

    @property
    def samples(self) -> int:
        """The samples replayed so far, from which a simulation computes the time."""
        return self._earlier_samples + (self._replay.samples if self._replay else 0)

    def rebuild(self, command: Rebuild) -> Rebuilt:
        """Prepare a replay on the host. This may run while another thread uses the device."""
        # A replay that was given up holds the memory, and only the device's thread can unwind it.
        if self._call.is_suspended:
            return Rebuilt(is_done=True)
        own = self._state
        began_s = self._clock()
        try:
            past = self._take_past(command.work)
            with translate_out_of_memory(own.config, own.tier):
                while (weights := past.advance()) is None:
                    if self._clock() - began_s >= command.seconds:
                        break
            seconds = self._clock() - began_s
            if weights is not None and own.config.data.hub.dataset:
                # Its token files may have been deleted, and the device must not wait for them.
                own.samples.train_samples(command.work.update.batch)
        except PsycheError:  # the replay meets it again, unless it has a verdict before that
            return Rebuilt(is_done=True)
        self._past = past
        return Rebuilt(weights is not None, seconds if own.device.type == "cpu" else 0.0)

    def run(self, command: Reexecute, own: Arithmetic) -> Reexecuted | Suspended:
        """Run a replay for about `command.seconds`. `own` is the arithmetic of this trainer.

        Unless the command `is_resumed`, this drops any suspended replay and begins a new one.
        """
        if not command.is_resumed:
            self._call.start(partial(self._run_whole, command, own))
        elif not self._call.is_suspended:
            raise LocalError(f"no replay of round {command.work.round} is suspended")
        self._state.working.release()
        self._spare_s = command.spare_s
        began_s = self._clock()
        result = self._call.resume(command.seconds)
        seconds = self._clock() - began_s
        if result is not None:
            return replace(result, seconds=seconds)
        return Suspended(seconds, self._replay is not None and self._replay.is_confirming)

    def abandon(self) -> None:
        """Drop the suspended replay, if any, and free its memory."""
        self._call.cancel()
        self._past = None
        gc.collect()

    def _run_whole(self, command: Reexecute, own: Arithmetic) -> Reexecuted:
        past = self._take_past(command.work)
        state = self._open(past.header)
        state = replace(state, micro_batch=min(state.micro_batch, command.micro_batch))
        most = max(command.micro_batch, command.max_micro_batch)
        own = replace(own, micro_batch=min(own.micro_batch, most))
        self._replay = Replay(state, past, partial(self._pause, state))
        try:
            return self._replay.check(own)
        finally:
            self._earlier_samples = self.samples
            self._replay = None
            state.working.release()
            self._state.model.resize(self._state.tier, self._state.helper)

    def _take_past(self, work: Work) -> PastWeights:
        """Return the weights that are being rebuilt for this work, or else begin with them."""
        past = self._past
        self._past = None
        if past is not None and past.work == work:
            return past
        own = self._state
        past = PastWeights(own, work)  # which frees those of other work
        if not can_replay(own, past.header):
            raise ResourceError("this audit needs a larger sub-model than this peer trains")
        require_replay_memory(own.config, past.header.tier)
        return past

    def _open(self, header: BlobHeader) -> TrainingState:
        """Return a state whose model is like that of the work's producer."""
        own = self._state
        tier = header.tier
        theirs = replace(own, peer=PeerId(header.producer or ""), tier=tier, helper=header.helper)
        if not isinstance(own.model, ShardedModel):
            # Our parameters, but a momentum of its own, which must outlast our rounds.
            own.model.resize(tier, header.helper)
            working = make_working_copy(own.config, own.model, header.helper, theirs.peer)
            working.offloads_momentum = own.offloads_momentum
            return replace(theirs, working=working)
        gc.collect()
        return_freed_memory(own.device)
        loaded = sum(tensor.nbytes for tensor in (*own.model.parameters(), *own.model.buffers()))
        # Our own rounds go on, and need their activations and gradients beside the second model.
        reserved = own.estimate_memory(own.micro_batch) - loaded
        device = choose_audit_device(own.config, tier, own.device, reserved)
        theirs = replace(theirs, devices=(device,))
        if device != own.device:  # the host would not survive a GPU's micro-batch
            theirs = replace(theirs, micro_batch=1)
        return open_beside(theirs, tier)

    def _pause(self, state: TrainingState) -> None:
        """Suspend the replay if its time is up.

        If the replay uses the peer's own model, its tensors wait on the host, because the peer's
        own round overwrites that model meanwhile.
        """
        if not self._call.is_due:
            return
        if state.model is not self._state.model:
            self._call.suspend()
            return
        size_bytes = count_working_bytes(state.config, state.tier)
        if needs_files(state.store, size_bytes):
            # Longer turns spare the disk. Without room on it, this peer's own round has to wait.
            is_early = self._call.overdue_s < self._spare_s
            if is_early or not state.store.can_map(size_bytes):
                return
        gate = state.model.suffix_gate
        # `fit_memory` would retry after a library's out-of-memory error, but part of the replay's
        # tensors may be on the host by then. A ResourceError ends the replay instead.
        with (
            translate_out_of_memory(state.config, state.tier),
            state.working.parked(partial(copy_to_host, state.store)),
        ):
            state.model.resize(self._state.tier, self._state.helper)
            self._call.suspend()
            state.model.resize(state.tier, state.helper)
        state.model.suffix_gate = gate


class Replay:
    """One round's replay on a model like its producer's, which is overwritten.

    `pause` is called between micro-batches and between applied rounds.
    """

    def __init__(
        self,
        state: TrainingState,
        past: PastWeights | HeldWeights,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self._state = state
        self._past = past
        self._work = past.work
        self._pause = pause
        self._has_experts = any("experts" in name for name, _ in state.model.named_modules())
        self.samples = 0
        """The samples computed so far."""
        self.is_confirming = False
        """True once the first replay was further than `MIN_LIMIT` from the published work."""

    def check(self, own: Arithmetic, *, is_thorough: bool = False) -> Reexecuted:
        """Replay the work, and in both precisions if the result is too far off.

        `own` is what this machine trains with, and its micro-batch is the largest that it allows.
        A thorough replay spends more time on being exact, and also samples any rollouts again.
        """
        state = self._state
        header = self._past.header
        used = self._choose_arithmetic(own, is_thorough=is_thorough)
        with use_threads(used.threads):
            if self._work.is_targets:
                return self._check_targets(header, used)
            command = recall_command(state, self._work, header)
            if not state.config.objective.traits.has_rollouts:
                return self._check_update(header, command, read_batch(state, command), used)
            if is_thorough and (batch := self._repeat_rollouts(command, used)) is not None:
                return self._check_update(header, command, batch, used)
            return self._check_rollouts(header, command, used)

    def _choose_arithmetic(self, own: Arithmetic, *, is_thorough: bool) -> Arithmetic:
        """Take over the stated arithmetic where that can make the replay exact."""
        work = self._work
        stated = self._past.header.arithmetic
        usual = replace(own, micro_batch=self._state.micro_batch, graphs="")
        if stated is None or stated.fingerprint != own.fingerprint:
            return usual
        step_samples = math.ceil(work.update.batch.size / work.closed.offered_steps)
        micro_batch = min(usual.micro_batch, step_samples)
        if is_thorough:
            return adopt(own, stated, micro_batch, _THOROUGH_SLACK)
        adopted = adopt(own, stated, micro_batch, _SLACK)
        # Another precision can take several times as long.
        is_worthwhile = adopted.is_bfloat16 == own.is_bfloat16 and not list_unlike(adopted, stated)
        return adopted if is_worthwhile else usual

    def _repeat_rollouts(self, command: ComputeUpdate, used: Arithmetic) -> Batch | None:
        """Sample and score as a trainer does; return the batch if the update carries just that."""
        state = self._state
        state.working.load(self._read_weights(), command.round)
        maker = open_batch_maker(state, self._open_gradients(used), lambda _: None)
        try:
            batch = maker.make(command)
        except PsycheError:  # such as a missing teacher, without which forged work must still fail
            return None
        ours = collect_rollouts(batch.groups, batch.scores).encode(command.batch)
        theirs = read_layout(state.store.read(self._work.update.blob_hash)).sections()[-1]
        return batch.samples if ours == theirs else None

    def _check_rollouts(
        self, header: BlobHeader, command: ComputeUpdate, used: Arithmetic
    ) -> Reexecuted:
        """Check the rewards, the tokens against their noise, the gradient, and then any scores.

        The scores come last, so that forged work fails even while the teacher is down.
        """
        state = self._state
        work = self._work
        first = command.batch.start
        view = read_layout(state.store.read(work.update.blob_hash))
        published = decode_rollouts(state.config, view)
        groups = recall_groups(state, command.batch, published)
        if groups is None:
            return Reexecuted(work.round, FAR, MIN_LIMIT)

        def compute(precision: Precision) -> Tensor:
            state.working.load(self._read_weights(), work.round)
            return measure_margins(
                state, groups, first, work.round, precision, self._on_micro_batch
            )

        def measure(theirs: Tensor | None, ours: Tensor) -> float:
            # `compare_margins` returns multiples of its own limit, so 1 must become `MIN_LIMIT`.
            in_limits = compare_margins(theirs, ours, has_experts=self._has_experts)
            return min(FAR, MIN_LIMIT * in_limits)

        precision = Precision.of(used)
        tokens = self._judge({precision: compute(precision)}, compute, measure)
        if tokens.outcome == "fail":
            return tokens
        # Only the outcome "fail" may end the audit here, or a trainer could hide a false
        # gradient behind slightly wrong tokens.
        batch = make_batch(state, groups, published.scores)
        update = self._check_update(header, command, batch, used)
        worst = max(update, tokens, key=lambda result: _SEVERITY.index(result.outcome))
        # The rollouts have passed only within tolerances, so the work as a whole is not exact.
        unlike = ("the rollouts or their feedback",) if update.is_exact else update.unlike
        result = replace(worst, is_exact=False, unlike=unlike)
        if published.scores is None or result.outcome == "fail":
            return result
        if state.teacher is None:
            return replace(result, score_error=None)
        try:
            own = ask_teacher(state, groups, _SCORED_AT_ONCE, self._pause)
        except RemoteError as error:  # our teacher's invalid answer says nothing about the work
            raise Unavailable(error.cause, error.remedy) from error
        score_error = measure_score_error(published.scores, round_scores(state.config, own))
        return replace(result, score_error=score_error)

    def _check_update(
        self, header: BlobHeader, command: ComputeUpdate, batch: Batch, used: Arithmetic
    ) -> Reexecuted:
        """Run the trainer's step on the batch, and compare it with the published update."""
        state = self._state
        work = self._work
        named = None if command.previous is None else command.previous.blob
        prefix = header.prefix
        assert prefix is not None, "witnesses have validated the update"
        trained = batch if state.config.objective.traits.has_rollouts else batch[: prefix.samples]
        # `tokens` is the update's weight in the mean, so a false count would buy influence.
        if header.previous != named or header.tokens != trained.count():
            return Reexecuted(work.round, FAR, MIN_LIMIT)
        stated = replace(prefix, samples=len(trained))
        stripes = list_stripes(state.config.model, command.shard_count)
        bound = state.replica.optimizer.compute_norm_bound(prefix.steps)
        read_published = partial(read_update, state.config, state.store, work.update.blob_hash)

        def compute(precision: Precision) -> dict[str, Tensor]:
            is_bfloat16 = precision is Precision.BFLOAT16
            plain = replace(used, is_bfloat16=is_bfloat16, micro_batch=state.micro_batch, graphs="")
            update = self._take_step(command, batch, self._open_gradients(plain), Pacer(stated))
            return copy_to_host(state.store, clip(state, update, prefix.steps))

        def measure(theirs: Tensors | None, ours: Tensors) -> float:
            if theirs is None:
                return measure_distance(read_published(), ours, state.tier)
            # our bf16 replay, as if we had published it
            rounded = quantize_update(theirs, stripes, state.tier, command.bits, bound)
            return measure_distance(zip(stripes, rounded, strict=True), ours, state.tier)

        def project(ours: Tensors) -> float:
            return measure_projection(read_published(), ours, state.tier)

        gradients = self._open_gradients(used)
        pacer = Pacer(stated)
        update = self._take_step(command, batch, gradients, pacer)
        if describe_prefix(state, command, pacer) != prefix:  # no trainer's steps end there
            return Reexecuted(work.round, FAR, MIN_LIMIT)
        parts = clip_and_quantize(state, command, update, prefix.steps)
        pairs = zip(read_published(), parts, strict=True)
        if all(theirs.has_values_of(ours) for (_, theirs), ours in pairs):
            return Reexecuted(work.round, 0.0, MIN_LIMIT, is_exact=True)
        results = {
            gradients.precision: copy_to_host(state.store, clip(state, update, prefix.steps))
        }
        del update, parts, pairs  # a confirming replay needs their memory
        has_local_steps = command.local_steps > 1
        result = self._judge(results, compute, measure, project if has_local_steps else None)
        if gradients.changes:  # it has run out of memory
            used = replace(used, is_repeatable=False)
        return replace(result, unlike=list_unlike(used, header.arithmetic))

    def _open_gradients(self, used: Arithmetic) -> GradientAccumulator:
        return open_accumulator(self._state.config, self._state.model, used, self._on_micro_batch)

    def _take_step(
        self, command: ComputeUpdate, batch: Batch, gradients: GradientAccumulator, pacer: Pacer
    ) -> Tensors:
        state = self._state
        get_batch = partial(RoundBatch, batch)
        if is_rebased(command, self._past.header.param_round):
            begun = begin_update(state, command, gradients, get_batch, self._read_weights, pacer)
            return compute_update(state, command, gradients, begun, self._past.read_true, pacer)[1]
        _, update = compute_update(state, command, gradients, get_batch, self._read_weights, pacer)
        return update

    def _check_targets(self, header: BlobHeader, used: Arithmetic) -> Reexecuted:
        """Score the student's samples as its teacher, and compare with the published targets."""
        state = self._state
        work = self._work
        config = state.config
        earliest = find_earliest_start(work.round, work.closed.lookahead)
        if not earliest <= header.param_round <= work.round:  # it taught with stale weights
            return Reexecuted(work.round, FAR, MIN_LIMIT)
        student = read_header(state, replace(work, is_targets=False))
        command = recall_command(state, work, student)
        data = state.read_batch(command.batch)
        batch = read_batch(replace(state, tier=student.tier), command)
        if not batch.columns:
            raise StorageError(f"round {work.round} had no targets")
        published = get_targets(batch)

        def compute(precision: Precision, micro_batch: int = state.micro_batch) -> TeacherTargets:
            state.working.load(self._read_weights())
            state.model.suffix_gate = compute_gate(config, work.round)
            return make_targets(
                state.model,
                data.tokens_bt,
                config.distillation,
                micro_batch=micro_batch,
                precision=precision,
                pause=self._on_micro_batch,
            )

        def measure(theirs: TeacherTargets | None, ours: TeacherTargets) -> float:
            return min(FAR, (theirs or published).measure_distance(ours))

        precision = Precision.of(used)
        targets = compute(precision, used.micro_batch)
        request = MakeTargets(work.epoch, work.round, command.batch)
        # Equal values have equal bytes, since the protocol fixes the version of zstd.
        if targets.is_finite():  # or they could not be encoded
            sealed = seal_targets(state, request, header.param_round, targets)
            if sealed.header.payload_hash == header.payload_hash:
                return Reexecuted(work.round, 0.0, MIN_LIMIT, is_exact=True)
        result = self._judge({precision: targets}, compute, measure)
        return replace(result, unlike=list_unlike(used, header.arithmetic))

    def _judge[ResultT](
        self,
        results: dict[Precision, ResultT],
        compute: Callable[[Precision], ResultT],
        measure: Callable[[ResultT | None, ResultT], float],
        project_local_steps: Callable[[ResultT], float] | None = None,
    ) -> Reexecuted:
        """Return distance and limit, given one replay. If it is too far, add the other precision.

        `measure(theirs, ours)` is the distance between two results, where `theirs` is None for the
        published work. `project_local_steps(ours)` is that work's projection on a result, and is
        given only for an update of several local steps.
        """
        (precision,) = results
        if (distance := measure(None, results[precision])) <= MIN_LIMIT:
            return Reexecuted(self._work.round, distance, MIN_LIMIT)
        self.is_confirming = True
        # bf16 even for a float32 model: ill-conditioning amplifies any rounding
        for other in Precision:
            if other is not precision:
                results[other] = compute(other)
        exact = results[Precision.FLOAT32]
        if (distance := measure(None, exact)) <= MIN_LIMIT:  # as an auditor in fp32 would find
            return Reexecuted(self._work.round, distance, MIN_LIMIT)
        rounding = measure(results[Precision.BFLOAT16], exact)
        has_local_steps = project_local_steps is not None
        margin = _LOCAL_STEPS_MARGIN if has_local_steps else _MARGIN
        routed_limit = _ROUTED_LOCAL_STEPS_LIMIT if has_local_steps else _ROUTED_LIMIT
        limit = max(routed_limit if self._has_experts else MIN_LIMIT, margin * rounding)
        result = Reexecuted(
            self._work.round, distance, min(limit, FAR), tolerance=self._work.tolerance
        )
        if project_local_steps is None or result.outcome != "abstain":
            return result
        if rounding <= _MAX_STABLE_ROUNDING and project_local_steps(exact) < _LEAST_PROJECTION:
            return Reexecuted(self._work.round, FAR, MIN_LIMIT)
        return result

    def _read_weights(self) -> Tensors:
        return self._past.read(self._pause)

    def _on_micro_batch(self, samples: int) -> None:
        self.samples += samples
        self._pause()
