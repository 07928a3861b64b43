"""The owner's commands on a live network: two peers with real daemons, ports and trainers."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pytest
from lab.trainer.options import TrainerOptions

from psyche_p2p.cli.run.report import report_run
from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.coordinator import rounds
from psyche_p2p.coordinator.state.budget import count_committed
from psyche_p2p.errors import ExitCode, Rejected
from psyche_p2p.events import (
    Amended,
    CheckpointWritten,
    Diverged,
    Finished,
    Invited,
    MemberChanged,
    PhaseEntered,
    RolledBack,
    RootAgreed,
    RoundClosed,
)
from psyche_p2p.identity import Identity, save_key
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.network.invite_code import addresses_of, parse_invite_code, trusted_block_of
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.light_client import LightClient, give_order, visit
from psyche_p2p.node.sync.stopped_run import read_local_state
from psyche_p2p.observe.model_card import MODEL_CARD_FILE
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from tests.support.node.living import SMALL_MODEL, LivingPeer, living, make_config, write_run_file
from tests.support.node.patient_peer import ENDLESS_GRACE
from tests.support.timeouts import NEVER_S

OWNER, STRANGER, BLOCKED = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2, 3))
FIRST, SECOND = (Identity.from_seed(bytes([n]) * 32) for n in (4, 5))
CLOCK = SystemClock()
RATE = 2.0**-16
PACED = TrainerOptions(step_s=0.5).command()
"""Few rounds pass while the commands start, so few are rolled back."""


async def test_owner_pauses_pays_resumes_and_amends_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "_GRACE", ENDLESS_GRACE)
    config = make_config(
        run={"owner": OWNER.peer_id, "total_rounds": 100_000},
        members={
            "init_min_members": 2,
            "vesting_epochs": 0,
            "min_members": 1,
            "allowlist": [FIRST.peer_id, SECOND.peer_id],
            "denylist": [BLOCKED.peer_id],
        },
        rounds={
            "equal_batches": True,  # so that the larger tier earns more, whatever its speed
            "warmup_s": 5.0,  # the last epoch waits this long for the invited peer, which has left
        },
        model=SMALL_MODEL,
        committee={"audit_fraction": 0.0},
        checkpoint={"every_rounds": 3, "keep": 2},
    )
    run_file = write_run_file(config, tmp_path / "run.toml")
    async with living(
        tmp_path / "a", FIRST, run_file=run_file, tier=Tier(0), trainer_command=PACED
    ) as first:
        address = await first.address()
        async with living(tmp_path / "b", SECOND, **_follow(await first.until(Invited))) as second:
            config = load_run_config(run_file)  # with its founder and nonce
            later = await first.until(Invited, lambda event: _follow(event)["trusted_block"])
            assert _follow(later)["run"] == run_id(config).hex()
            await second.until(RoundClosed, lambda event: event.round == 2)
            scheduled = await second.until(CheckpointWritten)
            assert scheduled.param_round == 3
            await _refuse_the_blocked(tmp_path / "blocked", address)
            async with visit((address,), config.run.name, SystemHost()) as client:
                await client.look()
                assert [report.tier for report in client.losses] == [None, 0, 1, 2], "and held out"
                assert all(0 < report.loss < 10 for report in client.losses)
                paused = await _pause(client, first, second)
                await _pay(tmp_path, address)
                await _resume(client, first, second, paused)
                await _amend_while_training(tmp_path, address, (first, second))
                await _invite_the_blocked(client, tmp_path / "invited", address)
            with monkeypatch.context() as patch:  # alone, the first could not log the withdrawal
                patch.setattr("psyche_p2p.node.driver._LEAVE_TIMEOUT_S", NEVER_S)
                second.stop.set()
                gone = await first.until(MemberChanged, lambda event: event.what == "withdrew")
            assert gone.peer == SECOND.peer_id
            await second.task  # type: ignore[misc]
        await _roll_back(tmp_path, first, address)
        first.stop.set()
        await first.task  # type: ignore[misc]
    await _shorten_and_finish(tmp_path, config)


async def _call(*arguments: object) -> Any:
    """Run a command in a process of its own, and return what it prints with --json."""
    command = (sys.executable, "-m", "psyche_p2p.cli", *map(str, arguments), "--json")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == ExitCode.OK
    return json.loads(output)


async def _pay(folder: Path, address: Multiaddr) -> None:
    """Make a statement from one peer's log, and log it as paid from a machine without a log."""
    statement, key = folder / "statement.json", folder / "elsewhere.key"
    save_key(OWNER, key)
    made = await _call("run", "payout", "--amount", 100, "--out", statement, "--home", folder / "b")
    large, small = sorted(made["statement"]["shares"], key=lambda share: -share["points"])
    assert (large["peer"], int(large["amount"]) + int(small["amount"])) == (FIRST.peer_id, 100)
    remote = ("--key", key, "--bootstrap", address, "--home", folder / "elsewhere")
    assert await _call("run", "payout", "--paid", statement, *remote) == made | {
        "status": "logged as paid"
    }


async def _amend_while_training(
    folder: Path, address: Multiaddr, peers: tuple[LivingPeer, ...]
) -> None:
    """Change the rate: both peers train with it, and agree on the weights that follow."""
    remote = ("--key", folder / "elsewhere.key", "--bootstrap", address, "--home", folder / "a")
    await _call("run", "amend", "--learning-rate", RATE, *remote)
    closed = await peers[0].until(RoundClosed, lambda event: 0 < event.learning_rate <= RATE)
    for peer in peers:
        await peer.until(Amended, lambda event: event.learning_rate == RATE)
        await peer.until(RootAgreed, lambda event: event.param_round > closed.round)
        assert peer.find(Diverged) is None


async def _shorten_and_finish(folder: Path, config: RunConfig) -> None:
    """Start the stopped run again, cut its budget during a pause, and finish it."""
    home = folder / "a"
    async with living(
        home, run_file=folder / "run.toml", tier=Tier(0), trainer_command=PACED
    ) as peer:
        await peer.until(RoundClosed)
        address = await peer.address()
        remote = ("--key", folder / "elsewhere.key", "--bootstrap", address, "--home", home)
        await _call("run", "pause", *remote)
        await peer.until(PhaseEntered, lambda event: event.phase == "PAUSED")
        state = read_local_state(Home(home).locate_run(run_id(config)))
        tokens = count_committed(state) * config.data.sequence_length + 8 * config.round_tokens
        await _call("run", "amend", "--tokens", tokens, *remote)
        await _call("run", "resume", *remote)
        await peer.until(Finished)
    final = await _call("log", "verify", home)
    assert (final["run_id"], final["phase"]) == (run_id(config).hex(), "FINISHED")
    assert (final["total_tokens"], final["learning_rate"]) == (tokens, RATE)
    assert [event.tokens for event in peer.events if isinstance(event, RoundClosed)][-1] == tokens
    checked = await _call("run", "payout", "--verify", folder / "statement.json", "--home", home)
    assert checked["status"] == "PAID ALREADY, says the owner"


def _order(action: OwnerAction, peer: PeerId | None = None) -> OwnerOrder:
    return OwnerOrder(action, CLOCK.time_ms(), peer)


def _follow(event: Invited) -> dict[str, Any]:
    """Return the peer options that an invite code implies."""
    invitation = parse_invite_code(event.invitation)
    return {
        "bootstrap": addresses_of(invitation),
        "run": invitation.run_id.hex(),
        "trusted_block": trusted_block_of(invitation),
    }


async def _refuse_the_blocked(home: Path, address: Multiaddr) -> None:
    async with living(home, BLOCKED, bootstrap=(address,)) as peer:
        with pytest.raises(Rejected, match=r"blocked \(members.denylist\)") as refused:
            await peer.task  # type: ignore[misc]
    assert refused.value.exit_code == ExitCode.REJECTED


async def _invite_the_blocked(client: LightClient, home: Path, address: Multiaddr) -> None:
    peer = BLOCKED.peer_id
    await give_order(client, OWNER, _order(OwnerAction.INVITE, peer), 60.0)
    with pytest.raises(Rejected, match="may join already"):
        await give_order(client, OWNER, _order(OwnerAction.INVITE, peer), 1.0)
    async with living(home, BLOCKED, bootstrap=(address,)) as welcome:
        await welcome.until(PhaseEntered)


async def _roll_back(folder: Path, first: LivingPeer, address: Multiaddr) -> None:
    """Ban the peer that has left, in a run that was too small for a jury."""
    remote = ("--key", folder / "elsewhere.key", "--bootstrap", address, "--home", folder / "a")
    await _call("run", "ban", SECOND.peer_id, "--rollback", *remote)
    last = await first.until(RolledBack, lambda event: not event.left)
    assert (last.peer, last.missing) == (SECOND.peer_id, 0)
    await first.until(RootAgreed, lambda event: event.param_round > last.round)


async def _pause(client: LightClient, first: LivingPeer, second: LivingPeer) -> int:
    """Pause the run, and return the next round."""
    with pytest.raises(Rejected, match=f"obeys {OWNER.peer_id} alone"):
        await give_order(client, STRANGER, _order(OwnerAction.PAUSE), 1.0)
    with pytest.raises(Rejected, match="the run is in TRAIN"):
        await give_order(client, OWNER, _order(OwnerAction.RESUME), 1.0)
    decided = await give_order(client, OWNER, _order(OwnerAction.PAUSE), 60.0)
    assert 0 < decided.height <= decided.state.height
    for peer in (first, second):
        await peer.until(PhaseEntered, lambda event: event.phase == "COOLDOWN")
        await peer.until(PhaseEntered, lambda event: event.phase == "PAUSED")
    state = await client.look()
    assert state is not None
    report = report_run(client.config, state, client.heights)
    assert (report["phase"], report["param_round"]) == ("PAUSED", report["round"])
    readmes = set()
    for peer in (first, second):
        written = await peer.until(
            CheckpointWritten, lambda event: event.param_round == state.param_round
        )
        taken = open_checkpoint(Path(written.folder)).manifest
        assert taken is not None
        assert taken.origin is not None
        assert taken.origin.param_roots == state.param_roots
        assert taken.param_root in state.param_roots
        readme = (Path(written.folder) / MODEL_CARD_FILE).read_text()
        from_the_log, _, measured = readme.partition("## Evaluation")
        assert f"| {state.param_round} |" in measured
        readmes.add(from_the_log)
        assert len(list(Path(written.folder).parent.iterdir())) <= 2
    (readme,) = readmes  # the same on both peers
    assert f"{state.param_round:,} rounds and {state.trained_tokens:,} tokens" in readme
    assert len(report["answered"]) == 2
    assert sorted(row["tier"] for row in report["members"]) == [0, 2]
    assert all(row["points"] > 0 for row in report["members"])
    with pytest.raises(Rejected, match="finished, paused, or about to be"):
        await give_order(client, OWNER, _order(OwnerAction.PAUSE), 1.0)
    return int(state.param_round)


async def _resume(client: LightClient, first: LivingPeer, second: LivingPeer, paused: int) -> None:
    await give_order(client, OWNER, _order(OwnerAction.RESUME), 60.0)
    for peer in (first, second):
        await peer.until(PhaseEntered, lambda event: (event.phase, event.epoch) == ("TRAIN", 1))
        closed = await peer.until(RoundClosed, lambda event: event.round >= paused)
        assert closed.round == paused
    agreed = [
        await peer.until(RootAgreed, lambda event: event.param_round > paused + 1)
        for peer in (first, second)
    ]
    assert agreed[0] == agreed[1]
