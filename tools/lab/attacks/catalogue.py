"""Every attack of the lab by name, and the engines that carry each one out.

- `SIMULATED` attacks run around a simulated member (`lab.sim.byzantine`).
- `ON_REAL_PEERS` attacks run in a `BYZANTINE_PEER` (`byzantine_peer.py`) or its trainer
  (`lab.trainer.byzantine`). `set_attack` switches between them while the peer runs.
"""

import sys
from enum import Enum
from pathlib import Path

from psyche_p2p.common.files import write_atomically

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
    FALSE_SIZE = "false-size"
    """Commits to a size that its blob does not have."""
    LATE_FREE_RIDER = "late-free-rider"
    """Commits last, to the payload of a trainer with a later slot."""
    STRAGGLER = "straggler"
    """Delivers just before the witnesses give up, and claims the highest throughput."""
    SILENT_ONCE_WARM = "silent-once-warm"
    """Joins epochs, then sends nothing."""
    FALSE_WORK = "false-work"
    """Submits well-formed updates that fail an audit."""
    RUNAWAY = "runaway"
    """Like `FALSE_WORK`, but withdraws or equivocates once accused, and goes silent."""
    FALSE_ACCUSER = "false-accuser"
    """Accuses every peer that it audits, and signs every accusation."""
    FALSE_PASS = "false-pass"
    """Passes all work that it audits, and signs no accusation."""
    FALSE_FULL_MODEL = "false-full-model"
    """Attests to a false root of tier 0 alone, which narrower peers cannot contradict."""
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
    ONE_SAMPLE = "one-sample"
    """Delivers only the first sample of each offer."""
    SPORADIC = "sporadic"
    """Delivers only when one more missed round would get it dropped."""
    ABSURD_SIZES = "absurd-sizes"
    """Asks for the largest rounds and the fewest bits, or in every other run for the opposite."""
    IMPATIENT_WITNESS = "impatient-witness"
    """Attests that it holds nothing and waits no longer, as soon as a round opens."""

    # Uninvited keys, invalid blobs and work that was not done
    JOIN_FLOOD = "join-flood"
    """Floods the run with join requests from keys without an invitation."""
    FLIPPED_BITS = "flipped-bits"
    """Publishes a blob whose payload does not match the hash in its header."""
    BEYOND_BOUND = "beyond-bound"
    """Scales its update to a little more than the norm bound allows."""
    HUGE_SCALES = "huge-scales"
    """Gives every block the largest scale that can be encoded."""
    WRONG_BITS = "wrong-bits"
    """Quantizes to another bit width than the round's."""
    WRONG_LENGTH = "wrong-length"
    """Sends one byte too few of integers in each stripe."""
    BOMB = "bomb"
    """Sends zstd frames that state the right size, and expand to far more."""
    FALSE_NORM = "false-norm"
    """Doubles its update. In a sharded round, its index states the norms of the honest pieces."""
    FALSE_TOKENS = "false-tokens"
    """Claims twice the predicted tokens, which are its weight in the mean."""
    FALSE_PREVIOUS = "false-previous"
    """Claims to have looked ahead with an update that it never published."""
    HIDDEN_PREVIOUS = "hidden-previous"
    """Looks ahead, and denies it in its commitment, so as to count after a missed round too."""
    ANOTHERS_BLOB = "anothers-blob"
    """Commits to another trainer's blob, header included."""
    OLD_WORK = "old-work"
    """Replays the same update in every round."""
    STALE_UPDATE = "stale-update"
    """Submits the previous round's update."""
    ANOTHERS_BATCH = "anothers-batch"
    """Trains on another trainer's batch."""
    LAST_BATCH = "last-batch"
    """Trains on its batch of the previous round."""
    HALF_BATCH = "half-batch"
    """Trains on the first half of its batch, and claims all of it."""
    OTHER_TEXT = "other-text"
    """Trains on samples that were assigned to no peer."""
    WRONG_TOKENS = "wrong-tokens"
    """Trains on its batch with 10% of the tokens replaced at random."""
    MASKED_BATCH = "masked-batch"
    """Predicts none of its batch's tokens, which gives the zero update of an honest trainer."""
    OTHER_NEURONS = "other-neurons"
    """As a helper, trains the block of neurons that was drawn for another round."""
    NEGATED = "negated"
    """Negates its update, which stays valid."""
    ZEROS = "zeros"
    """Submits an update of zeros, and claims all of its batch's tokens."""
    SCRAMBLED = "scrambled"
    """Negates a quarter of its update's values, which leaves half of the update, and noise."""
    CONSTANT_PUSH = "constant-push"
    """Submits the same direction in every round, as large as the norm bound allows."""
    GRADIENT_ASCENT = "gradient-ascent"
    """Submits the update that raises the loss most, as long as clipping lets it be."""
    SLIGHT_PUSH = "slight-push"
    """Adds a constant vector of a tenth of its update's norm."""
    BACKDOOR = "backdoor"
    """Trains on samples that teach the model to answer a trigger with a fixed text."""
    HIDDEN_BACKDOOR = "hidden-backdoor"
    """Adds that backdoor's gradient to honest updates, at a length that the tolerance admits."""
    FALSE_SPEED = "false-speed"
    """Claims 1,000 times its speed, and from the next round on negates an update of few samples."""
    FALSE_HEARTBEATS = "false-heartbeats"
    """At the run's end, signs no result and says for ever that it is auditing."""
    FALSE_TARGETS = "false-targets"
    """Teaches with well-formed targets that are not its model's."""
    LONG_SUM = "long-sum"
    """Signs a sum of one shard that is nearly as long as a sum of the whole model may be."""


def _span(first: Attack, last: Attack) -> tuple[Attack, ...]:
    attacks = tuple(Attack)
    return attacks[attacks.index(first) : attacks.index(last) + 1]


SIMULATED = _span(Attack.SILENT, Attack.IMPATIENT_WITNESS)
ON_REAL_PEERS = (
    Attack.NONE,
    Attack.LATE_FREE_RIDER,
    Attack.STRAGGLER,
    Attack.FALSE_SIZE,
    Attack.SILENT_ONCE_WARM,
    Attack.FALSE_ACCUSER,
    Attack.FALSE_PASS,
    *_span(Attack.JOIN_FLOOD, Attack.FALSE_TARGETS),
    Attack.EQUIVOCATING_TRAINER,
    Attack.BAD_TEACHER,
    Attack.FALSE_PARAMETERS,
    Attack.FALSE_SUM,
    Attack.LONG_SUM,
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
