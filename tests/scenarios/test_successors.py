"""A run that lacks a quorum, was interrupted or is finished goes on in its successor."""

import math
from dataclasses import replace

import numpy as np
import pytest
from lab.localnet.plan import write_run_file
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, continue_on, lasting, order, start_run, tiny_run
from lab.virtual.world import World, open_world

from psyche_p2p.common import events
from psyche_p2p.common.errors import ModelError, Rejected
from psyche_p2p.config import run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.crypto.identity import Identity, save_key
from psyche_p2p.data.load import load_samples, pin_data
from psyche_p2p.node import connect
from psyche_p2p.node.founding import is_announced
from psyche_p2p.node.options import TOKENS_FOLDER
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire.messages import OwnerAction

_ROUNDS = 24


def find_run(machine: Machine) -> str:
    return machine.seen(events.RunFound)[-1].run_id


def find_last_loss(machine: Machine) -> float:
    return machine.seen(events.Evaluated, tier=0)[-1].loss


@pytest.mark.ci_cases("adamw-2")
@pytest.mark.parametrize("count", [2, 4])
def test_survivor_goes_on_and_ends_like_an_undisturbed_run(
    world: World, optimizer: tuple[str, ...], count: int
) -> None:
    changes = (*optimizer, lasting(_ROUNDS), "rounds.max_batch_growth=1")
    with open_world(world.seed) as calm:
        undisturbed, *_ = start_run(calm, [0] * count, *changes)
        calm.until_exit(undisturbed)
    machines = start_run(world, [0] * count, *changes)
    world.until_round(_ROUNDS - 7)
    lost, (survivor, *others) = machines[: count // 2], machines[count // 2 :]
    for machine in lost:
        machine.kill()
    world.until(lambda: survivor.has_logged("no quorum"), 30)
    closed, roots = (applied := survivor.seen(events.Applied)[-1]).param_round, applied.roots
    assert closed >= world.last_round, "at most the founder's last block has not arrived"
    survivor.kill()
    config = continue_on(world, survivor, key_path=world.folder / OWNER_KEY)
    assert config.resume.round == closed
    assert config.resume.param_root == roots[-1], "which covers the optimizer's state"
    world.until_training(survivor, *others)
    result = world.until_exit(survivor)
    assert (result.is_finished, result.tokens) == (True, config.run.total_tokens)
    assert survivor.seen(events.Continued, param_round=closed), "its curves go on"
    if optimizer == ADAMW:  # a step of `muloco` depends on the number of trainers
        assert find_last_loss(survivor) == pytest.approx(find_last_loss(undisturbed), abs=0.01)


def test_owners_successor_carries_bans_and_retires_the_run_on_a_machine_that_returns(
    world: World,
) -> None:
    founder, laptop = start_run(world, (0, 0))
    world.until_round(2)
    banned = world.add()
    banned.is_honest = False
    order(world, OwnerAction.BAN, peer=banned.id)
    old = find_run(founder)
    founder.kill()
    laptop.kill()
    continue_on(world, laptop, key_path=world.folder / OWNER_KEY)
    world.until_training(laptop)
    founder.start()
    world.until(lambda: find_run(founder) != old)
    world.until_training(founder, laptop)
    world.expect_one_root()
    with pytest.raises(Rejected, match="is blocked"):
        world.until_exit(world.join(banned))
    founder.kill()
    known = len(founder.seen(events.RunFound, run_id=old))
    founder.start()
    world.until_training(founder)
    assert len(founder.seen(events.RunFound, run_id=old)) == known, "it is never started again"


def test_members_reuse_their_state_unless_they_are_behind(world: World) -> None:
    owner, ahead, small, behind = start_run(world, (0, 0, 1, 0), *ADAMW)
    world.until_round(1)
    behind.kill()
    world.pass_rounds(4)
    kept = world.last_round
    world.pass_rounds(2)
    owner.kill()
    continue_on(world, owner, key_path=world.folder / OWNER_KEY, at_most=kept)
    behind.start()
    world.until_training(owner, ahead, small, behind)
    world.expect_one_root()
    assert not ahead.seen(events.Resynced)
    assert not small.seen(events.Resynced)
    assert behind.has_logged("cannot be reused")


def test_member_downloads_a_state_that_differs_from_the_successors(world: World) -> None:
    owner, member = start_run(world, (0, 0))
    world.until_round(2)
    owner.kill()
    member.device.bit_flips = math.inf  # in each round that it applies to rebuild the state
    continue_on(world, owner, key_path=world.folder / OWNER_KEY)
    world.until(lambda: member.has_logged("cannot be reused"))
    member.device.bit_flips = 0
    world.until_training(owner, member)
    world.expect_one_root()
    assert member.seen(events.Resynced)


def test_strangers_run_gets_no_weights_by_naming_a_members_run(world: World) -> None:
    """A run's id and roots are public, but its weights are only for its members."""
    *_, member, maker = machines = start_run(world, (0, 0, 0))
    world.until_round(2)
    for machine in machines:
        machine.kill()
    # Of a round that the member has too, and without the owner's key, as any stranger could.
    continue_on(world, maker, at_most=1)
    world.owner = maker.open_home().owner_key(maker.entropy)
    world.until_training(world.join(member))
    assert not member.has_logged("reusing the weights")
    assert member.seen(events.Resynced)


def test_successor_without_the_owners_key_is_its_makers_and_no_member_joins_it(
    world: World,
) -> None:
    founder, second, maker = (world.add() for _ in range(3))
    world.start_run(tiny_run())
    member = world.add()
    world.until_training(world.join(member))
    old = find_run(founder)
    for machine in (founder, second, maker):
        machine.kill()
    config = continue_on(world, maker)
    assert config.run.owner not in ("", world.owner.peer_id)
    assert is_announced(config)
    world.until_training(maker)
    world.wait(60)
    assert find_run(member) == old


def test_successor_that_falsely_claims_the_owner_is_refused(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder, member = start_run(world, (0, 0))
    world.until_training(founder, member)
    old, forger = find_run(founder), world.add()
    claims = {
        "run.owner": world.owner.peer_id,
        "run.founder": forger.id,
        "run.nonce": "f" * 32,
        "run.signature": forger.identity.sign("run-announcement", b"").hex(),
        "resume.run": old,
        "resume.param_root": "1" * 64,
        "members.allowlist": [forger.id, member.id],
    }
    forged = with_changes(tiny_run(), claims)
    monkeypatch.setattr(connect, "is_announced", lambda _: True)
    forger.is_honest, forger.device.start_s = False, 10**6  # it only has to describe the run
    write_run_file(forged, world.folder / "forged.toml")
    forger.start(run_file=world.folder / "forged.toml", bootstrap=(founder.address,))
    world.until(lambda: forger.seen(events.Started))
    monkeypatch.undo()
    world.wait(30)
    assert {find_run(founder), find_run(member)} == {old}
    victim = world.add()
    victim.start(bootstrap=(forger.address,), run=run_id(forged).hex())
    with pytest.raises(Rejected, match="is not signed by an owner, and claims to be a successor"):
        world.until_exit(victim)


def test_stalled_peer_offers_to_go_on_and_withdraws_the_offer(world: World) -> None:
    founder, laptop = world.add(), world.add()
    laptop.operator = lambda _: None
    world.start_run(tiny_run())
    world.until_round(2)
    old = find_run(laptop)
    founder.close_lid()
    world.until(lambda: laptop.has_logged("waiting for machine-0). Continue without them"), 30)
    founder.open_lid()
    world.until_training(founder, laptop)
    laptop.operator = lambda _: "y"
    world.wait(5)
    assert find_run(laptop) == old
    founder.kill()
    world.until(lambda: find_run(laptop) != old, 45)
    world.until_training(laptop)


def test_last_machine_is_lost_after_the_founder_has_left(world: World) -> None:
    founder, laptop = start_run(world, (0, 0))
    world.until_round(2)
    founder.interrupt()
    rounds = world.until_exit(founder).rounds
    laptop.kill()
    assert continue_on(world, founder).resume.round >= rounds
    world.until_training(founder)


@pytest.mark.nightly
def test_finished_run_gets_as_much_again_from_a_machine_that_joined_late(world: World) -> None:
    (founder,) = start_run(world, [0], *ADAMW, lasting(44))
    world.until_round(33)
    late = world.join(world.add())
    rounds = world.until_exit(late).rounds
    assert late.seen(events.Resynced)
    world.until_exit(founder)
    config = continue_on(world, late)
    assert (config.resume.round, config.run.total_tokens) == (rounds, 2 * config.resume.tokens)
    world.owner = late.open_home().owner_key(world.rng)
    world.until_training(late, small := world.join(world.add(1)))
    world.expect_one_root()
    assert small.seen(events.Resynced)
    firsts = (each for peer in (late, small) for each in peer.seen(events.Trained, round=rounds))
    start = min(first.batch_start for first in firsts)
    assert start * 32 == config.resume.tokens, "the data goes on where it ended"


def test_successor_can_begin_at_an_earlier_round(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(6)
    founder.kill()
    start = continue_on(world, founder, at_most=3).resume
    assert start.param_root == founder.seen(events.Applied, param_round=3)[0].roots[-1]
    assert (start.round, start.sample, start.tokens) == (3, 36, 36 * 32)
    world.until_training(founder)


@pytest.mark.quick
def test_successor_honours_a_rewind_that_was_ordered(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(3)
    order(world, OwnerAction.PAUSE)
    world.until(lambda: founder.seen(events.PhaseEntered, phase="PAUSED"))
    order(world, OwnerAction.REWIND, round=2)
    founder.kill()
    assert continue_on(world, founder).resume.round == 0


def test_machine_without_the_whole_model_names_one_that_has_it(world: World) -> None:
    founder, small = start_run(world, (0, 1))
    world.until_round(1)
    small.kill()
    with pytest.raises(ModelError, match=f"does not hold the whole .* on {founder}$"):
        continue_on(world, small)


def test_wrong_key_and_a_damaged_update_leave_no_successor(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(3)
    founder.kill()
    save_key(Identity.generate(world.rng), world.folder / "other.key")
    with pytest.raises(Rejected, match="accepts orders only from"):
        continue_on(world, founder, key_path=world.folder / "other.key")
    for blob in founder.options.home.glob("runs/*/store/**/*"):
        if blob.is_file() and blob.stat().st_size > 100_000:
            blob.chmod(0o600)
            blob.write_bytes(blob.read_bytes()[:-1] + b"?")
    with pytest.raises(ModelError, match="has no snapshot"):
        continue_on(world, founder)
    assert not list(founder.options.home.glob("continued/*"))


def test_code_of_the_earlier_run_does_not_admit_to_the_successor(world: World) -> None:
    (founder,) = start_run(world, [0])
    leaked = world.invite().voucher
    world.until_round(0)
    founder.kill()
    continue_on(world, founder, key_path=world.folder / OWNER_KEY)
    thief = world.join(world.add(), replace(world.code, voucher=leaked))
    with pytest.raises(Rejected, match="invalid signature"):
        world.until_training(thief)


@pytest.mark.parametrize("is_shared", [False, True])
def test_successor_shares_local_data_only_if_it_was_shared(world: World, is_shared: bool) -> None:
    folder = world.folder / "corpus"
    folder.mkdir()
    (np.arange(20_000) % 256).astype("<u2").tofile(folder / "a.bin")
    template = tiny_run("data.provider=tokens", 'data.files=["*.bin"]', "data.serve_to_peers=true")
    founder = world.add(data_dir=folder, share_data=is_shared)
    world.start_run(pin_data(template, load_samples(template, folder)))
    world.until_round(0)
    founder.kill()
    out = world.folder / "successor"
    continue_on(world, founder, out=out)
    assert founder.options.share_data == is_shared
    assert (out / TOKENS_FOLDER).exists() == is_shared, "`start` shares what it finds there"
