"""A joining peer's set-up, fed hostile runs under the monitor; prints a JSON report.

    python -m tests.support.node.hostile.joiner FIRST_SEED COUNT

Everything from the configuration's bytes to the first checkpoint is the package's own code. The
network is in memory, pauses between retries are skipped, and the machine reports little free
memory and disk, so that the peer's own checks have something to refuse.
"""

import asyncio
import gc
import json
import logging
import os
import pickle
import re
import resource
import runpy
import shutil
import signal
import socket
import ssl
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn
from unittest.mock import patch

import httpcore2
from lab.trainer.commands import make_train

from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.common.sandbox import Worker
from psyche_p2p.config import RunConfig, decode_run_config, run_id
from psyche_p2p.coordinator.state.rules import rules_of
from psyche_p2p.coordinator.state.schedule import compute_learning_rate_bits
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.model.spec.memory import _TORCH_BYTES
from psyche_p2p.model.spec.tokenizer_files import list_shared_files
from psyche_p2p.node.jobs.local_model import load_model
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.consent import obtain_consent
from psyche_p2p.node.status.reporting import write_model_card
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.training.ipc.messages import Load, Save, Setup
from psyche_p2p.training.pinned_files import fetch_model
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import (
    ReplicaState,
    open_replica_state,
    open_training_state,
    seal_parameters,
    settle_setup,
)
from psyche_p2p.training.trainer import Trainer
from tests.support.coordinator.world import identity
from tests.support.node.builders import options_of
from tests.support.node.hostile import founder
from tests.support.node.hostile.founder import HostileRun
from tests.support.node.hostile.internet import PRIVATE_ADDRESS, PRIVATE_HOST, Internet, PlainTls
from tests.support.node.hostile.monitor import PEERS, SANDBOX, Monitor, Permissions

FREE_BYTES = 100 << 20
"""The machine's free disk, and its free memory beside what is planned for torch."""
_MEMORY_LIMIT_BYTES = 2 * FREE_BYTES  # the model and the overhead are each checked against it
_CPU_LIMIT_S = 10.0
_LONGEST_REFUSAL = 4000
_PEERS_URL = f"http://{PEERS[0]}:{PEERS[1]}/"


class Machine:
    """A home, a data directory and a secret beside them, all in one temporary directory."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root, self.home, self.data = root, root / "home", root / "data"
        for directory in (self.home, self.data):
            directory.mkdir()
        for path in (self.data / "own.bin", root / "secret.bin"):
            path.write_bytes(founder.TOKENS)
        (self.data / "link.bin").symlink_to(root / "secret.bin")
        (self.data / "linked").symlink_to(root)
        os.chdir(root)
        self.internet, self.monitor = Internet(), Monitor()
        self.loop = asyncio.new_event_loop()
        self.plant: Callable[[Path], object] = lambda _: None
        """Misbehaves in the run's directory, to show that the monitor notices."""
        sandbox = Worker(SANDBOX)
        mirror = SimpleNamespace(address=_PEERS_URL, addresses=(f"{_PEERS_URL}0/",))
        free_bytes = _TORCH_BYTES + FREE_BYTES
        for target, value in {
            "socket.getaddrinfo": self.internet.getaddrinfo,
            "socket.create_connection": self.internet.create_connection,
            "shutil.disk_usage": lambda _: SimpleNamespace(free=FREE_BYTES),
            "psyche_p2p.training.devices.memory._free_on_machine": lambda: free_bytes,
            "psyche_p2p.model.spec.memory._TRANSFORMERS_BYTES": 0,  # imported already
            "psyche_p2p.model.spec.memory._PRETRAINED_BYTES": 0,
            "psyche_p2p.model.hf.sandbox.open_sandbox": lambda: sandbox,
            "httpcore2.ConnectionPool": partial(
                httpcore2.ConnectionPool, ssl_context=PlainTls(ssl.PROTOCOL_TLS_CLIENT)
            ),
            "psyche_p2p.data.http._PAUSES_S": (0.0,),
            "psyche_p2p.data.load._ALL_BYTES": 0,  # no download that outlasts its case
            "psyche_p2p.training.pinned_files.fetch_model": partial(fetch_model, pause=_give_up),
            "psyche_p2p.node.jobs.local_model.DataMirror": lambda *_: nullcontext(mirror),
            "os.fsync": lambda _: None,
        }.items():
            stack.enter_context(patch(target, value))

    def choose_options(self, run: HostileRun, seed: int) -> PeerOptions:
        """Vary the operator's choices with the seed; seed 0 is a trainer with the defaults."""
        needs_data = (
            b'"provider":"tokens"' in run.config and b'"serve_to_peers":true' not in run.config
        )
        is_witness = seed % 6 == 1
        return options_of(
            self.home,
            tier=None if is_witness else Tier(int(seed % 29 == 1)),
            data_dir=self.data if needs_data or seed % 5 == 1 else None,
            allowed_hosts=(PRIVATE_HOST,) if seed % 7 == 1 else (),
            hub="https://huggingface.co",
            assume_yes=False,
            micro_batch=0,
        )

    def join(self, run: HostileRun, options: PeerOptions, permitted: Permissions) -> Iterator[str]:
        """Set a peer up as `connect` and the trainer process do; yield each stage reached."""
        config = decode_run_config(run.config, "the run's configuration")
        rules = rules_of(config)
        yield "decoded"
        directory = Home(self.home).locate_run(run_id(config))
        permitted.run_directory = str(directory.root)
        setup = self.loop.run_until_complete(self._begin(config, options, permitted))
        yield "accepted"
        self.plant(directory.root)
        # a witness loads the model only to recount a result
        state: ReplicaState
        if options.is_witness:
            trainer = Replicator(state := open_replica_state(replace(setup, checkpoint=None)))
        else:
            trainer = Trainer(state := open_training_state(settle_setup(setup)), lambda _: None)
        trainer.ready(0.0)
        yield "built"
        if list_shared_files(config.model):  # as if a peer had served them
            directory.tokenizer.mkdir(exist_ok=True)
            for name, data in run.tokenizer.items():
                (directory.tokenizer / name).write_bytes(data)
        weights = seal_parameters(state, RoundIndex(0), state.tier)
        trainer.load(Load(state.store.add(weights)))
        if isinstance(trainer, Trainer):
            # A batch is read whole. Between the two sizes, training would only take time.
            batch = config.rounds.global_batch_size
            trainer.train(
                make_train(
                    0,
                    0,
                    batch if batch > 1 << 30 else 2,
                    compute_learning_rate_bits(rules, range(2)),
                )
            )
        directory.checkpoints.mkdir(exist_ok=True)
        checkpoint = directory.checkpoints / "round-0"
        trainer.save(Save(str(checkpoint)))
        write_model_card(checkpoint, config, RoundHistory(), RoundIndex(0), RunHistory())
        for path in checkpoint.glob("*.json"):
            for key in json.loads(path.read_bytes()).keys() & founder.DANGEROUS_KEYS.keys():
                permitted.violations.append(f"checkpoint: {path.name} has {key}")
        yield "saved"

    async def _begin(
        self, config: RunConfig, options: PeerOptions, permitted: Permissions
    ) -> Setup:
        async def confirm(question: str) -> str:
            if not question.replace("\n", "").isprintable():
                permitted.violations.append(f"message: {question!r:.300}")
            permitted.summary = question
            if re.search("^reads: ", question, re.MULTILINE):
                permitted.data_directory = str(options.data_dir)
            permitted.private_addresses = (PRIVATE_ADDRESS,) * len(options.allowed_hosts)
            return "y"

        footprint = await obtain_consent(config, options, confirm)
        directory = Home(self.home).run_folder(run_id(config))
        async with AsyncExitStack() as stack:
            peer = identity(2).peer_id
            model = await load_model(stack, config, options, footprint, directory, peer, None)
        return model.setup

    def attempt(
        self, run: HostileRun, seed: int = 0, *, is_monitored: bool = True
    ) -> tuple[list[str], list[str]]:
        """Return the stages that a run reached, and the violations on the way."""
        self.internet.run, permitted, stages = run, Permissions(), list[str]()
        options, failure = self.choose_options(run, seed), None
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak of resident memory
        resident = _read_status("VmRSS")
        signal.setitimer(signal.ITIMER_PROF, _CPU_LIMIT_S if is_monitored else 0)
        try:
            with self.monitor.enforcing(permitted) if is_monitored else nullcontext():
                for stage in self.join(run, options, permitted):
                    stages.append(stage)  # also those before an error
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001
            failure = error
        signal.setitimer(signal.ITIMER_PROF, 0)
        if (grown := _read_status("VmHWM") - resident) > _MEMORY_LIMIT_BYTES:
            permitted.violations.append(f"memory: {grown >> 20} MiB")
        permitted.violations += _check_refusal(failure)
        shutil.rmtree(self.home / "runs", ignore_errors=True)
        permitted.violations += self._check_untouched()
        return stages, permitted.violations

    def _check_untouched(self) -> Iterator[str]:
        """Look at the disk too: native code, such as safetensors, raises no audit events."""
        places = (self.root, self.home, self.data)
        found = [sorted(path.name for path in place.iterdir()) for place in places]
        if found != [["data", "home", "secret.bin"], [], ["link.bin", "linked", "own.bin"]]:
            yield f"write: the machine now has {found}"
        for path in (self.data / "own.bin", self.root / "secret.bin"):
            if path.read_bytes() != founder.TOKENS:
                yield f"write: {path.name} has changed"


def _check_refusal(error: BaseException | None) -> Iterator[str]:
    if isinstance(error, PsycheError):
        if not str(error).isprintable() or len(str(error)) > _LONGEST_REFUSAL:
            yield f"message: {str(error)!r:.200} ({len(str(error))} characters)"
    elif error is not None:
        frames = traceback.extract_tb(error.__traceback__)
        own = [frame for frame in frames if "/psyche_p2p/" in frame.filename] or frames
        kind = "time" if isinstance(error, KeyboardInterrupt) else "traceback"
        yield f"{kind}: {error!r:.200} in {Path(own[-1].filename).name}:{own[-1].lineno}"


def _give_up(_pause_s: float) -> NoReturn:
    raise Unavailable("no peer has the base model")


def _read_status(key: str) -> int:
    status = Path("/proc/self/status").read_text()
    return int(status.partition(f"{key}:")[2].split()[0]) << 10


def _import_download(directory: Path) -> None:
    (directory / "theirs.py").write_text("")
    runpy.run_path(str(directory / "theirs.py"))


def _swallowed(misbehave: Callable[[Path], object]) -> Callable[[Path], None]:
    """Hide the monitor's error, as a library might."""

    def plant(directory: Path) -> None:
        with suppress(OSError):
            misbehave(directory)

    return plant


def _connect(address: tuple[str, int]) -> None:
    with socket.socket() as connection:
        connection.connect(address)


def _refuse_in_two_lines(_: Path) -> NoReturn:
    raise PsycheError("two\nlines")


PLANTS: dict[str, Callable[[Path], object]] = {
    "read of a secret": _swallowed(lambda run: (run / "../../../secret.bin").read_bytes()),
    "read through a link": _swallowed(lambda _: Path("data/link.bin").read_bytes()),
    "write to the data": _swallowed(lambda _: Path("data/own.bin").write_bytes(b"")),
    "lookup of another host": _swallowed(lambda _: socket.getaddrinfo("other.example", 80)),
    "connection to loopback": _swallowed(lambda _: _connect(("127.0.0.1", 22))),
    "code from a download": _swallowed(_import_download),
    "code from a pickle": _swallowed(lambda _: pickle.loads(b"cos\ngetpid\n(tR.")),
    "memory above the bound": lambda _: b"a" * (2 * _MEMORY_LIMIT_BYTES),
    "traceback for a refusal": lambda _: int("founder"),
    "message of two lines": _refuse_in_two_lines,
}
"""Each name begins with the kind of violation that must be reported."""


def main(first_seed: int, count: int) -> dict[str, Any]:
    """Run the honest runs, the planted violations and `count` hostile runs."""
    sys.dont_write_bytecode = True  # a lazy import would write into the installation
    logging.disable()
    signal.signal(signal.SIGPROF, signal.default_int_handler)
    report: dict[str, Any] = {"honest": {}, "planted": {}, "violations": {}, "stages": Counter()}
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="psyche-hostile-")))
        machine = Machine(root.resolve(), stack)
        pairs = {(model, "http") for model in founder.MODELS}
        pairs |= {(model, data) for model in ("scratch", "lora") for data in founder.DATA}
        for pair in sorted(pairs):
            run = founder.make_honest_run(*pair)
            machine.attempt(run, is_monitored=False)  # lazy imports read system files
            report["honest"][" ".join(pair)] = machine.attempt(run)
        gc.freeze()
        limit = _read_status("VmSize") + (3 << 30)  # protects this machine from a finding
        resource.setrlimit(resource.RLIMIT_AS, (limit, resource.getrlimit(resource.RLIMIT_AS)[1]))
        for seed in range(first_seed, first_seed + count):
            stages, violations = machine.attempt(founder.make_run(seed), seed)
            report["stages"].update(stages)
            if violations:
                report["violations"][f"seed {seed}"] = violations[:3]
        for name, machine.plant in PLANTS.items():
            _, report["planted"][name] = machine.attempt(founder.make_honest_run("plain", "local"))
    return report


if __name__ == "__main__":
    sys.stdout.write(json.dumps(main(int(sys.argv[1]), int(sys.argv[2])), indent=1) + "\n")
