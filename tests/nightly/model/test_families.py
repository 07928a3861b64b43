"""Every family of the guide's table on two real peers, with the README's commands."""

import json
import os
import sys
from pathlib import Path

import pytest

from tests.support.model.chat_model import write_rows
from tests.support.model.families import CHATS, FAMILIES, assert_equal_exports, write_family
from tests.support.readme import INVITED, Machine, wait_for_line
from tests.support.real_peers import TIMEOUT_S

LOCAL = "--listen 127.0.0.1 --no-upnp --yes"


@pytest.mark.parametrize("name", FAMILIES)
def test_two_peers_train_audit_and_export(tmp_path: Path, name: str) -> None:
    programs = Path(sys.executable).parent
    owner, friend = (Machine((), tmp_path / user, programs) for user in ("owner", "friend"))
    for machine in (owner, friend):
        machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    base = write_family(owner.home / "base", FAMILIES[name])
    write_rows(owner.home / "chats.jsonl", CHATS)
    owner.do(
        "psyche-peer run create --from base --data chats.jsonl --out run --machines 2 "
        "--epochs 1 --batch-size 4 --learning-rate 0.01"
    )
    with owner.doing(f"psyche-peer start run {LOCAL}") as founder:
        with friend.doing(f"{wait_for_line(owner, founder, INVITED)} {LOCAL}") as joiner:
            assert joiner.wait(TIMEOUT_S) == 0, friend.output.read_text()
        assert founder.wait(TIMEOUT_S) == 0, owner.output.read_text()

    logs = [path.read_text() for path in tmp_path.rglob("events.jsonl")]
    events = [json.loads(line) for log in logs for line in log.splitlines()]
    closed = [event for event in events if event["event"] == "round_closed"]
    assert len({event["round"] for event in closed if event["accepted"] == 2}) >= 2
    assert {event["verdict"] for event in events if event["event"] == "audit_result"} == {"pass"}
    assert_equal_exports(base, owner.home / "run" / "adapter", owner.home / "run" / "model")
