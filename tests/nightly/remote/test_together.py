"""`--on` with the other mechanisms, over real OpenSSH. `scenarios/test_pairs.py` has the table."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Script

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from tests.support.model.chat_model import write_chat_model
from tests.support.remote.network import Network, needs_ssh, open_network, wait_until
from tests.support.remote.scenes import end_toy, wait_for_trainers, write_run, write_toy
from tests.support.training.grpo import create_grpo_run

pytestmark = [needs_ssh, pytest.mark.filterwarnings("ignore")]  # transformers' and peft's


def type_beside(network: Network, name: str, line: str) -> Script:
    """Start a command in another terminal of the host, with a log of its own."""
    folder = network.host.home / name
    folder.mkdir(exist_ok=True)
    return network.type(line, folder=folder)


def ask(network: Network, words: str, code: int = ExitCode.OK) -> Script:
    command = type_beside(network, "asked", f"psyche-peer {words}")
    assert command.process.wait(PATIENCE_S) == code, command.output
    return command


def test_guest_of_on_with_own_data_is_paused_witnessed_and_continued(tmp_path: Path) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        toy = network.project / "toy.py"
        toy.write_text(toy.read_text().replace('Path("data/rows.json")', '(Path.home() / "rows")'))
        guest = network.add("pc2")
        for value, computer in enumerate((network.host, guest)):
            (computer.home / "rows").write_text(str([float(value)] * 64_000))
        script = network.type("psyche-peer launch --on pc2 --own-data toy.py 0.01")
        joining = f"psyche-peer join --witness --yes --home ~/seer --name seer {script.code}"
        witness = type_beside(network, "witness", joining)
        script.read("pc2 has joined with --own-data")
        wait_for_trainers(network, script, 2)

        ask(network, "run amend --epochs 2", ExitCode.REJECTED).read("a script sets the steps")
        ask(network, "run amend --pause")
        advice = script.read("paused, until the owner gives: psyche-peer (.*)")
        status = json.loads(ask(network, "run status --json").read("(?m)^{.*"))
        assert status["phase"] == "PAUSED"
        assert {"pc2", "seer"} < {member["name"] for member in status["members"]}
        ask(network, advice)
        wait_for_trainers(network, script, 2)

        resuming = ask(network, "run continue").read("resume it with: (.*)")
        script.process.wait(PATIENCE_S)
        script = network.type(resuming)
        script.read("pc2 has joined with --own-data")
        wait_for_trainers(network, script, 2)
        witness.read("moving to the owner's later run")
        end_toy(network, script, guest)
        witness.finish()


def test_guest_of_on_trains_lora_with_a_reward_through_an_amendment_and_a_successor(
    tmp_path: Path,
) -> None:
    with open_network(tmp_path) as network:
        project = network.project
        model = write_chat_model(project / "model")
        create_grpo_run(project, model, batch_size=8, tokens=10**8, machines=2)
        guest = network.add("pc2")
        options = "--on pc2 --reward run/reward.py"
        script = network.type(f"psyche-peer start run {options}")
        wait_for_trainers(network, script, 2)
        ask(network, "run amend run --pause")
        ask(network, "run amend run --learning-rate 0.0005")
        wait_until(lambda: any(isinstance(e, events.Amended) for e in guest.read_events()))
        ask(network, "run continue run --no-start")
        script.finish()
        assert (project / "run" / "adapter").is_dir()

        script = network.type(f"psyche-peer start run-2 {options}")
        wait_for_trainers(network, script, 2)
        ask(network, "run amend run --pause", ExitCode.REJECTED).read("goes on in a successor")
        ask(network, "run amend run-2 --minutes 0.5")
        script.finish()
        script.read("pc2: has the final weights")
        roots = network.host.read_roots()
        assert guest.read_roots()[max(roots)] == roots[max(roots)]


@pytest.mark.parametrize(
    "words", ["launch --machines 2 --on nowhere toy.py 0.01", "start my-run --on nowhere"]
)
def test_host_does_not_wait_for_a_guest_that_has_failed(tmp_path: Path, words: str) -> None:
    with open_network(tmp_path) as network:
        write_toy(network.project)
        write_run(network.project, "members.init_min_members=2")
        stopped = ask(network, words, ExitCode.CONFIG)
    stopped.read("nowhere: failed(?s:.*)waits for 2 machines, and 1 of 2 failed")
    assert not (network.project / "_psyche-run").exists(), "which would wait for two again"
