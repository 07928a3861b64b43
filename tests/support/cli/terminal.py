"""A shell on virtual machines: the real commands, with the world's network, clock and processes."""

import io
import re
import shlex
from collections.abc import Coroutine
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import click
from lab.virtual.machine import Machine
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.cli.main import cli
from psyche_p2p.cli.result import conclude
from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.run_directory import write_run_file
from psyche_p2p.node.storage.home import Home

START = "start 'my run'"
_OF_THE_WORLD = ("name", "listen", "device", "threads", "micro_batch", "assume_yes")


def find_command(text: object, name: str = "") -> str:
    """Return the last command of this name that a message or a log advises."""
    commands: list[str] = re.findall(rf"psyche-peer {name}[^`;\n]*", str(text))
    assert commands, text
    last = commands[-1]
    return last.removesuffix('"') if last.count('"') % 2 else last  # a log quotes its fields


class Terminal:
    """One machine's terminal. A command that runs a peer returns once that is started."""

    def __init__(self, world: World, machine: Machine) -> None:
        self.machine = machine
        self.screen = io.StringIO()
        self.answer: str | None = "y"
        """The answer to every question of a command; None if the shell has no terminal."""
        self.questions: list[str] = []
        self._world = world
        self._restart: str | None = None

    @property
    def home(self) -> str:
        return shlex.join(["--home", str(self.machine.options.home)])

    def read(self, name: str) -> str:
        """Wait until the peer's log advises a command of this name, and return it."""
        self._world.until(lambda: self.machine.has_logged(f"psyche-peer {name}"))
        return find_command("\n".join(self.machine.log), name)

    def enter(self, line: str) -> str:
        """Run a command; return its output, or raise its error."""
        replacements = {
            "api.discovery.asyncio.run": self._run,
            "api.discovery.discover_on_lan": self._process.find_on_lan,
            "api.run.SystemClock": lambda: self.machine.clock,
            "api.run.SystemHost": lambda: self._process,
            "api.run.os": SimpleNamespace(kill=lambda *_: self.stop()),
            "cli.main.configure_logging": lambda **_: None,
            "cli.run.confirmation.has_terminal": lambda: self.answer is not None,
            "cli.run.confirmation.prompt": self._answer,
            "cli.run.invitations.SystemClock": lambda: self.machine.clock,
            "cli.run.resume.run_peer": self._start,
            "cli.start.run_peer": self._start,
            "runs.resume.SystemHost": lambda: self._process,
        }

        def find_runner(home: Home) -> int | None:
            return 1 if self.machine.is_running and home.path == self.machine.options.home else None

        self.screen = io.StringIO()
        with ExitStack() as stack, redirect_stdout(self.screen), redirect_stderr(self.screen):
            for name, replacement in replacements.items():
                stack.enter_context(patch(f"psyche_p2p.{name}", replacement))
            stack.enter_context(patch.object(Home, "runner", find_runner))
            stack.enter_context(patch.dict("os.environ", HOME=str(self._world.folder)))
            code = cli.main(shlex.split(line.removeprefix("psyche-peer ")), standalone_mode=False)
        assert not code, self.screen.getvalue()
        return self.screen.getvalue()

    def stop(self) -> None:
        self.machine.interrupt()
        self._world.until_exit(self.machine)

    def finish(self) -> str:
        """Wait for the peer's end, write its result, and return the closing lines."""
        trained = self._world.until_exit(self.machine)
        log = self.machine.options.event_log
        self.screen = io.StringIO()
        with redirect_stdout(self.screen):
            conclude(trained, log, trained.result_dir, restart=self._restart)
        return self.screen.getvalue()

    async def _answer(self, question: str) -> str | None:
        self.questions.append(question)
        return self.answer

    @cached_property
    def _process(self) -> Machine:
        """Where commands run beside the peer. It is added late, so that no run awaits it."""
        return self._world.add(None)

    def _run(self, work: Coroutine[Any, Any, object]) -> object:
        self._process.launch(work)
        return self._world.until_exit(self._process)

    def _start(self, options: PeerOptions, *_: object, restart: str | None = None) -> None:
        own = self.machine.options
        assert options.home == own.home, "the command would start another peer"
        self._restart = restart
        self.machine.options = replace(options, **{key: getattr(own, key) for key in _OF_THE_WORLD})
        self.machine.start()


def add(world: World) -> Terminal:
    return Terminal(world, world.add(home=world.folder / f"home {len(world.machines)}"))


def create(*changes: str, name: str = "my run") -> None:
    Path(name).mkdir()
    write_run_file(Path(name), tiny_run("schedule.warmup_tokens=0", *changes))


def found(world: World, *changes: str) -> Terminal:
    create(*changes)
    owner = add(world)
    owner.enter(f"{START} {owner.home}")
    until_trained(world, owner)
    return owner


def invite(world: World, owner: Terminal) -> Terminal:
    friend = add(world)
    friend.enter(f"{find_command(owner.enter(f'run invite {owner.home}'))} {friend.home}")
    until_trained(world, friend)
    return friend


def until_trained(world: World, terminal: Terminal) -> None:
    """Pass time until a round accepts another update of this machine."""
    machine = terminal.machine

    def count() -> int:
        return sum(machine.id in closed.trainers for closed in machine.seen(events.RoundClosed))

    before = count()
    world.until(lambda: count() > before)


def refuse(terminal: Terminal, line: str) -> str:
    """Return the error of a command, or of the peer that it starts."""
    try:
        terminal.enter(line)
        terminal.finish()
    except (PsycheError, click.ClickException) as error:
        return str(error)
    raise AssertionError(f"not refused: {line}")
