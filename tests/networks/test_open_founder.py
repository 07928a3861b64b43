"""`start --open`, with real processes and without a terminal."""

import os
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.networks.test_readme import watch
from tests.support.readme import Machine, wait_for_line
from tests.support.real_peers import SMALL_MODEL, TIMEOUT_S


@pytest.mark.nightly
def test_two_trainers_and_a_witness_join_by_address_and_end_with_one_root(tmp_path: Path) -> None:
    names = ("owner", "first", "second", "witness")
    machines = [Machine((), tmp_path / name, Path(sys.executable).parent) for name in names]
    for machine in machines:
        machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    owner, first, second, witness = machines
    changes = " ".join(f"--set {change}" for change in SMALL_MODEL)
    owner.do(f"psyche-peer run create nano --machines 3 --tokens 100000 --out run {changes}")
    local = "--listen 127.0.0.1 --no-upnp"
    with ExitStack() as stack:
        enter = stack.enter_context
        founder = enter(owner.doing(f"psyche-peer start run --open {local}"))
        address = wait_for_line(owner, founder, r"by address: psyche-peer start --bootstrap (\S+)")
        join = f"--bootstrap {address} --yes {local}"
        processes = [founder, enter(witness.doing(f"psyche-peer witness {join}"))]
        wait_for_line(witness, processes[-1], "(run found)")  # or it could miss so short a run
        train = f"psyche-peer start --tier 0 {join}"
        processes += [enter(trainer.doing(train)) for trainer in (first, second)]
        assert [process.wait(TIMEOUT_S) for process in processes] == [0, 0, 0, 0]
        peers = [enter(closing(watch(*numbered))) for numbered in enumerate(machines)]
        for peer in peers:
            peer.update()
    *trainers, watcher = (peer.tally for peer in peers)
    assert len({max(tally.roots.items()) for tally in trainers}) == 1
    assert set(watcher.accepted[0]) == {tally.peer for tally in trainers}
    assert not any("owner types" in machine.output.read_text() for machine in machines)
