"""A peer that the run will never admit gets an error instead of waiting forever.

The peers here are witnesses, which need no trainer; the check is the same.
"""

import re
from pathlib import Path

import pytest
from lab.virtual.world import open_world

from psyche_p2p.common.errors import ExitCode, Rejected
from psyche_p2p.common.ids import BlockHash, Height, View
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator import compute_block_hash
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire import Certificate, DecidedBlock, Vote, VoteStep
from psyche_p2p.wire.commands import EjectForVotes
from tests.support.coordinator.world import (
    World,
    identity,
    make_config,
    make_head,
    make_join,
    make_listed_config,
)
from tests.support.node.builders import write_run_file

ME, ANOTHER = identity(1), identity(2)


def refusal(home: Path, config: RunConfig, who: Identity) -> Rejected:
    """Start a peer from a run file, and return the error that ends it."""
    with open_world(0) as world:
        machine = world.add(None, home=home)
        machine.identity = who
        machine.start(run_file=write_run_file(config, home.with_name("run.toml")))
        with pytest.raises(Rejected) as refused:
            world.until_exit(machine)
    return refused.value


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        (
            {"allowlist": [ANOTHER.peer_id], "denylist": [ME.peer_id]},
            r"is blocked \(members.denylist\); only a run with another",
        ),
        ({"allowlist": [ANOTHER.peer_id]}, r"is not invited to this run; only a run with"),
    ],
)
def test_peer_excluded_by_the_config_is_refused(
    tmp_path: Path, members: dict[str, list[str]], reason: str
) -> None:
    config = make_config(members=members)
    folder = Home(tmp_path / "home").run_folder(run_id(config))
    BlockLog.create(folder.log, make_head(config, {2: make_join()})).close()
    refused = refusal(tmp_path / "home", config, ME)
    assert re.search(reason, str(refused))
    assert refused.exit_code == ExitCode.REJECTED


def test_ejected_peer_is_refused_on_restart(tmp_path: Path) -> None:
    config = make_listed_config()
    write_log_that_ejects(tmp_path / "home", config, ME)
    refused = refusal(tmp_path / "home", config, ME)
    assert "has been ejected from this run" in str(refused)
    assert refused.exit_code == ExitCode.REJECTED


def write_log_that_ejects(home: Path, config: RunConfig, culprit: Identity) -> None:
    """Write a log in which the culprit is a voter and is ejected for equivocation."""
    joins = {index: make_join() for index in range(1, 5)}
    world = World.start(config, joins)
    first, second = (
        world.sign(culprit.peer_id, Vote(Height(1), View(0), VoteStep.PRECOMMIT, BlockHash(of)))
        for of in (b"a" * 32, b"b" * 32)
    )
    world.decide(
        EjectForVotes(
            culprit.peer_id, first.message, first.signature, second.message, second.signature
        )
    )
    (block,) = world.blocks
    unchecked = Certificate(Height(1), View(0), compute_block_hash(block), ())
    folder = Home(home).run_folder(run_id(config))
    log = BlockLog.create(folder.log, make_head(config, joins))
    log.append(DecidedBlock(block, unchecked))
    log.close()
