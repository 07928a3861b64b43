"""The faults and attacks of a simulated run, as data that can be printed and shrunk."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from itertools import accumulate

from lab.attacks.catalogue import SIMULATED, Attack
from lab.sim.duties import BLOB_BYTES, LOAD_MS, TOKENS_PER_S, make_join
from lab.sim.network import LinkModel
from psyche_p2p.common.ids import Helper
from psyche_p2p.coordinator.state.faults import compute_quorum, max_faulty
from psyche_p2p.wire.messages import Join, Ticket

DISTILLATION_ATTACKS = (Attack.BAD_TEACHER,)
STATEMENT_ATTACKS = (Attack.FALSE_SIZE,)
"""Attacks on a statement's metadata."""
PRESENCE_ATTACKS = (Attack.LATE_FREE_RIDER, Attack.STRAGGLER, Attack.SILENT_ONCE_WARM)
"""Attacks that feign participation at the expense of working peers."""
CLOCK_ATTACKS = (Attack.ONE_SAMPLE, Attack.SPORADIC, Attack.ABSURD_SIZES, Attack.IMPATIENT_WITNESS)
"""Attacks on the offers, waits and sizes of rounds."""

_CHEATS = (Attack.FALSE_WORK, Attack.RUNAWAY)
_COLLUSIONS = (Attack.FALSE_ACCUSER, Attack.FALSE_PASS)
AUDIT_ATTACKS = (*_CHEATS, *_COLLUSIONS)
SHARD_ATTACKS = (
    Attack.WITHHELD_PIECES,
    Attack.FALSE_RECEIPT,
    Attack.FALSE_SUM,
    Attack.FALSE_DISPUTE,
    Attack.IDLE_REDUCER,
)
_EXTRA_BITS = 0.15
"""A parameter's part of the scales, and what zstd needs beyond the entropy."""


class FaultKind(Enum):
    """A benign fault of honest peers or the network."""

    CRASH = "crash"
    """A peer stops between two effects and restarts with its disk."""
    WITHDRAW = "withdraw"
    """A peer asks to leave, stops two seconds later, and starts again."""
    SLEEP = "sleep"
    """A peer neither hears nor acts, and then goes on with what it had in memory."""
    LOSE_DISK = "lose-disk"
    """A peer crashes and restarts with an empty disk."""
    TEAR_LOG = "tear-log"
    """A peer crashes and loses its last block. A torn vote is a `CRASH` before it is persisted."""
    DAMAGE_LOG = "damage-log"
    """A peer crashes and loses its blocks from a random one on."""
    DAMAGE_WAL = "damage-wal"
    """A peer crashes and loses its WAL."""
    CORRUPT = "corrupt"
    """A peer's weights are corrupted in memory until it resyncs."""
    LOSE_SNAPSHOTS = "lose-snapshots"
    """A peer loses the snapshots of all rewind points but the initial one."""
    PARTITION = "partition"
    """The network splits in two for a while."""
    STORM = "storm"
    """Most messages are lost for a while."""


DISK_FAULTS = (FaultKind.LOSE_DISK, FaultKind.TEAR_LOG, FaultKind.DAMAGE_LOG, FaultKind.DAMAGE_WAL)


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault with its start, duration and affected peers."""

    kind: FaultKind
    at_ms: int
    duration_ms: int
    peers: tuple[int, ...]
    after_effects: int = 0
    """Number of effects that a peer still performs before it crashes."""


class OrderKind(Enum):
    """An action of the run's owner, or of a peer that poses as it."""

    AMEND = "amend"
    """The budget shrinks or, more often, grows a little, and the learning rate halves."""
    PAY = "pay"
    REPEAT = "repeat"
    """All earlier orders are sent again, and the last payout is signed anew."""
    FORGE = "forge"
    """A peer that is not the owner orders a far larger budget."""
    BAN = "ban"
    """A Byzantine peer is banned, a third of the time with a failed round."""
    REWIND = "rewind"
    """The last closed round is undone."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The complete, deterministic specification of a simulated run."""

    seed: int
    peers: int
    rounds: int
    links: LinkModel = field(default_factory=LinkModel)
    byzantine: tuple[tuple[int, tuple[Attack, ...]], ...] = ()
    faults: tuple[Fault, ...] = ()
    clock_skews_ms: tuple[int, ...] = ()
    tiers: tuple[int | None, ...] = ()
    """Tier of each peer: None for a pure witness, 0 for peers beyond the tuple."""
    helper_percents: tuple[int, ...] = ()
    """What each peer trains as a helper, if it has tier 0 and the run does not distill; or 0."""
    newcomers: int = 0
    """Number of trailing peers that join after genesis."""
    owner_decides: bool = False
    """True for the centralized mode, in which the first peer signs every block."""
    epoch_s: float = 100_000.0
    is_distilling: bool = False
    """True if students wait for teacher targets."""
    audit_fraction: float = 0.05
    """The share of its time that a trainer spends on routine audits."""
    abstainers: tuple[int, ...] = ()
    """The peers that lack the memory to audit."""
    has_real_signatures: bool = False
    speeds: tuple[int, ...] = ()
    """Each peer's tokens per second. Without them batches are equal and take a random time."""
    claimed_speeds: tuple[int, ...] = ()
    """The speeds that peers state, if these are not the true ones."""
    steps_ms: tuple[int, ...] = ()
    """Each peer's time for an optimizer step; without them steps take none."""
    samples: int = 0
    """The global batch; by default two samples a peer."""
    orders: tuple[tuple[int, OrderKind], ...] = ()
    """Times and kinds of orders."""
    vesting_epochs: int = 1
    optimizer: str = "adamw"
    """Rounds always overlap with `adamw`. With `muloco` that takes `speeds`, and slow links."""
    checks_determinism: bool = False
    """True to apply every block twice, which takes a fifth of the time."""
    uplinks: tuple[int, ...] = ()
    """Each peer's uplink in bytes a millisecond; without them only downlinks limit."""
    parameters: int = 0
    """The trained parameters. With any, the sizes of updates and sums follow the round's bits."""
    bits: float = 0
    max_batch_growth: int = 0
    apply_ms: int = 0
    """The time to apply a round, for which the training of the round that opens then waits."""
    batch_ms: int = 0
    """Every peer's training time for a batch; by default each draws a short one."""
    max_round_s: float = 8.0
    group_size: int = 256
    """The reducers of a shard; by default too many for aggregation to be sharded."""
    reduce_ms: int = 20
    stripe_count: int = 128
    has_long_rounds: bool = False
    """True for timeouts of minutes."""

    @property
    def byzantine_indices(self) -> frozenset[int]:
        return frozenset(index for index, _ in self.byzantine)

    @property
    def founders(self) -> int:
        return self.peers - self.newcomers

    def skew_ms(self, peer: int) -> int:
        return self.clock_skews_ms[peer] if peer < len(self.clock_skews_ms) else 0

    def claimed_speed_of(self, peer: int) -> int:
        claims = self.claimed_speeds or self.speeds
        return claims[peer] if claims else TOKENS_PER_S

    def count_update_bytes(self, bits: float) -> int:
        return round(self.parameters * (bits + _EXTRA_BITS) / 8) or BLOB_BYTES

    def count_sum_bytes(self, bits: float) -> int:
        """Return the size of all shards' sums together."""
        return self.count_update_bytes(max(2, bits)) if self.parameters else 3 * BLOB_BYTES

    def uplink_of(self, peer: int) -> int:
        return self.uplinks[peer] if self.uplinks else 1 << 40

    def make_join(self, peer: int, nonce: int, ticket: Ticket | None = None) -> Join:
        """Build a peer's join request, with the speed and the uplink that it states."""
        join = make_join(nonce, self.tier_of(peer), self.claimed_speed_of(peer), ticket)
        uplink_mbps = self.uplinks[peer] // 125 if self.uplinks else 0
        stated = replace(
            join.capabilities,
            uplink_mbps=uplink_mbps,
            step_ms=self.step_ms_of(peer),
        )
        return replace(join, capabilities=stated, helper=self.helper_of(peer))

    def helper_of(self, peer: int) -> Helper | None:
        percent = self.helper_percents[peer] if peer < len(self.helper_percents) else 0
        is_helper = percent and self.tier_of(peer) == 0 and not self.is_distilling
        return Helper(percent) if is_helper else None

    def step_ms_of(self, peer: int) -> int:
        return self.steps_ms[peer] if self.steps_ms else 0

    def tier_of(self, peer: int) -> int | None:
        return self.tiers[peer] if peer < len(self.tiers) else 0

    @property
    def is_calm(self) -> bool:
        """True if attacks are the only faults, and Byzantine founders are within the bound.

        Links lose nothing, no peer crashes, and no student depends on an attacker.
        """
        attackers = sum(index < self.founders for index in self.byzantine_indices)
        is_bound_kept = attackers <= max_faulty(self.founders)
        is_hurt = self.faults or self.links.loss or (self.is_distilling and self.byzantine)
        return is_bound_kept and not is_hurt


FAULTY_SPAN_MS = 20_000
_UNIFORM_SHARE = 0.3
_HELPED_SHARE = 0.4
_FALSE_SHARE = 0.5
_DISTILLING_SHARE = 0.5
_STATEMENT_SHARE = 0.25
_AUDITED_SHARE = 0.5
_ABSTAINING_SHARE = 0.15
_UNEQUAL_SHARE = 0.25
_ORDERED_SHARE = 0.25
_MULOCO_SHARE = 0.3
_SLOW_LINK_SHARE = 0.9
_SLOW_LATENCY_MS = 50
_OVERLAPPING_ROUNDS = 8
"""Early steps begin in a run's fourth round, once the exchange has been measured."""
_ABSENT_SHARE = 0.5
_DEPARTING_SHARE = 0.7
_BRAGGING_SHARE = 0.3
_FALSE_SPEED = 1000 * TOKENS_PER_S
_DAMAGED_SHARE = 0.5
_CENTRALIZED_SHARE = 0.15
_JOINED_SHARE = 0.5
_SHARDED_SHARE = 0.5
_SPEEDS = (200, 600, 1000, 4000)
_RARE = 0.2
_ROUND_MS = 600
"""About the duration of a round."""
_RETURN_ROUNDS = 28
"""The fewest rounds of a `return_schedule`; a shorter run would often end before the return."""
_DISPUTE_ROUNDS = 68
"""Enough for a dispute to outlast two rewind points, and to end its epoch."""
_COMEBACK_ROUNDS = 10
_ENTRY_ROUNDS = 9
_ENTRY_SPEED = 400
"""A round of an `entry_schedule` trains for 2.5 s, so that a peer can enter in the middle of it."""
_UNTIL_THE_END_MS = 60_000
"""An absence that outlasts a short run, unless the run waits for the absent peer."""
_LARGE_ROUNDS = 2
"""The most rounds of a `large_schedule`, whose cost grows with the square of its peers."""
_LONG_BATCH_MS = 300_000
_TIERS: tuple[int | None, ...] = (0, 0, 1, 1, 2, None)


def random_schedule(
    seed: int, peers: int | None = None, byzantine: int | None = None, rounds: int = 4
) -> Schedule:
    """Draw a schedule from a seed: up to 13 peers, of which up to f are Byzantine."""
    rng = random.Random(f"schedule {seed}")
    apart = random.Random(f"tiers {seed}")  # so that a seed keeps its faults and its other attacks
    count = peers if peers is not None else rng.randint(1, 13)
    most = max_faulty(count)
    byzantine_count = min(byzantine, count) if byzantine is not None else rng.randint(0, most)
    chosen = rng.sample(range(count), byzantine_count)
    others = [index for index in range(count) if index not in chosen]
    drawn = Schedule(
        seed=seed,
        peers=count,
        rounds=rounds,
        links=_random_links(rng),
        byzantine=tuple((index, _random_attacks(rng, apart)) for index in sorted(chosen)),
        faults=_random_faults(rng, count, frozenset(chosen)),
        clock_skews_ms=tuple(rng.randint(-150, 150) for _ in range(count)),
        has_real_signatures=count <= 4 and rng.random() < 0.1,
        tiers=_random_tiers(apart, count, others),
        helper_percents=_random_helpers(random.Random(f"helpers {seed}"), count),
        checks_determinism=True,
    )
    distilling = _with_distillation(drawn, random.Random(f"teaching {seed}"))
    present = _with_attack(
        distilling, PRESENCE_ATTACKS, _FALSE_SHARE, random.Random(f"presence {seed}")
    )
    timed = _with_attack(present, CLOCK_ATTACKS, _FALSE_SHARE, random.Random(f"clocks {seed}"))
    stating = _with_attack(
        timed, STATEMENT_ATTACKS, _STATEMENT_SHARE, random.Random(f"statements {seed}")
    )
    audited = _with_audits(stating, random.Random(f"audits {seed}"))
    owned = _with_orders(audited, random.Random(f"orders {seed}"))
    unequal = _with_speeds(owned, random.Random(f"speeds {seed}"))
    absent = _with_absences(unequal, random.Random(f"absences {seed}"))
    damaged = _with_disk_faults(absent, random.Random(f"disks {seed}"))
    joined = _with_newcomer(damaged, random.Random(f"newcomer {seed}"))
    if peers is None:  # a caller that sets the number of peers also decides which of them join
        joined = _with_crashing_joiners(joined, random.Random(f"loading {seed}"))
    governed = _with_mode(joined, random.Random(f"mode {seed}"))
    return _with_optimizer(governed, random.Random(f"optimizer {seed}"))


def conviction_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a schedule in which trainers cheat, and peers crash and join while the run rewinds.

    From seven founders on a second attacker colludes, and eight aggregate in shards. Rewinds go to
    other points than the initial one from about 40 rounds on.
    """
    rng = random.Random(f"convictions {seed}")
    count, span_ms = rng.choices((4, 5, 7, 8), (4, 3, 1, 1))[0], _ROUND_MS * rounds + 2000
    drawn = random_schedule(seed, count, max_faulty(count), rounds)
    byzantine = []
    for place, (index, others) in enumerate(drawn.byzantine):
        cheats = rng.sample(_CHEATS, 1 if rng.random() >= (_FALSE_SHARE if place else _RARE) else 0)
        collusions = rng.sample(_COLLUSIONS, rng.randint(1, 2))
        attacks = (*cheats, *collusions, *(others if rng.random() < _RARE else ()))
        byzantine.append((index, tuple(dict.fromkeys(attacks))))
    honest = [index for index in range(count) if index not in drawn.byzantine_indices]
    faults = [replace(fault, at_ms=fault.at_ms // 2) for fault in drawn.faults[:2]]
    for index in rng.choices(honest, k=rng.randint(1, 3)):
        at_ms = rng.randint(1000, span_ms)
        faults.append(Fault(FaultKind.CRASH, at_ms, 5000, (index,), rng.randint(0, 30)))
    kinds = rng.choices((OrderKind.BAN, OrderKind.REWIND), (1, 2), k=rng.randint(0, 3))
    orders = [(rng.randint(span_ms // 4, 3 * span_ms // 2), kind) for kind in kinds]
    for at_ms, _ in orders:
        forgetful = rng.sample(honest, rng.choice((0, len(honest) - 1, len(honest))))
        faults.append(Fault(FaultKind.LOSE_SNAPSHOTS, at_ms, 0, tuple(sorted(forgetful))))
    tiers = [rng.randint(0, 2) if i in drawn.byzantine_indices else 0 for i in range(count)]
    tiers[honest[0]] = min(tiers[index] for index in drawn.byzantine_indices)
    newcomers = rng.choice((0, 0, 1))
    return replace(
        drawn,
        peers=count + newcomers,
        newcomers=newcomers,
        group_size=4,
        links=replace(drawn.links, loss=min(drawn.links.loss, 0.02)),
        byzantine=tuple(byzantine),
        faults=tuple(replace(fault, duration_ms=1 + fault.duration_ms // 10) for fault in faults),
        orders=tuple(sorted((*drawn.orders, *orders), key=lambda order: order[0])),
        tiers=tuple(tiers),
        helper_percents=_among_attackers(drawn),
        checks_determinism=rng.random() < _RARE,
        is_distilling=False,
        has_real_signatures=False,
        speeds=_list_equal_speeds(drawn.optimizer, count + newcomers),
        abstainers=(),
        audit_fraction=rng.choice((0.05, 0.5)),
    )


def collusion_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a schedule in which f attackers are at least half of the full model's holders.

    They sign one false root, or judge as one while the first of them cheats, or do both. Meanwhile
    honest peers leave, also the founder and the only honest holder. In some runs the attackers
    overstate their speed, or leave and return, and some disputes are long.
    """
    rng = random.Random(f"collusions {seed}")
    count = rng.choice((4, 7, 7, 7, 10))
    drawn = random_schedule(seed, count, max_faulty(count), rounds)
    attackers = sorted(drawn.byzantine_indices)
    honest = [index for index in range(count) if index not in attackers]
    holders = attackers + honest[: rng.randint(1, len(attackers))]
    judging = rng.choice((Attack.FALSE_PASS, Attack.FALSE_ACCUSER))
    if 0 in attackers:  # among so few judges, the owner's peer can convict an honest trainer
        judging = Attack.FALSE_PASS
    shared = rng.choice(
        [(Attack.FALSE_FULL_MODEL,), (judging,), (Attack.FALSE_FULL_MODEL, judging)]
    )
    attacks = dict.fromkeys(attackers, shared)
    if judging in shared:
        attacks[attackers[0]] = (*shared, Attack.FALSE_WORK)
    faults = list(drawn.faults[:1])
    leaving = random.Random(f"departures {seed}")
    if 0 in attackers:  # the owner's peer vouches for its forgery, unless a holder contradicts it
        faults = [fault for fault in faults if honest[0] not in fault.peers]
    elif leaving.random() < _DEPARTING_SHARE:
        rounds = max(rounds, _COMEBACK_ROUNDS)
        faults = _draw_departures(leaving, honest, most=len(honest) - len(attackers) - 1)
    speeds = drawn.speeds
    if random.Random(f"claims {seed}").random() < _BRAGGING_SHARE:
        # A forger takes no time, so it can deliver at whatever speed it claims.
        speeds = tuple(_FALSE_SPEED if i in attackers else TOKENS_PER_S for i in range(count))
    tiers = [0 if index in holders else rng.choice((1, 2, None)) for index in range(count)]
    course = random.Random(f"course {seed}")
    if count < 10 and course.random() < _ABSENT_SHARE:  # more peers would take too long
        rounds = max(rounds, _COMEBACK_ROUNDS)
        for index in attackers:
            faults += _draw_comebacks(course, index)
    if judging not in shared and (count == 4 or (count == 7 and course.random() < _RARE)):
        rounds = max(rounds, _DISPUTE_ROUNDS)
    return replace(
        drawn,
        rounds=rounds,
        links=replace(drawn.links, loss=min(drawn.links.loss, 0.02)),
        byzantine=tuple(attacks.items()),
        newcomers=0,
        faults=tuple(faults),
        tiers=tuple(tiers),
        speeds=speeds,
        helper_percents=_among_attackers(drawn),
        checks_determinism=False,
        has_real_signatures=False,
        abstainers=(),
        audit_fraction=0.5,
    )


def departure_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a collusion that tests the fault bound: the founder and other honest voters leave.

    They stay away, so the f attackers become a third of the voters or more, and up to half. The
    attackers sign one false root of the full model, or accuse its only honest holder.
    """
    rng = random.Random(f"departures for good {seed}")
    count = rng.choice((7, 7, 7, 10))
    others = rng.sample(range(1, count), count - 1)
    faulty = max_faulty(count)
    attackers = others[:faulty]
    honest = others[faulty:]
    attack = rng.choice((Attack.FALSE_FULL_MODEL, Attack.FALSE_ACCUSER))
    staying = rng.choice((faulty, faulty, faulty + 1, 2 * faulty))
    holders = [0, *attackers]
    # Without an honest holder, a false root is logged, and must be marked as unconfirmed.
    if attack is Attack.FALSE_ACCUSER or rng.random() < _FALSE_SHARE:
        holders.append(honest[0])
    faults = [
        Fault(FaultKind.WITHDRAW, rng.randint(500, 2000), _UNTIL_THE_END_MS, (peer,))
        for peer in (0, *honest[staying:])
    ]
    tiers = tuple(0 if index in holders else rng.choice((1, 2)) for index in range(count))
    optimizer = rng.choice(("adamw", "muloco"))
    return Schedule(
        seed=seed,
        peers=count,
        rounds=max(rounds, _COMEBACK_ROUNDS),
        byzantine=tuple((index, (attack,)) for index in sorted(attackers)),
        faults=tuple(faults),
        tiers=tiers,
        audit_fraction=0.5,
        optimizer=optimizer,
        speeds=_list_equal_speeds(optimizer, count),
    )


def _draw_departures(rng: random.Random, honest: list[int], most: int) -> list[Fault]:
    """Let some honest peers withdraw early, for many rounds."""
    return [
        Fault(FaultKind.WITHDRAW, rng.randint(500, 2000), rng.choice((8000, 60_000)), (peer,))
        for peer in rng.sample(honest, rng.randint(1, most))
    ]


def _draw_comebacks(rng: random.Random, peer: int) -> list[Fault]:
    """Let a peer withdraw or vanish once or twice, each time for a few rounds."""
    absences = []
    back_ms = 0
    for kind in rng.choices((FaultKind.WITHDRAW, FaultKind.CRASH), (2, 1), k=rng.randint(1, 2)):
        absence = Fault(kind, back_ms + rng.randint(1000, 3500), rng.randint(500, 3000), (peer,))
        back_ms = absence.at_ms + absence.duration_ms
        absences.append(absence)
    return absences


def sharded_schedule(seed: int, rounds: int = 4, peers: int | None = None) -> Schedule:
    """Draw a schedule with groups of four, whose attackers aim at sharded aggregation.

    A third have one attacker and at most one crash, which no shard may notice. The others have as
    many attackers as consensus tolerates, and half of those have partitions and storms too.
    """
    rng = random.Random(f"shards {seed}")
    is_mild, has_outages = seed % 3 == 0, seed % 3 == 1
    count = peers or rng.choice((8, 8, 9) if is_mild else (8, 10, 10, 13))
    drawn = random_schedule(seed, count, 1 if is_mild else max_faulty(count), rounds)
    shared = [attack for attack in SHARD_ATTACKS if rng.random() < _FALSE_SHARE]
    byzantine = []
    for index, others in drawn.byzantine:
        attacks = (*shared, rng.choice(SHARD_ATTACKS), *(others if rng.random() < _RARE else ()))
        byzantine.append((index, tuple(dict.fromkeys(attacks))))
    honest = rng.choice(sorted(set(range(count)) - drawn.byzantine_indices))
    crash = Fault(
        FaultKind.CRASH, rng.randint(500, 4000), rng.randint(1, 8000), (honest,), rng.randint(0, 30)
    )
    outages = [replace(fault, duration_ms=1 + fault.duration_ms // 2) for fault in drawn.faults[:2]]
    return replace(
        drawn,
        newcomers=0,
        group_size=4,
        links=replace(drawn.links, loss=min(drawn.links.loss, 0.1 if has_outages else 0.02)),
        byzantine=tuple(byzantine),
        faults=tuple(outages) if has_outages else ((crash,) if rng.random() >= _RARE else ()),
        checks_determinism=False,
    )


def large_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a short schedule of 16 peers, or for every seventh seed of 32. Half are sharded.

    Timeouts grow from 17 voters on, and a turn of anti-entropy grows with every peer.
    """
    count = 32 if seed % 7 == 5 else 16
    rounds = min(rounds, _LARGE_ROUNDS)
    if random.Random(f"large {seed}").random() < _SHARDED_SHARE:
        drawn = sharded_schedule(seed, rounds, count)
    else:
        drawn = random_schedule(seed, count, None, rounds)
    return replace(drawn, rounds=rounds, checks_determinism=False)


def return_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a schedule of three voters, of which one returns at about the time that another goes.

    Either may be the only holder of the full model.
    """
    rng = random.Random(f"returns {seed}")
    returning, going = rng.sample(range(3), 2)
    kinds = (FaultKind.WITHDRAW, FaultKind.SLEEP, FaultKind.CRASH)
    first = Fault(rng.choice(kinds), rng.randint(1000, 3000), rng.randint(3000, 9000), (returning,))
    going_ms = first.at_ms + first.duration_ms + rng.randint(0, 4000)
    second = Fault(rng.choice(kinds), going_ms, rng.randint(500, 20_000), (going,))
    drawn = random_schedule(seed, 3, 0, max(rounds, _RETURN_ROUNDS))
    links = replace(drawn.links, loss=min(drawn.links.loss, 0.02))
    return replace(
        drawn,
        links=links,
        faults=(first, second),
        orders=(),
        newcomers=0,
        owner_decides=False,
        checks_determinism=False,
    )


def entry_schedule(seed: int, rounds: int = 4) -> Schedule:
    """Draw a schedule whose attackers, and one honest peer, leave and return to open rounds.

    Runs of seven and nine peers are sharded. In some, the attackers overstate their speed.
    """
    rng = random.Random(f"entries {seed}")
    count = rng.choice((3, 5, 7, 7, 9))
    drawn = random_schedule(seed, count, max_faulty(count - 1), max(rounds, _ENTRY_ROUNDS))
    attackers = drawn.byzantine_indices
    honest = rng.choice(sorted(set(range(count)) - attackers))
    faults = tuple(
        Fault(FaultKind.WITHDRAW, first_ms + rng.randint(0, 2000), rng.randint(2500, 5000), (peer,))
        for peer in (honest, *sorted(attackers))
        for first_ms in (2000, 11_000)
    )
    claim = _FALSE_SPEED if rng.random() < _BRAGGING_SHARE else _ENTRY_SPEED
    return replace(
        drawn,
        links=LinkModel(latency_ms=rng.choice((5, 100, 100)), jitter_ms=5, loss=0.01),
        faults=faults,
        optimizer=rng.choice(("adamw", "muloco", "muloco")),
        speeds=(_ENTRY_SPEED,) * count,
        claimed_speeds=tuple(claim if i in attackers else _ENTRY_SPEED for i in range(count)),
        steps_ms=(),
        samples=8 * count,
        max_batch_growth=1,
        group_size=4,
        is_distilling=False,
        orders=(),
        newcomers=0,
        checks_determinism=False,
    )


def with_long_rounds(schedule: Schedule) -> Schedule:
    """Stretch a schedule to rounds of five minutes and more, with 100M parameters on home uplinks.

    Faults begin anywhere in the run, and most last long enough for the failure detector.
    """
    stretch = _LONG_BATCH_MS // _ROUND_MS // 3
    faults = (
        replace(fault, at_ms=stretch * fault.at_ms, duration_ms=15 * fault.duration_ms)
        for fault in schedule.faults
    )
    return replace(
        schedule,
        has_long_rounds=True,
        batch_ms=_LONG_BATCH_MS,
        max_round_s=1800.0,
        parameters=100_000_000,
        bits=2,
        uplinks=(2500,) * schedule.peers,
        speeds=_list_equal_speeds(schedule.optimizer, schedule.peers, speed=1),
        claimed_speeds=(),
        faults=tuple(faults),
        orders=tuple((stretch * at_ms, kind) for at_ms, kind in schedule.orders),
    )


def _with_optimizer(schedule: Schedule, rng: random.Random) -> Schedule:
    """Give some runs local steps, and most of those the slow links that call for early steps."""
    if rng.random() >= _MULOCO_SHARE:
        return schedule
    if rng.random() >= _SLOW_LINK_SHARE:
        return replace(schedule, optimizer="muloco")
    links = schedule.links
    return replace(
        schedule,
        optimizer="muloco",
        rounds=max(schedule.rounds, _OVERLAPPING_ROUNDS),
        links=replace(links, latency_ms=max(links.latency_ms, _SLOW_LATENCY_MS)),
        speeds=schedule.speeds or (TOKENS_PER_S,) * schedule.peers,
    )


def _list_equal_speeds(optimizer: str, peers: int, speed: int = TOKENS_PER_S) -> tuple[int, ...]:
    """Return speeds for equal machines, if the optimizer needs them to plan its early steps."""
    return (speed,) * peers if optimizer == "muloco" else ()


def _with_mode(schedule: Schedule, rng: random.Random) -> Schedule:
    """Make some runs centralized. Most keep the defaults of `run create`."""
    # The centralized mode depends on the owner's peer: it must be honest, and keep its votes.
    is_reliable = 0 not in schedule.byzantine_indices and not _has_lost_votes(schedule)
    return replace(schedule, owner_decides=is_reliable and rng.random() < _CENTRALIZED_SHARE)


def _with_newcomer(schedule: Schedule, rng: random.Random) -> Schedule:
    """In half of the runs, let the last peer join through the log, if the others can begin."""
    if _can_begin_without(schedule, 1) and rng.random() < _JOINED_SHARE:
        return replace(schedule, newcomers=1)
    return schedule


def _with_crashing_joiners(schedule: Schedule, rng: random.Random) -> Schedule:
    """Let two to four honest peers join together and crash as they load, if the rest can begin.

    The log has their joins by then. They return together, or each in its own time.
    """
    count = rng.randint(2, 4)
    joiners = range(max(1, schedule.peers - count), schedule.peers)
    is_possible = len(joiners) > 1 and schedule.byzantine_indices.isdisjoint(joiners)
    if not is_possible or not _can_begin_without(schedule, len(joiners)):
        return schedule
    groups = rng.choice(([tuple(joiners)], [(joiner,) for joiner in joiners]))
    at_ms = rng.randrange(LOAD_MS)
    crashes = [Fault(FaultKind.CRASH, at_ms, rng.randint(300, 4000), group) for group in groups]
    return replace(
        schedule,
        rounds=max(schedule.rounds, _COMEBACK_ROUNDS),
        newcomers=len(joiners),
        faults=(*schedule.faults, *crashes),
    )


def _can_begin_without(schedule: Schedule, newcomers: int) -> bool:
    """Return True if the other peers have an honest full trainer, and at most f attackers."""
    if _has_lost_votes(schedule):  # that loss was drawn for a quorum of all peers
        return False
    first = set(range(schedule.peers - newcomers))
    attackers = first & schedule.byzantine_indices
    leaving = {fault.peers[0] for fault in schedule.faults if fault.kind is FaultKind.WITHDRAW}
    has_holder = any(schedule.tier_of(index) == 0 for index in first - attackers)
    return has_holder and 3 * len(attackers) < len(first - leaving)


def _has_lost_votes(schedule: Schedule) -> bool:
    """Return True if a disk fault keeps the first honest peer from voting for a while."""
    kinds = (FaultKind.LOSE_DISK, FaultKind.DAMAGE_LOG, FaultKind.DAMAGE_WAL)
    return any(fault.kind in kinds for fault in schedule.faults)


def _with_orders(schedule: Schedule, rng: random.Random) -> Schedule:
    """In a quarter of the runs, let the owner amend, which ends epochs, and pay."""
    if rng.random() >= _ORDERED_SHARE:
        return schedule
    kinds = [
        OrderKind.AMEND,
        *rng.choices(list(OrderKind), (2, 2, 2, 1, 0, 0), k=rng.randint(3, 10)),
    ]
    times_ms = accumulate(rng.randint(1, 1500) for _ in kinds)
    orders = tuple(zip(times_ms, kinds, strict=True))
    return replace(schedule, orders=orders, vesting_epochs=rng.randint(0, 1))


def _with_absences(schedule: Schedule, rng: random.Random) -> Schedule:
    """In half of the runs, let honest peers withdraw, sleep and vanish, for up to a minute."""
    honest = [index for index in range(schedule.peers) if index not in schedule.byzantine_indices]
    if not honest or rng.random() >= _ABSENT_SHARE:
        return schedule
    kinds = rng.choices((FaultKind.WITHDRAW, FaultKind.SLEEP, FaultKind.CRASH), k=rng.randint(1, 3))
    staying = set(range(schedule.peers))
    absences = []
    for kind in kinds:
        at_ms = rng.randint(0, 4000)
        duration_ms = rng.choice((500, 3000, 60_000))
        peer = rng.choice(honest)
        absence = Fault(kind, at_ms, duration_ms, (peer,))
        if kind is FaultKind.WITHDRAW:
            # Quorums shrink with the voters, and these attackers may halt or fork the rest.
            # `collusion_schedule` has departures beside attackers that do neither.
            if schedule.byzantine and len(schedule.byzantine) > max_faulty(len(staying - {peer})):
                absence = replace(absence, kind=FaultKind.CRASH)
            else:
                staying.discard(peer)
        absences.append(absence)
    return replace(schedule, faults=(*schedule.faults, *absences))


def _with_disk_faults(schedule: Schedule, rng: random.Random) -> Schedule:
    """In half of the runs, damage a peer's files: beyond its last block only if it can be spared.

    It restarts cut off from the others, whose blocks would else leave it no time for a wrong vote.
    """
    honest = [index for index in range(schedule.peers) if index not in schedule.byzantine_indices]
    if not honest or rng.random() >= _DAMAGED_SHARE:
        return schedule
    kind = FaultKind.TEAR_LOG
    if len(honest) > compute_quorum(schedule.peers):
        kind = rng.choice((kind, FaultKind.DAMAGE_LOG, FaultKind.DAMAGE_WAL))
    # only one peer ever loses its votes, here and in `_random_faults`
    victim = rng.choice(honest) if kind is FaultKind.TEAR_LOG else honest[0]
    at_ms = rng.randint(100, _ROUND_MS * schedule.rounds + 1000)
    down_ms = rng.randint(1, 500)
    damage = Fault(kind, at_ms, down_ms, (victim,), rng.randint(0, 12))
    isolation = Fault(FaultKind.PARTITION, at_ms + down_ms, rng.randint(1, 6000), (victim,))
    return replace(schedule, faults=(*schedule.faults, damage, isolation))


def _with_speeds(schedule: Schedule, rng: random.Random) -> Schedule:
    """Give a quarter of the runs unequal trainers, some of them too slow for a slot."""
    if rng.random() >= _UNEQUAL_SHARE:
        return schedule
    return replace(schedule, speeds=tuple(rng.choice(_SPEEDS) for _ in range(schedule.peers)))


def _with_distillation(schedule: Schedule, rng: random.Random) -> Schedule:
    """Enable distillation in half of the mixed-tier runs, where half the attackers target it."""
    if not schedule.tiers or rng.random() >= _DISTILLING_SHARE:
        return schedule
    attacked = _with_attack(schedule, DISTILLATION_ATTACKS, _FALSE_SHARE, rng)
    return replace(attacked, is_distilling=True)


def _with_attack(
    schedule: Schedule, choices: tuple[Attack, ...], share: float, rng: random.Random
) -> Schedule:
    """Give a share of the attackers one of these attacks."""
    byzantine = tuple(
        (index, (*attacks, rng.choice(choices)) if rng.random() < share else attacks)
        for index, attacks in schedule.byzantine
    )
    return replace(schedule, byzantine=byzantine)


def _with_audits(schedule: Schedule, rng: random.Random) -> Schedule:
    """Audit at the largest share in half of the runs, and give most attackers audit attacks."""
    if rng.random() >= _AUDITED_SHARE:
        return schedule
    byzantine = tuple(
        (index, (*attacks, *rng.sample(AUDIT_ATTACKS, rng.randint(0, 2))))
        for index, attacks in schedule.byzantine
    )
    abstainers = tuple(index for index in range(schedule.peers) if rng.random() < _ABSTAINING_SHARE)
    return replace(schedule, byzantine=byzantine, audit_fraction=0.5, abstainers=abstainers)


def _random_links(rng: random.Random) -> LinkModel:
    return LinkModel(
        latency_ms=rng.choice((5, 20, 50, 120)),
        jitter_ms=rng.choice((0, 10, 50)),
        loss=rng.choice((0.0, 0.0, 0.02, 0.1, 0.25)),
        duplication=rng.choice((0.0, 0.05)),
        reordering=rng.choice((0.0, 0.1)),
    )


def _random_attacks(rng: random.Random, apart: random.Random) -> tuple[Attack, ...]:
    younger = (
        Attack.FALSE_PARAMETERS,
        Attack.FALSE_FULL_MODEL,
        *DISTILLATION_ATTACKS,
        *PRESENCE_ATTACKS,
        *CLOCK_ATTACKS,
        *STATEMENT_ATTACKS,
        *AUDIT_ATTACKS,
        *SHARD_ATTACKS,
    )
    older = [attack for attack in SIMULATED if attack not in younger]
    attacks: list[Attack] = rng.sample(older, rng.randint(1, 3))
    if apart.random() < _FALSE_SHARE:
        attacks.append(Attack.FALSE_PARAMETERS)
    return tuple(sorted(attacks, key=lambda attack: attack.value))


def _random_helpers(rng: random.Random, count: int) -> tuple[int, ...]:
    return tuple(rng.choices((0, 50, 25), k=count)) if rng.random() < _HELPED_SHARE else ()


def _among_attackers(schedule: Schedule) -> tuple[int, ...]:
    """Keep only the Byzantine helpers, so that the honest peers of tier 0 can judge all work."""
    percents = enumerate(schedule.helper_percents)
    return tuple(percent if peer in schedule.byzantine_indices else 0 for peer, percent in percents)


def _random_tiers(rng: random.Random, count: int, honest: list[int]) -> tuple[int | None, ...]:
    """Draw either all tier 0, or a mix in which an honest peer holds tier 0."""
    if rng.random() < _UNIFORM_SHARE:
        return ()
    tiers = [rng.choice(_TIERS) for _ in range(count)]
    if honest:
        tiers[rng.choice(honest)] = 0
    return tuple(tiers)


def _random_faults(rng: random.Random, count: int, byzantine: frozenset[int]) -> tuple[Fault, ...]:
    """Draw faults of honest peers; disk losses stay within what a quorum can spare."""
    honest = [index for index in range(count) if index not in byzantine]
    spare = count - compute_quorum(count) - len(byzantine)
    draw: dict[FaultKind, Callable[[], tuple[int, ...]]] = {
        FaultKind.CRASH: lambda: (rng.choice(honest),),
        FaultKind.LOSE_DISK: lambda: (honest[0],),
        FaultKind.PARTITION: lambda: tuple(
            sorted(rng.sample(range(count), rng.randint(1, max(1, count // 2))))
        ),
        FaultKind.STORM: lambda: (),
    }
    kinds = [kind for kind in draw if kind is not FaultKind.LOSE_DISK]
    faults = [_random_fault(rng, rng.choice(kinds), draw) for _ in range(rng.randint(0, 5))]
    if spare > 0 and rng.random() < 0.3:
        faults.append(_random_fault(rng, FaultKind.LOSE_DISK, draw))
    return tuple(sorted(faults, key=lambda fault: fault.at_ms))


def _random_fault(
    rng: random.Random, kind: FaultKind, draw: dict[FaultKind, Callable[[], tuple[int, ...]]]
) -> Fault:
    return Fault(
        kind=kind,
        at_ms=rng.randint(0, FAULTY_SPAN_MS // 2),
        duration_ms=rng.randint(1, FAULTY_SPAN_MS // 2),
        peers=draw[kind](),
        after_effects=rng.randint(0, 6),
    )
