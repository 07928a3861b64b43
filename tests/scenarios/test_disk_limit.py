"""Volunteers with the least disk limit, in a run with the proportions of `fineweb-600m`."""

from collections.abc import Iterable
from unittest.mock import create_autospec

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scenes import limit_store, order, tiny_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.blobs import BlobStore, read_layout
from psyche_p2p.blobs.shards import read_index
from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.member.effects import AuditAtOnce
from psyche_p2p.node.jobs.auditor import Auditor
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.node.storage import capacity
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training.audits import spill
from psyche_p2p.wire import BlobKind, Verdict
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import ClosedRound

_LIKE_THE_PRESET = (
    "model.hidden_size=64",
    "model.intermediate_size=256",
    "data.sequence_length=8",
    "rounds.max_batch_growth=1",
    "model.max_tier=0",
    "schedule.learning_rate=0.002",
    'optimizer.state_dtype="float16"',
    "optimizer.local_steps=2",
    "optimizer.bits=2",
    "committee.audit_fraction=0.1",  # with this deadline, a rewind point in every tenth round
    "rounds.max_round_train_s=180",
    "members.max_members=4",
)


def start_limited(
    world: World, count: int, *changes: str, points: int = 1
) -> tuple[RunConfig, list[Machine]]:
    """Start a founder and volunteers with the least limit, of which the last can attack.

    The limit is raised until they are sure to keep so many rewind points.
    """
    config = tiny_run(*_LIKE_THE_PRESET, *changes)
    store_bytes = capacity.count_least_store_bytes(config)
    while capacity.count_lasting_snapshots(config, Tier(0), store_bytes) < points:
        store_bytes += 1000
    machines = [world.add() for _ in range(count)]
    for volunteer in machines[1:]:
        limit_store(volunteer, config, store_bytes)
    machines[-1].turn_byzantine()
    world.patience_s += config.rounds.max_round_train_s  # peers wait that long for a snapshot
    world.start_run(config)
    return config, machines


def open_store(machine: Machine) -> BlobStore:
    (path,) = machine.options.home.glob("runs/*/store")
    return BlobStore.open(path, 0)


def list_snapshots(machine: Machine) -> list[int]:
    """Return the rounds of a machine's stored snapshots, oldest first."""
    folder = machine.open_home().newest_run()
    assert folder is not None
    offers = read_offers(folder.snapshots)
    return sorted(offer.param_round for offer in offers if open_store(machine).has(offer.blob_hash))


def test_a_cheater_from_the_first_round_is_judged_late_and_rolled_back_in_full(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No audit draws the cheater, until the founder suspects its work of round 17 in round 33."""
    _, (founder, *volunteers, cheater) = start_limited(world, 4)
    draw = Auditor._draw

    def draw_others(auditor: Auditor, candidates: Iterable[tuple[Verdict, int]]) -> Verdict | None:
        return draw(auditor, [each for each in candidates if each[0].peer != cheater.id])

    async def suspect_late(auditor: Auditor, closed: ClosedRound) -> None:
        if closed.round == 33 and auditor._member.peer == founder.id:
            auditor.add(AuditAtOnce(cheater.id, Verdict(cheater.id, RoundIndex(17), Tier(0))))

    monkeypatch.setattr(Auditor, "_draw", draw_others)
    monkeypatch.setattr(Auditor, "watch", suspect_late)
    cheater.attack(Attack.OTHER_TEXT)
    world.until_round(32)
    assert list_snapshots(founder) == [0, 10, 20, 30]
    assert all(min(list_snapshots(volunteer)) >= 20 for volunteer in volunteers)
    assert all(volunteer.seen(events.Audited, verdict="pass") for volunteer in volunteers)

    world.patience_s = 30  # about seventy rounds
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)
    rewound = until_rewound(world, founder)
    assert (rewound.to_round, rewound.lacked_round) == (0, None)
    assert any(judge.seen(events.Audited, round=17, verdict="fail") for judge in volunteers)
    assert not any(judge.seen(events.Audited, verdict="abstain") for judge in volunteers)
    world.until_training(founder, *volunteers)
    world.expect_one_root()


def test_a_full_store_stays_within_the_limit_and_restarts_without_a_download(world: World) -> None:
    config, (founder, restarted, *others) = start_limited(world, 4)
    most_bytes = 0
    for index in range(29):
        world.until_round(index)
        most_bytes = max(most_bytes, open_store(restarted).measure_bytes())
    least_bytes = capacity.count_least_store_bytes(config)
    assert 0.9 * least_bytes < most_bytes <= least_bytes < open_store(founder).measure_bytes()
    for machine in world.machines:
        machine.kill()
    for machine in (restarted, *others):
        machine.start()
    world.until_training(restarted, *others)
    assert not restarted.seen(events.Resynced)


def test_without_the_founder_a_rollback_takes_the_best_point_and_says_so(world: World) -> None:
    _, (founder, *volunteers) = start_limited(world, 4)
    world.until_round(33)
    founder.interrupt()
    world.until_exit(founder)
    order(world, OwnerAction.REWIND, round=15)
    world.until(lambda: volunteers[0].seen(events.Rewound, lacked_round=10))
    # The snapshot at the epoch's end has displaced the point of round 20 as well.
    world.until(lambda: volunteers[0].seen(events.Rewound, lacked_round=20))
    assert until_rewound(world, *volunteers).to_round == 30
    assert volunteers[0].has_logged("start the founder's peer, and run: psyche-peer run rewind 10")
    founder.start()
    world.until_training(founder, *volunteers)
    world.expect_one_root()

    order(world, OwnerAction.REWIND, round=10)
    world.until(lambda: len(volunteers[0].seen(events.Rewound)) == 4)
    assert volunteers[0].seen(events.Rewound)[-1].to_round == 10
    world.until_training(founder, *volunteers)
    world.expect_one_root()


@pytest.mark.nightly
def test_verify_follows_a_shortened_rollback(world: World) -> None:
    world.archive = world.folder / "archive"
    _, (founder, *volunteers) = start_limited(world, 3, f"run.total_tokens={36 * 12 * 8}", points=2)
    world.until_round(33)
    for machine in world.machines:
        own = machine.open_home().newest_run()
        assert own is not None
        for offer in read_offers(own.snapshots):
            if offer.param_round == 10:
                open_store(machine).remove(offer.blob_hash)
    order(world, OwnerAction.REWIND, round=15)
    result = world.until_exit(founder)
    assert [event.to_round for event in volunteers[0].seen(events.Rewound)] == [10, 20]
    assert verify_result(world, result.newest, replay=1).verdict == "spot-checked"


def test_a_reducer_releases_the_old_pieces_of_others_but_not_its_own_or_the_sums(
    world: World,
) -> None:
    _, (founder, *_) = start_limited(world, 4, "committee.group_size=2")
    world.until_round(16)
    store = open_store(founder)
    pinned = store.folders.pinned()
    held: dict[tuple[int, bool], int] = {}
    for blob in filter(store.has, pinned):
        view = read_layout(store.read(blob))
        header = view.header
        if header.kind is BlobKind.UPDATE and header.shard_count:
            key = header.round, header.producer == founder.id
            pieces = sum(entry.blob_hash in pinned for entry in read_index(view))
            held[key] = min(held.get(key, pieces), pieces)  # an audited update stays whole
    assert (held[2, True], held[2, False]) == (2, 0)
    assert held[12, False] > 0


def test_peers_without_spare_ram_audit_in_few_long_turns_and_miss_no_round(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spill, "has_spare_ram", lambda size_bytes: not size_bytes)
    parked = create_autospec(WorkingCopy.parked, side_effect=WorkingCopy.parked)
    monkeypatch.setattr(WorkingCopy, "parked", parked)
    machines = [world.add(micro_batch=1) for _ in range(3)]
    world.start_run(tiny_run(*_LIKE_THE_PRESET, "rounds.global_batch_size=48"))
    world.until_round(20)
    assert all(machine.seen(events.Audited, verdict="pass") for machine in machines)
    assert not any(closed.missed for closed in world.rounds.values())
    assert 0 < parked.call_count <= len(machines) * 20 / 3


def test_a_peer_that_returns_makes_nobody_write_a_snapshot(world: World) -> None:
    _, (founder, returner, *_) = start_limited(world, 4)
    world.until_round(3)
    returner.kill()
    world.until_round(11)
    returner.start()
    world.until_training(returner)
    world.pass_rounds(3)
    assert [event.param_round for event in returner.seen(events.Resynced)] == [10]
    assert all(index % 10 == 0 for index in list_snapshots(founder))
