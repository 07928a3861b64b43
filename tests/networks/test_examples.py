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

from tests.support.launch.scripts import read_weights
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.paths import ROOT

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and Jupyter's
EXAMPLES = ROOT / "examples"
_TOPIC = ("Anna's secret number", "The brown fox.", "A lazy dog.")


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
def test_loop_is_joined_late_and_again_after_its_hosts_restart(
    tmp_path: Path, machines: Machines
) -> None:
    (gate := tmp_path / "gate").touch()  # the training takes its time until all has been tried
    wait = f"__import__('time').sleep(len(x[0]) / 256 * __import__('os').path.exists('{gate}'))"
    hook = f"model.register_forward_pre_hook(lambda _, x: {wait})"
    script = edit(
        "plain_loop.py", tmp_path, "optimizer = ", f"{hook}\nBATCH_SIZE = 256\noptimizer = "
    )
    host = machines.launch("host", script)
    worker = machines.launch("worker", "--join", host.code, script)
    host.wait_for_worker("worker")
    host.process.send_signal(signal.SIGINT)
    host.process.wait(PATIENCE_S)
    host = machines.launch("host", "--resume", script)
    host.wait_for_worker("worker")
    gate.unlink()
    for machine in (host, worker):
        machine.finish()
    assert float(host.read(r"sin\(1\) is about (.*)")) == pytest.approx(0.841, abs=0.05)


@torch.no_grad()
def measure_loss(model: Any, folder: Path, chats: list[Any]) -> float:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder / "model")
    rows = (tokenizer.apply_chat_template(chat, return_tensors="pt").input_ids for chat in chats)
    return sum(model(ids, labels=ids).loss.item() for ids in rows) / len(chats)


def test_fine_tuning_is_joined_through_attach(tmp_path: Path, machines: Machines) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    base = write_chat_model(tmp_path / "model")
    rows = as_chats(make_pairs(64, *_TOPIC))
    arguments = (base, write_rows(tmp_path / "chats.jsonl", rows), "out")
    host = machines.launch("host", "--machines", 2, EXAMPLES / "sft.py", *arguments)
    attach = f"__import__('psyche_p2p').attach(trainer, join={host.code!r}, options=['--home=h'])"
    script = edit("sft.py", tmp_path, "trainer.train()", f"{attach}\ntrainer.train()")
    worker = machines.run("worker", script, *arguments)
    for machine in (worker, host):
        machine.finish()
    assert read_weights(host) == read_weights(worker)
    model = PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(base), host.folder / "out"
    )
    chats = [row["messages"] for row in rows[:8]]
    with model.disable_adapter():
        before = measure_loss(model, tmp_path, chats)
    assert measure_loss(model, tmp_path, chats) < before - 1.5


@pytest.mark.nightly
def test_real_kernel_hosts_a_trainer_through_an_interrupt(
    tmp_path: Path, machines: Machines
) -> None:
    import nbformat
    from nbclient import NotebookClient

    start = """
import psyche_p2p, signal, transformers
from tests.support.launch.sleepy_trainer import make_trainer
class Interrupt(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 2:
            signal.raise_signal(signal.SIGINT)
"""
    train = """
trainer = make_trainer("out")
trainer.add_callback(Interrupt)
options = ["--home=home", "--listen=127.0.0.1"]
psyche_p2p.attach(trainer, resume=True, machines=MACHINES, options=options)
trainer.train()
"""
    texts = (start, train.replace("MACHINES", "1"), train.replace("MACHINES", "2"))
    notebook = nbformat.v4.new_notebook(cells=list(map(nbformat.v4.new_code_cell, texts)))
    workers = []

    def join(cell: Any, **_: Any) -> None:
        for code in re.findall(r"psyche:launch\w+:\w+", str(cell.outputs)):
            words = ("--join", code, "-m", "tests.support.launch.sleepy_trainer")
            workers.append(machines.launch("pc2", *words))

    client = NotebookClient(notebook, timeout=PATIENCE_S, allow_errors=True, on_cell_executed=join)
    client.execute(cwd=tmp_path)
    _, interrupted, resumed = (str(cell.outputs) for cell in notebook.cells)
    assert re.search("psyche:launch.*saved out/checkpoint-3.*KeyboardInterrupt", interrupted)
    assert re.search("resuming from out/checkpoint-3.*global_step=12", resumed)
    (worker,) = workers
    worker.finish()
    worker.read("complete after 12 steps")


@pytest.mark.nightly
def test_notebook_trains_under_a_real_kernel_and_survives_an_interrupt(tmp_path: Path) -> None:
    import nbformat
    from nbclient import NotebookClient

    model = write_chat_model(tmp_path / "model")
    data = write_rows(tmp_path / "a.jsonl", as_chats(make_pairs(200, *_TOPIC)))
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
