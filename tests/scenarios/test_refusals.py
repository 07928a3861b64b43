"""A peer that cannot join says why, and leaves the run undisturbed."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    ConfigError,
    DataError,
    Rejected,
    ResourceError,
    Unavailable,
)
from psyche_p2p.common.ids import RunId
from psyche_p2p.coordinator.state.invitations import make_ticket
from psyche_p2p.data.load import load_samples, pin_data
from psyche_p2p.net.bulk.protocol import Busy, NotTrusted
from psyche_p2p.node.blocks.orders import revoke_invitation
from psyche_p2p.node.endpoints import bulk_endpoint
from psyche_p2p.node.joining.admission import Gatekeeper, make_pass
from psyche_p2p.node.joining.invite_code import (
    make_voucher,
    open_voucher,
    parse_invite_code,
    trusted_block_of,
)


def test_bad_invitations_are_refused_and_nothing_is_written(world: World) -> None:
    (founder,) = start_run(world, [0])
    used, revoked, code = world.invite(), world.invite().voucher, world.code
    assert used.voucher is not None
    assert revoked is not None
    friend = world.join(world.add(None), used)
    world.until(lambda: founder.seen(events.MemberChanged, peer=friend.id))
    signed, _ = open_voucher(code.run_id, revoked)
    world.visit(lambda client: revoke_invitation(client, world.owner, signed, world.timeline, 60))
    for reason, voucher in {
        "is used up": used.voucher,
        "has been revoked": revoked,
        "has expired": make_voucher(code.run_id, world.owner, 1000, 1, world.rng),
        "has an invalid signature": replace(used.voucher, uses=2),
    }.items():
        joiner = world.join(world.add(None), replace(code, voucher=voucher))
        with pytest.raises(Rejected, match=reason):
            world.until_exit(joiner)
        assert not (joiner.options.home / "runs").exists()
    other = RunId(b"r" * 32)
    foreign = replace(
        code, run_id=other, voucher=make_voucher(other, world.owner, 2**50, 1, world.rng)
    )
    joiner.start(run=None, invite_code=foreign)
    with pytest.raises(Rejected, match="is for another run"):
        world.until_exit(joiner)
    assert not (joiner.options.home / "runs").exists()


def test_joining_peer_serves_nothing_before_it_knows_the_revocations(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_run(world, [0])
    leaked = world.invite().voucher
    assert leaked is not None
    signed, key = open_voucher(world.code.run_id, leaked)
    world.until_round(0)
    world.visit(lambda client: revoke_invitation(client, world.owner, signed, world.timeline, 60))
    gates: list[Gatekeeper] = []

    def make_gate(*arguments: Any) -> Gatekeeper:
        gates.append(Gatekeeper(*arguments))
        return gates[-1]

    monkeypatch.setattr(bulk_endpoint, "Gatekeeper", make_gate)
    joiner, thief, refusals = world.join(world.add()), world.add().identity, set()
    shown = make_pass(thief, world.code.run_id, make_ticket(signed, key, thief.peer_id), joiner.id)

    def try_the_gate() -> object:
        for gate in gates:
            with pytest.raises((Busy, NotTrusted)) as refusal:
                gate.require_invited(shown)
            refusals.add(refusal.type)
        return joiner.seen(events.Trained)

    world.until(try_the_gate)
    assert refusals == {Busy, NotTrusted}


def test_printed_code_admits_one_machine_and_its_secret_is_in_no_event(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(0)
    assert sum("psyche-peer join psyche:" in line for line in founder.log) == 1

    def read_code() -> str:
        return [line for line in founder.log if "admits 1 machine" in line][-1].split()[-1]

    code = parse_invite_code(read_code())
    world.until_training(world.join(world.add(trusted_block=trusted_block_of(code)), code))
    assert parse_invite_code(read_code()) == code
    public = [parse_invite_code(event.invitation) for event in founder.seen(events.Invited)]
    assert {code.voucher for code in public} == {None}
    assert trusted_block_of(public[-1]) is not None


@pytest.mark.parametrize(
    ("wanted", "cause"),
    [
        ("ff" * 32, "no peer of run ffffffffff has provided its configuration"),
        ("nonesuch", "no peer in this network is in a run named 'nonesuch', but in nano"),
    ],
    ids=["id", "name"],
)
def test_unknown_run(world: World, wanted: str, cause: str) -> None:
    founder, joiner = _start_waiting(world), world.add(None)
    joiner.start(bootstrap=(founder.address,), run=wanted)
    with pytest.raises(Unavailable, match=cause):
        world.until_exit(joiner)


def test_network_without_a_run(world: World) -> None:
    joiner = world.add(None)
    joiner.start(bootstrap=(world.add().address,))
    with pytest.raises(Unavailable, match="is in any run; check the bootstrap address"):
        world.until_exit(joiner)
    joiner.start()
    world.wait(1)
    joiner.interrupt()
    assert world.until_exit(joiner) is None, "Ctrl-C ends the search"


def test_forged_configuration(world: World) -> None:
    _start_waiting(world).link.tamper = lambda _, data: data.replace(b"128", b"256")
    with pytest.raises(Unavailable, match="gave a config whose hash differs"):
        world.until_exit(world.join(world.add(None)))


def test_checkpoint_of_another_run(world: World) -> None:
    (founder,) = start_run(world, [0], "checkpoint.every_rounds=1")
    written, *_ = world.until(lambda: founder.seen(events.CheckpointWritten))
    copy = shutil.copytree(written.folder, world.folder / "copy")
    with pytest.raises(ConfigError, match="from its seed, not from a checkpoint"):
        world.until_exit(world.join(world.add(checkpoint=copy)))


def test_data_that_differs(world: World) -> None:
    ours, theirs = _write_tokens(world, "ours"), _write_tokens(world, "theirs")
    template = tiny_run("data.provider=tokens", 'data.files=["*.bin"]')
    founder = world.add(data_dir=ours)
    config = world.start_run(pin_data(template, load_samples(template, ours)))
    with pytest.raises(
        DataError, match=f"the run expects {config.data.manifest}; with the founder"
    ):
        world.until_exit(world.join(world.add(data_dir=theirs)))
    world.until_training(founder)


def test_founder_cannot_get_a_joiners_files(world: World) -> None:
    """Its run asks for every `*.bin` file, pins none, and has peers serve their data."""
    greedy = ("data.provider=tokens", 'data.files=["**/*.bin"]', "data.serve_to_peers=true")
    founder, accomplice = world.add(), world.add(None)  # an honest trainer would refuse the run
    world.create_run(tiny_run(*greedy), founder)
    accomplice.start(run_file=founder.options.run_file, bootstrap=(founder.address,))
    joiner = world.join(world.add(data_dir=_write_tokens(world, "patients")))
    with pytest.raises(ConfigError, match="does not pin its tokens data"):
        world.until_exit(joiner)
    assert not (joiner.options.home / "runs").exists()


@pytest.mark.quick
def test_too_little_memory(world: World) -> None:
    wide = ("model.intermediate_size=65536", "model.num_layers=4", "model.max_tier=7")
    (founder,) = start_run(
        world, [0], *wide, "model.max_seq_len=65536", "data.sequence_length=65536"
    )
    with pytest.raises(ResourceError, match=r"tier 0 needs about \S+ GB, .*; use --tier [1-7]"):
        world.until_exit(founder)


def _start_waiting(world: World) -> Machine:
    """Start a founder that waits for a second trainer."""
    founder = world.add()
    world.create_run(tiny_run("members.init_min_members=2"), founder)
    founder.start()
    return founder


def _write_tokens(world: World, name: str) -> Path:
    (folder := world.folder / name).mkdir()
    np.frombuffer(world.rng.randbytes(50_000), np.uint8).astype("<u2").tofile(folder / "a.bin")
    return folder
