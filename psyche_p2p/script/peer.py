"""A script as a member of a run, whatever drives its loop.

The run deals *parts*: rows, micro-batches or groups of rollouts (`parts.py`), or else whole steps.
A machine's parts of one step are its *share*. The node asks for work in *turns*, each a `Train` or
a `Measure` command. What becomes of the former is up to the run's *exchange* (`exchanges/`).

The loop that `trainer.py` and `optimizer.py` both drive:

    while not peer.is_finished:
        if share := peer.wait_for_share():   # the model now has the step's weights
            peer.begin_passes()
            ...                              # backpropagate the share's rows
            peer.submit(weight, loss)
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import NoReturn

import torch

from psyche_p2p.common import events
from psyche_p2p.common.errors import ConfigError, LocalError, PsycheError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.whole_steps import USUAL_TRAINERS
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.observe.event_log import EventTail
from psyche_p2p.script.buffers import Buffers
from psyche_p2p.script.child_node import (
    ChildNode,
    Connected,
    Exited,
    SharedReplica,
    Turn,
    say,
)
from psyche_p2p.script.environment import ExchangeName, became_peer
from psyche_p2p.script.exchanges.exchange import Exchange, Share, Training
from psyche_p2p.script.exchanges.gradients import GradientExchange
from psyche_p2p.script.exchanges.weights import WeightExchange, describe_price
from psyche_p2p.script.parts import seeded_by
from psyche_p2p.script.placement import (
    Placement,
    choose_exchange,
    prepare_run,
    record_script,
    retire_run,
)
from psyche_p2p.script.recipe import find_exchange, is_adamw
from psyche_p2p.script.report import Report
from psyche_p2p.training.gradients import wait_for_device
from psyche_p2p.training.ipc.messages import Measure
from psyche_p2p.wire.messages import OwnerAction

_NOTICE = (
    "no row leaves this machine, but updates can reveal data. "
    "This run is not audited, so invite only machines that you trust."
)
_OWN_DATA_NOTICE = (
    "warning: --own-data does not keep rows secret: every member of this run can recover a row's "
    "tokens from this machine's gradients"
)
_POLL_S = 0.05
_FIRST_PASS_ENOUGH_S = 3.0
"""A shorter first pass is timed again: it may be mostly allocation and the loading of kernels."""


class ScriptPeer:
    """Trains a script's shares of a run. Use `open_peer`, and `close` it."""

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
        self._report = Report(PeerId(replica.state.peer))
        kind = GradientExchange if training.own_optimizer is None else WeightExchange
        self._exchange: Exchange = kind(training, node, replica, self._report)
        self.recipe = training.recipe
        self.own_optimizer = training.own_optimizer
        """None if the run is the optimizer."""
        self.steps = self._exchange.steps
        """The recipe's steps. The run takes more if it must make up for a machine that failed."""
        self.steps_per_epoch = config.script.steps_per_epoch or None
        """The host's; None for a stream."""
        self.is_finished = False
        """True once the run is over for this machine. The model then has the agreed weights."""
        self.has_trained = False
        self._times = training.times
        self._buffers = Buffers(training.model, takes_turns=self.own_optimizer is not None)
        self._seed = torch.initial_seed()
        """The script's own, or else the launcher's."""
        self._passes = ExitStack()
        """What holds only for the passes of one share."""
        self._placement = placement
        self._node = node
        self._tail = tail
        self._rehearsal: tuple[Turn, Share] | None = None
        self._is_run_finished = False
        self._is_node_done = False
        """True once no further message of the node is expected."""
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

    @property
    def share(self) -> Share | None:
        """The share whose gradient is due."""
        return self._exchange.share if self._rehearsal is None else self._rehearsal[1]

    @property
    def steps_done(self) -> int:
        """The run's progress. A machine that joins late does not begin at 0."""
        return self._exchange.steps_done

    @property
    def learning_rate(self) -> float:
        return self._exchange.learning_rate

    @property
    def epoch(self) -> int:
        """The epoch of the next step; steps that make up for others count to the last."""
        if self.steps_per_epoch is None:
            return 0
        return min(self.steps_done, self.steps - 1) // self.steps_per_epoch

    def wait_for_share(self) -> Share | None:
        """Return the share that is due, and give the model its weights.

        Returns None at the run's end, and whenever the run's steps go on without a share for this
        machine, so that an idle script can still evaluate, save and stop.
        """
        with self._times.overhead():
            self._wait_for_share()
        return self.share

    def _wait_for_share(self) -> None:
        while self.share is None and not self.is_finished:
            with self._refusing():
                self._exchange.report_stored()
                if self._exchange.advance():
                    return
            if self._is_node_done:
                self._exchange.finish()
                self.is_finished = True
            else:
                self._receive()

    def _receive(self) -> None:
        exchange = self._exchange
        # The node sends a round's turn before it applies the round before. So if no turn follows
        # this reading, the round after `applied` has no share for this machine.
        applied = exchange.applied_steps
        match self._node.receive(_POLL_S):
            # A node awaits each update. If it sends more, it has restarted and voided this.
            case Turn() as turn if not self._node.has_message:
                self._begin(turn)
            case Connected(replica):
                _warn_if_taken_back(exchange.replica, replica.state.config)
                exchange.replica = replica
                # The node may have moved to the host's successor.
                record_script(self.recipe, replica.state.config, self._placement)
            case Exited():
                self._follow_run()
                self._end()
            case None if self._is_run_finished:
                self._end()
            case None if self._has_caught_up and applied < self.steps:
                exchange.pass_to(applied, is_end=False)
        self._follow_run()

    def begin_passes(self) -> None:
        """Start the clock and the noise of the share that is due.

        All machines have the same seed, so they would draw the same dropout, masks and rollouts.
        Between shares the CPU's generators are the script's again, so that all evaluate alike.
        """
        assert self.share is not None, "`wait_for_share` has returned one"
        self._passes.close()
        keys = (self._seed, self.recipe.data.fingerprint, self.steps_done, self.share.parts.start)
        self._passes.enter_context(seeded_by(*keys))
        if self.share.is_rehearsal:
            self._passes.enter_context(self._buffers.kept())
        else:
            with self._times.overhead(), self._refusing():
                self._exchange.begin_passes()
        self._times.begin_passes()

    def submit(self, weight: float, loss: float, *, has_overflowed: bool = False) -> None:
        """End a share, whose gradients are in the parameters: a mean over `weight` rows or tokens.

        With the weight 0 they count for nothing beside those of other shares.
        """
        share = self.share
        if share is None:
            raise LocalError("no rows are due", "call step() once after each batch of the sampler")
        if not share.is_rehearsal:
            with self._refusing():
                self._exchange.take_step(has_overflowed=has_overflowed)
        wait_for_device(self.recipe.device)
        passes_s = self._times.end_passes(len(share.parts), is_rehearsal=share.is_rehearsal)
        with self._times.overhead(), self._refusing():
            self._buffers.on_passes(None if share.is_rehearsal else self.steps_done)
            self._passes.close()
            if self._rehearsal is None:
                self._exchange.submit(weight, loss, passes_s)
                self.has_trained = True
            elif self._is_warm or passes_s >= _FIRST_PASS_ENOUGH_S:
                turn, _ = self._rehearsal
                turn.answer(self._exchange.estimate_speed(len(share.parts), passes_s))
                self._rehearsal = None
            else:
                self._is_warm = True  # the same share is due again

    def load_agreed_weights(self) -> None:
        """Wait for the steps in flight, so that all machines evaluate and save the same weights."""
        if not self.is_finished:
            with self._times.overhead(), self._refusing():
                self._exchange.show_agreed_weights()

    def refuse(self, error: PsycheError) -> NoReturn:
        """Stop the script at something that the run cannot honour, with the agreed weights."""
        self._exchange.load_agreed_weights()
        raise error

    @contextmanager
    def _refusing(self) -> Iterator[None]:
        try:
            yield
        except PsycheError as error:
            self.refuse(error)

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
            say(f"the order to end is repeated in the next round: {error}")
        else:
            self._is_order_due = False

    def close(self) -> None:
        """Leave the run until this script restarts. Guests wait for a host that has left."""
        if self._is_closed:
            return
        turn = self._exchange.turn if self._rehearsal is None else self._rehearsal[0]
        self._rehearsal = None
        self._exchange.turn = None
        self._exchange.share = None
        self.is_finished = True
        self._is_closed = True
        self._passes.close()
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
        elif self._is_new_run and not (self.has_trained or self._exchange.replica.rounds):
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
        counts_steps = self.own_optimizer is not None
        times = self._times.describe(
            steps_alone if is_comparable else None, counts_steps=counts_steps
        )
        say(f"{self._report.describe_end(self.steps_done, self._first_step)} {times}")
        if not (self._has_caught_up or self._placement.is_host):
            say("this machine never caught up; a host with --machines 2 would wait for it")

    def _begin(self, turn: Turn) -> None:
        command = turn.command
        if isinstance(command, Measure):
            parts = min(self._buffers.fewest_rows, self.recipe.data.parts_per_step)
            self._rehearsal = turn, Share(range(parts), is_rehearsal=True)
            return
        with self._refusing():
            self._exchange.begin(turn, command)
        self._has_caught_up = True
        if self._first_step is None:
            self._first_step = command.round if command.deal is None else command.deal.first_step
        if self._is_order_due:
            self._order_end()

    def _follow_run(self) -> None:
        with self._refusing():
            self._exchange.report_stored()
        applied = self._exchange.replica.applied
        while not applied.empty():
            self._report.on_applied(applied.get())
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
        self._is_node_done = True
        self._exchange.pass_to(self._exchange.applied_steps, is_end=True)


def _warn_if_taken_back(earlier: SharedReplica, run: RunConfig) -> None:
    """Warn if the node has moved to a successor that begins before this script's weights."""
    if run != earlier.state.config and run.resume.round < earlier.rounds:
        say(
            f"warning: the run goes back to step {run.resume.tokens // run.round_tokens:,}, but "
            "this script's epochs and own scheduler cannot; start it again, and they are right"
        )


def open_peer(
    read_training: Callable[[ExchangeName], Training], placement: Placement
) -> ScriptPeer:
    """Start the node, and wait until it has a run that this script can train.

    What a script may do depends on the run's exchange, so a guest's is read once that is known.
    """
    training = None
    is_new_run = False
    if placement.is_host:
        training = _read(read_training, choose_exchange(placement), placement)
        is_new_run = prepare_run(training.recipe, training.steps, placement)
    became_peer.set()
    say(_NOTICE)
    if placement.allows_own_data:
        say(_OWN_DATA_NOTICE)
    tail = EventTail(placement.home / EVENTS)
    tail.skip_to_end()
    node = ChildNode(placement.command, allows_own_data=placement.allows_own_data)
    try:
        config = node.wait_for_config()
        training = training or _read(read_training, find_exchange(config), placement)
        replica = node.wait_for_run(training.recipe)
        record_script(training.recipe, config, placement)
    except BaseException:
        node.leave(None)
        tail.close()
        if is_new_run:
            shutil.rmtree(placement.folder, ignore_errors=True)
        raise
    has_hosts_data = training.recipe.compare_data(config) is None
    if training.own_optimizer is not None:
        _tell_of_local_steps(training.optimizer, config)
    elif is_new_run and training.optimizer.state:
        say("warning: the optimizer has moments of an earlier training, and the run begins without")
    elif not has_hosts_data:
        say("this machine has its own data, which joins the host's batches and weighs by its rows")
    elif not placement.is_host:
        say("this machine has the host's data, so it trains a share of each batch")
    peer = ScriptPeer(training, placement, node, replica, tail, is_new_run=is_new_run)
    if peer.steps != training.steps and has_hosts_data:
        say(f"warning: the run takes the host's {peer.steps:,} steps, and not {training.steps:,}")
    training.times.on_opened()
    return peer


def _read(
    read_training: Callable[[ExchangeName], Training], exchange: ExchangeName, placement: Placement
) -> Training:
    if placement.exchange not in (None, exchange):
        advice = "--exchange holds only for a host's new run"
        if placement.is_unfinished:
            advice += f", so to switch, stop this script and delete {str(placement.folder)!r}"
        say(f"warning: this run exchanges {exchange}; {advice}")
    if exchange == "weights" and placement.allows_own_data:
        cure = "leave it out and use the host's rows, or begin a run without --exchange weights"
        raise ConfigError("--own-data does not work in a run that exchanges weights", cure)
    return read_training(exchange)


def _tell_of_local_steps(optimizer: torch.optim.Optimizer, config: RunConfig) -> None:
    say(
        "machines take whole steps and exchange weights, which costs quality once two train: "
        f"{describe_price(1)}. From scratch it hardly pays."
    )
    if not is_adamw(optimizer):
        say(f"warning: local steps were measured with AdamW, not with {type(optimizer).__name__}")
    if (machines := config.members.init_min_members) > USUAL_TRAINERS:
        say(f"warning: {machines} machines take {machines} times the rate, and can diverge")
