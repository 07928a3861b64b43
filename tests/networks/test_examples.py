"""The example notebook, under a real Jupyter kernel."""

import re
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S

from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.paths import ROOT

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and Jupyter's
EXAMPLES = ROOT / "examples"
_TOPIC = ("Anna's secret number", "The brown fox.", "A lazy dog.")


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
