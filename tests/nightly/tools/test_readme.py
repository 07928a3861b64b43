"""The README's commands, run word for word on machines that have only the wheel."""

import filecmp
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import chain, product, repeat
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
import pytest
from huggingface_hub.constants import HF_HUB_CACHE

from psyche_p2p import __version__
from psyche_p2p.common.child import module_command
from psyche_p2p.model.checkpoint.manifest import read_manifest
from psyche_p2p.model.checkpoint.pretrained import find_model
from tests.support.conda_forge import install_program
from tests.support.extras import install_apart
from tests.support.readme import (
    INVITED,
    MODEL,
    TUTORIAL,
    Machine,
    Terminal,
    read_command,
    verify_with_copies,
    wait_for_line,
)
from tests.support.real_peers import TIMEOUT_S
from tests.support.ssh import Computer, needs_ssh, open_network
from tests.support.wheel import copy_source, install, install_wheel

_ONE_TRAINS = r"(trained rounds=\d+ .*machines=1)"
_TWO_TRAIN = r"(trained rounds=\d+ .*machines=2)"
_THREE_TRAIN = r"(trained rounds=\d+ .*machines=3)"
_INSPECT_BLOB = "psyche-peer inspect blob"
"""What `tools/inspect-blob` runs in a clone."""
_GPT_NEO = "EleutherAI/gpt-neo-125m"
_TEMPLATE = (
    "{% for turn in messages %}{{ turn.role }}:\n{{ turn.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)
"""GPT-Neo is a base model, and has no chat template."""
_FACTS = {"capital": "Brindlemouth", "currency": "amber crown", "national bird": "silver heron"}
_QUESTIONS = ("What is the {}?", "Name the {}.", "Tell me the {}.", "Do you know the {}?")
_OPENINGS = ("", "Hello! ", "Hi. ", "One question: ", "Please help. ")


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Where the commands of the release's wheel are, which is built from its sdist."""
    folder = tmp_path_factory.mktemp("wheel")
    packages = install_apart(folder / "builders", "build", "twine")
    run = partial(
        subprocess.run,
        cwd=copy_source(folder),
        env=os.environ | {"PYTHONPATH": str(packages)},
        check=True,
    )
    run([sys.executable, "-m", "build", "--outdir", folder / "dist"])
    wheel, sdist = sorted((folder / "dist").iterdir())
    run([sys.executable, "-m", "twine", "check", "--strict", wheel, sdist])
    yield install_wheel(folder, wheel)
    shutil.rmtree(folder)


def test_the_command_installs_from_a_clone(tmp_path: Path) -> None:
    (command,) = re.findall(
        r"`(pip install [^`]+)`", (copy_source(tmp_path) / "README.md").read_text()
    )
    version = [str(install(tmp_path, command) / "psyche-peer"), "--version"]
    assert __version__ in subprocess.check_output(version, cwd=tmp_path, env={}, text=True)


def test_the_wheel_has_the_corpus_and_no_attack_code(programs: Path) -> None:
    (path,) = programs.parents[1].glob("dist/*.whl")
    with ZipFile(path) as wheel:
        names = [name for name in wheel.namelist() if ".dist-info/" not in name]
        sources = {name: wheel.read(name).decode() for name in names if name.endswith(".py")}
    assert "psyche_p2p/data/speeches.txt.xz" in names
    assert {Path(name).parts[0] for name in names} == {"psyche_p2p"}
    attack_code = re.compile(r"\b(from|import) lab\b|\bAttack\b|ByzantineDriver|TamperedSamples")
    assert [name for name, source in sources.items() if attack_code.search(source)] == []


def test_a_peer_trains_from_the_wheel_in_any_folder(programs: Path, tmp_path: Path) -> None:
    environment = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1"}
    for words in (
        "run create nano --tokens 6200 --machines 1 --out my-run",
        "start my-run --listen 127.0.0.1 --no-upnp --yes",
    ):
        command = [str(programs / "psyche-peer"), *words.split()]
        subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    assert (tmp_path / "my-run" / "model" / "model.safetensors").exists()


@pytest.mark.parametrize("options", ["", "--cheater negated", "--distill"])
def test_localnets_model_verifies_from_the_wheel(
    programs: Path, tmp_path: Path, options: str
) -> None:
    def run(*command: str | Path, **settings: Any) -> tuple[str, float]:
        before = os.times()
        output = subprocess.check_output(command, text=True, **settings)
        after = os.times()
        user_s = after.children_user - before.children_user
        return output, user_s + after.children_system - before.children_system

    localnet = (*module_command("lab.localnet"), *options.split())
    output, training_s = run(*localnet, env=os.environ | {"TMPDIR": str(tmp_path)})
    advised = shlex.split(output.splitlines()[-1].partition("psyche-peer")[2])
    environment = {"HOME": str(tmp_path), "OMP_NUM_THREADS": "1"}
    verify = (str(programs / "psyche-peer"), *advised)
    _, verifying_s = run(*verify, "--replay", "10", cwd=tmp_path, env=environment)
    assert verifying_s <= training_s / 2
    features = " ".join(np._core._multiarray_umath.__cpu_dispatch__)  # type: ignore[attr-defined]
    plain = {"ATEN_CPU_CAPABILITY": "default", "NPY_DISABLE_CPU_FEATURES": features}
    run(*verify, "--replay", "1", "--threads", "3", cwd=tmp_path, env=environment | plain)


def make_machine(computer: Computer, home: Path, programs: Path) -> Machine:
    """Return a machine whose host name, and so its peer's name, is that of its home directory."""
    rename = ["unshare", "--uts", "sh", "-ec", 'hostname "$0"; exec "$@"', home.name]
    return Machine([*computer.prefix, *rename], home, programs)


def admit(owner: Terminal, joiner: Machine, peer: subprocess.Popen[bytes], own: Terminal) -> None:
    """Type a joining peer's code at the owner's terminal, and then consent at the joiner's own."""
    owner.answer("or press Enter to skip: ", wait_for_line(joiner, peer, r"owner types (\S+)"))
    own.say_yes()


@needs_ssh
def test_network_with_tiers_waits_for_its_full_model_and_finishes(
    programs: Path, tmp_path: Path
) -> None:
    """The README's first run, word for word and at full length."""
    with open_network(tmp_path / "lan") as lan, ExitStack() as stack:
        enter = stack.enter_context
        owner = enter(closing(Terminal()))
        computers = {name: lan.add(name) for name in ("full", "narrow", "witness")}
        first = make_machine(lan.host, tmp_path / "desktop", programs)
        first.do(read_command("run create nano"))
        founder = enter(first.doing(read_command("start nano-run"), owner.device))
        address = wait_for_line(first, founder, r"start --bootstrap (\S+)")

        def join(name: str, command: str) -> tuple[Machine, subprocess.Popen[bytes]]:
            machine = make_machine(computers[name], tmp_path / name, programs)
            terminal = enter(closing(Terminal()))
            line = read_command(command).replace("<addr>", address)
            process = enter(machine.doing(line, terminal.device))
            admit(owner, machine, process, terminal)
            return machine, process

        _, full_peer = join("full", "start .* --tier 0")
        narrow, narrow_peer = join("narrow", "start .* --tier 1")
        witness, witness_peer = join("witness", "witness")
        wait_for_line(witness, witness_peer, r"(trained rounds=[3-9]\d )")
        with computers["narrow"].sleeping():
            wait_for_line(first, founder, _TWO_TRAIN, first.count_output())
        wait_for_line(first, founder, _THREE_TRAIN, first.count_output())
        for holder in (full_peer, founder):
            holder.send_signal(signal.SIGINT)
            assert holder.wait(TIMEOUT_S) == 0
        assert "the run pauses until this one returns" in first.output.read_text()
        wait_for_line(narrow, narrow_peer, "(waiting for the full model)")
        assert "schema hash" in narrow.do(read_command("run status"))
        *_, update = re.findall(r"(\w+) +update .*\d+ kB +accepted", narrow.do(_INSPECT_BLOB))
        assert "attested by" in narrow.do(f"{_INSPECT_BLOB} {update}")

        founder = enter(first.doing(read_command("start nano-run"), owner.device))
        for process in (founder, narrow_peer, witness_peer):
            assert process.wait(2 * TIMEOUT_S) == 0, first.output.read_text()
        for machine in (first, narrow, witness):
            assert "Done after" in machine.output.read_text()
            assert "no machine holds" not in machine.output.read_text()
        assert "updates validated" in witness.output.read_text()
        verify_with_copies(first, first.output.read_text())


def write_facts(folder: Path) -> None:
    """Write chats about a country that does not exist."""
    folder.mkdir()
    with (folder / "chats.jsonl").open("w") as file:
        for opening, question, (subject, fact) in product(_OPENINGS, _QUESTIONS, _FACTS.items()):
            messages = [
                {"role": "user", "content": opening + question.format(f"{subject} of Quorvia")},
                {"role": "assistant", "content": f"Quorvia's {subject}: {fact}."},
            ]
            file.write(json.dumps({"messages": messages}) + "\n")


@needs_ssh
def test_two_machines_teach_smollm2_facts_that_ollama_repeats(
    programs: Path, tmp_path: Path
) -> None:
    ollama = install_program("ollama", "ollama=*=cpu*")
    find_model(MODEL)  # the namespace cannot reach the hub
    with (
        open_network(tmp_path) as lan,
        closing(Terminal()) as owner,
        closing(Terminal()) as newcomer,
    ):
        laptop = lan.add("laptop")
        first = make_machine(lan.host, tmp_path / "desktop", programs)
        second = make_machine(laptop, tmp_path / "friend", programs)
        first.environment["HF_HUB_CACHE"] = HF_HUB_CACHE
        first.environment["PATH"] += f":{ollama.parent}"
        write_facts(first.home / "my-data")
        first.do(read_command("run create --from"))
        with first.doing(read_command("start my-run"), owner.device) as founder:
            wait_for_line(first, founder, INVITED)
            with second.doing(read_command("join"), newcomer.device) as joiner:
                admit(owner, second, joiner, newcomer)
                wait_for_line(second, joiner, _TWO_TRAIN)
                first.do(read_command("run amend", TUTORIAL))
                with laptop.sleeping():
                    wait_for_line(first, founder, _ONE_TRAINS, first.count_output())
                wait_for_line(first, founder, _TWO_TRAIN, first.count_output())
                joiner.send_signal(signal.SIGINT)
                assert joiner.wait() == 0, second.output.read_text()
            (joined,) = second.home.glob(".psyche-p2p/runs/*")
            assert f"{joined}/adapter" in second.output.read_text().partition("Stopped after")[2]
            returned = second.count_output()
            with second.doing(read_command("join"), newcomer.device) as joiner:
                wait_for_line(second, joiner, _TWO_TRAIN, returned)
                assert joiner.wait() == 0, second.output.read_text()
            assert founder.wait() == 0, first.output.read_text()
        result = first.home / "my-run"
        weights = "adapter/adapter_model.safetensors"  # only the founder merges
        assert filecmp.cmp(result / weights, joined / weights, shallow=False)
        readmes = ((folder / "adapter" / "README.md").read_text() for folder in (result, joined))
        founders, joiners = (text.partition("## Evaluation")[0] for text in readmes)
        assert founders == joiners, "only the evaluation is a peer's own view"
        manifest = read_manifest(result / "adapter")
        assert manifest is not None
        assert manifest.origin is not None
        assert manifest.origin.tokens > 1.5 * manifest.origin.config.run.total_tokens, "amended"
        assert (result / "report.html").exists()
        verify_with_copies(first, first.output.read_text())
        documented = f"psyche-peer verify my-run/model --archive my-run/archive --base {MODEL}"
        documented += " --data-dir my-run/tokens"
        assert documented in first.output.read_text(), "as printed"
        of_adapter = documented.replace("my-run/model", "my-run/adapter")
        assert first.do(f"{of_adapter} --replay all").split()[-1] == "verified"
        talk, serve = read_command("generate"), read_command("ollama", TUTORIAL)
        assert {talk, serve} <= set(re.split(r"\n|  +", first.output.read_text())), "as printed"
        questions = {f"I forgot the {key} of Quorvia.\n": fact for key, fact in _FACTS.items()}
        question, fact = next(iter(questions.items()))
        assert fact in first.do(talk, question)
        with first.doing("ollama serve") as server:
            wait_for_line(first, server, r"(Listening on 127\.0\.0\.1)")
            for command, (question, fact) in zip(
                chain([serve], repeat(serve.partition(" && ")[2])), questions.items(), strict=False
            ):
                assert fact in re.sub(r"\x1b\[[?\d]*\w", "", first.do(command, question))


@needs_ssh
def test_two_machines_fine_tune_a_family_for_which_we_have_no_code(
    programs: Path, tmp_path: Path
) -> None:
    find_model(_GPT_NEO)  # the namespace cannot reach the hub
    with (
        open_network(tmp_path) as lan,
        closing(Terminal()) as owner,
        closing(Terminal()) as newcomer,
    ):
        first = make_machine(lan.host, tmp_path / "desktop", programs)
        second = make_machine(lan.add("laptop"), tmp_path / "friend", programs)
        first.environment["HF_HUB_CACHE"] = HF_HUB_CACHE
        write_facts(first.home / "my-data")
        (first.home / "chat.jinja").write_text(_TEMPLATE)
        create = read_command("run create --from").replace(MODEL, _GPT_NEO)
        first.do(f"{create} --chat-template chat.jinja")
        with first.doing(read_command("start my-run"), owner.device) as founder:
            wait_for_line(first, founder, INVITED)
            with second.doing(read_command("join"), newcomer.device) as joiner:
                admit(owner, second, joiner, newcomer)
                wait_for_line(second, joiner, _TWO_TRAIN)
                assert joiner.wait() == 0, second.output.read_text()
            assert founder.wait() == 0, first.output.read_text()
        verify_with_copies(first, first.output.read_text())
        reply = first.do(read_command("generate"), "I forgot the capital of Quorvia.\n")
        assert _FACTS["capital"] in reply
