"""A script as a member of a run, whatever drives its loop.

The run deals *parts*: rows, micro-batches or groups of rollouts (`parts.py`). A machine's parts of
one step are its *share*. The node asks for work in *turns*, each a `Train` or a `Measure` command.

The loop that `trainer.py` and `optimizer.py` both drive:

    while not peer.is_finished:
        if share := peer.wait_for_share():   # the model now has the step's weights
            peer.begin_passes()
            ...                              # backpropagate the share's rows
            peer.submit(weight, loss)
"""

from __future__ import annotations

import math
import shutil
import time
from collections import deque
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import NoReturn

import torch
from torch import Tensor, nn

from psyche_p2p.common import events
from psyche_p2p.common.errors import LocalError, LossDiverged, PsycheError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import learning_rate_from_bits
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.observe.event_log import EventTail
from psyche_p2p.script.buffers import Buffers
from psyche_p2p.script.child_node import (
    ChildNode,
    Connected,
    Exited,
    SharedReplica,
    Turn,
    count_own_parts,
    say,
)
from psyche_p2p.script.edits import EditWatch, refuse_edit
from psyche_p2p.script.environment import became_peer
from psyche_p2p.script.parts import seeded_by
from psyche_p2p.script.placement import Placement, prepare_run, record_script, retire_run
from psyche_p2p.script.recipe import PART_TOKENS, Recipe, count_steps
from psyche_p2p.script.report import Report, StepTimes
from psyche_p2p.script.speedup import TimeSheet
from psyche_p2p.training.gradients import wait_for_device
from psyche_p2p.training.ipc.messages import Measure, Measured, Train, Trained
from psyche_p2p.training.ipc.rounds import MAX_SCRIPT_WEIGHT
from psyche_p2p.wire.messages import OwnerAction

_NOTICE = (
    "no row leaves this machine, but gradients can reveal data. "
    "This run is not audited, so invite only machines that you trust."
)
_OWN_DATA_NOTICE = (
    "warning: --own-data does not keep rows secret: every member of this run can recover a row's "
    "tokens from this machine's gradients"
)
_POLL_S = 0.05
_WEIGHT_UNIT = 256
"""The fixed-point scale of an update's weight. The wire has only integers, but a small private
dataset weighs a fraction of a row in each step."""
_FIRST_PASS_ENOUGH_S = 3.0
"""A shorter first pass is timed again: it may be mostly allocation and the loading of kernels."""
_AWAITED_STEPS = 3
"""The first steps, whose result a machine awaits where it would otherwise look ahead. Without
moments, AdamW moves each weight by its gradient's sign, which one share often has wrong."""
_SETTLED_STEPS = 8
"""The number of a machine's own steps after which its share reflects its speed."""


@dataclass(frozen=True, slots=True)
class Share:
    """The parts that this machine trains next."""

    parts: range
    expected: range | None = None
    """The parts that will probably follow; None after a rehearsal."""
    is_rehearsal: bool = False
    """True if the gradient only serves to measure this machine's speed."""


@dataclass(frozen=True, slots=True)
class Training:
    """What a script would train alone."""

    model: nn.Module
    optimizer: torch.optim.Optimizer
    """The script's own, which never takes a step."""
    recipe: Recipe
    steps: int
    times: TimeSheet


@dataclass(frozen=True, slots=True)
class _UnstoredStep:
    """A step whose update is being stored, and is reported afterwards."""

    stored: Future[Trained]
    times: StepTimes
    """Its `update_bytes` are not known yet."""
    is_zero: bool


class OwnData:
    """A machine's walk through data that the host lacks.

    Its parts come on top of the host's batch. Whatever their number, they weigh as this data does
    in the union of all, so that 20 rows beside 2,000 are a hundredth of every gradient.
    """

    def __init__(self, relative_size: float, run: RunConfig) -> None:
        self.is_smaller = relative_size < 1
        self._run = run
        self._fair_parts = relative_size * run.rounds.global_batch_size
        """The parts per step at which this data would get as many passes as the host's data."""
        self._next_part: int | None = None
        self._has_warned = False

    def take(self, round_index: int, count: int) -> range:
        """Return the next parts. A restarted script goes on about where it would be by now."""
        start = round_index * count if self._next_part is None else self._next_part
        self._next_part = start + count
        return range(start, start + count)

    def weigh(self, parts: int) -> float:
        """Return the factor that gives a share of this size the weight of `_fair_parts`."""
        return self._fair_parts / parts

    def check_passes(self, parts: int) -> None:
        """Warn once if shares of this size give over twice or under half the recipe's passes."""
        steps_per_epoch = self._run.script.steps_per_epoch
        if self._has_warned or not steps_per_epoch or 0.5 <= self.weigh(parts) <= 2:
            return
        self._has_warned = True
        asked = count_steps(self._run) / steps_per_epoch
        made = asked / self.weigh(parts)
        remedy = "they weigh by their number, but may be memorized"
        if made < asked:
            remedy = "to use all of them, let this machine host"
        say(
            f"warning: this machine makes {made:.3g} passes over its rows, "
            f"where the recipe makes {asked:.3g}; {remedy}"
        )


class ScriptPeer:
    """Trades a script's gradients for the run's weights. Use `open_peer`, and `close` it."""

    def __init__(
        self,
        training: Training,
        placement: Placement,
        node: ChildNode,
        replica: SharedReplica,
        tail: EventTail,
        *,
        is_new_run: bool,
    ) -> None:
        config = replica.state.config
        recipe = training.recipe
        relative_size = recipe.compare_data(config)
        self.recipe = recipe
        self.steps = count_steps(config)
        """The recipe's steps. The run takes more if it must make up for a machine that failed."""
        self.steps_per_epoch = config.script.steps_per_epoch or None
        """The host's; None for a stream."""
        self.steps_done = 0
        """The run's progress. A machine that joins late does not begin at 0."""
        self.learning_rate = recipe.learning_rate
        self.share: Share | None = None
        """The share whose gradient is due."""
        self.is_finished = False
        """True once the run is over for this machine. The model then has the agreed weights."""
        self.own_data = None if relative_size is None else OwnData(relative_size, config)
        self._times = training.times
        self._edits = EditWatch(training.model, training.optimizer)
        self._buffers = Buffers(training.model)
        self._seed = torch.initial_seed()
        """The script's own, or else the launcher's."""
        self._noise = ExitStack()
        self._last_loss = 0.0
        self._placement = placement
        self._node = node
        self._replica = replica
        self._tail = tail
        self._report = Report(PeerId(replica.state.peer))
        self._turn: Turn | None = None
        self._unstored = deque[_UnstoredStep]()
        self._is_run_finished = False
        self._is_new_run = is_new_run
        self._is_closed = False
        self._first_step: int | None = None
        """The step of this script's first share."""
        self._stopped_at: int | None = None
        """The step at which the script has asked to stop early."""
        self._is_order_due = False
        """True if the run has refused the order to end, which is then given again."""
        self._has_caught_up = False
        """True once the run has had a round for this machine, with or without a share."""
        self._is_warm = False
        self._speed: Measured | None = None
        self._steps_trained = 0
        self._passes_ended_s: float | None = None
        self._waited_s = 0.0
        self._loading_s = 0.0

    @property
    def has_trained(self) -> bool:
        return self._steps_trained > 0

    @property
    def epoch(self) -> int:
        """The epoch of the next step; steps that make up for others count to the last."""
        if self.steps_per_epoch is None:
            return 0
        return min(self.steps_done, self.steps - 1) // self.steps_per_epoch

    def wait_for_share(self) -> Share | None:
        """Return the share that is due, and give the model its weights.

        Returns None at the run's end, and whenever the run takes a step without this machine, so
        that an idle script can still evaluate, save and stop.
        """
        with self._times.overhead():
            self._wait_for_share()
        return self.share

    def _wait_for_share(self) -> None:
        while self.share is None and not self.is_finished:
            # The node sends a round's turn before it applies the round before. So if no turn
            # follows this reading, the round after `applied` has no share for this machine.
            applied = self._replica.rounds
            is_passed_over = self._has_caught_up and self.steps_done < applied < self.steps
            match self._node.receive(_POLL_S):
                # A node awaits each gradient. If it sends more, it has restarted and voided this.
                case Turn() as turn if not self._node.has_message:
                    self._begin(turn)
                case Connected(replica):
                    self._replica = replica
                    # The node may have moved to the host's successor.
                    record_script(self.recipe, replica.state.config, self._placement)
                case Exited():
                    self._follow_run()
                    self._end()
                case None if self._is_run_finished:
                    self._end()
                case None if is_passed_over:  # the last step is reported by `_end`
                    self.steps_done = applied
                    break
            self._follow_run()

    def begin_passes(self) -> None:
        """Start the clock and the noise of the share that is due.

        All machines have the same seed, so they would draw the same dropout, masks and rollouts.
        Between shares the CPU's generators are the script's again, so that all evaluate alike.
        """
        assert self.share is not None, "`wait_for_share` has returned one"
        self._noise.close()
        keys = (self._seed, self.recipe.data.fingerprint, self.steps_done, self.share.parts.start)
        self._noise.enter_context(seeded_by(*keys))
        self._times.begin_passes()

    def submit(self, weight: float, loss: float) -> None:
        """Publish the parameters' gradients, which are a mean over `weight` rows or tokens.

        With the weight 0 they count for nothing, whatever they are.
        """
        turn = self._turn
        share = self.share
        if turn is None or share is None:
            raise LocalError("no rows are due", "call step() once after each batch of the sampler")
        wait_for_device(self._get_device())
        passes_s = self._times.end_passes(len(share.parts), is_rehearsal=share.is_rehearsal)
        self._noise.close()
        with self._times.overhead():
            self._require_unedited(self._edits.find_any())
            self._buffers.on_passes(None if share.is_rehearsal else self.steps_done)
            try:
                self._answer(turn, share, weight, loss, passes_s)
            except LossDiverged as error:
                self.refuse(error)

    def _answer(
        self, turn: Turn, share: Share, weight: float, loss: float, passes_s: float
    ) -> None:
        if isinstance(turn.command, Train):
            self._publish(turn, turn.command, weight, loss, passes_s)
        elif self._is_warm or passes_s >= _FIRST_PASS_ENOUGH_S:
            self._speed = Measured(len(share.parts) * PART_TOKENS / passes_s, 0.0)
            turn.answer(self._speed)
        else:
            self._is_warm = True
            return  # the same share is due again
        self._turn = None
        self.share = None
        if self._is_order_due:
            self._order_end()

    def _publish(
        self, turn: Turn, command: Train, weight: float, loss: float, passes_s: float
    ) -> None:
        ended_s = time.monotonic()
        parts = command.batch.size
        gradient = self._read_gradient(is_void=not weight)
        is_zero = not any(tensor.any() for tensor in gradient.values())
        if not math.isfinite(loss):
            # A mean over no labels is 0 / 0, and unlike any other NaN it has no gradient.
            if not is_zero:
                cure = "lower the learning rate, or look for a row that causes it"
                raise LossDiverged(f"the loss of step {command.round + 1:,} is {loss}", cure)
            weight = 0
        scaled = 0
        if weight:
            factor = 1.0 if self.own_data is None else self.own_data.weigh(parts)
            scaled = min(max(1, round(weight * factor * _WEIGHT_UNIT)), MAX_SCRIPT_WEIGHT)
            self._last_loss = loss
        else:
            loss = self._last_loss  # a 0 would show as a dip on the dashboard
        update = turn.quantize(gradient)
        if weight or self._speed is None:  # a share without rows says nothing about the speed
            fixed_s = self._loading_s + time.monotonic() - ended_s
            step_s = turn.replica.pipeline.estimate_step_s(fixed_s)
            self._speed = Measured(parts * PART_TOKENS / passes_s, step_s)
        describe = partial(
            Trained, loss=loss, tokens=round(weight), seconds=passes_s, speed=self._speed
        )
        stored = turn.publish(update, scaled, loss, describe)
        times = StepTimes(command.round, passes_s, self._waited_s, update_bytes=0)
        self._unstored.append(_UnstoredStep(stored, times, is_zero))
        self._passes_ended_s = ended_s
        self._steps_trained += 1
        if self._steps_trained == _SETTLED_STEPS and self.own_data is not None:
            self.own_data.check_passes(parts)

    def load_agreed_weights(self) -> None:
        """Wait for the steps in flight, so that all machines evaluate and save the same weights.

        Otherwise each machine is one step ahead of the agreed weights, by its own gradient.
        """
        with self._times.overhead():
            if not self.is_finished:
                self._require_unedited(self._edits.find_overwritten())
            self._load_agreed_weights()

    def _load_agreed_weights(self) -> None:
        turn = self._turn
        if turn is None or isinstance(turn.command, Measure):
            with self._replica.lock:
                self._load(self._replica.state.masters)
            return
        if self._wait_for_earlier_steps(turn.replica, turn.command):
            with turn.open_start() as weights:
                self._load(weights)

    def _wait_for_earlier_steps(self, replica: SharedReplica, command: Train) -> bool:
        """Return True once they are applied, or False if the node has failed or begun again."""
        while replica.rounds < command.round:
            if self._node.has_message:
                return False
            self._report_stored()  # the round would wait for an update that was not stored
            time.sleep(_POLL_S)
        return True

    def refuse(self, error: PsycheError) -> NoReturn:
        """Stop the script at something that the run cannot honour, with the agreed weights."""
        self._load_agreed_weights()
        raise error

    def _require_unedited(self, edit: str | None) -> None:
        if edit is not None:
            self.refuse(refuse_edit(edit))

    def end_run(self) -> None:
        """Have the run end after its open steps, which only the host can."""
        if self._stopped_at is not None:
            return
        self._stopped_at = self.steps_done
        if self._placement.is_host:
            say("this script stops early, so the run ends after the steps that are in flight")
            with self._times.overhead():
                self._order_end()
        else:
            say("this script would stop here, but the host's decides; Ctrl-C leaves the run")

    def _order_end(self) -> None:
        from psyche_p2p.api.run import Run  # imports the network, which is otherwise the node's

        try:
            Run(self._placement.folder, self._placement.home).order(OwnerAction.FINISH)
        except PsycheError as error:
            self._is_order_due = True
            say(f"the order to end is repeated after the next step: {error}")
        else:
            self._is_order_due = False

    def close(self) -> None:
        """Leave the run until this script restarts. Guests wait for a host that has left."""
        if self._is_closed:
            return
        turn = self._turn
        self._turn = None
        self.share = None
        self.is_finished = True
        self._is_closed = True
        self._noise.close()
        with self._times.overhead():
            try:
                if self._is_run_finished:
                    self._node.wait_for_exit()
            finally:
                self._node.leave(turn)
                self._tail.close()
        if self._placement.is_host:
            self._put_run_away()
        if self._is_run_finished:
            self._tell_of_end()

    def _put_run_away(self) -> None:
        if self._is_run_finished:
            retire_run(self._placement)
        elif self._is_new_run and not (self.has_trained or self._replica.rounds):
            # A script that failed before the first step is usually changed, and resumes nothing.
            shutil.rmtree(self._placement.folder, ignore_errors=True)
            say("no step was trained, so the next start begins a new run: give guests its new code")
        elif self._placement.is_unfinished:
            say("the run is paused, and any guests wait; start this script again to resume it")

    def _tell_of_end(self) -> None:
        self._buffers.warn_if_stale(self.steps_done)
        # With other rows, or for a part of the run, there is no lone training to compare with.
        is_comparable = self._first_step == 0 and not self._report.with_own_data
        steps_alone = min(self._stopped_at or self.steps_done, self.steps)
        times = self._times.describe(steps_alone if is_comparable else None)
        say(f"{self._report.describe_end(self.steps_done)} {times}")
        if not (self._has_caught_up or self._placement.is_host):
            say("this machine never caught up; a host with --machines 2 would wait for it")

    def _begin(self, turn: Turn) -> None:
        self._turn = turn
        command = turn.command
        if isinstance(command, Measure):
            parts = min(self._buffers.fewest_rows, self.recipe.data.parts_per_step)
            self.share = Share(range(parts), is_rehearsal=True)
            return
        if command.round <= _AWAITED_STEPS:
            self._wait_for_earlier_steps(turn.replica, command)
        began_s = time.monotonic()
        self._require_unedited(self._edits.find_overwritten())
        with turn.open_start() as weights:
            self._load(weights)
        loaded_s = time.monotonic()
        self._loading_s = loaded_s - began_s
        self._waited_s = 0.0 if self._passes_ended_s is None else loaded_s - self._passes_ended_s
        self._has_caught_up = True
        self.steps_done = command.round
        self.learning_rate = learning_rate_from_bits(command.learning_rate_bits)
        if self._first_step is None:
            self._first_step = command.round
        if self.own_data is None:
            dealt = range(command.batch.start, command.batch.end)
            stride = self.recipe.data.parts_per_step
        else:
            dealt = self.own_data.take(command.round, command.batch.size)
            stride = len(dealt)
        self.share = Share(dealt, expected=range(dealt.start + stride, dealt.stop + stride))

    def _report_stored(self) -> None:
        """Report the steps whose updates are stored; raise the error of one that cannot be."""
        while self._unstored and self._unstored[0].stored.done():
            step = self._unstored.popleft()
            commitment = step.stored.result().commitment
            if step.is_zero:
                self._report.on_zero_gradient(commitment.payload_hash)
            times = replace(step.times, update_bytes=commitment.size_bytes)
            self._report.on_step(times, may_wait=bool(self.own_data and self.own_data.is_smaller))

    def _follow_run(self) -> None:
        self._report_stored()
        while not self._replica.applied.empty():
            self._report.on_applied(self._replica.applied.get())
        for recorded in self._tail.follow():
            self._report.on_event(recorded.event)
            if isinstance(recorded.event, events.Finished):
                self._is_run_finished = True
            elif isinstance(recorded.event, events.Idle):
                self._has_caught_up = True

    def _end(self) -> None:
        if not self._is_run_finished:
            cause = "this machine has left the run before it had the final weights"
            cure = "the same command joins again, unless `run continue` has printed another"
            raise LocalError(cause, f"see the log above; {cure}")
        if (edit := self._edits.find_overwritten()) is not None:  # an error would lose the result
            say(f"warning: this script {edit} after its last step, which the final weights undo")
        with self._replica.lock:
            self._load(self._replica.state.masters)
            self.steps_done = self._replica.rounds
        self.is_finished = True

    def _get_device(self) -> torch.device:
        return next(iter(self.recipe.parameters.values())).device

    @torch.no_grad()
    def _load(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in self.recipe.parameters.items():
            parameter.copy_(weights[name].view(parameter.shape))
        self._edits.on_load()

    @torch.no_grad()
    def _read_gradient(self, *, is_void: bool) -> dict[str, Tensor]:
        """Return the gradients on one device, in fp32. A parameter that was not used has zeros."""
        device = self._get_device()
        gradient = {}
        for name, parameter in self.recipe.parameters.items():
            found = parameter.grad
            if found is None or is_void:
                found = torch.zeros_like(parameter)
            found = found.to(device, torch.float32)
            gradient[name] = found if found.ndim else found.view(1)  # the run has no scalars
        return gradient


def open_peer(training: Training, placement: Placement) -> ScriptPeer:
    """Start the node, and wait until it has a run that this script can train."""
    recipe = training.recipe
    is_new_run = placement.is_host and prepare_run(recipe, training.steps, placement)
    became_peer.set()
    say(_NOTICE)
    if placement.allows_own_data:
        say(_OWN_DATA_NOTICE)
    if is_new_run and training.optimizer.state:
        say("warning: the optimizer has moments of an earlier training, and the run begins without")
    tail = EventTail(placement.home / EVENTS)
    tail.skip_to_end()
    node = ChildNode(recipe, placement.command, allows_own_data=placement.allows_own_data)
    try:
        replica = node.wait_for_run()
        record_script(recipe, replica.state.config, placement)
    except BaseException:
        node.leave(None)
        tail.close()
        if is_new_run:
            shutil.rmtree(placement.folder, ignore_errors=True)
        raise
    peer = ScriptPeer(training, placement, node, replica, tail, is_new_run=is_new_run)
    if not placement.is_host:
        _tell_of_data(peer, count_own_parts(recipe, replica.state.config))
    if peer.steps != training.steps and peer.own_data is None:
        say(f"warning: the run takes the host's {peer.steps:,} steps, and not {training.steps:,}")
    training.times.on_opened()
    return peer


def _tell_of_data(peer: ScriptPeer, own_parts: int | None) -> None:
    if peer.own_data is None or own_parts is None:
        say("this machine has the host's data, so it trains a share of each batch")
        return
    say("this machine has its own data, which joins the host's batches and weighs by its rows")
    peer.own_data.check_passes(own_parts)
