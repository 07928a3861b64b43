"""MuLoCo on slow connections: early steps survive faults, and audits and `verify` replay them."""

from collections.abc import Iterable
from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.trainer.audited_run import make_setup
from lab.virtual.links import Link
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scenes import list_dropped, order, tiny_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.blobs import BlobError, read_layout
from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import Helper
from psyche_p2p.runs.verification import sample
from psyche_p2p.runs.verification.history import ArchiveStore, read_lineage
from psyche_p2p.runs.verification.rounds import check_round
from psyche_p2p.training.state import open_replica_state
from psyche_p2p.wire import BlobHeader
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import Group

_BATCH = 16
_SMALL_ROUNDS = (
    "optimizer.local_steps=4",
    "optimizer.bits=2",
    f"rounds.global_batch_size={_BATCH}",
    "rounds.max_batch_growth=1",
)
_SHARDED = "committee.group_size=2"


def add_slow(world: World, tiers: Iterable[int | Helper]) -> list[Machine]:
    """Add machines whose exchange takes about half as long as their training."""
    world.archive = world.folder / "archive"
    machines = [
        world.add(0, helper=each) if isinstance(each, Helper) else world.add(each) for each in tiers
    ]
    for machine in machines:
        machine.link = Link(1.0, 0.02)
    return machines


def start(world: World, rounds: int, *changes: str) -> None:
    world.start_run(tiny_run(*_SMALL_ROUNDS, f"run.total_tokens={rounds * _BATCH * 32}", *changes))


def until_paused(world: World, machine: Machine) -> int:
    """Pass time until a machine is between the two parts of a further round; return that round."""
    device = machine.device
    known = len(device.paused_rounds)
    deadline_s = world.now_s + world.patience_s
    while len(device.paused_rounds) == known:  # no event announces early steps
        assert world.now_s < deadline_s, f"{machine} takes no early steps"
        world.wait(0.05)
    assert device.paused_rounds[-1] not in device.rebased_rounds
    return device.paused_rounds[-1]


def finish_and_verify(world: World) -> dict[tuple[int, str | None], BlobHeader]:
    """Replay all updates of the run; return their headers, by round and trainer."""
    running = [machine for machine in world.machines if machine.is_running]
    model, *_ = [world.until_exit(machine).newest for machine in running]
    found = verify_result(world, model, replay="all")
    assert (found.verdict, found.faults, found.gaps) == ("verified", [], [])
    assert world.archive is not None
    (run,) = read_lineage(world.archive, None)
    store = ArchiveStore(run.archive)
    blobs = (blob for logged in run.list_rounds() for blob in logged.closed.accepted)
    headers = [read_layout(store.read(blob.blob_hash)).header for blob in blobs]
    rebased = [header for header in headers if header.param_round < header.round]
    assert len(rebased) > len(headers) / 3
    return {(header.round, header.producer): header for header in headers}


@pytest.mark.parametrize("changes", [(), (_SHARDED,)], ids=["all-gather", "shards"])
def test_run_is_verified_after_faults_between_the_parts_of_rounds(
    world: World, changes: tuple[str, ...]
) -> None:
    founder, *_, victim = machines = add_slow(world, (0, 0, 0, 0))
    victim.device.start_s = 0.1
    start(world, 30, "committee.audit_fraction=0.2", *changes)

    until_paused(world, founder)
    order(world, OwnerAction.REWIND, round=0)
    rewound = until_rewound(world, *machines)
    assert rewound.round - 1 in founder.device.paused_rounds

    until_paused(world, victim)
    killed = until_paused(world, victim)
    victim.kill_trainer()
    world.until_round(killed + 1)
    missed = world.last_round + 3

    def lose_one_update(method: str, data: bytes) -> bytes | None:
        header = read_layout(data).header if method == "Fetch" else None
        return None if header and (header.round, header.producer) == (missed, victim.id) else data

    victim.link.tamper = lose_one_update
    world.until_round(missed + 2)

    until_paused(world, victim)
    victim.interrupt()
    world.until_exit(victim)
    world.pass_rounds(2)
    victim.start()
    (joiner,) = add_slow(world, [0])
    world.join(joiner)
    world.until_training(joiner, *machines)

    headers = finish_and_verify(world)
    assert (killed + 1, victim.id) in headers, "a restart costs at most its own round"
    assert (missed, victim.id) not in headers
    assert missed + 1 in victim.device.paused_rounds
    assert headers[missed + 1, victim.id].param_round == missed + 1, "it began again, and counts"
    assert joiner.device.rebased_rounds
    assert max(closed.shards for closed in world.rounds.values()) == (2 if changes else 1)
    assert not list_dropped(world)
    audits = [audit for machine in world.machines for audit in machine.seen(events.Audited)]
    passed = [headers.get((a.round, a.peer)) for a in audits if a.verdict == "pass"]
    assert any(header and header.previous for header in passed)
    assert {audit.verdict for audit in audits} <= {"pass", "abstain"}


def test_tiers_and_a_helper_rebase_across_membership_periods(world: World) -> None:
    machines = add_slow(world, (0, 0, 1, Helper(50)))
    periods = ("rounds.epoch_s=12", "rounds.warmup_s=10", "rounds.max_round_train_s=10")
    start(world, 16, *periods)
    headers = finish_and_verify(world).values()
    assert len({header.epoch for header in headers if header.previous}) > 1
    assert {header.producer for header in headers if header.previous} == {m.id for m in machines}


def test_trainer_that_rebases_other_samples_is_ejected_and_rolled_back(world: World) -> None:
    *honest, cheater = add_slow(world, (0, 0, 0, 0))
    cheater.turn_byzantine()
    start(world, 10_000, "committee.audit_fraction=0.2")
    until_paused(world, cheater)
    cheater.attack(Attack.OTHER_TEXT)
    with pytest.raises(Rejected, match="has been ejected"):
        world.until_exit(cheater)
    until_rewound(world, *honest)
    failed = [audit for m in honest for audit in m.seen(events.Audited, verdict="fail")]
    assert {audit.peer for audit in failed} == {cheater.id}
    assert {audit.round for audit in failed} & set(cheater.device.rebased_rounds)
    world.until_training(*honest)
    world.expect_one_root()


def test_verify_covers_what_an_update_was_predicted_from(world: World) -> None:
    add_slow(world, (0, 0, 0))
    start(world, 8)
    finish_and_verify(world)
    assert world.archive is not None
    (run,) = read_lineage(world.archive, None)
    *_, logged, following = run.list_rounds()
    assert following.closed.lookahead is not None
    first, second, third = logged.closed.accepted

    # A round without a step has no length of its own, but steers the next.
    void = replace(logged, closed=replace(logged.closed, groups=(Group(()),)))
    assert not any(update.step_length for update in sample.list_updates(void))
    steering = {
        update.authors: update.step_length for update in sample.list_updates(void, following)
    }
    assert steering == {each.authors: each.step_length for each in sample.list_updates(following)}

    # Dishonest witnesses call a forgery a copy, which no draw would re-execute.
    setup = make_setup(world.folder / "verifier", run.config, 0)
    state = replace(open_replica_state(setup), store=ArchiveStore(run.archive))
    check_round(state, logged)
    false_copy = replace(third, payload_hash=first.payload_hash)
    forged = replace(logged.closed, accepted=(first, second), copies=(false_copy,))
    with pytest.raises(BlobError, match="payload_hash"):
        check_round(state, replace(logged, closed=forged))


def test_run_without_overlap_takes_no_early_steps(world: World) -> None:
    machines = add_slow(world, (0, 0, 0, 0))
    start(world, 10_000, "optimizer.overlap=false")
    world.until_round(8)
    assert not any(machine.device.paused_rounds for machine in machines)
