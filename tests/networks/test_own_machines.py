"""The guides to a second local GPU and to an ssh tunnel, typed as they are written."""

import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from lab.wan.links import PathProfile
from lab.wan.network import Wan

from tests.networks.test_readme import ENDLESS, watch, write_model_and_data
from tests.support import ssh
from tests.support.readme import (
    INVITED,
    Machine,
    Terminal,
    needs_namespaces,
    read_command,
    wait_for_line,
)
from tests.support.real_peers import SLOW_MACHINE, TIMEOUT_S, expect_progress

pytestmark = pytest.mark.nightly


def log_in(prefix: Sequence[str], home: Path) -> Machine:
    machine = Machine(prefix, home, Path(sys.executable).parent)
    machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    # Otherwise a tiny model would take hundreds of rounds, and the CPU, while another peer starts.
    machine.environment["PSYCHE_TRAINER_COMMAND"] = shlex.join(SLOW_MACHINE.command())
    return machine


@needs_namespaces
def test_second_device_trains_and_the_first_resumes_without_it(tmp_path: Path) -> None:
    read = partial(read_command, page="docs/how-to/join.md")
    with Wan([PathProfile()]) as lan, ExitStack() as stack:
        enter = stack.enter_context
        pc = log_in(lan.command(0, ()), tmp_path / "pc")
        write_model_and_data(pc.home)
        pc.do(f"{read('run create')} {ENDLESS}")
        first = enter(pc.doing(read("start")))
        code = wait_for_line(pc, first, INVITED).split()[-1]
        terminal = enter(closing(Terminal()))
        join = read("join").replace("psyche:...", code).replace("cuda:1", "cpu")
        second = enter(pc.doing(join, terminal.device))
        terminal.say_yes()
        founder = enter(closing(watch(0, pc)))
        expect_progress([founder, enter(closing(watch(1, pc, ".psyche-p2p-gpu1")))])

        for process in (first, second):  # the PC crashes
            process.kill()
            process.wait()
        enter(pc.doing(read("start")))
        expect_progress([founder])


@ssh.needs_ssh
def test_two_machines_train_through_tunnels_that_break_and_return(tmp_path: Path) -> None:
    read = partial(read_command, page="docs/how-to/connect.md")
    with ssh.open_network(tmp_path, has_only_ssh=True) as network, ExitStack() as stack:
        enter = stack.enter_context
        own = log_in(network.host.prefix, tmp_path / "own")
        write_model_and_data(own.home)
        own.do(f"{read('run create')} {ENDLESS}")
        owner = enter(closing(Terminal()))
        founder = enter(own.doing(read("start my-run"), owner.device))
        peer_id = wait_for_line(own, founder, r"--bootstrap \S+/p2p/(\w+)")
        peers = [enter(closing(watch(0, own)))]
        processes = [founder]
        tunnels = {}
        for name in ("rented", "other"):
            machine = log_in(network.add(name).prefix, tmp_path / name / "user")
            login = read("ssh").replace("me@rented", f"-N {name}")
            tunnels[login] = network.type(login)
            terminal = enter(closing(Terminal()))
            join = read("start --bootstrap").replace("12D3KooW...", peer_id)
            processes.append(enter(machine.doing(join, terminal.device)))
            code = wait_for_line(machine, processes[-1], r"owner types (\S+)")
            owner.answer("or press Enter to skip: ", code)
            terminal.say_yes()
            peers.append(enter(closing(watch(len(peers), machine))))
        expect_progress(peers)

        for tunnel in tunnels.values():
            tunnel.kill()
        expect_progress(peers[:1])
        for login in tunnels:
            network.type(login)
        expect_progress(peers)

        own.do("psyche-peer run amend my-run --minutes 1")
        assert [process.wait(TIMEOUT_S) for process in processes] == [0, 0, 0]
    results = [own.home / "my-run", *(next(peer.home.glob("runs/*")) for peer in peers[1:])]
    assert len({(each / "adapter/adapter_model.safetensors").read_bytes() for each in results}) == 1
