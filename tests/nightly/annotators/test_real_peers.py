"""On-policy distillation on two real peers, of which the second is given only an invite code."""

import json
import os
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import torch

from psyche_p2p.annotators.teachers import API_KEY_VARIABLE
from tests.support.annotators.teacher_server import Refusal, Settings, serve
from tests.support.model.chat_model import turn, write_chat_model, write_rows
from tests.support.readme import INVITED, MODEL, Machine, wait_for_line
from tests.support.real_peers import TIMEOUT_S
from tests.support.training.grpo import ROWS

TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
LOCAL = "--listen 127.0.0.1 --no-upnp --yes"
COUNTRIES = (
    "France",
    "Italy",
    "Spain",
    "Japan",
    "Egypt",
    "Peru",
    "Kenya",
    "Norway",
    "Cuba",
    "Iran",
)
Machines = tuple[Machine, Machine]


@pytest.fixture
def machines(tmp_path: Path) -> Machines:
    owner, friend = (
        Machine((), tmp_path / name, Path(sys.executable).parent) for name in ("owner", "friend")
    )
    for machine in (owner, friend):
        machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    return owner, friend


def read_events(machine: Machine, name: str) -> list[dict[str, Any]]:
    (log,) = machine.home.rglob("events.jsonl")
    return [
        event for event in map(json.loads, log.read_text().splitlines()) if event["event"] == name
    ]


def find_start(created: str) -> str:
    return created.partition("start it with: ")[2].splitlines()[0]


def test_smollm2_360m_teaches_135m(machines: Machines) -> None:
    """The friend has no cache and no Hub, and so gets both models from the owner's peer."""
    owner, friend = machines
    del owner.environment["HF_HUB_OFFLINE"]
    owner.environment = {**os.environ, **owner.environment, "HOME": os.environ["HOME"]}
    rows = [{"prompt": turn("user", f"What is the capital of {name}?")} for name in COUNTRIES * 2]
    write_rows(owner.home / "prompts.jsonl", rows)
    created = owner.do(
        f"psyche-peer run create --from {MODEL} --teacher {TEACHER} --data prompts.jsonl --out run "
        "--max-completion-length 16 --machines 2 --batch-size 4 --epochs 1"
    )
    with owner.doing(f"{find_start(created)} --home home {LOCAL}") as founder:
        with friend.doing(f"{wait_for_line(owner, founder, INVITED)} {LOCAL}") as joiner:
            assert joiner.wait(2 * TIMEOUT_S) == 0, friend.output.read_text()
        assert founder.wait(TIMEOUT_S) == 0, owner.output.read_text()
    assert f"teacher:  {TEACHER} (" in friend.output.read_text()
    assert all(closed["accepted"] == 2 for closed in read_events(owner, "round_closed")[:4])
    reported = [
        event["values"] for machine in machines for event in read_events(machine, "metrics")
    ]
    rounds = [values for values in reported if "teacher_s" in values]
    print(created, rounds)  # noqa: T201
    assert {values["groups_skipped_total"] for values in rounds} == {0}
    assert min(values["completion_tokens"] for values in rounds) < 16
    assert (owner.home / "run" / "adapter").is_dir()


def test_friend_uses_the_owners_server_and_outlasts_its_outage(machines: Machines) -> None:
    def fail(response: Any) -> Any:
        if is_down.is_set():
            raise Refusal(503, f"{url} is loading")
        return response

    owner, friend = machines
    owner.environment[API_KEY_VARIABLE] = "sk-secret"
    student = write_chat_model(owner.home / "student")
    write_rows(owner.home / "prompts.jsonl", ROWS)
    table = torch.randn(320, 320, generator=torch.manual_seed(0)).log_softmax(1).numpy()
    is_down = threading.Event()
    with serve(
        table, fail, Settings(api_key="sk-secret", tokenizer=student / "tokenizer.json")
    ) as url:
        created = owner.do(
            f"psyche-peer run create --from student --teacher {url}/v1 --data prompts.jsonl "
            "--out run --max-completion-length 8 --machines 2 --batch-size 8 --epochs 2"
        )
        is_down.set()
        with owner.doing(f"{find_start(created)} {LOCAL}") as founder:
            with friend.doing(f"{wait_for_line(owner, founder, INVITED)} {LOCAL}") as joiner:
                wait_for_line(friend, joiner, "(waiting for the teacher.*server does not score)")
                assert not read_events(friend, "trained")
                is_down.clear()
                assert joiner.wait(TIMEOUT_S) == 0, friend.output.read_text()
            assert founder.wait(TIMEOUT_S) == 0, owner.output.read_text()
    assert read_events(friend, "trained")
    assert "ERROR" not in friend.output.read_text() + owner.output.read_text()
    assert {audit["verdict"] for audit in read_events(friend, "audit_result")} == {"pass"}
    # Only the owner's own options, and the command that `run create` printed, have the URL.
    owner.output.write_text(owner.output.read_text().replace(created, ""))
    for path in filter(Path.is_file, owner.home.parent.rglob("*")):
        content = path.read_bytes()
        is_own_option = path.name == "options.json" and owner.home in path.parents
        assert is_own_option or url.removeprefix("http://").encode() not in content, path
        assert b"sk-secret" not in content, path
