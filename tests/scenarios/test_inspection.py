"""The `inspect` commands on the state directories that peers have written."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from lab.virtual.scenes import lasting, order, start_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import short_id
from psyche_p2p.wire.messages import OwnerAction
from tests.support.cli import shell

Output = pytest.CaptureFixture[str]


def inspect(capsys: Output, home: Path, *words: object) -> str:
    capsys.readouterr()
    assert shell.run("inspect", *words, "--home", home) == ExitCode.OK
    return capsys.readouterr().out


def list_blobs(capsys: Output, home: Path, kind: str) -> list[dict[str, Any]]:
    stores = json.loads(inspect(capsys, home, "blob", "--json"))["stores"]
    return [blob for store in stores for blob in store["blobs"] if blob["kind"] == kind]


def test_students_update_leads_to_its_attesters_and_targets(world: World, capsys: Output) -> None:
    taught = ("distillation.enabled=true", "distillation.start_round=0")
    teacher, student, witness = start_run(world, (0, 1, None), *taught)
    world.until_round(3)
    home = student.options.home
    updates = list_blobs(capsys, home, "update")
    accepted = [blob for blob in updates if blob["status"] == "accepted"]
    assert {blob["author"] for blob in accepted if blob["round"] == 2} == {teacher.id, student.id}
    update = next(blob for blob in accepted if blob["tier"] == 1)
    report = json.loads(inspect(capsys, home, "blob", update["hash"], "--json"))
    commitment = report["acceptance"]["commitment"]
    assert commitment["trainer"] == {"peer": student.id, "name": str(student)}
    attesters = {attester["peer"] for attester in commitment["attesters"]}
    assert len(attesters) >= 2, "a quorum"
    authors = {blob["hash"]: blob["author"] for blob in list_blobs(capsys, home, "teacher_targets")}
    assert authors[report["header"]["teacher_targets"]] == teacher.id
    text = inspect(capsys, home, "blob", report["source"])  # as a file
    for machine in (teacher, student, witness):
        is_named = f"{machine} ({short_id(machine.id)})" in text.partition("attested by")[2]
        assert is_named == (machine.id in attesters)
    assert "codec" not in text


def test_only_the_undone_updates_are_rolled_back(world: World, capsys: Output) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(35)
    homes = world.folder / "homes"
    shutil.copytree(founder.options.home, homes / "earlier")  # as a peer that has left
    order(world, OwnerAction.REWIND, round=34)
    rewound = until_rewound(world, founder)
    world.until_round(rewound.round + 1)
    shutil.copytree(founder.options.home, homes / "later")
    updates = list_blobs(capsys, homes, "update")
    undone = {blob["round"] for blob in updates if blob["status"] == "rolled back"}
    accepted = {blob["round"] for blob in updates if blob["status"] == "accepted"}
    assert undone == set(range(32, rewound.round))
    assert accepted == {*range(32), rewound.round + 1}


def test_sharded_update_is_accepted_once_its_round_has_sums(world: World, capsys: Output) -> None:
    founder, *_ = start_run(world, (0, 0, 0, 0), "committee.group_size=2")
    world.until_round(1)
    home = founder.options.home
    assert list_blobs(capsys, home, "piece")
    assert list_blobs(capsys, home, "sum")
    update, *_ = list_blobs(capsys, home, "update")
    acceptance = json.loads(inspect(capsys, home, "blob", update["hash"], "--json"))["acceptance"]
    assert acceptance["detail"] == "round 0 accepted it"
    assert len(acceptance["commitment"]["attesters"]) >= 3


def test_commands_find_their_subject_in_a_home(world: World, capsys: Output) -> None:
    (founder,) = start_run(world, [0], lasting(5))
    world.until_exit(founder)
    home = founder.options.home
    state = json.loads(inspect(capsys, home, "log", "--verify", "--json"))
    assert json.loads(inspect(capsys, home, "run", "--json"))["run_id"] == state["run_id"]
    assert inspect(capsys, home, "key").strip() == founder.id
    model = json.loads(inspect(capsys, home, "model", "--json"))
    assert Path(model["folder"]).is_relative_to(home)
    assert model["parameter_root"] == state["param_root"] != model["weights_hash"]
    assert state["param_root"] in inspect(capsys, home, "model", "--verify")
    assert inspect(capsys, home, "data") == inspect(capsys, home, "data", founder.options.run_file)
