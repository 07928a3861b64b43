"""A peer's node as the child of a script, and the script as that node's trainer.

The node starts `relay.py` in place of a trainer process, which hands its pipes over to us. A thread
then keeps the replicated state, and passes the commands that need the model on to the script's own
thread, as turns.
"""

from __future__ import annotations

import json
import math
import os
import queue
import shlex
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from torch import Tensor
from tqdm import tqdm

from psyche_p2p.codec import Quantized
from psyche_p2p.common.awake import keep_awake
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError, PsycheError, local_error
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import CONFIGURATION_LOGGER, PROGRESS_LOGGER
from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.script.environment import HASH_SEED_VARIABLE
from psyche_p2p.script.recipe import Recipe
from psyche_p2p.training.dispatcher import respond
from psyche_p2p.training.ipc.messages import (
    Apply,
    Failed,
    Load,
    Measure,
    Setup,
    Snapshot,
    Train,
    Trained,
)
from psyche_p2p.training.ipc.pipe import MessagePipe
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.pipeline import Start, Unstored, UpdatePipeline
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import ReplicaState, open_replica_state
from psyche_p2p.training.step import clip_and_quantize
from psyche_p2p.wire import Commitment
from psyche_p2p.wire.records import ClosedRound

_LEAVE_S = 60.0
_GUARD = 'read -r line || { kill -INT "$1"; rm -r "$2"; }'
"""Makes the node leave if the script is killed, and so closes its input without a line."""
_QUIET_LOGGERS = (
    PROGRESS_LOGGER,
    CONFIGURATION_LOGGER,
    "psyche_p2p.cli.result",
    "psyche_p2p.node.jobs.trainer_client",
)
"""Of these, only warnings are shown: the script has its own progress, model and result."""
_NO_RUN = ("the peer's node has ended without a run", "see the log above")
_NOT_FIELDS = ("time", "level", "logger", "event")


def say(line: str) -> None:
    """Print a line to the script's user, above any progress bar."""
    tqdm.write(f"psyche: {line}", sys.stderr)


class SharedReplica:
    """The replicated state, which the node's commands change while the script reads it."""

    def __init__(self, state: ReplicaState) -> None:
        self.state = state
        self.replicator = Replicator(state)
        self.pipeline = UpdatePipeline(state, self.replicator)
        self.lock = threading.Lock()
        """Held while the weights change or are read."""
        self.applied = queue.SimpleQueue[ClosedRound]()
        """The rounds that have been applied, for the script to take note of."""
        self.trained_tokens = state.config.resume.tokens
        self._last_applied: ClosedRound | None = None

    @property
    def rounds(self) -> int:
        """The number of rounds that the weights have."""
        return self.state.replica.rounds

    def execute(self, command: object) -> object:
        """Run a command that needs no model."""
        with self.lock:
            response = self.replicator.execute(command)
            if isinstance(command, Apply):
                self._last_applied = command.closed
                self.applied.put(command.closed)
            if isinstance(command, Apply | Load):
                self.trained_tokens = command.trained_tokens
        return response

    def list_trainers(self, round_index: int) -> list[PeerId]:
        """Return the trainers of a round's accepted updates; none unless it was applied last."""
        closed = self._last_applied
        if closed is None or closed.round != round_index:
            return []
        return [update.trainer for update in closed.accepted]


class Turn:
    """A command for which the node waits on the script: a round's gradient, or its speed."""

    def __init__(self, command: Train | Measure, replica: SharedReplica, pipe: MessagePipe) -> None:
        self.command = command
        self.replica = replica
        self._pipe = pipe
        self._start: Start | None = None

    @contextmanager
    def open_start(self) -> Iterator[Mapping[str, Tensor]]:
        """Yield the weights at which this round's gradient is due, valid within the block."""
        assert isinstance(self.command, Train), "any weights do for measuring"
        with self.replica.lock:
            self._start = self.replica.pipeline.begin(self.command)
            yield self.replica.pipeline.find_weights(self._start)

    def quantize(self, gradient: Mapping[str, Tensor]) -> list[Quantized]:
        """Make this round's update of a gradient, which the script may then overwrite."""
        assert isinstance(self.command, Train), "a measurement's gradient is discarded"
        return clip_and_quantize(self.replica.state, self.command, gradient)

    def publish(
        self,
        parts: Sequence[Quantized],
        weight: int,
        loss: float,
        describe: Callable[[Commitment], Trained],
    ) -> Future[Trained]:
        """Have an update stored, and the node told of it, beside the next passes."""
        start = self._start
        assert start is not None, "the gradient was computed at the weights of `open_start`"
        store = self.replica.pipeline.hold(start, parts, weight, loss)

        def finish() -> Trained:
            sealed = store()
            return replace(describe(make_commitment(sealed)), previous=sealed.header.previous)

        return self.replica.pipeline.publish(Unstored(start, finish), self.answer)

    def publish_later(self, store: Callable[[], Trained]) -> Future[Trained]:
        """Have an update both made and stored beside the next passes, which do not build on it."""
        assert isinstance(self.command, Train), "a measurement has no update"
        start = Start(self.command, self.command.round, held=None)
        return self.replica.pipeline.publish(Unstored(start, store), self.answer)

    def answer(self, response: object) -> None:
        with suppress(BrokenPipeError, ValueError):  # the node has left, or begins again
            self._pipe.send(response)

    def fail(self, error: PsycheError) -> None:
        self.replica.pipeline.drain()
        self.answer(Failed.by(type(self.command).__name__, error))


@dataclass(frozen=True, slots=True)
class Connected:
    """The node has found a run that this script can train."""

    replica: SharedReplica


@dataclass(frozen=True, slots=True)
class Exited:
    """The node's process has ended in order."""


class ChildNode:
    """A `psyche-peer` process that runs a command such as `join CODE` for this script."""

    def __init__(self, command: Sequence[str], *, allows_own_data: bool) -> None:
        self._recipe = Future[Recipe]()
        """The script reads it once it knows the run's configuration."""
        self._allows_own_data = allows_own_data
        self._folder = TemporaryDirectory(prefix="psyche-script-")
        address = str(Path(self._folder.name, "trainer"))
        self._listener = socket.create_server(address, family=socket.AF_UNIX)
        relay = shlex.join((*module_command("psyche_p2p.script.relay"), address))
        arguments = ("--log-json", *command, "--skip-checkpoints", "--trainer-command", relay)
        self._process = subprocess.Popen(
            (*module_command("psyche_p2p.cli"), *arguments),
            # Strangers choose keys of the node's tables, and could make known hashes collide.
            env={name: value for name, value in os.environ.items() if name != HASH_SEED_VARIABLE},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C is the script's to handle
        )
        self._guard = subprocess.Popen(
            ("sh", "-c", _GUARD, "sh", str(self._process.pid), self._folder.name),
            stdin=subprocess.PIPE,
            start_new_session=True,
        )
        self._awake = ExitStack()
        self._awake.enter_context(keep_awake())
        self._messages = queue.SimpleQueue[RunConfig | Connected | Turn | Exited | BaseException]()
        for work in (self._accept, self._read_log):
            threading.Thread(target=work, name="psyche-node", daemon=True).start()

    @property
    def has_message(self) -> bool:
        return not self._messages.empty()

    def receive(
        self, timeout_s: float | None = None
    ) -> RunConfig | Connected | Turn | Exited | None:
        """Return the node's next message, or None after the timeout. Raises the node's error."""
        try:
            message = self._messages.get(timeout=timeout_s)
        except queue.Empty:
            return None
        if isinstance(message, BaseException):
            raise message
        return message

    def wait_for_config(self) -> RunConfig:
        """Wait until the node has found its run. Raises the node's error."""
        message = self.receive()
        if not isinstance(message, RunConfig):
            raise LocalError(*_NO_RUN)
        return message

    def wait_for_run(self, recipe: Recipe) -> SharedReplica:
        """Wait until that run has accepted this recipe. Raises the node's error."""
        self._recipe.set_result(recipe)
        message = self.receive()
        if not isinstance(message, Connected):
            raise LocalError(*_NO_RUN)
        return message.replica

    def leave(self, unanswered: Turn | None) -> None:
        """Make the node leave the run in order, as Ctrl-C does, and wait for its end."""
        if not self._recipe.done():
            self._recipe.set_exception(LocalError("the script cannot train this run"))
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)
            if unanswered is not None:
                unanswered.fail(LocalError("the script has stopped training"))
        try:
            self._process.wait(_LEAVE_S)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            self._process.kill()
            self._process.wait()
        self._guard.communicate(b"\n")
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._folder.cleanup()
        self._awake.close()

    def wait_for_exit(self) -> None:
        """Wait while the node of a finished run serves the last block to slower machines."""
        self._process.wait()

    def _accept(self) -> None:
        while True:
            try:
                relay, _ = self._listener.accept()
            except OSError:  # closed by `leave`
                return
            try:
                with relay, suppress(BrokenPipeError):
                    _, (incoming, outgoing), _, _ = socket.recv_fds(relay, 1, 2)
                    with os.fdopen(incoming, "rb") as commands, os.fdopen(outgoing, "wb") as events:
                        self._serve(MessagePipe(commands, events))
            except Exception as error:  # noqa: BLE001 - raised on the script's thread
                self._messages.put(error)

    def _serve(self, pipe: MessagePipe) -> None:
        setup: Setup | None = pipe.receive()
        if setup is None:
            return
        try:
            config = decode_run_config(setup.config.encode(), "the run")
            if not self._recipe.done():
                self._messages.put(config)
            recipe = self._recipe.result()
            recipe.require_same(config)
            if not self._allows_own_data:
                recipe.require_same_data(config)
            replica = SharedReplica(open_replica_state(setup))
        except PsycheError as error:
            pipe.send(Failed.by("Setup", error))
            return
        own_samples = count_own_parts(recipe, config)
        ready = replica.replicator.ready(0.0)
        pipe.send(replace(ready, device=str(recipe.device), own_samples=own_samples))
        self._messages.put(Connected(replica))
        while (command := pipe.receive()) is not None:
            if isinstance(command, Train | Measure):
                self._messages.put(Turn(command, replica, pipe))
            elif isinstance(command, Snapshot) and command.in_background:
                # It needs no lock, since only this thread changes the state.
                written = replica.replicator.start_snapshot(command, pipe.send)
                written.add_done_callback(self._pass_on_error)
            else:
                pipe.send(respond(replica.execute, command))

    def _pass_on_error(self, work: Future[None]) -> None:
        error = work.exception()
        if error is not None and not isinstance(error, BrokenPipeError):
            self._messages.put(error)

    def _read_log(self) -> None:
        """Print the node's log, and report its end."""
        assert self._process.stderr is not None, "piped"
        failure = None
        with self._process.stderr as lines:
            for line in lines:
                entry = json.loads(line) if line.startswith('{"') else {"event": line.rstrip()}
                if "exit_code" in entry:
                    failure = local_error(ExitCode(int(entry["exit_code"])), entry["event"])
                elif entry.get("logger") not in _QUIET_LOGGERS or entry["level"] != "info":
                    fields = (f"{k}={v}" for k, v in entry.items() if k not in _NOT_FIELDS)
                    say(" ".join((entry["event"], *fields)))
        code = self._process.wait()
        if code and failure is None:
            failure = LocalError(f"the peer's node has ended with code {code}", "see the log above")
        self._messages.put(failure or Exited())


def count_own_parts(recipe: Recipe, run: RunConfig) -> int | None:
    """Return the parts per step that give private data the recipe's passes; None if shared.

    A machine trains at least one part, and at most the batch that its script has asked for.
    """
    relative_size = recipe.compare_data(run)
    if relative_size is None:
        return None
    return math.ceil(min(relative_size, 1.0) * recipe.data.parts_per_step)
