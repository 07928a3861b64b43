"""The exchange of weights: a round's whole steps, by the rule of `local_steps.py`.

    script:    steps of round r | follow r - 1, copy x | steps of round r + 1 ...
    beside it:                                         | quantize, store, exchange, apply r

The script passes through every step number of a round, and trains at those that are its own.
"""

from __future__ import annotations

import math
import time
from collections import deque
from dataclasses import dataclass, field
from statistics import fmean

from torch import Tensor

from psyche_p2p.coordinator.whole_steps import FEWEST_ROUNDS
from psyche_p2p.script.child_node import ChildNode, SharedReplica, Turn, say
from psyche_p2p.script.edits import require_unedited
from psyche_p2p.script.exchanges.exchange import Exchange, Share, Training
from psyche_p2p.script.exchanges.local_steps import OwnWeights, count_machines, interleave
from psyche_p2p.script.recipe import PART_TOKENS
from psyche_p2p.script.report import Report
from psyche_p2p.training.ipc.messages import Measured, StepDeal, Train, Trained
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.wire import Commitment

_PRICES = {4: ("94 to 100", "1.7 to 2"), 16: ("93 to 96", "about 1.5"), 128: ("94", "1.3")}
"""By the steps of a machine in a round: the percent of the fall in loss that two machines have
kept, and their speedup to equal loss (`tools/bench speedup local`)."""
_JUDGED_ROUNDS = 3
_LONG_WAIT = 0.1
"""The part of a round from which a wait is worth a warning."""


def describe_price(share: int) -> str:
    """Word the loss of quality with so many steps a machine in a round."""
    for most, (percent, speedup) in _PRICES.items():
        if share <= most:
            return (
                f"with up to {most} steps a machine in a round, two machines have kept {percent}% "
                f"of small fine-tunings' fall in loss, which is worth {speedup} machines"
            )
    return f"the price of over {max(_PRICES)} steps a machine in a round was never measured"


@dataclass(slots=True)
class _Round:
    """This machine's way through a round."""

    command: Train
    deal: StepDeal
    places: deque[int]
    """The step counts at which its remaining steps are due."""
    losses: list[float] = field(default_factory=list)
    rates: float = 0.0
    passes_s: float = 0.0
    busy_s: float = 0.0
    """All of the script's time but evaluating and saving, which is what can hide an exchange."""


class WeightExchange(Exchange):
    """Has the script's own optimizer take the steps, and publishes where they have led."""

    def __init__(
        self, training: Training, node: ChildNode, replica: SharedReplica, report: Report
    ) -> None:
        super().__init__(training, node, replica, report)
        assert training.own_optimizer is not None, "it was read for this exchange"
        self._optimizer = training.own_optimizer
        self.learning_rate = self._optimizer.learning_rate
        self._own = OwnWeights(training.recipe.parameters, replica.state.config.model)
        self._round: _Round | None = None
        self._sent: tuple[SharedReplica, int] | None = None
        """The round of the last update; None if the model does not go on from one."""
        self._hidden: dict[str, Tensor] | None = None
        """The machine's own weights, while the model shows the agreed ones."""
        self._reach: int | None = None
        """The step count up to which the script may pass; None until the run has named one."""
        self._has_entered = False
        self._has_all_steps = False
        """True if the model's own weights go back to the run's first step."""
        self._has_stepped = False
        self._is_watched = False
        """True if the weights have a checksum. One a round must do: it reads all of them."""
        self._busy_since_s: float | None = None
        self._step_s = 0.0
        """The time of the optimizer's step, which a rehearsal lacks."""
        self._waits = deque[float](maxlen=_JUDGED_ROUNDS)
        self._has_told_of_waits = False
        self._priced_share = 1

    @property
    def applied_steps(self) -> int:
        return self.replica.trained_tokens // PART_TOKENS

    @property
    def _is_lone(self) -> bool:
        """True if no machine needs to agree with this one, so that nothing need be rounded."""
        return self._has_all_steps and not self._report.has_had_company

    # The way through the steps

    def begin(self, turn: Turn, command: Train) -> None:
        deal = command.deal
        assert deal is not None, "the run deals whole steps"
        if self._sent != (self.replica, command.round - 1):
            self._restart(is_first=deal.first_step == 0)
        numbered = enumerate(interleave(deal.shares), deal.first_step)
        places = deque(place for place, machine in numbered if machine == deal.own_index)
        self.turn = turn
        self._round = _Round(command, deal, places)
        self.pass_to(deal.first_step, is_end=False)
        if len(deal.shares) > 1:
            self._tell_of_higher_price(max(deal.shares))

    def _tell_of_higher_price(self, share: int) -> None:
        price = describe_price(share)
        if share > self._priced_share and price != describe_price(self._priced_share):
            self._priced_share = share
            say(f"a machine now takes {share} steps between two exchanges; {price}")

    def _restart(self, *, is_first: bool) -> None:
        self.replica.pipeline.drain()
        with self.replica.lock:
            self._own.restart(self.replica.state.masters)
        self._sent = None
        self._hidden = None
        self._is_watched = False
        self._has_all_steps = is_first
        if not (is_first or self._has_stepped):
            self._optimizer.begin_warm_up()

    def pass_to(self, steps: int, *, is_end: bool) -> None:
        if self._reach is None:  # a late or restarted script goes on as from a checkpoint
            self._count(steps)
        self._reach = steps - 1 if is_end else steps  # `finish` counts the last step

    def advance(self) -> bool:
        current = self._round
        if current is not None and self._busy_since_s is not None:
            current.busy_s += time.monotonic() - self._busy_since_s
        self._busy_since_s = None
        if current is not None and self._node.has_message:  # the node has voided this round
            self._end_round(sent=None)
            return False
        if self._reach is None:
            return False
        if current is not None:
            # The round's last step is counted after sending, since an evaluation may follow it.
            last = current.deal.first_step + sum(current.deal.shares) - 1
            self._reach = current.places[0] if current.places else last
        began_s = time.monotonic()
        if not self._has_entered:
            self._has_entered = True
        elif self.steps_done < self._reach:
            self._count(self.steps_done + 1)
        elif current is None:
            return False
        elif current.places:  # steps that make up for a failed machine's may share a count
            step = current.command.batch.end - len(current.places)
            self.share = Share(range(step, step + 1), expected=range(step + 1, step + 2))
            self.learning_rate = self._optimizer.learning_rate
        else:
            self._send(current)
            return False
        self._busy_since_s = began_s
        return True

    def _count(self, steps_done: int) -> None:
        self.learning_rate = self._optimizer.learning_rate
        self._optimizer.follow(steps_done)
        self.steps_done = steps_done

    # One step

    def begin_passes(self) -> None:
        self._unhide()

    def take_step(self, *, has_overflowed: bool) -> None:
        current = self._round
        assert current is not None, "a share is due"
        self._end_watch()
        began_s = time.monotonic()
        if has_overflowed:
            self._optimizer.skip()
        else:
            current.rates += self._optimizer.step(count_machines(current.deal.shares))
        self._step_s = time.monotonic() - began_s
        self._has_stepped = True

    def submit(self, weight: float, loss: float, passes_s: float) -> None:
        current = self._round
        assert current is not None, "a share is due"
        if len(current.places) == current.command.batch.size:
            self._begin_watch()
        current.places.popleft()
        current.passes_s += passes_s
        if weight and math.isfinite(loss):  # if that has harmed the weights, the update shows it
            current.losses.append(loss)
        self.share = None

    def estimate_speed(self, parts: int, passes_s: float) -> Measured:
        return super().estimate_speed(parts, passes_s + self._step_s)

    def _begin_watch(self) -> None:
        self._edits.on_load()
        self._is_watched = True

    def _end_watch(self) -> None:
        if self._is_watched:
            self._is_watched = False
            require_unedited(self._edits.find_overwritten())

    # A round's end

    def _send(self, current: _Round) -> None:
        turn = self.turn
        assert turn is not None, "it lasts as long as its round"
        index = current.command.round
        was_watched = self._is_watched
        self._end_watch()
        require_unedited(self._edits.find_unshared())
        self._unhide()
        began_s = time.monotonic()
        if not self._wait_for_rounds(index):
            self._end_round(sent=None)
            return
        replica = self.replica
        replica.pipeline.drain()
        with replica.lock:
            trainers = replica.list_trainers(index - 1)
            was_accepted = self._sent is not None and replica.state.peer in trainers
            was_alone = was_accepted and len(trainers) == 1
            agreed = None if was_alone else replica.state.masters
            self._own.end_round(agreed, was_accepted=was_accepted)

        def report(commitment: Commitment) -> None:
            self._report.on_distance(index, commitment.payload_hash)

        self._unstored.append((turn.publish_later(lambda: self._store(replica, current)), report))
        self._end_round(sent=(replica, index))
        if was_watched:  # a round of one step ends before its last callbacks
            self._begin_watch()
        self._judge_wait(current, time.monotonic() - began_s)

    def _store(self, replica: SharedReplica, ended: _Round) -> Trained:
        """Make a round's update, on another thread than the script's."""
        command = ended.command
        steps = command.batch.size
        loss = fmean(ended.losses or [0.0])
        with replica.lock:
            agreed = replica.state.masters
            parts = self._own.quantize(agreed, ended.rates, command.bits, command.shard_count)
        sealed = replica.replicator.store_update(command, parts, steps, loss, command.round)
        seconds = max(ended.busy_s, ended.passes_s)
        speed = Measured(steps * PART_TOKENS / seconds, 0.0)
        commitment = make_commitment(sealed)
        return Trained(commitment, loss=loss, tokens=steps, seconds=seconds, speed=speed)

    def _end_round(self, sent: tuple[SharedReplica, int] | None) -> None:
        self._sent = sent
        self._round = None
        self._reach = self.steps_done
        self.turn = None

    def _judge_wait(self, ended: _Round, waited_s: float) -> None:
        """Warn once if even the longest rounds are shorter than the exchange."""
        self._waits.append(waited_s / (waited_s + ended.passes_s) if ended.deal.is_longest else 0)
        is_long = len(self._waits) == _JUDGED_ROUNDS and min(self._waits) > _LONG_WAIT
        if is_long and not self._has_told_of_waits:
            self._has_told_of_waits = True
            say(
                f"warning: rounds of {sum(ended.deal.shares)} steps cannot hide the exchange, so "
                f"this script waits for {min(self._waits):.0%} of its time. A run keeps "
                f"{FEWEST_ROUNDS} rounds, and ends one wherever the host evaluates or saves; use "
                "a faster link, train fewer parameters or more steps, or train alone"
            )

    # The agreed weights

    def show_agreed_weights(self) -> None:
        self._busy_since_s = None
        if self._is_lone:
            return
        self._end_watch()
        if self._hidden is None:
            parameters = self._recipe.parameters.items()
            self._hidden = {name: p.detach().to("cpu", copy=True) for name, p in parameters}
        self.load_agreed_weights()

    def _unhide(self) -> None:
        if self._hidden is not None:
            require_unedited(self._edits.find_overwritten())
            self._load(self._hidden)
            self._hidden = None

    def load_agreed_weights(self) -> None:
        if self._round is not None:
            index = self._round.command.round
            # A machine without a share of the round before may not have passed through that yet.
            is_before = self._sent is None and self.steps_done < self._round.deal.first_step
            self._wait_for_rounds(index - 1 if is_before else index)
        self._load_applied()

    def finish(self) -> None:
        if not self._is_lone:
            self._load_applied()
        self._hidden = None
        self._count(max(self.steps_done, self.applied_steps))
