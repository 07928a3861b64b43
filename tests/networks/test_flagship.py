"""`fineweb-600m` trains two rounds on a real peer beside a witness, against a stand-in for the Hub.

The model is shrunk, unless PSYCHE_TEST_REAL_SIZE is set. The real size took 8 minutes on one core,
14 GB of memory and 15 GB of disk.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import torch
from lab.localnet.outcome import find_differences

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.transformer import model_from_state
from psyche_p2p.model.spec.schema import count_parameters
from tests.networks.test_readme import watch
from tests.support.data.fineweb_hub import (
    VALIDATION,
    FineWebHub,
    name_file,
    write_speeches,
)
from tests.support.paths import ROOT
from tests.support.readme import Machine, wait_for_line
from tests.support.timeouts import NEVER_S

pytestmark = pytest.mark.nightly

_IS_REAL = bool(os.environ.get("PSYCHE_TEST_REAL_SIZE"))
_LENGTH = 64
_SHORT = (
    f"--machines 1 --sequence-length {_LENGTH} --batch-size 1 --tokens {2 * _LENGTH} "
    "--set optimizer.local_steps=1 --set checkpoint.eval_samples=1 "
    "--set checkpoint.final_eval_samples=1 "
    "--set members.waiting_for_members_extra_s=15"  # for the witness
)
_TINY = "--set model.num_layers=2 --set model.hidden_size=80 --set model.intermediate_size=256"


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[FineWebHub]:
    """Serve as many files as the real dataset has. The validation file is on the second page."""
    with closing(FineWebHub(tmp_path / "hub")) as served:
        served.dataset = "datasets/kjj0/fineweb100B-gpt2"
        write_speeches(served.folder, _LENGTH + 1, files=1031)
        yield served


def make_machine(hub: FineWebHub, name: str) -> Machine:
    machine = Machine((), hub.folder.with_name(name), Path(sys.executable).parent)
    del machine.environment["HF_HUB_OFFLINE"]
    machine.environment |= {"HF_ENDPOINT": hub.site.address[:-1], "PYTHONPATH": str(ROOT)}
    return machine


def finish(machine: Machine, process: subprocess.Popen[bytes]) -> None:
    assert process.wait(NEVER_S) == 0, machine.output.read_text()


def create(hub: FineWebHub, organizer: Machine) -> None:
    options = f"{_SHORT} {'' if _IS_REAL else _TINY} --allow-host {hub.cdn.host}"
    with organizer.doing(f"psyche-peer run create fineweb-600m --out run {options}") as creating:
        finish(organizer, creating)
    config = load_run_config(organizer.home / "run" / "run.toml")
    assert round(count_parameters(config.model) / 1e6) == (605 if _IS_REAL else 4)
    assert [pin.split()[0] for pin in config.data.hub.files] == [name_file(1), VALIDATION]


def train(hub: FineWebHub, organizer: Machine, witness: Machine) -> None:
    options = f"--allow-host {hub.cdn.host} --yes --listen 127.0.0.1"
    with ExitStack() as stack:
        enter = stack.enter_context
        start = f"psyche-peer start run --archive archive --max-memory 17 {options}"
        training = enter(organizer.doing(start))
        code = wait_for_line(organizer, training, r"psyche-peer join (psyche:\S{20,})")
        witnessing = enter(witness.doing(f"psyche-peer join {code} --witness {options}"))
        finish(organizer, training)
        finish(witness, witnessing)
        peers = [enter(closing(watch(*each))) for each in enumerate((organizer, witness))]
        for peer in peers:
            peer.update()
    trainer, witnessed = (peer.tally for peer in peers)
    assert find_differences([trainer, witnessed]) == []
    assert trainer.accepted == witnessed.accepted == {0: (trainer.peer,), 1: (trainer.peer,)}
    assert trainer.roots[2] != trainer.roots[1]
    assert "2 updates validated, 0 rejected, 2 rounds attested" in witness.output.read_text()


def verify(organizer: Machine) -> None:
    """Recompute the weights from the archive, without re-executing an update."""
    with organizer.doing("psyche-peer verify run/model --archive archive --replay 0") as verifying:
        assert verifying.wait(NEVER_S) == ExitCode.INCOMPLETE, organizer.output.read_text()
    report = organizer.output.read_text()
    assert "proved        the steps of 2 rounds lead to the roots in the log" in report
    assert "proved        the weights, the configuration and the tokenizer are the run's" in report
    assert re.findall("^not checked +(.*)", report, re.MULTILINE) == ["no update was re-executed"]


def compare_logits(folder: Path) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    text = "The state of the union is strong, and"
    tokens_bt = torch.tensor([AutoTokenizer.from_pretrained(folder).encode(text)])
    checkpoint = open_checkpoint(folder)
    with torch.no_grad():
        ours_btv = model_from_state(checkpoint.config, checkpoint.read_state())(tokens_bt)
        theirs = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        theirs_btv = theirs(tokens_bt).logits
    torch.testing.assert_close(theirs_btv, ours_btv, atol=1e-5, rtol=0)


def test_two_rounds_give_a_model_that_verifies_and_loads_in_transformers(hub: FineWebHub) -> None:
    organizer = make_machine(hub, "organizer")
    create(hub, organizer)
    train(hub, organizer, make_machine(hub, "witness"))
    assert set(hub.downloads) == {name_file(1), VALIDATION}
    verify(organizer)
    model = organizer.home / "run" / "model"
    compare_logits(model)
    assert json.loads((model / "config.json").read_text())["eos_token_id"] == 50256
    assert json.loads((model / "generation_config.json").read_text())["eos_token_id"] == [50256]
