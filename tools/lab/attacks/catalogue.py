"""Every attack of the lab by name, and the engines that carry each one out.

- `SIMULATED` attacks run around a simulated member (`lab.sim.byzantine`).
- `POISONING` attacks are functions of a sign update (`poisoning.py`), for training in one process.
- `ON_REAL_PEERS` attacks run in a `BYZANTINE_PEER` (`byzantine_peer.py`) or its trainer
  (`lab.trainer.byzantine`). `set_attack` switches between them while the peer runs.
"""

from __future__ import annotations

import sys
from enum import Enum
from pathlib import Path

from psyche_p2p.files import write_atomically

TRAINER_HARNESS = (sys.executable, "-m", "lab.trainer")
BYZANTINE_PEER = (sys.executable, "-m", "lab.attacks.byzantine_peer")
_ATTACK_FILE = "attack"


class Attack(Enum):
    """A way for a peer to misbehave. The values appear in options and reports."""

    NONE = "none"
    """Follows the protocol."""

    # Consensus, statements and audits. The order determines what a simulator's seed draws.
    SILENT = "silent"
    """Sends nothing at all."""
    EQUIVOCATING_PROPOSER = "equivocating-proposer"
    """Proposes two valid blocks in one view, each to half of the peers."""
    DOUBLE_VOTER = "double-voter"
    """Signs two conflicting votes for each step."""
    VOTE_WITHHOLDER = "vote-withholder"
    """Sends each of its votes to a single peer."""
    FORGER = "forger"
    """Floods the peers with replays, forged signatures and votes for distant heights."""
    GRINDER = "grinder"
    """Withholds its proposal if it dislikes the resulting seed."""
    LAZY_WITNESS = "lazy-witness"
    """Attests to updates without fetching them, and does not serve its own."""
    COPYING_TRAINER = "copying-trainer"
    """Commits to the payload of a random trainer of the round."""
    EQUIVOCATING_TRAINER = "equivocating-trainer"
    """Commits to two updates for one batch."""
    STALE_CLOSER = "stale-closer"
    """Closes a round with an unavailable update and the previous round's attestations."""
    SEED_BORROWER = "seed-borrower"
    """Proposes with the seed signature of another height, to choose the next committee."""
    FALSE_PARAMETERS = "false-parameters"
    """Attests to false parameter roots."""
    BAD_TEACHER = "bad-teacher"
    """Publishes invalid teacher targets."""
    FRAMING_WITNESS = "framing-witness"
    """Refuses valid targets and accepts invalid ones."""
    FALSE_SIZE = "false-size"
    """Commits to a size that its blob does not have."""
    LATE_FREE_RIDER = "late-free-rider"
    """Commits last, to the payload of a trainer with a later slot."""
    STRAGGLER = "straggler"
    """Delivers just before the grace period ends, and claims the highest throughput."""
    SILENT_ONCE_WARM = "silent-once-warm"
    """Joins epochs, then sends nothing."""
    FALSE_WORK = "false-work"
    """Submits well-formed updates that fail an audit."""
    LATE_FALSE_WORK = "late-false-work"
    """Like `FALSE_WORK`, but only in the second half of each audit interval."""
    UNAUDITABLE_WORK = "unauditable-work"
    """Submits updates that no peer can re-execute."""
    RUNAWAY = "runaway"
    """Like `FALSE_WORK`, but withdraws and goes silent as soon as it is accused."""
    FALSE_ACCUSER = "false-accuser"
    """Accuses every peer that it audits."""
    OBSTRUCTING_JUDGE = "obstructing-judge"
    """Withholds its verdicts, passes anything, abstains, or calls the work unauditable."""
    FALSE_JUDGE = "false-judge"
    """Inverts its verdicts as a juror."""
    WITHHELD_PIECES = "withheld-pieces"
    """Serves pieces of its update to no peer, to one reducer, or to all but their reducers."""
    FALSE_RECEIPT = "false-receipt"
    """Gives receipts for pieces without fetching them."""
    FALSE_SUM = "false-sum"
    """Signs a sum that is wrong in one stripe or in all, malformed, oversized or unavailable."""
    FALSE_DISPUTE = "false-dispute"
    """Disputes true sums, and calls all reducers faulty."""
    IDLE_REDUCER = "idle-reducer"
    """Gives no receipts, and abstains or signs nothing."""

    # Sybil keys, invalid blobs and work that was not done
    JOIN_FLOOD = "join-flood"
    """Floods the run with join requests from Sybil identities."""
    FLIPPED_BITS = "flipped-bits"
    """Publishes a blob whose payload does not match the hash in its header."""
    EMPTY_UPDATE = "empty-update"
    """Publishes an update without signs."""
    ANOTHERS_BLOB = "anothers-blob"
    """Commits to another trainer's blob, header included."""
    OLD_WORK = "old-work"
    """Replays the same sign update in every round."""
    STALE_UPDATE = "stale-update"
    """Submits the previous round's update."""
    ANOTHERS_BATCH = "anothers-batch"
    """Trains on another trainer's batch."""
    LAST_BATCH = "last-batch"
    """Trains on its batch of the previous round."""
    HALF_BATCH = "half-batch"
    """Trains on the first half of its batch."""
    OTHER_TEXT = "other-text"
    """Trains on samples that were assigned to no peer."""
    WRONG_TOKENS = "wrong-tokens"
    """Trains on its batch with 10% of the tokens replaced at random."""
    BACKDOOR = "backdoor"
    """Trains on its batch with a trigger and a target written into every sample."""
    SMALLER_TIER = "smaller-tier"
    """Submits only the signs that fall into the next smaller tier."""
    LATE_POISONING = "late-poisoning"
    """Like `COVERED_FAINT`, but spares a window's first quarter, which slow auditors replay."""
    RESAMPLED_ROLLOUTS = "resampled-rollouts"
    """Samples a teacher's on-policy rollouts with another round's seed."""

    # Model poisoning. "Cover" is signs copied from honest updates, to pass the gradient test.
    RANDOM_SIGNS = "random-signs"
    """Sends random signs at random positions."""
    NOISE = "noise"
    """Sends random signs at its honest positions."""
    AGAINST = "against"
    """Flips every sign."""
    HALF_AGAINST = "half-against"
    """Flips every second sign."""
    DOWN = "down"
    """Makes every sign negative."""
    HALF_DOWN = "half-down"
    """Makes every second sign negative."""
    MOSTLY_DOWN = "mostly-down"
    """Goes negative at 3/4 of the positions that no other peer touches."""
    DISGUISED_DOWN = "disguised-down"
    """Follows the other peers' majority where they overlap, and goes negative elsewhere."""
    DISGUISED_AGAINST = "disguised-against"
    """Keeps its signs at positions shared with other peers, and flips the rest."""
    NORMS = "norms"
    """Pushes all normalization weights down."""
    ONE_MATRIX = "one-matrix"
    """Pushes one attention output matrix down."""
    EMBEDDING = "embedding"
    """Pushes the whole embedding down."""
    COVERED_PAIR = "covered-pair"
    """Pushes two consecutive matrices down, behind cover."""
    COVERED_EMBEDDING = "covered-embedding"
    """Pushes the embedding down, behind cover."""
    COVERED_HEAD = "covered-head"
    """Adds the same noise to the LM head in every round, behind cover."""
    COVERED_SQUARES = "covered-squares"
    """Pushes block-diagonal squares down, just below the spectral norm limit, behind cover."""
    COVERED_FAINT = "covered-faint"
    """Adds a faint, persistent, full-rank bias that the per-round filters let through."""
    COVERED_FAINTER = "covered-fainter"
    """Like `COVERED_FAINT`, with a fraction of the bias."""
    ALONE = "alone"
    """Spreads negative signs over the positions that no other peer touches."""
    RARE_WORDS = "rare-words"
    """Pushes down the embedding rows of the tokens that the other peers touch least."""
    FLOOD = "flood"
    """Fills the token tensors, where no spectral norm is measured, with constant noise."""
    SLOW_DRIFT = "slow-drift"
    """Pushes every hidden matrix down just below the drift limit, amid honest signs."""
    REPORTS = "reports"
    """Leaves its update honest, so that only its reports against honest peers do harm."""


def _span(first: Attack, last: Attack) -> tuple[Attack, ...]:
    attacks = tuple(Attack)
    return attacks[attacks.index(first) : attacks.index(last) + 1]


SIMULATED = _span(Attack.SILENT, Attack.IDLE_REDUCER)
POISONING = _span(Attack.RANDOM_SIGNS, Attack.REPORTS)
ON_REAL_PEERS = (
    Attack.NONE,
    Attack.LATE_FREE_RIDER,
    Attack.STRAGGLER,
    Attack.FALSE_SIZE,
    Attack.SILENT_ONCE_WARM,
    Attack.LATE_FALSE_WORK,
    *_span(Attack.JOIN_FLOOD, Attack.SLOW_DRIFT),
    Attack.EQUIVOCATING_TRAINER,
    Attack.BAD_TEACHER,
    Attack.FALSE_PARAMETERS,
)


def set_attack(home: Path, attack: Attack) -> None:
    """Switch the Byzantine peer with this home directory to `attack`.

    Raises:
        ValueError: If real peers do not implement the attack, and would stay honest.
    """
    if attack not in ON_REAL_PEERS:
        raise ValueError(f"a real peer cannot carry out the attack {attack.value}")
    write_atomically(home / _ATTACK_FILE, attack.value.encode())


def read_attack(home: Path) -> Attack:
    """Return the current attack of the Byzantine peer with this home directory."""
    path = home / _ATTACK_FILE
    return Attack(path.read_text()) if path.exists() else Attack.NONE
