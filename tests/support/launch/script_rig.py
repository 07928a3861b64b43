"""Hosts and workers as real processes on a Unix socket, without launchers.

All are forked from one server that has imported transformers and TRL, so each starts at once.
"""

from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import random
import re
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn

from psyche_p2p.launch.script import loop
from psyche_p2p.launch.script.session import HostOptions, HostSession, WorkerSession

RESTARTED = 75
_PATIENCE_S = 180.0
_NAME_BYTES = 16
_PRELOADED = [
    *(
        "tests.support.launch.script_rig",
        "psyche_p2p.launch.script.trainer",
        "trl.trainer.sft_trainer",
    ),
    *("transformers.models.bert.modeling_bert", "transformers.models.llama.modeling_llama"),
]


class ListeningSession(HostSession):
    def __init__(self, options: HostOptions, listener: socket.socket) -> None:
        super().__init__(options)
        self._listener = listener

    def accept(self, timeout_s: float) -> tuple[str, socket.socket] | None:
        self._listener.settimeout(timeout_s)
        try:
            connection, _ = self._listener.accept()
        except TimeoutError:
            return None
        return connection.recv(_NAME_BYTES, socket.MSG_WAITALL).decode().strip(), connection


class DialingSession(WorkerSession):
    def __init__(self, name: str, path: str) -> None:
        super().__init__()
        self._name = name
        self._path = path

    def connect(self) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(self._path)
        connection.sendall(self._name.encode().ljust(_NAME_BYTES))
        return connection

    def restart(self) -> NoReturn:
        sys.exit(RESTARTED)


def get_machine() -> str:
    """Return the name of the machine that a script runs on."""
    return Path.cwd().name


def flatten(model: nn.Module) -> Tensor:
    return torch.cat([each.detach().float().cpu().flatten() for each in model.parameters()])


def _run(folder: Path, session: Any, script: Callable[[], Any]) -> None:
    """Do what `launch` does, and save what the script returns."""
    from transformers import Trainer

    from psyche_p2p.launch.script.trainer import train_in

    gc.freeze()  # a collection would copy all of the server's memory
    os.chdir(folder)
    with Path("log").open("a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    torch.set_num_threads(1)
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    original = Trainer.train

    def train(trainer: Any, *arguments: Any, **named: Any) -> Any:
        return train_in(session, trainer, partial(original, trainer), *arguments, **named)

    if session is not None:
        Trainer.train = train
    vars(loop)["find_session"] = lambda: session
    atexit._clear()  # those of the server
    torch.save(script(), "result")
    atexit._run_exitfuncs()


@dataclass(frozen=True)
class Machine:
    process: BaseProcess
    folder: Path

    @property
    def output(self) -> str:
        return (self.folder / "log").read_text()

    def read(self, pattern: str) -> re.Match[str]:
        """Wait for a pattern in the output."""
        give_up_s = time.monotonic() + _PATIENCE_S
        while True:
            is_running = self.process.is_alive() and time.monotonic() < give_up_s
            if found := re.search(pattern, self.output):
                return found
            assert is_running, f"no {pattern!r} in:\n{self.output[-4000:]}"
            time.sleep(0.05)

    def send_signal(self, number: signal.Signals) -> None:
        assert self.process.pid is not None
        os.kill(self.process.pid, number)

    def wait(self) -> int | None:
        self.process.join(_PATIENCE_S)
        return self.process.exitcode

    def finish(self) -> Any:
        """Return what the script has returned, or None if it has exited before its end."""
        assert self.wait() == 0, self.output[-4000:]
        path = self.folder / "result"
        return torch.load(path, weights_only=False) if path.exists() else None

    def get_share(self, name: str = "worker", kind: str = "Work") -> float:
        """Return a machine's share in a finished host's closing line."""
        found = re.findall(rf"{kind}: [^.]*?\b{name} (\d+)%", self.output)
        return int(found[-1]) / 100 if found else 0.0


class Rig:
    """Starts scripts, which are picklable functions without arguments."""

    def __init__(self, root: Path, listener: socket.socket, stack: ExitStack) -> None:
        self._root = root
        self._listener = listener
        self._stack = stack
        self.path: str = listener.getsockname()

    def single(self, script: Callable[[], Any], name: str = "single") -> Machine:
        return self.start(name, None, script)

    def host(self, script: Callable[[], Any], **options: Any) -> Machine:
        return self.start("host", ListeningSession(HostOptions(**options), self._listener), script)

    def worker(self, script: Callable[[], Any], name: str = "worker") -> Machine:
        return self.start(name, DialingSession(name, self.path), script)

    def start(self, name: str, session: object, script: Callable[[], Any]) -> Machine:
        folder = self._root / name
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "log").write_text("")
        (folder / "result").unlink(missing_ok=True)
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(_PRELOADED)
        process = context.Process(target=_run, args=(folder, session, script))
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return Machine(process, folder)


@contextmanager
def open_rig(root: Path) -> Iterator[Rig]:
    with ExitStack() as stack:
        short = stack.enter_context(tempfile.TemporaryDirectory())  # a socket's path is limited
        listener = socket.create_server(f"{short}/host", family=socket.AF_UNIX)
        yield Rig(root, stack.enter_context(listener), stack)
