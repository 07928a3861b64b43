"""The examples, as a user runs them: real scripts, nodes and sockets, and a real Jupyter kernel."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from lab.scripts.machines import PATIENCE_S, Machines, open_machines

from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.paths import ROOT
from tests.support.scripts import read_weights

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and Jupyter's
EXAMPLES = ROOT / "examples"
_TOPICS = {
    "host": ("Anna's secret number", "The brown fox.", "A lazy dog."),
    "guest": ("Ben's private riddle", "Seven quick jumps.", "Who can tell?"),
}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


def edit(example: str, folder: Path, old: str, new: str) -> Path:
    text = (EXAMPLES / example).read_text()
    assert old in text
    (path := folder / f"edited_{len(list(folder.glob('*.py')))}.py").write_text(
        text.replace(old, new)
    )
    return path


@pytest.mark.nightly
def test_loop_is_joined_late_left_and_resumed(tmp_path: Path, machines: Machines) -> None:
    step = "        optimizer.step()\n"
    gate = tmp_path / "gate"  # the run takes its time until everything has been tried
    is_slow = f"__import__('os').path.exists('{gate}')"
    wait = f"        __import__('time').sleep(len(x) / 128 if {is_slow} else 0)\n"
    script = edit("plain_loop.py", tmp_path, step, wait + step)
    gate.touch()
    host = machines.launch("host", script)
    code = host.code
    other = machines.launch(
        "other", "--join", code, edit("plain_loop.py", tmp_path, "0.03", "0.01")
    )
    other.read(r"error: learning_rate is 0\.01 in this script, 0\.03 in the run")
    wider = edit("plain_loop.py", tmp_path, "-3, 3", "-4, 4")
    machines.launch("wider", "--join", code, wider).read("error: .*rows.* are not the host's")
    guest = machines.launch("guest", "--join", code, script)
    guest.read(r"step \d+:")
    host.process.send_signal(signal.SIGINT)
    host.process.wait(PATIENCE_S)
    host = machines.launch("host", script)
    host.read(r"step \d+:")
    gate.unlink()
    for machine in (host, guest):
        machine.finish()
    guest.read(r"Rows since step \d+")
    assert host.read(r"sin\(1\) (.*)") == guest.read(r"sin\(1\) (.*)")
    assert float(host.read(r"sin\(1\) is about (.*)")) == pytest.approx(0.841, abs=0.05)
    assert not (tmp_path / "host" / "_psyche-run" / "run.toml").exists()


@torch.no_grad()
def measure_loss(model: Any, folder: Path, chats: list[Any]) -> float:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    rows = (tokenizer.apply_chat_template(chat, return_tensors="pt").input_ids for chat in chats)
    return sum(model(ids, labels=ids).loss.item() for ids in rows) / len(chats)


@pytest.mark.nightly
def test_host_serves_the_result_to_a_machine_that_missed_the_end(
    tmp_path: Path, machines: Machines
) -> None:
    script = edit("plain_loop.py", tmp_path, "EPOCHS = 10", "EPOCHS = 2")
    host = machines.launch("host", "--machines", 2, script)
    code = host.code
    guest = machines.launch("guest", "--join", code, script)
    guest.read("step 19:")
    guest.process.send_signal(signal.SIGINT)
    guest.process.wait(PATIENCE_S)
    host.finish()
    result = host.read(r"sin\(1\) (.*)")
    machines.launch("host", "--serve", script).read("the run is finished")
    guest = machines.launch("guest", "--join", code, script)
    guest.finish()
    assert guest.read(r"sin\(1\) (.*)") == result


def test_trainers_learn_each_others_private_files(tmp_path: Path, machines: Machines) -> None:
    """The guest calls `attach`, as a notebook would."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = write_chat_model(tmp_path / "model")
    rows = {name: as_chats(make_pairs(64, *topic)) for name, topic in _TOPICS.items()}
    files = {name: write_rows(tmp_path / name / "mine.jsonl", rows[name]) for name in _TOPICS}
    host = machines.launch("host", "--machines", 2, EXAMPLES / "sft.py", base, files["host"], "out")
    attach = f"__import__('psyche_p2p').attach(trainer, join={host.code!r}, own_data=True)"
    script = edit("sft.py", tmp_path, "trainer.train()", f"{attach}\ntrainer.train()")
    guest = machines.run("guest", script, base, files["guest"], "out")
    for machine in (host, guest):
        machine.finish()
        machine.read("updates can reveal data. This run is not audited")
    guest.read("every member of this run can recover a row's tokens")
    host.read("has joined with --own-data")
    assert read_weights(host) == read_weights(guest)
    # all that a node sends or receives, it keeps in its home
    stored = [path.read_bytes() for path in tmp_path.glob("*/home/**/*") if path.is_file()]
    assert len(stored) > 30
    assert not any(
        w.encode() in data for words in _TOPICS.values() for w in words for data in stored
    )
    model = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(base), host.folder / "out"
    )
    for own in rows.values():
        chats = [row["messages"] for row in own[:8]]
        with model.disable_adapter():
            before = measure_loss(model, tmp_path, chats)
        assert measure_loss(model, tmp_path, chats) < before - 1.5


@pytest.mark.nightly
def test_notebook_trains_under_a_real_kernel_and_survives_an_interrupt(tmp_path: Path) -> None:
    import nbformat
    from nbclient import NotebookClient

    model = write_chat_model(tmp_path / "model")
    data = write_rows(tmp_path / "a.jsonl", as_chats(make_pairs(200, *_TOPICS["host"])))
    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", as_version=4)
    settings = f"""
from psyche_p2p.node.options import parse_listen
model, data, budget = {str(model)!r}, {str(data)!r}, {{"epochs": 10, "batch_size": 4}}
options = psyche_p2p.PeerOptions(home="home", listen=parse_listen("127.0.0.1"))
"""
    interrupted = """
import os, signal
def interrupt(event):
    if event.NAME == "trained" and event.round == 3:
        assert psyche_p2p.Run(run.path, options.home).status()["phase"] == "TRAIN"
        os.kill(os.getpid(), signal.SIGINT)
try:
    psyche_p2p.train(run, options, on_event=interrupt)
except KeyboardInterrupt:
    status = psyche_p2p.Run(run.path, "home").status()
    print("left", os.path.exists("my-run/adapter"), status["phase"])
"""
    notebook.cells.insert(3, nbformat.v4.new_code_cell(interrupted))
    notebook.cells.insert(2, nbformat.v4.new_code_cell(settings))
    NotebookClient(notebook, timeout=PATIENCE_S).execute(cwd=tmp_path)
    left, _, trained, answered = (str(cell.get("outputs")) for cell in notebook.cells[-4:])
    assert re.search("left True (?!FINISHED)", left)
    assert "psyche-peer join psyche:" in left
    assert "100%" in trained
    losses = [float(loss) for loss in re.findall(r"\b\d+: (\d\.\d{6})", trained)]
    assert losses[-1] < losses[0] - 1
    assert "Who are you?" in answered
