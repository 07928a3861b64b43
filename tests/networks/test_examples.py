"""The examples, as a user runs them: real scripts, nodes and sockets, and a real Jupyter kernel."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.paths import ROOT
from tests.support.scripts import PATIENCE_S, Start, starting

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and Jupyter's
EXAMPLES = ROOT / "examples"
_TOPICS = {
    "host": ("Anna's secret number", "The brown fox.", "A lazy dog."),
    "guest": ("Ben's private riddle", "Seven quick jumps.", "Who can tell?"),
}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with starting(tmp_path) as start_script:
        yield start_script


def edit(example: str, folder: Path, old: str, new: str) -> Path:
    text = (EXAMPLES / example).read_text()
    assert old in text
    (path := folder / f"edited_{len(list(folder.glob('*.py')))}.py").write_text(
        text.replace(old, new)
    )
    return path


def test_loop_is_joined_late_left_and_resumed(tmp_path: Path, start: Start) -> None:
    step = "    optimizer.step()\n"
    gate = tmp_path / "gate"  # the run takes its time until everything has been tried
    wait = f"    __import__('time').sleep(0.5 * __import__('os').path.exists({str(gate)!r}))\n"
    script = edit("plain_loop.py", tmp_path, step, wait + step)
    gate.touch()
    host = start("host", script)
    other = start("other", edit("plain_loop.py", tmp_path, "lr=0.03", "lr=0.01"), code=host.code)
    other.read(r"learning_rate is 0\.01 in this script, 0\.03 in the run")
    guest = start("guest", script, code=host.code)
    assert int(guest.read(r"step (\d+):")) > 0
    host.process.send_signal(signal.SIGINT)
    host.process.wait(PATIENCE_S)
    host = start("host", script)
    host.read("step")
    gate.unlink()
    for machine in (host, guest):
        machine.finish()
    assert host.read("about (.*)") == guest.read("about (.*)")
    assert float(host.read("about (.*)")) == pytest.approx(0.841, abs=0.05)
    assert not (tmp_path / "host" / "psyche-run").exists()


def train_together(tmp_path: Path, start: Start, example: str, rows: dict[str, Any]) -> Any:
    """Run an example on two machines, and return the adapted model that both have saved."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    model = write_chat_model(tmp_path / "model")
    files = {name: write_rows(tmp_path / name / "mine.jsonl", rows[name]) for name in _TOPICS}
    host = start("host", EXAMPLES / example, model, files["host"], "out")
    guest = start("guest", EXAMPLES / example, model, files["guest"], "out", code=host.code)
    for machine in (host, guest):
        machine.finish()
        machine.read("gradients can reveal it. This run is not audited")
    first, second = (tmp_path / name / "out" / "adapter_model.safetensors" for name in _TOPICS)
    assert first.read_bytes() == second.read_bytes()
    # all that a node sends or receives, it keeps in its home
    stored = [path.read_bytes() for path in tmp_path.glob("*/home/**/*") if path.is_file()]
    assert len(stored) > 30
    assert not any(
        w.encode() in data for words in _TOPICS.values() for w in words for data in stored
    )
    return PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(model), first.parent)


@torch.no_grad()
def measure_loss(model: Any, folder: Path, chats: list[Any]) -> float:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    rows = (tokenizer.apply_chat_template(chat, return_tensors="pt").input_ids for chat in chats)
    return sum(model(ids, labels=ids).loss.item() for ids in rows) / len(chats)


def test_sft_trainers_learn_each_others_private_files(tmp_path: Path, start: Start) -> None:
    rows = {name: as_chats(make_pairs(64, *topic)) for name, topic in _TOPICS.items()}
    model = train_together(tmp_path, start, "sft.py", rows)
    for own in rows.values():
        chats = [row["messages"] for row in own[:8]]
        with model.disable_adapter():
            before = measure_loss(model, tmp_path, chats)
        assert measure_loss(model, tmp_path, chats) < before - 1.5


def test_dpo_trainers_learn_each_others_preferences(tmp_path: Path, start: Start) -> None:
    rows = {name: list(make_pairs(64, *topic)) for name, topic in _TOPICS.items()}
    model = train_together(tmp_path, start, "dpo.py", rows)

    def measure_preference(pair: dict[str, Any]) -> float:
        chats = (pair["prompt"] + pair[key] for key in ("chosen", "rejected"))
        chosen, rejected = (measure_loss(model, tmp_path, [chat]) for chat in chats)
        return rejected - chosen

    for pair in (pair for own in rows.values() for pair in own[:4]):
        with model.disable_adapter():
            before = measure_preference(pair)
        assert measure_preference(pair) > before + 0.2


def test_notebook_trains_under_a_real_kernel_and_survives_an_interrupt(tmp_path: Path) -> None:
    import nbformat
    from nbclient import NotebookClient

    model = write_chat_model(tmp_path / "model")
    data = write_rows(tmp_path / "a.jsonl", as_chats(make_pairs(200, *_TOPICS["host"])))
    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", as_version=4)
    settings = f"""
from psyche_p2p.node.options import parse_listen
model, data, budget = {str(model)!r}, {str(data)!r}, {{"passes": 10, "batch_size": 4}}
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
