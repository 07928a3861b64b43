"""Torn writes and damaged files heal without an operator, and never cause a second vote."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, continue_on, find_log, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.common import events
from psyche_p2p.common.errors import DiskFull
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.storage.wal import FileWal
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import fold_events
from psyche_p2p.observe.summary import describe_progress


def start_one_by_one(world: World, count: int) -> list[Machine]:
    """Start a run as the README does: the founder first, and its friends later."""
    founder = world.add()
    world.create_run(tiny_run(*ADAMW), founder)
    founder.start()
    world.until_round(0)
    machines = [founder, *(world.join(world.add()) for _ in range(count - 1))]
    world.until_training(*machines)
    return machines


def find_folder(machine: Machine) -> RunFolder:
    return RunFolder(find_log(machine).parent)


def flip_bits(world: World, path: Path, count: int) -> None:
    data = bytearray(path.read_bytes())
    for bit in world.rng.sample(range(8 * len(data)), count):
        data[bit // 8] ^= 1 << bit % 8
    path.chmod(0o600)
    path.write_bytes(data)


def damage_blobs(world: World, machine: Machine, *, are_snapshots: bool) -> None:
    folder = find_folder(machine)
    snapshots = {offer.blob_hash for offer in read_offers(folder.snapshots)}
    store = StoreFolders(folder.store)
    for blob, _ in store.list_blobs():
        if (blob in snapshots) == are_snapshots:
            flip_bits(world, store.blob(blob), 1)


def until_offer_to_continue(world: World, machine: Machine) -> events.Stalled:
    def find() -> list[events.Stalled]:
        return [stall for stall in machine.seen(events.Stalled) if "run continue" in stall.remedy]

    return world.until(find, 30)[-1]


@pytest.mark.parametrize("count", [pytest.param(1, marks=pytest.mark.quick), 2])
def test_power_cuts_need_no_operator(world: World, count: int) -> None:
    machines = start_one_by_one(world, count)
    for _ in range(3):
        for machine in machines:
            world.cut_power(machine)
            machine.start()
        world.until_training(*machines)
    world.expect_one_root()


def test_round_whose_block_cannot_be_stored_is_not_applied(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A sole voter decides in memory before it writes, and may decide otherwise after a restart."""

    def refuse(*_: object) -> None:
        raise DiskFull("no space left on the device")

    # A peer that is still evaluating one round looks for the next one without being told to.
    (founder,) = start_run(world, [0], *ADAMW, "checkpoint.every_rounds=1")
    founder.device.evaluation_share = 0.02
    world.until(lambda: founder.seen(events.Applied, param_round=1))
    with monkeypatch.context() as patch:
        patch.setattr(FileWal, "append", refuse)
        world.until(lambda: founder.has_logged("until there is enough free disk space"))
    stored = founder.seen(events.RoundClosed)[-1].round + 1
    assert founder.seen(events.Applied)[-1].param_round == stored
    log = founder.options.event_log
    assert "left" not in describe_progress(fold_events(follow_events(log)).run_history)
    world.until_training(founder)
    assert "left" in describe_progress(fold_events(follow_events(log)).run_history)
    world.expect_one_root()


@pytest.mark.ci_cases("log wal commitments")
@pytest.mark.parametrize("files", ["log", "wal", "log wal commitments"])
def test_damaged_voter_returns_and_votes_if_the_others_have_a_quorum(
    world: World, files: str
) -> None:
    founder, victim, third = start_one_by_one(world, 3)
    world.pass_rounds(6)
    victim.kill()
    for name in files.split():
        flip_bits(world, find_folder(victim).root / name, 100)
    victim.start()
    world.until_training(victim)
    world.pass_rounds(6)
    assert list(find_folder(victim).root.glob("*.damaged"))
    founder.kill()
    world.until_training(victim, third)
    world.expect_one_root()


def test_damaged_voter_that_the_quorum_needs_votes_by_its_own_records(world: World) -> None:
    founder, victim, third = start_one_by_one(world, 3)
    world.pass_rounds(6)
    founder.kill()
    victim.kill()
    flip_bits(world, find_log(victim), 100)
    victim.start()
    world.until_training(victim, third)
    world.expect_one_root()


@pytest.mark.parametrize("index", [0, 1], ids=["decider", "partner"])
def test_one_of_two_trains_again_after_losing_blocks_and_commitments(
    world: World, index: int
) -> None:
    machines = start_one_by_one(world, 2)
    victim = machines[index]
    victim.kill()
    flip_bits(world, find_log(victim), 100)
    flip_bits(world, find_folder(victim).commitments, 100)
    victim.start()
    world.until_training(*machines)
    assert not any(machine.seen(events.PeerFaulted) for machine in machines)


def test_decider_fetches_what_its_partner_has_and_proves_the_rest(world: World) -> None:
    founder, friend = start_one_by_one(world, 2)
    world.until_round(55)
    friend.kill()
    world.until_round(68)
    founder.kill()
    flip_bits(world, find_log(founder), 100)
    founder.start()
    until_offer_to_continue(world, founder)
    friend.start()
    world.until_training(founder, friend)
    world.expect_one_root()


def test_sole_voter_that_cannot_prove_its_votes_continues_from_its_last_point(world: World) -> None:
    (founder,) = start_one_by_one(world, 1)
    world.until(lambda: world.last_round >= 68, within_s=300)
    founder.kill()
    signed = find_folder(founder).wal.read_bytes()
    flip_bits(world, find_log(founder), 100)
    founder.start()
    assert "block log is damaged" in until_offer_to_continue(world, founder).cause
    world.wait(30)
    founder.kill()
    assert find_folder(founder).wal.read_bytes() == signed
    assert continue_on(world, founder).resume.round == 64
    world.until_training(founder)


def test_decider_with_a_damaged_wal_signs_nothing_and_continues(world: World) -> None:
    founder, friend = start_one_by_one(world, 2)
    founder.kill()
    decided = find_log(founder).read_bytes()
    flip_bits(world, find_folder(founder).wal, 100)
    founder.start()
    assert "lost the record of its votes" in until_offer_to_continue(world, founder).cause
    world.wait(30)
    founder.kill()
    assert find_log(founder).read_bytes() == decided
    continue_on(world, founder)
    world.until_training(founder, friend)


def test_log_that_is_damaged_under_a_running_peer_heals_when_it_is_read(world: World) -> None:
    (founder,) = start_one_by_one(world, 1)
    flip_bits(world, find_log(founder), 100)
    friend = world.join(world.add())
    world.until_training(founder, friend)
    assert founder.has_logged("starting again to repair the block log")


def test_damaged_updates_are_fetched_again(world: World) -> None:
    founder, friend = start_one_by_one(world, 2)
    friend.interrupt()
    world.until_exit(friend)
    damage_blobs(world, friend, are_snapshots=False)
    friend.forget_history()
    friend.start()
    world.until_training(founder, friend)
    assert friend.has_logged("a damaged blob is set aside")
    assert not friend.seen(events.Resynced), "its own snapshot and the updates are enough"
    world.expect_one_root()


def test_damaged_snapshots_are_replaced_for_a_joiner_and_after_a_restart(world: World) -> None:
    (founder,) = start_one_by_one(world, 1)
    world.until_round(34)
    damage_blobs(world, founder, are_snapshots=True)
    friend = world.join(world.add())
    world.until_training(founder, friend)
    friend.kill()
    damage_blobs(world, friend, are_snapshots=True)
    friend.start()
    world.until_training(founder, friend)
    assert all(machine.has_logged("a damaged blob is set aside") for machine in world.machines)
    world.expect_one_root()
