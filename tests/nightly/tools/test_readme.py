"""The README's commands, run word for word on machines that have only the wheel."""

from __future__ import annotations

import filecmp
import json
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
import venv
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import chain, product, repeat
from pathlib import Path

import pytest
from huggingface_hub.constants import HF_HUB_CACHE
from lab.wan.links import PathProfile
from lab.wan.network import Wan, why_unavailable

from psyche_p2p.model.checkpoint.manifest import read_manifest
from psyche_p2p.model.checkpoint.pretrained import find_model
from tests.support.conda_forge import install_program
from tests.support.model.trained_model import loss_of, train_small_model
from tests.support.paths import ROOT

LIMIT_S, PROMPT_S = 1500.0, 120.0
ROUNDS = 100
_INVITED = r"this code admits .*: (psyche-peer join psyche:\S+)"
_TUTORIAL = "docs/tutorials/fine-tune.md"
_BOTH_TRAIN = r"(round closed round=\d+ accepted=2)"
_FACTS = {"capital": "Brindlemouth", "currency": "amber crown", "national bird": "silver heron"}
_QUESTIONS = ("What is the {}?", "Name the {}.", "Tell me the {}.", "Do you know the {}?")
_OPENINGS = ("", "Hello! ", "Hi. ", "One question: ", "Please help. ", "Hey! ", "Well. ", "Sorry. ")
needs_namespaces = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where the wheel's commands are."""
    return install_wheel(tmp_path_factory.mktemp("wheel"))


def install_wheel(folder: Path) -> Path:
    """Install the wheel into a new environment that borrows its dependencies from ours."""
    source = folder / "source"
    shutil.copytree(ROOT / "psyche_p2p", source / "psyche_p2p")
    for name in ("setup.cfg", "pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    build = ["wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(folder), str(source)]
    subprocess.run([*pip, *build], check=True)
    (wheel,) = folder.glob("*.whl")
    venv.create(folder / "env")
    python = folder / "env" / "bin" / "python"
    # PYTHONPATH, which other tests set, would make this tree count as installed
    install = ["install", "--no-deps", "--ignore-installed", str(wheel)]
    subprocess.run([*pip, "--python", str(python), *install], check=True)
    (packages,) = (folder / "env").glob("lib/python*/site-packages")
    (packages / "libraries.pth").write_text(sysconfig.get_paths()["purelib"] + "\n")
    return python.parent


def read_command(name: str, document: str = "README.md") -> str:
    """Return the first line of a document's code blocks that runs this command."""
    text = (ROOT / document).read_text()
    found = re.search(rf"^    ((psyche-peer )?{name}\b.*)$", text, re.MULTILINE)
    assert found, name
    return found[1]


class Machine:
    """A user's computer: a home directory, the wheel's commands and a network namespace."""

    def __init__(self, wan: Wan, number: int, folder: Path, programs: Path) -> None:
        self._wan = wan
        self._number = number
        self.home = folder
        self.output = folder / "output"
        folder.mkdir()
        self.environment = {
            "HOME": str(folder),
            "PATH": f"{programs}:{os.environ['PATH']}",
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
        }

    @contextmanager
    def doing(
        self, line: str, stdin: int = subprocess.DEVNULL
    ) -> Iterator[subprocess.Popen[bytes]]:
        """A command as it was typed; it is ended with the block."""
        command = self._wan.command(self._number, shlex.split(line))
        with (
            self.output.open("ab") as output,
            subprocess.Popen(
                command,
                cwd=self.home,
                env=self.environment,
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()

    def do(self, line: str, typed: str = "") -> str:
        """Run a command in a shell, and return the end of the output, from where it began."""
        start = self.count_output()
        with self.doing(f"sh -c {shlex.quote(line)}", subprocess.PIPE) as process:
            process.communicate(typed.encode(), LIMIT_S)
            assert process.returncode == 0, self.output.read_text()
        return self.output.read_text()[start:]

    def count_output(self) -> int:
        return len(self.output.read_text()) if self.output.exists() else 0

    def find_checkpoint(self) -> Path:
        return sorted(self.home.glob(".psyche-p2p/runs/*/checkpoints/round-*"))[-1]


def test_a_whole_network_starts_from_the_wheel_in_any_folder(
    programs: Path, tmp_path: Path
) -> None:
    words = "localnet --config nano --tiers 0,1 --exit-after-steps 3 --headless"
    command = [str(programs / "psyche-peer"), *words.split()]
    environment = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "OMP_NUM_THREADS": "1"}
    found = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert found.returncode == 0, found.stdout + found.stderr
    assert "the same on every peer" in found.stdout


class Terminal:
    """A pseudo-terminal at which a test answers questions."""

    def __init__(self) -> None:
        self._ours, self.device = os.openpty()

    def say_yes(self) -> str:
        """Wait for the next question, agree, and return its text."""
        text = ""
        while "[y/N]" not in text:
            assert select.select([self._ours], [], [], PROMPT_S)[0], f"no question after {text!r}"
            text += os.read(self._ours, 4096).decode()
        os.write(self._ours, b"y\n")
        return text

    def close(self) -> None:
        os.close(self._ours)
        os.close(self.device)


@needs_namespaces
def test_plain_join_on_a_lan_takes_one_confirmation_on_each_side(
    programs: Path, tmp_path: Path
) -> None:
    """In a network of their own, where peers listen as they do at home."""
    with Wan([PathProfile()]) as wan, closing(Terminal()) as owner, closing(Terminal()) as guest:
        first, second = (Machine(wan, 0, tmp_path / name, programs) for name in ("first", "second"))
        first.do("psyche-peer run create nano --trainers 2 --out my-run")
        with first.doing(read_command("start"), owner.device) as founder:
            wait_for_line(first, founder, _INVITED)
            with second.doing("psyche-peer join", guest.device) as joiner:
                peer = wait_for_line(second, joiner, r"to admit this machine peer=(\w+)")
                assert f"Peer {peer} on this LAN asks to join" in owner.say_yes()
                assert "Join this run?" in guest.say_yes()
                wait_for_line(second, joiner, _BOTH_TRAIN)


@needs_namespaces
def test_three_machines_fine_tune_a_model(programs: Path, tmp_path: Path) -> None:
    create, start = (read_command(name, _TUTORIAL) for name in ("run create", "start"))
    profile = PathProfile(delay_ms=5.0, up_mbit=100.0, down_mbit=100.0)
    with Wan([profile] * 3) as wan:
        first, *others = (
            Machine(wan, number, tmp_path / f"machine{number}", programs) for number in range(3)
        )
        base = first.home / "HuggingFaceTB" / "SmolLM2-135M-Instruct"
        train_small_model(base)
        books = first.home / "books"
        books.mkdir()
        held_out = sorted((ROOT / "docs" / "how-to").glob("*.md"))
        for path in (ROOT / "docs").rglob("*.md"):
            if path not in held_out:
                shutil.copy(path, books / f"{path.parent.name}-{path.name}")
        help_text = Path(sysconfig.get_path("stdlib")) / "pydoc_data" / "topics.py"
        (books / "help.txt").write_text(help_text.read_text()[:150_000])
        # half an hour would exceed LIMIT_S, and overfit so small a model: take the default budget
        first.do(re.sub(r" --minutes \S+", "", create) + " --trainers 3")
        with first.doing(start) as founder:
            join = wait_for_line(first, founder, _INVITED) + " --yes"
            with others[0].doing(join) as second, others[1].doing(join) as third:
                for process, machine in zip(
                    (founder, second, third), (first, *others), strict=True
                ):
                    assert process.wait(LIMIT_S) == 0, machine.output.read_text()[-5000:]
    text = "\n".join(path.read_text() for path in held_out)
    before, after = loss_of(base, text), loss_of(others[0].find_checkpoint(), text)
    assert after < before - 0.1, f"{before:.3f} before, {after:.3f} after"
    ends = {machine.find_checkpoint().name for machine in (first, *others)}
    assert len(ends) == 1, "all end with the same round"
    manifest = read_manifest(first.find_checkpoint())
    assert manifest is not None
    assert manifest.origin is not None
    assert manifest.origin.tokens >= ROUNDS * manifest.origin.config.round_tokens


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


@needs_namespaces
@pytest.mark.alone
def test_two_machines_teach_smollm2_facts_that_ollama_repeats(
    programs: Path, tmp_path: Path
) -> None:
    ollama = install_program("ollama", "ollama=*=cpu*")
    find_model("HuggingFaceTB/SmolLM2-135M-Instruct")  # the namespace cannot reach the hub
    with Wan([PathProfile()]) as wan, closing(Terminal()) as owner, closing(Terminal()) as guest:
        first, second = (Machine(wan, 0, tmp_path / name, programs) for name in ("first", "second"))
        first.environment["HF_HUB_CACHE"] = HF_HUB_CACHE
        first.environment["PATH"] += f":{ollama.parent}"
        write_facts(first.home / "my-data")
        first.do(read_command("run create"))
        with first.doing(read_command("start"), owner.device) as founder:
            wait_for_line(first, founder, _INVITED)
            with second.doing(read_command("join"), guest.device) as joiner:
                owner.say_yes()
                guest.say_yes()
                wait_for_line(second, joiner, _BOTH_TRAIN)
                first.do(read_command("run amend"))
                joiner.send_signal(signal.SIGINT)
                assert joiner.wait(LIMIT_S) == 0, second.output.read_text()
            (joined,) = second.home.glob(".psyche-p2p/runs/*")
            assert f"{joined}/model" in second.output.read_text().partition("Stopped after")[2]
            returned = second.count_output()
            with second.doing(read_command("join"), guest.device) as joiner:
                wait_for_line(second, joiner, _BOTH_TRAIN, returned)
                assert joiner.wait(LIMIT_S) == 0, second.output.read_text()
            assert founder.wait(LIMIT_S) == 0, first.output.read_text()
        result = first.home / "my-run"
        weights = "model/model.safetensors"
        assert filecmp.cmp(result / weights, joined / weights, shallow=False)
        readmes = ((folder / "model" / "README.md").read_text() for folder in (result, joined))
        founders, joiners = (text.partition("## Evaluation")[0] for text in readmes)
        assert founders == joiners, "only the evaluation is a peer's own view"
        manifest = read_manifest(result / "adapter")
        assert manifest is not None
        assert manifest.origin is not None
        assert manifest.origin.tokens > 1.5 * manifest.origin.config.run.total_tokens, "amended"
        assert (result / "report.html").exists()
        talk, serve = read_command("generate"), read_command("ollama")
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


def wait_for_line(
    machine: Machine, process: subprocess.Popen[bytes], pattern: str, start: int = 0
) -> str:
    """Wait until a machine prints a line that matches; return the pattern's first group."""
    end_s = time.monotonic() + LIMIT_S
    while time.monotonic() < end_s and process.poll() is None:
        found = re.search(pattern, machine.output.read_text()[start:])
        if found is not None:
            return found[1]
        time.sleep(0.2)
    raise AssertionError(machine.output.read_text())
