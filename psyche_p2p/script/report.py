"""What a script tells its user: where its time goes, and who has trained which rows."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import compress
from statistics import median

from psyche_p2p.common import events
from psyche_p2p.common.ids import BlobHash, PeerId, short_id
from psyche_p2p.common.text import show_duration
from psyche_p2p.coordinator.whole_steps import FEWEST_ROUNDS
from psyche_p2p.script.child_node import say
from psyche_p2p.script.recipe import OR_WEIGHTS
from psyche_p2p.wire.records import ClosedRound

_JUDGED_STEPS = 8
"""The number of steps whose median wait is judged, so that no start or evaluation counts."""
_AGREEMENT_S = 1.0
"""A shorter wait is put down to encoding, consensus and applying, and not to other machines."""
_ADVISED_SPEEDUP = 1.5
_ADVISED_SAVING_S = 30.0
"""Local steps are advised if they reach both of these: beginning anew takes time too."""
_SIZING_ROUNDS = 5
"""The short rounds with which a run of local steps begins, until it has measured its exchange."""


@dataclass(frozen=True, slots=True)
class StepTimes:
    """Where the time of one of this machine's steps went."""

    round: int
    passes_s: float
    """The script's own work: reading its rows, and the forward and backward passes."""
    waited_s: float
    """The time from the end of its previous passes until it had this step's weights."""
    update_bytes: int


class Report:
    """Collects the facts of one script's run, and prints what the user should know of them."""

    def __init__(self, me: PeerId) -> None:
        self._me = me
        self._names: dict[PeerId, str] = {}
        self._parts = Counter[PeerId]()
        """The accepted parts of each machine, since this one's first step."""
        self._first_round: int | None = None
        self.with_own_data: set[PeerId] = set()
        """The machines that have brought other rows than the host's."""
        self._recent = deque[StepTimes](maxlen=_JUDGED_STEPS)
        self._fetches_s = deque[float](maxlen=_JUDGED_STEPS)
        self._zero_payloads: set[BlobHash] = set()
        self._has_told_of_waits = False
        self._has_told_of_copies = False

    @property
    def has_had_company(self) -> bool:
        return any(peer != self._me for peer in (*self._names, *self._parts))

    def on_event(self, event: events.Event) -> None:
        """Take note of one of the node's events."""
        if isinstance(event, events.MembersListed):
            self._names.update(zip(event.peers, event.names, strict=True))
            for peer in compress(event.peers, event.own_samples):
                self._on_own_data(peer)
        elif isinstance(event, events.Attested):
            self._fetches_s.append(event.fetch_s)

    def _on_own_data(self, peer: PeerId) -> None:
        if peer != self._me and peer not in self.with_own_data:
            say(
                f"warning: {self._name(peer)} has joined with --own-data, so the model also learns "
                "rows that this machine cannot see, and which may include its test rows"
            )
        self.with_own_data.add(peer)

    def on_zero_gradient(self, payload: BlobHash) -> None:
        """Excuse an update that others may have too, as after a GRPO step without any advantage."""
        self._zero_payloads.add(payload)

    def on_distance(self, round_index: int, payload: BlobHash) -> None:
        """Count a round of local steps. At the rate 0, others have the same update."""
        self._zero_payloads.add(payload)
        if self._first_round is None:
            self._first_round = round_index

    def advise_on_exchange(self, awaited: Sequence[StepTimes], fixed_s: float, steps: int) -> None:
        """Name local steps if they would be much faster, given steps that hid no exchange.

        `fixed_s` is what each step costs the device beside its passes.
        """
        passes_s = min(times.passes_s for times in awaited)
        exchange_s = min(times.waited_s for times in awaited)
        # Later, two steps are under way at once.
        gradients_s = steps * max(passes_s + fixed_s, (passes_s + exchange_s) / 2)
        weights_s = max(steps * passes_s, FEWEST_ROUNDS * exchange_s) + _SIZING_ROUNDS * exchange_s
        worthwhile_s = max(_ADVISED_SPEEDUP * weights_s, weights_s + _ADVISED_SAVING_S)
        if gradients_s >= worthwhile_s and not self.with_own_data:
            say(
                f"warning: exchanging gradients, these {steps:,} steps take "
                f"{show_duration(gradients_s)} or more, and with --exchange weights about "
                f"{show_duration(weights_s)}, at some cost in quality; to switch, stop the host, "
                "delete its _psyche-run directory, and launch it with that option"
            )

    def on_step(self, times: StepTimes, *, may_wait: bool) -> None:
        """Count one of this machine's steps. With `may_wait`, it has little to do by design."""
        if self._first_round is None:
            self._first_round = times.round
        self._recent.append(times)
        if len(self._recent) == _JUDGED_STEPS and not (may_wait or self._has_told_of_waits):
            self._tell_of_waits()

    def on_applied(self, closed: ClosedRound) -> None:
        """Count a round's accepted updates, and warn if another machine has sent ours."""
        if self._first_round is None or closed.round < self._first_round:
            return
        for update in closed.accepted:
            self._parts[update.trainer] += update.batch.size
        ours = {update.payload_hash for update in closed.accepted if update.trainer == self._me}
        twins = [
            update.trainer
            for update in closed.accepted
            if update.trainer != self._me and update.payload_hash in ours - self._zero_payloads
        ]
        if twins and not self._has_told_of_copies:
            self._has_told_of_copies = True
            say(
                f"warning: {self._name(twins[0])} has computed the same gradient as this machine, "
                "so one of the two adds nothing; train on the rows that the run deals, "
                "and let each machine have the host's data or data that no other has"
            )

    def _tell_of_waits(self) -> None:
        passes_s = median(times.passes_s for times in self._recent)
        waited_s = median(times.waited_s for times in self._recent)
        if waited_s <= passes_s:
            return
        self._has_told_of_waits = True
        larger = "train with a larger batch (gradient_accumulation_steps)"
        fetch_s = median(self._fetches_s or [0.0])
        if 2 * fetch_s > waited_s:
            size_mb = self._recent[-1].update_bytes / 1e6
            cause = f"a gradient of {size_mb:.1f} MB takes {fetch_s:.1f} s to arrive"
            remedy = f"use a faster link, train fewer parameters, or {larger}"
        elif waited_s < _AGREEMENT_S or len(self._parts) <= 1:
            cause = f"its passes take {passes_s:.2f} s, and agreeing on a step {waited_s:.2f} s"
            remedy = larger
        else:
            cause = f"its passes take {passes_s:.1f} s, and other machines {waited_s:.1f} s longer"
            remedy = f"leave out a slow or busy machine, or {larger}"
        share = waited_s / (waited_s + passes_s)
        if not self.with_own_data:
            remedy += f"; {OR_WEIGHTS}"
        say(f"warning: this script waits for {share:.0%} of its time: {cause}; {remedy}")

    def describe_end(self, steps: int, first_step: int | None = None) -> str:
        """Return the sentences on the steps, and on each machine's share of the rows."""
        total = sum(self._parts.values())
        if not total:
            return f"done after {steps:,} steps, of which this machine has trained none."
        shares = ", ".join(
            f"{self._name(peer)} {parts / total:.0%}" for peer, parts in self._parts.most_common()
        )
        since = f" since step {first_step:,}" if first_step else ""
        return f"done after {steps:,} steps. Rows{since}: {shares}."

    def _name(self, peer: PeerId) -> str:
        return "this machine" if peer == self._me else self._names.get(peer) or short_id(peer)
