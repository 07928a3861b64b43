"""The node's client of the trainer process, which it restarts after a crash."""

import asyncio
import os
from asyncio.subprocess import Process
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any, Protocol, Self, TypeAlias

from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import (
    ExitCode,
    LocalError,
    ModelError,
    PsycheError,
    ResourceError,
    Unavailable,
    local_error,
)
from psyche_p2p.common.events import DataAwaited
from psyche_p2p.common.files import has_changed
from psyche_p2p.common.log import Activity, activity, get_logger
from psyche_p2p.training.ipc.messages import (
    COMMAND_OF_RESPONSE,
    Cancelled,
    Computed,
    ComputeUpdate,
    Failed,
    Progressed,
    Ready,
    Setup,
    Starved,
    TrainerCommand,
    TrainerEvent,
    UpdateStored,
    Warned,
)
from psyche_p2p.training.ipc.pipe import MAX_LINE_BYTES, decode_message, encode_message

TRAINER = module_command("psyche_p2p.training")
"""The trainer's command line; its input and output file descriptors are appended."""
_GRACE_S = 1.5
"""Seconds that a trainer gets to notice that its pipe is closed, before it is killed."""
_MAX_DEATHS = 5
"""The number of crashes in close succession at which the peer gives up."""
_WAIT_S = 60.0
"""Seconds to wait for memory to become free, before another attempt to restart the trainer."""
_STEADY_S = 300.0
"""Seconds of uptime after which a crash counts as the first one again.

A process that dies in its first round was not steady, however long that round had lasted.
"""
_ACTIVITIES = {
    "ComputeUpdate": "training",
    "MakeTargets": "computing a student's targets",
    "Rebuild": "preparing an audit",
    "Reexecute": "auditing another peer",
    "Apply": "updating the weights",
    "Measure": "measuring this machine's speed",
    "Evaluate": "evaluating on held-out data",
    "Generate": "generating a text sample",
    "Answer": "generating replies for the report; Ctrl-C skips this",
    "Save": "saving a checkpoint",
    "Snapshot": "storing the weights",
    "Load": "loading the weights",
}
"""The activity that the terminal shows for each command."""
OnProgress: TypeAlias = Callable[[Progressed | Computed], None]
"""Receives what a `ComputeUpdate` reports before its response."""
_log = get_logger(__name__)


class TrainerFailed(PsycheError):
    """A command failed in the trainer, which supplies the message, hint and exit code."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.cause, failed.remedy)
        self.command = failed.command
        self.exit_code = ExitCode(failed.exit_code)

    def as_local_error(self) -> LocalError:
        """Convert to this peer's own error, for a trainer that fails to start."""
        return local_error(self.exit_code, self.cause, self.remedy)


class TrainerLink(Protocol):
    """One trainer process, from its start to its exit. `TrainerProcess` documents the methods."""

    @property
    def pid(self) -> int: ...

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *_: object) -> None: ...

    async def ready(self, on_starved: Callable[[Starved], None], /) -> Ready: ...

    async def send(self, command: TrainerCommand) -> None: ...

    async def receive(self) -> TrainerEvent: ...


class TrainerProcess:
    """One trainer process, as an async context manager. Calls raise Unavailable once it has died.

    One task reads events with `receive`; any task may `send`. Commands start in the order sent.
    `Setup` must be the first.
    """

    def __init__(self, command: Sequence[str] = TRAINER) -> None:
        self._was_ready = False
        self._command = tuple(command)
        self._process: Process | None = None
        self._events: asyncio.StreamReader | None = None
        self._commands: asyncio.StreamWriter | None = None
        self._read_transport: asyncio.BaseTransport | None = None

    @property
    def pid(self) -> int:
        return self._started().pid

    async def __aenter__(self) -> Self:
        # Pipes of their own, so that a library's `print` cannot corrupt a message.
        command_read, command_write = os.pipe()
        event_read, event_write = os.pipe()
        try:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                str(command_read),
                str(event_write),
                pass_fds=(command_read, event_write),
                stdin=asyncio.subprocess.DEVNULL,
                start_new_session=True,  # only the node handles the terminal's signals
            )
        finally:
            os.close(command_read)
            os.close(event_write)
        await self._connect(event_read, command_write)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the pipe, give a ready trainer a grace period to exit, then kill it."""
        if self._commands is not None:
            self._commands.close()
        process = self._started()
        try:
            await asyncio.wait_for(process.wait(), _GRACE_S if self._was_ready else 0)
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if self._read_transport is not None:
            self._read_transport.close()

    async def ready(self, on_starved: Callable[[Starved], None] = lambda _: None) -> Ready:
        """Wait until the model and data are loaded, or raise TrainerFailed."""
        while isinstance(event := await self.receive(), Warned | Starved):
            if isinstance(event, Starved):
                on_starved(event)
            else:
                _log.warning(event.text)
        if not isinstance(event, Ready):
            raise Unavailable(f"the trainer sent {type(event).__name__} before it was ready")
        self._was_ready = True
        return event

    async def send(self, command: TrainerCommand) -> None:
        """Send a command, or raise Unavailable if the trainer has died."""
        assert self._commands is not None, "used outside its context"
        try:
            self._commands.write(encode_message(command))
            await self._commands.drain()
        except (BrokenPipeError, ConnectionResetError) as error:
            raise self._gone() from error

    async def receive(self) -> TrainerEvent:
        """Read the next event; raise TrainerFailed for a failed command, Unavailable at EOF."""
        assert self._events is not None, "used outside its context"
        line = await self._events.readline()
        if not line.endswith(b"\n"):  # the pipe was closed, perhaps within a message
            await self._started().wait()
            raise self._gone()
        event: Any = decode_message(line)
        if isinstance(event, Failed):
            raise TrainerFailed(event)
        received: TrainerEvent = event
        return received

    async def _connect(self, event_read: int, command_write: int) -> None:
        loop = asyncio.get_running_loop()
        events = asyncio.StreamReader(limit=MAX_LINE_BYTES)
        self._events = events
        self._read_transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(events), os.fdopen(event_read, "rb")
        )
        transport, protocol = await loop.connect_write_pipe(
            asyncio.streams.FlowControlMixin, os.fdopen(command_write, "wb")
        )
        self._commands = asyncio.StreamWriter(transport, protocol, None, loop)

    def _started(self) -> Process:
        assert self._process is not None, "used outside its context"
        return self._process

    def _gone(self) -> Unavailable:
        code = self._started().returncode
        how = f"signal {-code}" if code is not None and code < 0 else f"exit code {code}"
        return Unavailable(f"the trainer process has exited ({how})", "it will be started again")


class TrainerLost(Unavailable):
    """The trainer process died; its replacement is ready, with the run's initial weights."""


class TrainerClient:
    """Supervisor of the trainer process, as an async context manager.

    Without a `setup`, the process does its imports and then waits for `set_up`.
    """

    def __init__(
        self,
        make_trainer: Callable[[], TrainerLink],
        setup: Setup | None = None,
        emit: Callable[[DataAwaited], None] = lambda _: None,
    ) -> None:
        self._setup = setup
        self._emit = emit
        self._is_starved = False
        self._has_setup = asyncio.Event()
        self._make_trainer = make_trainer
        self._process: TrainerLink | None = None
        self._starting: asyncio.Task[None] | None = None
        self._listening: asyncio.Task[None] | None = None
        self._pending: dict[str, deque[asyncio.Future[TrainerEvent]]] = defaultdict(deque)
        """Calls that await a response, by command type."""
        self._pending_error: BaseException | None = None
        """A crash that no caller has seen yet, or an error that prevents a restart."""
        self._training: Activity | None = None
        """The terminal's line for the last `ComputeUpdate`, to which `Progressed` events belong."""
        self._on_progress: OnProgress | None = None
        """Of the last `ComputeUpdate`. The next is sent only once that has left the device."""
        self._deaths = 0
        self._started_at = 0.0
        self._has_trained = False
        """True once the present process has completed a round."""
        self.ready: Ready | None = None
        """The trainer's report after loading the model and data."""
        self.restarts = 0
        """The crashes so far. A caller that sees it change knows that the weights are gone."""

    async def __aenter__(self) -> Self:
        """Start the trainer; it loads while the peer enters the network."""
        if self._setup is not None:
            self.set_up(self._setup)
        self._starting = asyncio.create_task(self._spawn(), name="trainer-start")
        return self

    def set_up(self, setup: Setup) -> None:
        """Send the trainer its setup."""
        _log.debug("starting the trainer", tier=setup.tier, device=setup.device)
        self._setup = setup
        self._has_setup.set()

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """End the trainer process for good."""
        tasks = [task for task in (self._starting, self._listening) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._end_process()

    async def _end_process(self) -> None:
        process = self._process
        self._process = None  # first, so that no command is sent to it meanwhile
        if process is not None:
            await process.__aexit__(None, None, None)

    async def started(self) -> Ready:
        """Wait until the model and data are loaded, or raise LocalError."""
        assert self._starting is not None, "used outside its context"
        try:
            with activity("loading the model and the data"):
                await self._starting
        except Unavailable as error:
            raise ResourceError(
                f"the trainer failed to start: {error.cause}", "see the log above, and free memory"
            ) from error
        ready = self.ready
        assert ready is not None, "started"
        _log.info(
            "trainer ready",
            device=ready.device,
            parameters=ready.parameters,
            micro_batch=ready.micro_batch,
            activation_checkpointing=ready.recomputes,
            seconds=round(ready.seconds, 1),
        )
        if ready.choice is not None:
            _log.info(f"this peer trains {ready.choice}")
        if ready.offloaded_layers:
            _log.info(
                "the base model does not fit the device; some layers are offloaded to disk, and "
                "read again in each forward and backward pass",
                layers=ready.offloaded_layers,
            )
        return ready

    @property
    def pid(self) -> int | None:
        """The trainer's process id, for memory monitoring."""
        return None if self._process is None else self._process.pid

    async def ask(
        self, command: TrainerCommand, on_progress: OnProgress | None = None
    ) -> TrainerEvent:
        """Send a command and wait for its response.

        Raises:
            TrainerFailed: The command failed.
            TrainerLost: The trainer died. Restore the weights before the next command.
        """
        if (pending := self._pending_error) is not None:
            # A crash is reported once, and a failed restart for ever.
            if isinstance(pending, TrainerLost):
                self._pending_error = None
            raise pending
        response: asyncio.Future[TrainerEvent] = asyncio.get_running_loop().create_future()
        name = type(command).__name__
        self._pending[name].append(response)
        if isinstance(command, ComputeUpdate):
            self._on_progress = on_progress
        await self.tell(command)
        with activity(_ACTIVITIES.get(name, "computing"), unit="samples") as running:
            if isinstance(command, ComputeUpdate):
                running.total = command.batch.size
                self._training = running
            return await response

    async def tell(self, command: TrainerCommand) -> None:
        """Send a command without waiting for a response."""
        if self._process is not None:  # else a restart is under way, which fails all calls
            with suppress(Unavailable):  # `_listen` will detect the crash
                await self._process.send(command)

    async def _listen(self) -> None:
        """Route responses to their callers, and restart the trainer whenever it dies."""
        while True:
            assert self._process is not None, "begun"
            try:
                event = await self._process.receive()
            except TrainerFailed as failed:
                self._require_same_base()
                self._require_valid_data(failed)
                self._resolve(failed.command, failed)
            except Unavailable as death:
                self._require_same_base()  # truncating a mapped file kills with SIGBUS
                await self._replace(str(death))
                self._fail_pending(TrainerLost(str(death)))
            else:
                self._require_same_base()
                self._on_event(event)

    def _require_valid_data(self, failed: TrainerFailed) -> None:
        """Stop for a bad file on the Hub. Unlike a peer's bad chunk, no attacker can cause one."""
        assert self._setup is not None, "set up"
        runs_tokenizer = failed.command in ("Generate", "Answer")  # whose failures have this code
        reads_hub = self._setup.data_hub is not None and not runs_tokenizer
        if reads_hub and failed.exit_code is ExitCode.DATA:
            raise failed.as_local_error() from failed

    def _require_same_base(self) -> None:
        """Raise ModelError if a file of the base model has changed since it was hashed.

        Every response passes here before anyone sees it. On other weights, an update would fail its
        audit, and an audit would accuse an honest peer.
        """
        assert self.ready is not None, "begun"
        for stamp in filter(has_changed, self.ready.base_stamps):
            raise ModelError(
                f"the base model's file {stamp.path!r} was changed or removed while in use",
                "restart this peer, so that it verifies the model again",
            )

    def _on_no_trainer(self, listening: asyncio.Task[None]) -> None:
        """Pass on the error that ended `_listen`, or all callers would wait for ever."""
        if not listening.cancelled() and (error := listening.exception()) is not None:
            self._fail_pending(error)

    def _on_event(self, event: TrainerEvent) -> None:
        if isinstance(event, Progressed | Computed):
            if isinstance(event, Progressed) and self._training is not None:
                self._training.done = event.done
                self._training.total = event.total
            if self._on_progress is not None:
                self._on_progress(event)
        elif isinstance(event, Cancelled):
            self._resolve(event.command, event)
        elif isinstance(event, Warned):
            _log.warning(event.text)
        elif isinstance(event, Starved):
            self._on_starved(event)
        else:
            if isinstance(event, UpdateStored):
                self._has_trained = True
            self._resolve(COMMAND_OF_RESPONSE[type(event)], event)

    def _on_starved(self, event: Starved) -> None:
        """Report the beginning and the end of a wait for data, and not each failed attempt."""
        is_starved = event.cause is not None
        if is_starved != self._is_starved:
            self._is_starved = is_starved
            self._emit(DataAwaited(event.cause or ""))

    def _resolve(self, command: str, response: TrainerEvent | BaseException) -> None:
        """Resolve the oldest pending call of this command type, unless it was cancelled."""
        waiting = self._pending[command].popleft()
        if waiting.done():
            return
        if isinstance(response, BaseException):
            waiting.set_exception(response)
        else:
            waiting.set_result(response)

    def _fail_pending(self, loss: BaseException) -> None:
        """Fail all pending calls with `loss`, or the next call if none is pending."""
        is_delivered = False
        for command, waiting in self._pending.items():
            while waiting:
                if not waiting[0].done():  # else its caller was cancelled
                    is_delivered = True
                self._resolve(command, loss)
        if not is_delivered or not isinstance(loss, TrainerLost):
            self._pending_error = loss

    async def _spawn(self) -> None:
        """Start a trainer process; a failed setup is raised as a LocalError."""
        async with AsyncExitStack() as undo:
            process = await undo.enter_async_context(self._make_trainer())
            await self._has_setup.wait()
            assert self._setup is not None, "set up"
            await process.send(self._setup)
            try:
                self.ready = await process.ready(self._on_starved)
            except TrainerFailed as error:
                raise error.as_local_error() from error
            # The run assigns this work from now on, whatever memory a later process finds free.
            self._setup = replace(self._setup, helper=self.ready.helper, chooses_helper=False)
            undo.pop_all()
        self._process = process
        self._started_at = asyncio.get_running_loop().time()
        if self._listening is None:
            self._listening = asyncio.create_task(self._listen(), name="trainer-answers")
            self._listening.add_done_callback(self._on_no_trainer)

    async def _replace(self, cause: str) -> None:
        """Restart the trainer, or raise ResourceError if it keeps dying."""
        await self._end_process()
        self._on_starved(Starved(None))
        self.restarts += 1
        while True:
            self._count_death(cause)
            _log.warning("restarting the trainer", cause=cause, deaths=self._deaths)
            try:
                while not await self._spawn_or_wait():
                    _log.info("retrying to start the trainer")
                return
            except Unavailable as error:  # it died again before it was ready
                cause = str(error)

    async def _spawn_or_wait(self) -> bool:
        """Start a trainer and return True; if memory is short, wait a while and return False.

        The memory sufficed for the earlier process, so it may become free again.
        """
        try:
            await self._spawn()
        except ResourceError as error:
            _log.warning(
                "the trainer cannot restart yet; retrying", cause=str(error), seconds=_WAIT_S
            )
            await asyncio.sleep(_WAIT_S)
            return False
        return True

    def _count_death(self, cause: str) -> None:
        """Count a crash, and raise ResourceError if there have been too many in a row."""
        now_s = asyncio.get_running_loop().time()
        is_in_first_round = bool(self._pending[ComputeUpdate.__name__]) and not self._has_trained
        was_steady = now_s - self._started_at > _STEADY_S and not is_in_first_round
        self._deaths = 1 if was_steady else self._deaths + 1
        self._has_trained = False
        self._started_at = now_s  # of the next process, which may die before it is ready
        if self._deaths >= _MAX_DEATHS:
            raise ResourceError(
                f"the trainer died {self._deaths} times: {cause}",
                "free memory, or see the log above",
            )
