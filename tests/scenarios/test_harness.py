"""The virtual world itself: it repeats by its seed, and notices what it promises to."""

import asyncio
import os
import subprocess
import sys

import pytest
from lab.virtual.scenes import (
    ADAMW,
    start_run,
)
from lab.virtual.world import World, open_world

from psyche_p2p.common.errors import (
    PsycheError,
)


def play(seed: int) -> str:
    """Return the trace of a run with loss, audits, a kill and a return."""
    with open_world(seed) as world:
        founder, victim, _ = start_run(world, (0, 0, 1), *ADAMW, "committee.audit_fraction=0.5")
        founder.link.loss = 0.05
        world.until_round(3)
        victim.kill()
        victim.start()
        world.until_training(victim)
        return "".join(f"{entry}\n" for entry in world.trace)


@pytest.mark.nightly
def test_seed_gives_the_same_trace_in_another_process() -> None:
    """That process also orders its sets differently."""
    program = f"from {__name__} import play; print(play(7), end='')"
    environment = {**os.environ, "PYTHONHASHSEED": "random"}
    there = subprocess.check_output([sys.executable, "-c", program], env=environment, text=True)
    assert there == play(7) != play(8)


def test_second_root_fails_the_scenario(world: World) -> None:
    _, victim = start_run(world, (0, 0))
    victim.device.bit_flips = 1
    with pytest.raises(AssertionError, match=r"invariant is broken: .* reports Applied"):
        world.until_round(3)


@pytest.mark.quick
def test_accusation_of_an_honest_machine_fails_the_scenario(world: World) -> None:
    _, victim = start_run(world, (0, 0))
    victim.link.tamper = lambda method, data: data[::-1] if method == "Fetch" else data
    with pytest.raises(AssertionError, match=r"invariant is broken: .* reports PeerFaulted"):
        world.until_round(3)


def test_unexpected_exit_and_a_stall_fail_the_scenario(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(0)
    stranger = world.add()
    stranger.start(bootstrap=(founder.address,), run="no-such-run")
    with pytest.raises(PsycheError):
        world.until_round(10**6)
    stranger.kill()
    founder.kill()
    with pytest.raises(TimeoutError):
        world.pass_rounds(3)
    assert world.describe().startswith(f"seed {world.seed}, ")


def test_power_cut_tears_only_what_was_not_synced(world: World) -> None:
    machine = world.add()
    machine.open_home()
    path = machine.options.home / "file"

    async def write() -> None:
        with path.open("wb", buffering=0) as file:
            for data in (b"synced", b"torn"):
                await asyncio.sleep(1)
                file.write(data)
                os.fsync(file.fileno())
            file.write(b"too late")

    machine.launch(write())
    world.wait(1.5)
    world.cut_power(machine)
    assert path.read_bytes().rstrip(b"\0") in (b"synced", b"syncedt", b"syncedto", b"syncedtor")
