"""`psyche-peer inspect log`: a stored log is shown, verified, and its first fault is named."""

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from psyche_p2p.cli.inspection.log import log
from psyche_p2p.common.errors import ExitCode, StorageError
from psyche_p2p.common.ids import RoundIndex, Signature, Tier, View, short_id
from psyche_p2p.coordinator import (
    apply,
    compute_block_hash,
    decode_command,
    encode_command,
    proposer_at,
)
from psyche_p2p.coordinator.log_format import encode_log_head
from psyche_p2p.wire import Block, DecidedBlock, encode_frame
from psyche_p2p.wire.commands import CloseRound, OpenEpoch, RecordVerdict
from psyche_p2p.wire.messages import Verdict
from tests.support.coordinator.recorded import JOINS, Recorded, certify, certify_last
from tests.support.coordinator.world import (
    START_MS,
    World,
    admit,
    identity,
    make_join,
    make_listed_config,
)

CONFIG = make_listed_config(run={"total_rounds": 3})
RECORDED = Recorded(CONFIG)


def run(*words: str | Path) -> Result:
    return CliRunner().invoke(log, [*map(str, words)], standalone_mode=False)


def test_intact_log_is_valid(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log")
    result = run("--verify", path)
    assert result.return_value == ExitCode.OK
    assert "blocks of run test are valid; FINISHED, period 1, 3 rounds settled" in result.output
    values = json.loads(run("--verify", path, "--json").output)
    state = RECORDED.world.state
    assert values["block_hash"] == state.block_hash.hex()
    roots = {str(tier): state.param_root_of(Tier(tier)).hex() for tier in range(3)}
    assert values["param_roots"] == roots
    assert values["param_root"] == roots["0"]
    assert f"parameter root {short_id(state.param_root)} after 3" in result.output


def test_show_names_every_block(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log")
    heading, *lines = run(path).output.splitlines()
    root = short_id(RECORDED.decided[0].block.state_root)
    assert heading.index("state root") == lines[0].index(root)
    assert len(lines) == len(RECORDED.decided)
    assert "OpenEpoch" in lines[0]
    assert "CloseRound 0" in lines[2]
    first = json.loads(run(path, "--json").output.splitlines()[0])
    assert (first["height"], first["commands"], first["signatures"]) == (1, ["OpenEpoch"], 3)


def test_show_draws_no_progress_bar_between_the_lines_on_a_terminal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    path = str(RECORDED.write(tmp_path / "run.log"))
    log.main([path], standalone_mode=False)
    assert capsys.readouterr().err == ""
    log.main([path, "--verify"], standalone_mode=False)
    assert "reading" in capsys.readouterr().err


def test_show_names_the_admitted_peer_and_marks_a_repetition(tmp_path: Path) -> None:
    world = World.start(CONFIG, JOINS)
    key = identity(9)
    decided = []
    for speed in (100, 200):
        before = world.state
        join = replace(make_join(nonce=START_MS + speed, tokens_per_s=speed), name="ada")
        world.decide(admit(key, join, world.run_id))
        decided.append(certify_last(world, before))
    _, first, second = run(RECORDED.write(tmp_path / "run.log", decided)).output.splitlines()
    assert first.endswith(f"Admit ada ({short_id(key.peer_id)}) at 100 tokens/s")
    assert second.endswith(f"Admit ada ({short_id(key.peer_id)}) again at 200 tokens/s")


@pytest.mark.parametrize(("is_failed", "outcome"), [(False, "passed"), (True, "FAILED")])
def test_show_names_the_audited_trainer(tmp_path: Path, is_failed: bool, outcome: str) -> None:
    trainer = identity(9).peer_id
    verdict = Verdict(trainer, RoundIndex(7), Tier(0), is_failed=is_failed)
    command = RecordVerdict(identity(8).peer_id, verdict, Signature(bytes(64)))
    first = RECORDED.decided[0]
    decided = replace(first, block=replace(first.block, commands=(encode_command(command),)))
    _, line = run(RECORDED.write(tmp_path / "run.log", [decided])).output.splitlines()
    assert line.endswith(f"RecordVerdict {short_id(trainer)} {outcome} in round 7")


def test_show_as_json_names_the_updates_of_a_round(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log")
    close = decode_command(RECORDED.decided[2].block.commands[0])
    assert isinstance(close, CloseRound)
    third = json.loads(run(path, "--json").output.splitlines()[2])
    blobs = [contribution.blob_hash.hex() for contribution in close.contributions]
    assert [update["blob"] for update in third["updates"]] == blobs
    assert {update["round"] for update in third["updates"]} == {0}


def test_home_directory_resolves_to_its_newest_log(tmp_path: Path) -> None:
    for number, name in enumerate(("b", "a")):
        folder = tmp_path / "runs" / name
        folder.mkdir(parents=True)
        path = RECORDED.write(folder / "log", RECORDED.decided[: number + 1])
        os.utime(path, (number, number))
    assert json.loads(run("--verify", tmp_path, "--json").output)["height"] == 2
    assert json.loads(run("--verify", tmp_path / "runs" / "b", "--json").output)["height"] == 1
    assert isinstance(run(tmp_path / "runs").exception, StorageError)


@pytest.mark.slow
def test_broken_pipe_is_not_an_error(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log")
    code = "from psyche_p2p.cli.main import main; main()"
    command = [sys.executable, "-c", code, "inspect", "log", str(path)]
    reading, writing = os.pipe()
    os.close(reading)
    found = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, check=False)
    os.close(writing)
    assert (found.returncode, found.stderr) == (0, b"")


def changed(index: int, decided: DecidedBlock) -> list[DecidedBlock]:
    return [*RECORDED.decided[:index], decided, *RECORDED.decided[index + 1 :]]


def fault_of(path: Path) -> tuple[int, str]:
    result = run("--verify", path, "--json")
    assert result.return_value == ExitCode.INVALID
    values = json.loads(result.stdout.splitlines()[0])
    return values["height"], values["reason"]


def test_a_certificate_short_of_a_quorum_is_found(tmp_path: Path) -> None:
    decided = RECORDED.decided[3]
    few = replace(decided.certificate, signatures=decided.certificate.signatures[:2])
    path = RECORDED.write(tmp_path / "run.log", changed(3, replace(decided, certificate=few)))
    assert fault_of(path) == (4, "2 signatures, a quorum is 3")


def test_a_forged_signature_is_found(tmp_path: Path) -> None:
    decided = RECORDED.decided[2]
    signatures = decided.certificate.signatures
    swapped = (replace(signatures[0], signature=signatures[1].signature), *signatures[1:])
    forged = replace(decided.certificate, signatures=swapped)
    path = RECORDED.write(tmp_path / "run.log", changed(2, replace(decided, certificate=forged)))
    height, reason = fault_of(path)
    assert height == 3
    assert "did not sign this precommit" in reason


def test_a_certified_block_that_does_not_apply_is_found(tmp_path: Path) -> None:
    """A quorum certificate does not make an invalid state transition valid."""
    world = World.start(CONFIG, JOINS)
    world.wait(2)
    block: Block = world.propose([OpenEpoch(world.state.epoch)])
    bad = replace(block, state_root=RECORDED.decided[1].block.state_root)
    voters = sorted(member.peer for member in world.state.members)
    certificate = certify(world, bad.height, bad.view, compute_block_hash(bad), voters)
    path = RECORDED.write(tmp_path / "run.log", [DecidedBlock(bad, certificate)])
    height, reason = fault_of(path)
    assert height == 1
    assert "the block ends in state" in reason
    assert apply(world.state, block).height == 1
    assert proposer_at(world.state, View(0)) == block.proposer


def test_a_missing_block_is_found(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log", RECORDED.decided[:2] + RECORDED.decided[3:])
    assert fault_of(path) == (3, "height 4 was found instead")


def test_truncated_log_is_detected(tmp_path: Path) -> None:
    path = RECORDED.write(tmp_path / "run.log")
    path.write_bytes(path.read_bytes()[:-1])
    height, reason = fault_of(path)
    assert height == len(RECORDED.decided)
    assert "the stream ends inside a frame" in reason
    assert run(path).return_value == ExitCode.INVALID


def test_genesis_without_the_founders_signature_is_invalid(tmp_path: Path) -> None:
    path = tmp_path / "run.log"
    path.write_bytes(encode_log_head(replace(RECORDED.head, signature=Signature(b""))))
    assert fault_of(path) == (0, "the run's founder has not signed the genesis")


@pytest.mark.parametrize("junk", [b"", b"junk", encode_frame(b"psyche-p2p log 1"), b"\xff" * 20])
def test_junk_is_not_a_log(tmp_path: Path, junk: bytes) -> None:
    path = tmp_path / "run.log"
    path.write_bytes(junk)
    height, reason = fault_of(path)
    assert height == 0
    assert reason


@pytest.mark.slow
def test_every_flipped_byte_is_found(tmp_path: Path) -> None:
    whole = bytearray(RECORDED.write(tmp_path / "run.log").read_bytes())
    for position in range(0, len(whole), 509):
        damaged = bytearray(whole)
        damaged[position] ^= 0x10
        path = tmp_path / "damaged.log"
        path.write_bytes(damaged)
        assert run("--verify", path).return_value == ExitCode.INVALID, position


def test_a_missing_file_is_a_storage_error(tmp_path: Path) -> None:
    result = run("--verify", tmp_path / "none.log")
    assert "no such file; check the path" in str(result.exception)
