"""The workers of one training: they join, leave or are excluded, and get the final weights."""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, count

from torch import nn

from psyche_p2p import __version__
from psyche_p2p.common.text import show_bytes
from psyche_p2p.launch.script.checks import (
    are_alike,
    differ_by_rounding,
    list_constants,
    take_fingerprint,
)
from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.exchange.frames import Channel
from psyche_p2p.launch.script.exchange.messages import Dismiss, Fingerprint, Finish, Hello, Welcome
from psyche_p2p.launch.script.host.connection import Connection, Copy, Snapshot
from psyche_p2p.launch.script.host.report import Report
from psyche_p2p.launch.script.mirror import name_path
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.session import HostSession, say

SAME_SCRIPT = "run the same script with the same model, arguments and seed on every machine"
_OVERRIDE = "if this is harmless, start the host with --allow-divergence"
_POLL_S = 0.05
_FAREWELL_S = 15.0
"""At the end, the host gives up on a worker that has taken no frame for this long."""


class Pool:
    """The connected workers. Only the script's thread calls it, and none of its steps waits."""

    def __init__(self, session: HostSession, passes: Passes) -> None:
        self.options = session.options
        self.report = Report(counts_steps=self.options.local_sgd)
        self.workers: list[Connection] = []
        """Those whose settings and frozen weights are the host's."""
        self.stop_reason: str | None = None
        """Why the rest of this training has no workers."""
        self._session = session
        self._passes = passes
        self._settings: dict[str, str] = {}
        self._fingerprints: dict[str, Fingerprint] = {}
        self._copies: dict[str, Copy] = {}
        self._accepted = queue.SimpleQueue[Connection]()
        self._joining: list[Connection] = []
        self._leaving: list[Connection] = []
        self._dismissals = 0
        self._warned: set[object] = set()
        self._is_closing = threading.Event()
        self._acceptor = threading.Thread(target=self._accept, name="accept", daemon=True)

    def open(self) -> None:
        """Take note of the script's state before the training, and let workers connect."""
        self._acceptor.start()
        with self.report.overhead(), self.supervised():
            self._passes.mirror.start()

    @contextmanager
    def supervised(self) -> Iterator[None]:
        """Run a block that only the workers need. Its failure must not end the user's training."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a full GPU, or an object that resists inspection
            self.stop(f"preparing their work has failed with {error!r:.300}")

    def poll(self, *, is_by_script: bool = False) -> Collection[str]:
        """Update the mirror while it has a use, and return the paths that have changed."""
        if self.stop_reason is None:
            with self.report.overhead(), self.supervised():
                return self._passes.mirror.poll(is_by_script=is_by_script)
        return ()

    def _accept(self) -> None:
        session = self._session
        welcome = Welcome(__version__, session.instance, session.trainings, self.options.local_sgd)
        while not self._is_closing.is_set():
            if (arrival := session.accept(_POLL_S)) is not None:
                name, socket = arrival
                connection = Connection(name, Channel(socket))
                connection.start(welcome)
                self._accepted.put(connection)

    def on_first_step(self) -> None:
        """Wait for `--machines`. A worker's script stops at this point too."""
        with self.report.overhead(), self.supervised():
            self._passes.mirror.on_first_step()
            self._settings = self._passes.list_settings()
            wanted = self.options.machines - 1 if self._session.trainings == 1 else 0
            self.refresh()
            told = None
            while len(self.workers) < wanted and self.stop_reason is None:
                if told != self._dismissals:
                    told = self._dismissals
                    say(
                        f"the first step waits until {wanted + 1} machines are connected "
                        "(--machines)"
                    )
                time.sleep(_POLL_S)
                self.refresh()

    def refresh(self) -> None:
        """Admit the workers that have introduced themselves, and drop those that are gone."""
        while not self._accepted.empty():
            self._joining.append(self._accepted.get())
        for worker in [each for each in self._leaving if each.is_idle]:
            self._leaving.remove(worker)
            worker.close()
        for worker in [each for each in self._joining if each.is_idle]:
            self._joining.remove(worker)
            self.workers.append(worker)
            if worker.hello is not None and worker.error is None:
                with self.report.overhead(), self.supervised():
                    self._admit(worker, worker.hello)
        for worker in [each for each in self.workers if each.error is not None]:
            self.workers.remove(worker)
            worker.close()
            cause = "" if isinstance(worker.error, OSError) else f" ({worker.error})"
            say(f"{worker.name} has left{cause}; the training continues")

    def _admit(self, worker: Connection, hello: Hello) -> None:
        if self.stop_reason is not None:
            self._dismiss(worker, self.stop_reason)
            return
        taken = {each.name for each in self.workers if each is not worker and each.error is None}
        names = chain([worker.name], (f"{worker.name}-{number}" for number in count(2)))
        worker.name = next(name for name in names if name not in taken)
        difference = next(self._compare(hello), None)
        if difference is None or self.on_mismatch(worker, f"{difference}; {SAME_SCRIPT}"):
            say(f"{worker.name} has joined")
            self._passes.mirror.include(hello.changed)
            self._compare_constants(worker.name, hello)
        if difference is None:
            self._include_rounded(worker.name, hello)

    def _include_rounded(self, name: str, hello: Hello) -> None:
        """Send the frozen tensors that are only close, since a small real edit looks the same."""
        mirror = self._passes.mirror
        size_bytes = 0
        for path in list(mirror.unchanged):
            theirs = hello.frozen.get(name_path(path))
            if theirs is not None and not are_alike(self._fingerprints[path], theirs):
                del mirror.unchanged[path]
                size_bytes += mirror.tensors[path].nbytes
        if size_bytes:
            say(
                f"{name}'s frozen weights differ slightly, as by rounding, so the workers get "
                f"{show_bytes(size_bytes)} of them from this machine"
            )

    def _compare_constants(self, name: str, hello: Hello) -> None:
        """Name a difference too small for the gradient check. It may be harmless, like a time."""
        mirror = self._passes.mirror
        for path, ours in list_constants(mirror).items():
            theirs = hello.constants.get(name_path(path), ours)
            if name_path(path) not in mirror.numbers and not math.isclose(
                ours, theirs, rel_tol=1e-4
            ):
                self.warn_once(
                    (name, "constant"),
                    f"{path} is {ours:g} here and {theirs:g} on {name}; if the loss depends on "
                    f"it, {SAME_SCRIPT}",
                )

    def _compare(self, hello: Hello) -> Iterator[str]:
        for key, ours in self._settings.items():
            if (theirs := hello.settings.get(key)) != ours:
                yield f"its {key} is {theirs!s:.100}, and the host's is {ours}"
        mirror = self._passes.mirror
        mirror.poll()
        mirror.hash_changed(self._passes.find_layout().tensors)
        for path in mirror.unchanged:  # the others are sent
            fingerprint = hello.frozen.get(name_path(path))
            if fingerprint is None:
                if isinstance(mirror.tensors[path], nn.Parameter):
                    yield f"it lacks the frozen tensor {path}"
                continue
            if path not in self._fingerprints:
                self._fingerprints[path] = take_fingerprint(mirror.tensors[path])
            own = self._fingerprints[path]
            if not (are_alike(own, fingerprint) or differ_by_rounding(own, fingerprint)):
                yield f"its frozen tensor {path} differs from the host's"

    # Divergence

    def warn_once(self, topic: object, line: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            say(f"warning: {line}")

    def on_mismatch(self, worker: Connection, cause: str) -> bool:
        """Exclude a worker that differs at joining. Returns True if the user has allowed that."""
        if self.options.allow_divergence:
            self.warn_once(worker.name, f"--allow-divergence admits {worker.name}, though {cause}")
            return True
        say(f"warning: {worker.name} is excluded, because {cause}; {_OVERRIDE}")
        self._dismiss(worker, f"{cause}; {_OVERRIDE}")
        return False

    def on_divergence(self, cause: str) -> None:
        """Continue without workers, since they would compute something else, unless allowed."""
        if self.options.allow_divergence:
            self.warn_once("divergence", f"--allow-divergence keeps the workers, though {cause}")
        else:
            self.stop(f"{cause}; {_OVERRIDE}")

    def stop(self, reason: str) -> None:
        """Do the rest of the training without workers."""
        if self.stop_reason is None:
            self.stop_reason = reason
            say(f"warning: this machine continues without workers, because {reason}")
            for worker in list(self.workers):
                self._dismiss(worker, reason)

    def _dismiss(self, worker: Connection, reason: str) -> None:
        if worker in self.workers:
            self.workers.remove(worker)
            self._leaving.append(worker)
            self._dismissals += 1
            # The reason may name a variable, and a path can hold any of the script's strings.
            told = reason if self.stop_reason is None else "see the host's output for the reason"
            worker.end(Dismiss(told))

    # The host's state

    def take_snapshot(
        self, step: int, layout: Layout | None, spare: Snapshot | None = None
    ) -> Snapshot:
        """Copy the state as of the mirror's last poll. Without a layout, all weights are exact.

        A `spare` snapshot is overwritten, which takes half as long as filling fresh memory.
        """
        copies = self.copy_changed(layout)
        read = (bucket.read_weights() for bucket in (layout.buckets if layout else ()))
        if spare is not None and spare.layout is layout:
            weights = [old.copy_(new) for old, new in zip(spare.weights, read, strict=True)]
        else:
            weights = [blocks.cpu() for blocks in read]
        return Snapshot(step, dict(self._passes.mirror.numbers), copies, layout, weights)

    def copy_changed(self, layout: Layout | None) -> dict[str, Copy]:
        """Return the tensors outside a layout that have changed during this training."""
        mirror = self._passes.mirror
        device = self._passes.device
        copies = {}
        for path, checksum in mirror.hash_changed(layout.tensors if layout else ()).items():
            copy = self._copies.get(name_path(path))
            if copy is None or copy.checksum != checksum:
                tensor = mirror.tensors[path].detach()
                is_on_device = tensor.device.type == device.type
                copy = Copy(tensor.to("cpu", copy=True), checksum, is_on_device)
            copies[name_path(path)] = copy
        self._copies = copies
        return copies

    # The end

    def finish(self, finish: Finish) -> None:
        """Begin to send the final weights. The script need not wait for that, but `close` does."""
        self._is_closing.set()
        self.refresh()
        keepers = [each for each in self.workers if each.hello and each.hello.wants_weights]
        snapshot = None
        required = []
        if keepers:
            with self.report.overhead(), self.supervised():
                self._passes.mirror.poll()
                snapshot = self.take_snapshot(finish.steps, None)
                required = self._name_parameters()
        for worker in self.workers:
            if worker in keepers:
                worker.end(replace(finish, required=required), snapshot)
            else:
                worker.end(finish)
        self._leaving += self.workers
        self.workers = []
        say(self.report.describe(finish.steps))

    def _name_parameters(self) -> list[str]:
        own = set(map(id, self._passes.model.parameters()))
        tensors = self._passes.mirror.tensors
        return [name_path(path) for path, tensor in tensors.items() if id(tensor) in own]

    def close(self, *, waits: bool) -> None:
        """End all connections, if `waits` after their last messages. Any thread may call this."""
        self._is_closing.set()
        self._acceptor.join()
        began_s = time.monotonic()
        for worker in self._leaving if waits else ():
            while not worker.is_idle:
                if time.monotonic() > max(began_s, worker.channel.active_s) + _FAREWELL_S:
                    say(f"{worker.name} does not answer, so it does not get the result")
                    break
                time.sleep(_POLL_S)
        while not self._accepted.empty():
            self._joining.append(self._accepted.get())
        for worker in (*self._joining, *self.workers, *self._leaving):
            worker.close()
