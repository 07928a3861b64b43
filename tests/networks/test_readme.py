"""The README's commands, with a tiny model."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
import torch
from _environment import TOOLS
from lab.localnet.peer import Peer, Tally
from lab.wan.links import PathProfile
from lab.wan.network import Wan

from psyche_p2p.common.events import Metrics
from psyche_p2p.config import load_run_config
from psyche_p2p.crypto.identity import load_key
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.observe.event_log import read_events
from tests.support.model.pretrained_models import store_pretrained_model
from tests.support.readme import (
    INVITED,
    MODEL,
    TUTORIAL,
    Machine,
    Terminal,
    needs_namespaces,
    read_command,
    verify_with_copies,
    wait_for_line,
)
from tests.support.real_peers import SMALL_MODEL, TIMEOUT_S, expect_progress, wait_until
from tests.unit.data.test_encoders import CHAT, PLAIN, write_chat_model, write_chats

ENDLESS = "--epochs 10000 --sequence-length 96 --batch-size 16"
"""A tiny model would finish the README's two epochs before the second machine has started."""
_TOGETHER = "--machines 2 --set members.min_members=2"
"""A machine on its own would train hundreds of rounds while the other starts."""
_WEIGHTS = "adapter/adapter_model.safetensors"
_MANY_CHATS = 6000
"""Enough for the README's two epochs to outlast the start of a second machine several times."""


def run_localnet(folder: Path, *flags: str) -> str:
    _, *program = TOOLS["localnet"]
    options = ["--tiers=0,1", "--exit-after-rounds=6", "--json=out.json", "--keep=network"]
    options += [f"--set={change}" for change in SMALL_MODEL]
    command = [sys.executable, *program, *options, *flags]
    result = subprocess.run(command, cwd=folder, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert json.loads((folder / "out.json").read_text())["roots_equal"]
    return result.stdout


@pytest.mark.nightly
def test_synergy_flags_alone_make_the_smaller_tier_distill(tmp_path: Path) -> None:
    run_localnet(tmp_path, "--synergy-phase-a-rounds=1", "--synergy-ramp-rounds=2")
    assert load_run_config(tmp_path / "network" / "run.toml").distillation.suffix_gate.enabled
    events = [line.event for line in read_events(tmp_path / "network" / "peer1" / "events.jsonl")]
    names = {name for event in events if isinstance(event, Metrics) for name in event.values}
    assert "distillation/term=kd_raw" in names


@pytest.mark.nightly
def test_full_peer_helper_and_slice_end_with_a_model_for_transformers(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    run_localnet(tmp_path, "--tiers=0,0,1", "--helper-fractions=0,0.5,0", "--witnesses=0")
    full, helper = (
        max((tmp_path / "network" / peer).rglob("model.safetensors"), key=os.path.getmtime)
        for peer in ("peer0", "peer1")
    )
    assert any("as a helper" in log.read_text() for log in tmp_path.rglob("*.log"))
    exported = tmp_path / "exported"
    export = ("checkpoint", "export", str(helper.parent), str(exported))
    subprocess.run((sys.executable, "-m", "psyche_p2p.cli", *export), check=True)
    tokens_bt = torch.arange(24).view(2, 12)
    theirs = AutoModelForCausalLM.from_pretrained(exported)(tokens_bt).logits
    ours = load_model(plan_load(open_checkpoint(full.parent)))(tokens_bt)
    torch.testing.assert_close(theirs, ours, rtol=1e-4, atol=1e-4)


def test_localnet_trains_its_budget_with_equal_roots(tmp_path: Path) -> None:
    summary = run_localnet(tmp_path)
    assert "distillation" not in summary
    assert re.search(r"attested +[1-9]\d* updates", summary)
    assert re.search(r"witness +peer 2 validated \d+ updates, and rejected 0", summary)
    assert "  | The people of the" in summary  # so the trained checkpoint has the tokenizer
    (report,) = re.findall(r"^report +(.+)", summary, re.MULTILINE)
    assert '"replies": [["The people of the", ' in Path(tmp_path, report).read_text()
    *_, command = summary.partition("psyche-peer verify")
    verify = (sys.executable, "-m", "psyche_p2p.cli", "verify", *shlex.split(command))
    findings = subprocess.check_output((*verify, "--replay=all"), cwd=tmp_path, text=True)
    assert findings.split()[-1] == "verified", findings


@pytest.mark.nightly
def test_distill_flag_makes_the_smaller_tier_distill(tmp_path: Path) -> None:
    assert re.search(r"distillation +on; [1-9]\d* batches", run_localnet(tmp_path, "--distill"))


@needs_namespaces
def test_two_machines_on_a_lan_fine_tune_through_a_ctrl_c(tmp_path: Path) -> None:
    with Wan([PathProfile()]) as lan, ExitStack() as stack:
        enter = stack.enter_context
        owner, newcomer = enter(closing(Terminal())), enter(closing(Terminal()))
        first, second = (make_machine(lan, tmp_path / name) for name in ("first", "second"))
        write_model_and_data(first.home)
        first.do(f"{read_command('run create --from')} {ENDLESS} {_TOGETHER}")
        founder = enter(first.doing(read_command("start my-run"), owner.device))
        wait_for_line(first, founder, INVITED)
        joiner = enter(second.doing(read_command("join"), newcomer.device))
        code = wait_for_line(second, joiner, r"owner types (\S+)")
        assert "asks to join" in owner.answer("or press Enter to skip: ", code)
        assert "Join this run?" in newcomer.say_yes()
        peers = [enter(closing(watch(*numbered))) for numbered in enumerate((first, second))]
        expect_progress(peers)

        founder.send_signal(signal.SIGINT)
        assert founder.wait(TIMEOUT_S) == 0, first.output.read_text()
        verify_with_copies(first, first.output.read_text())
        founder = enter(first.doing(read_command("start my-run"), owner.device))
        expect_progress(peers)
        first.do(f"{read_command('run amend', TUTORIAL)} --epochs 20000")

        founder.kill()
        joiner.kill()
        assert (first.home / "my-run" / "report.html").exists()
        first.do(read_command("generate"), "Who jumps?\n")


@pytest.mark.nightly
@needs_namespaces
def test_owner_leaves_and_gets_the_model_that_a_friend_has_finished(tmp_path: Path) -> None:
    with Wan([PathProfile()]) as lan, ExitStack() as stack:
        enter = stack.enter_context
        owner, newcomer = enter(closing(Terminal())), enter(closing(Terminal()))
        first, second = (make_machine(lan, tmp_path / name) for name in ("first", "second"))
        write_model_and_data(first.home, _MANY_CHATS)
        first.do(read_command("run create --from"))
        founder = enter(first.doing(read_command("start my-run"), owner.device))
        wait_for_line(first, founder, INVITED)
        friend = enter(second.doing(read_command("join"), newcomer.device))
        owner.answer(
            "or press Enter to skip: ", wait_for_line(second, friend, r"owner types (\S+)")
        )
        newcomer.say_yes()
        peer = enter(closing(watch(1, second)))

        def count_shared_rounds() -> int:
            return sum(peer.tally.peer in trainers for trainers in peer.tally.accepted.values())

        wait_until([peer], "ten shared rounds", lambda: count_shared_rounds() >= 10)
        founder.send_signal(signal.SIGINT)
        assert founder.wait(TIMEOUT_S) == 0, first.output.read_text()
        assert "Stopped after" in first.output.read_text()
        while friend.poll() is None:  # only a hang is a failure, however long all rounds take
            last = peer.tally.last_round
            wait_until([peer], "another round", partial(has_gone_on, peer, friend, last))
        assert friend.returncode == 0, second.output.read_text()
        assert "this machine holds the result" in second.output.read_text()
        (final,) = peer.home.glob(f"runs/*/{_WEIGHTS}")
        weights = final.read_bytes()
        assert (first.home / "my-run" / _WEIGHTS).read_bytes() != weights

        founder = enter(first.doing(read_command("start my-run"), owner.device))
        wait_for_line(first, founder, "(hold the result)", first.count_output())
        friend = enter(second.doing(read_command("join"), newcomer.device))
        assert founder.wait(TIMEOUT_S) == 0, first.output.read_text()
        assert (first.home / "my-run" / _WEIGHTS).read_bytes() == weights
        assert (first.home / "my-run" / "model" / "config.json").exists()
        wait_for_line(second, friend, "(serving the result)")
        friend.send_signal(signal.SIGINT)
        assert friend.wait(TIMEOUT_S) == 0, second.output.read_text()


def has_gone_on(peer: Peer, process: subprocess.Popen[bytes], last_round: int | None) -> bool:
    return process.poll() is not None or peer.tally.last_round != last_round


@pytest.mark.nightly
@needs_namespaces
def test_a_machine_trains_on_prompts_with_a_reward(tmp_path: Path) -> None:
    with Wan([PathProfile()]) as lan:
        machine = make_machine(lan, tmp_path / "first")
        write_model_and_data(machine.home)
        rows = (json.dumps({"prompt": f"{n} + 1 = ", "answer": n + 1}) for n in range(60))
        (machine.home / "prompts.jsonl").write_text("\n".join(rows))
        tutorial = "docs/tutorials/grpo.md"
        machine.do(f"{read_command('run create', tutorial)} --epochs 1")  # of far fewer prompts
        output = machine.do(read_command("start", tutorial))
        assert "Held-out reward" in output
        assert "tier" not in output, "LoRA has none"
        assert (machine.home / "my-rl" / "adapter" / "adapter_model.safetensors").exists()
        verify_with_copies(machine, output)
        assert "training reward" in (machine.home / "my-rl" / "report.html").read_text()


def make_machine(lan: Wan, home: Path) -> Machine:
    """Return a machine that runs this tree, in a directory whose Python files must not run."""
    machine = Machine(lan.command(0, ()), home, Path(sys.executable).parent)
    machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    for name in ("blake3", "jinja2"):
        (home / f"{name}.py").write_text("raise SystemExit('imported from the working directory')")
    return machine


def write_model_and_data(home: Path, chat_count: int = 80) -> None:
    """A directory with the name of the README's model takes the place of the hub's."""
    store_pretrained_model(home / MODEL, "llama", vocab_size=300)
    (home / MODEL / "chat_template.jinja").unlink()
    write_chat_model(home / MODEL, PLAIN)
    (home / "my-data").mkdir()
    chats = [
        [*CHAT[:-1], {"role": "assistant", "content": f"{n**3} dogs."}] for n in range(chat_count)
    ]
    write_chats(home / "my-data" / "chats.jsonl", chats)


def watch(number: int, machine: Machine, home_name: str = ".psyche-p2p") -> Peer:
    """Follow the events and the output of a machine's peer."""
    home = machine.home / home_name
    peer = Peer(number, Tally(load_key(home / "peer.key").peer_id, 0, "trainer"), home)
    peer.log_path = machine.output
    return peer
