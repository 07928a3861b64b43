"""`psyche-peer run continue`: it resumes from agreed weights, at the checkpoint's position."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.errors import ExitCode
from psyche_p2p.files import write_atomically
from psyche_p2p.ids import BlobHash, BlockHash, EpochIndex, Height, RoundIndex, Tier
from psyche_p2p.member.history import AgreedRoots, RoundHistory
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE, CheckpointOrigin, read_manifest
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.node.training.checkpoints import Checkpoints, Decision, has_resume_checkpoint
from psyche_p2p.train.ipc.messages import Save
from psyche_p2p.wire.messages import OwnerAction
from tests.support.cli import shell
from tests.support.coordinator.recorded import JOINS, Recorded, certify_last
from tests.support.coordinator.world import World, identity, make_config
from tests.support.train.messages import close_round
from tests.unit.coordinator.test_owner import GUEST, MEMBER, OWNER, order
from tests.unit.train.test_step import make_command, open_trainer

CONFIG = make_config(run={"total_rounds": 20})
ROUND, SAMPLE = 12, 288
DATA = BlobHash(b"d" * 32)


def write_taken(
    folder: Path,
    *,
    seed: int = 0,
    tier: int = 0,
    config: RunConfig = CONFIG,
    rounds: int = ROUND,
    data: BlobHash = DATA,
) -> Path:
    """Write a checkpoint as a peer does, whose origin claims the weights of seed 0."""
    held = Tier(tier)
    manifest = write_checkpoint(folder, config.model, initial_state(config.model, seed, held), held)
    origin = CheckpointOrigin(
        config=config,
        data_manifest=data,
        height=Height(17),
        block_hash=BlockHash(b"b" * 32),
        epoch=EpochIndex(1),
        param_round=RoundIndex(rounds),
        first_sample=SAMPLE,
        tokens=rounds * CONFIG.round_tokens,
        param_roots=initial_roots(config.model, 0),
    )
    write_atomically(folder / MANIFEST_FILE, replace(manifest, origin=origin).to_json())
    return folder


run = partial(shell.run, "run", "continue")


@pytest.mark.slow
def test_run_continues_at_the_checkpoints_round_and_sample(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken = write_taken(tmp_path / f"round-{ROUND:08}")
    assert run(taken, "--out", tmp_path / "again", "--json") == ExitCode.OK
    values = json.loads(capsys.readouterr().out)
    config = load_run_config(tmp_path / "again" / "run.toml")
    assert config.is_template
    assert run_id(CONFIG).hex() == values["continues"]
    *_, root = (root.hex() for root in initial_roots(CONFIG.model, 0))
    assert config.resume.model_dump() == {
        "param_root": root,
        "round": ROUND,
        "sample": SAMPLE,
        "tokens": ROUND * CONFIG.round_tokens,
        "credits": (),
    }
    assert has_resume_checkpoint(tmp_path, config.resume)
    assert not has_resume_checkpoint(
        tmp_path, config.resume.model_copy(update={"param_root": "0" * 64})
    )
    assert config.data.manifest == DATA.hex()
    assert (config.run, config.model, config.schedule) == (
        CONFIG.as_template().run,
        CONFIG.model,
        CONFIG.schedule,
    )


@pytest.mark.slow
def test_result_of_a_run_directory_continues_with_a_plain_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken, again = write_taken(tmp_path / "model"), tmp_path / "again"
    for name in ("run.toml", "owner.key", "tokens"):
        (tmp_path / name).touch()
    assert run(taken, "--out", again) == ExitCode.OK
    assert capsys.readouterr().out.endswith(f"psyche-peer start {again}\n")
    links = {path.name: path.resolve().name for path in again.iterdir() if path.is_symlink()}
    assert links == {"checkpoint": "model", "owner.key": "owner.key", "tokens": "tokens"}


@pytest.mark.slow
@pytest.mark.parametrize("key", ["allowlist", "denylist"])
def test_bans_and_invitations_carry_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], key: str
) -> None:
    founders = [identity(index).peer_id for index in range(1, 5)]
    listed = founders if key == "allowlist" else [GUEST.peer_id]
    config = make_config(run={"owner": OWNER.peer_id}, members={key: listed})
    world, decided = World.start(config, JOINS), []
    for action, peer in ((OwnerAction.BAN, MEMBER), (OwnerAction.INVITE, GUEST)):
        before = world.state
        order(world, action, peer.peer_id)
        decided.append(certify_last(world, before))
    (tmp_path / "checkpoints").mkdir()
    taken = write_taken(tmp_path / "checkpoints" / "taken", config=config)
    Recorded(config).write(tmp_path / "log", decided)
    assert run(taken, "--out", tmp_path / "again") == ExitCode.OK
    assert "from the old run's log: 1 banned, 1 invited" in capsys.readouterr().out
    members = load_run_config(tmp_path / "again" / "run.toml").members
    allowed = {*founders, GUEST.peer_id} - {MEMBER.peer_id}
    assert members.denylist == (MEMBER.peer_id,)
    assert set(members.allowlist) == (allowed if key == "allowlist" else {GUEST.peer_id})


@pytest.mark.slow
def test_a_finished_run_needs_more_tokens(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken = write_taken(tmp_path / "taken", rounds=20)
    assert run(taken, "--out", tmp_path / "again") == ExitCode.CONFIG
    assert "has had 61,440 tokens, and the run has 61,440 in all; set a higher total" in (
        capsys.readouterr().err
    )
    assert not (tmp_path / "again").exists()
    assert run(taken, "--out", tmp_path / "again", "--tokens", "90000", "--name", "more") == 0
    config = load_run_config(tmp_path / "again" / "run.toml")
    assert (config.run.total_tokens, config.run.name) == (90000, "more")
    assert (config.resume.round, config.resume.tokens) == (20, 61440)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"seed": 1}, "the log of its run named"),
        ({"tier": 1}, "is the slice of tier 1"),
    ],
)
def test_slice_or_weights_that_differ_from_the_log_are_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], changes: dict[str, int], reason: str
) -> None:
    taken = write_taken(tmp_path / "taken", **changes)  # type: ignore[arg-type]
    assert run(taken, "--out", tmp_path / "again") == ExitCode.MODEL
    assert reason in capsys.readouterr().err
    assert not (tmp_path / "again").exists()


def test_checkpoint_without_an_origin_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_checkpoint(tmp_path / "plain", CONFIG.model, initial_state(CONFIG.model, 0))
    assert run(tmp_path / "plain", "--out", tmp_path / "again") == ExitCode.MODEL
    assert "does not record the run that it came from" in capsys.readouterr().err


def test_one_flipped_bit_in_a_file_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    taken = write_taken(tmp_path / "taken")
    path = taken / "model.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    assert run(taken, "--out", tmp_path / "again") == ExitCode.MODEL
    assert "is not what was written: its hash differs" in capsys.readouterr().err


@pytest.mark.slow
def test_published_checkpoint_links_to_the_logs_root_and_only_unmodified_continues(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The log's root covers the optimizer's state, which a checkpoint does not hold."""
    config = make_config(model={"hidden_size": 32, "intermediate_size": 64, "num_layers": 1})
    trainer, command, rounds = (
        open_trainer(tmp_path, config),
        make_command(config, 0),
        RoundIndex(1),
    )
    roots = trainer.apply(close_round(command, trainer.train(command))).roots
    checkpoints = Checkpoints(tmp_path / "checkpoints", config, Tier(0), RoundHistory(), DATA)
    checkpoints.open()
    place = checkpoints.unproven_place(rounds)
    saved = trainer.save(Save(str(place)))
    agreed = AgreedRoots(
        roots=roots,
        height=Height(9),
        block_hash=BlockHash(b"b" * 32),
        epoch=EpochIndex(0),
        first_sample=4,
        tokens=512,
        certified=len(roots),
        accounts=Ledger(),
    )
    taken = checkpoints.carry_out(Decision(rounds, place, agreed, saved.optimizer_roots))
    assert taken is not None
    assert run(taken, "--out", tmp_path / "again") == ExitCode.OK
    resume = load_run_config(tmp_path / "again" / "run.toml").resume
    assert has_resume_checkpoint(taken.parent, resume)
    assert resume.param_root == open_checkpoint(taken).compute_roots(config.model)[-1].hex()
    assert resume.param_root != roots[-1].hex()

    published = read_manifest(taken)
    assert published is not None
    assert published.origin is not None
    weights = dict(open_checkpoint(taken).read_state())
    weights["model.norm.weight"] = weights["model.norm.weight"] + 1e-6
    modified = write_checkpoint(tmp_path / "modified", config.model, weights)
    for folder, manifest, links in (
        (tmp_path / "modified", modified, saved.optimizer_roots),
        (taken, published, saved.optimizer_roots[::-1]),
        (taken, published, saved.optimizer_roots[1:]),
    ):
        origin = replace(published.origin, optimizer_roots=links)
        write_atomically(folder / MANIFEST_FILE, replace(manifest, origin=origin).to_json())
        assert run(folder, "--out", tmp_path / "refused") == ExitCode.MODEL
        assert "the log of its run named" in capsys.readouterr().err
