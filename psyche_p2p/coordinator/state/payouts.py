"""Payout statements: an amount divided by vested points, as a pure function of the block log.

Points vest only when an epoch closes. A statement covers those that vested between the starts of
two epochs, and the log accepts it as paid only if it begins where the last paid one ended. So no
point is paid twice. Money moves elsewhere (docs/how-to/operate.md).
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace

from psyche_p2p.common.errors import ConfigError, Rejected
from psyche_p2p.common.ids import BlobHash, BlockHash, EpochIndex, Height, PeerId
from psyche_p2p.config.schema import CarriedCredit
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.wire.messages import Payout

_AMOUNT = re.compile(r"([0-9]{1,18})(?:\.([0-9]{1,18}))?")


@dataclass(frozen=True, slots=True)
class PayoutLine:
    """One member's line of a statement."""

    peer: PeerId
    points: int
    amount: str


@dataclass(frozen=True, slots=True)
class Statement:
    """An amount's division among the members, with the block that it follows from."""

    run_id: str
    genesis: str
    since_epoch: EpochIndex
    until_epoch: EpochIndex
    height: Height
    block_hash: str
    amount: str
    """A decimal number; its last digit is the smallest unit that is paid."""
    shares: tuple[PayoutLine, ...]

    def to_json(self) -> str:
        """Return the canonical text, which is what is hashed."""
        return json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))

    def to_payout(self) -> Payout:
        digest = BlobHash(hash_parts("payout statement", self.to_json().encode()))
        return Payout(self.since_epoch, self.until_epoch, digest)


def get_paid_epoch(state: State) -> EpochIndex:
    """Return the epoch at whose start the last paid statement ends; 0 if there is none."""
    return state.payouts[-1].until_epoch if state.payouts else EpochIndex(0)


def mark_paid(state: State, payout: Payout) -> State:
    """Record a statement as paid. The log checks its epochs; readers recompute its shares."""
    paid = get_paid_epoch(state)
    if payout.since_epoch != paid or not paid < payout.until_epoch <= state.epoch:
        raise Rejected(
            f"this statement covers the points that vested from period {payout.since_epoch} to "
            f"{payout.until_epoch}, and the run is paid up to period {paid} of {state.epoch}",
            "make a new one: psyche-peer run payout --amount N",
        )
    return replace(state, payouts=(*state.payouts, payout))


def count_points(state: State) -> Counter[PeerId]:
    """Return each member's points, vested or not, with those of the runs that this continues."""
    earned = Counter({account.peer: account.earned_points for account in state.accounts})
    return earned + count_carried(state.rules.carried_credits)


def count_carried(carried: Iterable[CarriedCredit]) -> Counter[PeerId]:
    """Return each member's points from the runs that a run continues."""
    return Counter({PeerId(credit.peer): credit.points for credit in carried})


class VestingHistory:
    """The ledger at the start of each epoch, collected while a log is replayed."""

    def __init__(self) -> None:
        self._starts: dict[EpochIndex, tuple[Height, BlockHash, Ledger]] = {}

    def on_state(self, state: State) -> None:
        """Record a state; call after every block or anchor since genesis."""
        self._starts.setdefault(state.epoch, (state.height, state.block_hash, state.accounts))

    def count_vested(self, state: State, epoch: EpochIndex) -> Counter[PeerId]:
        """Return each member's points that are paid once a statement up to this epoch is paid.

        They include the runs that this one continues. For epoch 0 they are the points paid there.
        """
        carried = state.rules.carried_credits
        if not epoch:
            return Counter(
                {PeerId(credit.peer): credit.paid for credit in carried if credit.paid > 0}
            )
        _, _, accounts = self._starts[epoch]
        vested = Counter({account.peer: account.points for account in accounts})
        return vested + count_carried(carried)

    def make_statement(
        self, state: State, amount: str, since: EpochIndex, until: EpochIndex
    ) -> Statement:
        """Divide an amount by the points that vested between the starts of two epochs.

        Raises:
            ConfigError: The amount is not a positive decimal number.
            Rejected: No points vested in that time, or the log does not reach it.
        """
        parts = _AMOUNT.fullmatch(amount)
        # Money is divided in whole units of the last digit, so the shares add up exactly.
        units = int(amount.replace(".", "")) if parts else 0
        if parts is None or not units:
            raise ConfigError(f"{amount!r:.40} is not an amount", "write it like 100 or 99.50")
        is_known = 0 <= since < until <= state.epoch
        points = (
            self.count_vested(state, until) - self.count_vested(state, since) if is_known else {}
        )
        if not points:
            raise Rejected(
                f"no points have vested since period {since}, and this is period {state.epoch}",
                f"points vest {state.rules.vesting_epochs} periods after their own, or at its end",
            )
        height, block_hash, _ = self._starts[until]
        decimals = len(parts[2] or "")
        shares = tuple(
            PayoutLine(peer, points[peer], _format_units(part, decimals))
            for peer, part in sorted(_apportion(units, points).items())
        )
        return Statement(
            run_id=state.run_id.hex(),
            genesis=state.genesis.hex(),
            since_epoch=since,
            until_epoch=until,
            height=height,
            block_hash=block_hash.hex(),
            amount=amount,
            shares=shares,
        )


def _apportion(units: int, points: Mapping[PeerId, int]) -> dict[PeerId, int]:
    """Divide whole units in proportion to points, by the largest remainder method."""
    total = sum(points.values())
    parts = {peer: units * count // total for peer, count in points.items()}
    by_remainder = sorted(points, key=lambda peer: (-(units * points[peer] % total), peer))
    for peer in by_remainder[: units - sum(parts.values())]:
        parts[peer] += 1
    return parts


def _format_units(units: int, decimals: int) -> str:
    whole, fraction = divmod(units, 10**decimals)
    return f"{whole}.{fraction:0{decimals}}" if decimals else str(whole)
