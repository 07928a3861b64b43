"""A peer's node as the child of a script, and the script as that node's trainer.

The node starts `relay.py` in place of a trainer process, which hands its pipes over to us. A thread
then keeps the replicated state, and passes each round on to the script as a `Turn`.
"""

from __future__ import annotations

import json
import os
import queue
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from torch import Tensor
from tqdm import tqdm

from psyche_p2p.api.recipe import Recipe
from psyche_p2p.child import module_command
from psyche_p2p.config import decode_run_config
from psyche_p2p.errors import ExitCode, LocalError, PsycheError, local_error
from psyche_p2p.log import CONFIGURATION_LOGGER, FINISHED, PROGRESS_LOGGER
from psyche_p2p.training.devices.awake import keep_awake
from psyche_p2p.training.dispatcher import respond
from psyche_p2p.training.ipc.messages import Failed, Measure, Measured, Setup, Train, Trained
from psyche_p2p.training.ipc.pipe import MessagePipe
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import ReplicaState, open_replica_state
from psyche_p2p.training.step import clip_and_quantize, find_start

_LEAVE_S = 60.0
_NOT_FIELDS = ("time", "level", "logger", "event")


@dataclass(frozen=True, slots=True)
class Turn:
    """A round for which the node wants the script's gradient, at these weights."""

    command: Train
    weights: dict[str, Tensor]
    state: ReplicaState
    param_round: int
    replicator: Replicator
    pipe: MessagePipe
    began_s: float

    def answer(self, gradient: Mapping[str, Tensor], weight: int, loss: float) -> None:
        """Publish a gradient, which is overwritten. It is the mean over `weight` of something."""
        state, command = self.state, self.command
        parts = clip_and_quantize(state, command, gradient)

        def store(command: Train) -> Trained:
            sealed = self.replicator.store_update(command, parts, weight, loss, self.param_round)
            seconds = time.monotonic() - self.began_s
            speed = Measured(command.batch.size / seconds, 0.0)
            return Trained(make_commitment(sealed), loss, command.batch.size, seconds, speed)

        self.send(respond(store, command))

    def send(self, response: object) -> None:
        with suppress(BrokenPipeError):  # the node has left, or begins again
            self.pipe.send(response)


class ChildNode:
    """A `psyche-peer` process that runs a command such as `join CODE` for this script."""

    def __init__(self, recipe: Recipe, command: Sequence[str]) -> None:
        self._recipe = recipe
        self._folder = TemporaryDirectory(prefix="psyche-script-")
        address = str(Path(self._folder.name, "trainer"))
        self._listener = socket.create_server(address, family=socket.AF_UNIX)
        relay = shlex.join((*module_command("psyche_p2p.api.relay"), address))
        self._process = subprocess.Popen(
            (*module_command("psyche_p2p.cli"), "--log-json", *command, "--trainer-command", relay),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # Ctrl-C is the script's to handle
        )
        self._awake = ExitStack()
        self._awake.enter_context(keep_awake())
        self._turns = queue.SimpleQueue[Turn | BaseException | None]()
        self.state: ReplicaState | None = None
        """The replicated state; None until the node has found the run."""
        self.is_finished = False
        """True once `state` has the weights with which the run ended."""
        for work in (self._accept, self._read_log):
            threading.Thread(target=work, name="psyche-node", daemon=True).start()

    def wait_for_turn(self) -> Turn | None:
        """Return the next round; None once the node has ended in order. Raises its error."""
        while isinstance(turn := self._turns.get(), Turn) and not self._turns.empty():
            pass  # the node has begun again meanwhile
        if isinstance(turn, BaseException):
            raise turn
        return turn

    def close(self, unanswered: Turn | None = None) -> None:
        """Leave the run in order, if the node has not ended yet."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)
            if unanswered is not None:
                unanswered.send(Failed.by("Train", LocalError("the script has stopped training")))
        try:
            self._process.wait(_LEAVE_S)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            self._process.kill()
            self._process.wait()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._folder.cleanup()
        self._awake.close()

    def _accept(self) -> None:
        while True:
            try:
                relay, _ = self._listener.accept()
            except OSError:
                return
            try:
                with relay, suppress(BrokenPipeError):
                    _, (incoming, outgoing), _, _ = socket.recv_fds(relay, 1, 2)
                    with os.fdopen(incoming, "rb") as commands, os.fdopen(outgoing, "wb") as events:
                        self._serve(MessagePipe(commands, events))
            except Exception as error:  # noqa: BLE001 - raised on the script's thread
                self._turns.put(error)

    def _serve(self, pipe: MessagePipe) -> None:
        setup: Setup | None = pipe.receive()
        if setup is None:
            return
        try:
            self._recipe.require_same(decode_run_config(setup.config.encode(), "the run"))
            state = self.state = open_replica_state(setup)
        except PsycheError as error:
            pipe.send(Failed.by("Setup", error))
            return
        replicator = Replicator(state)
        device = next(iter(self._recipe.parameters.values())).device
        pipe.send(replace(replicator.ready(0.0), device=str(device)))

        def execute(command: object) -> object:
            if isinstance(command, Measure):
                return Measured(1.0, 0.0)  # all trainers get one step, whatever their speed
            if not isinstance(command, Train):
                return replicator.execute(command)
            rounds = state.replica.rounds
            command = command if rounds == command.round - 1 else replace(command, previous=None)
            weights = {name: w.clone() for name, w in find_start(state, command).items()}
            return Turn(command, weights, state, rounds, replicator, pipe, time.monotonic())

        while (command := pipe.receive()) is not None:
            if isinstance(response := respond(execute, command), Turn):
                self._turns.put(response)
            else:
                pipe.send(response)

    def _read_log(self) -> None:
        """Print the node's log, without its line for each round, and report its end."""
        assert self._process.stderr is not None, "piped"
        failure = None
        with self._process.stderr as lines:
            for line in lines:
                entry = json.loads(line) if line.startswith('{"') else {"event": line.rstrip()}
                self.is_finished |= entry["event"] == FINISHED
                if "exit_code" in entry:
                    failure = local_error(ExitCode(int(entry["exit_code"])), entry["event"])
                elif entry.get("logger") not in (PROGRESS_LOGGER, CONFIGURATION_LOGGER):
                    fields = (f"{k}={v}" for k, v in entry.items() if k not in _NOT_FIELDS)
                    tqdm.write(" ".join(("psyche:", entry["event"], *fields)), sys.stderr)
        if (code := self._process.wait()) and failure is None:
            failure = LocalError(f"the peer's node has ended with code {code}", "see the log above")
        self._turns.put(failure)
