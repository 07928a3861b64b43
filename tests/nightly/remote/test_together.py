"""`--on` with the other mechanisms, over real OpenSSH. `scenarios/test_pairs.py` has the table."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Script

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from tests.support.model.chat_model import write_chat_model
from tests.support.remote.network import Network, needs_ssh, open_network, wait_until
from tests.support.remote.scenes import wait_for_trainers, write_run, write_toy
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
        ask(network, "run amend run --pause", ExitCode.REJECTED).read(
            "has been continued as a new run"
        )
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
