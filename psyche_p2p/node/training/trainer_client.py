"""The peer's trainer: a process with the model, which is replaced if it dies."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import Process
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any

from typing_extensions import Self

from psyche_p2p.errors import (
    ExitCode,
    LocalError,
    PsycheError,
    ResourceError,
    Unavailable,
    local_error,
)
from psyche_p2p.log import get_logger
from psyche_p2p.train.ipc.messages import (
    ANSWERS,
    Apply,
    Command,
    Event,
    Failed,
    Progress,
    Ready,
    Setup,
    Warned,
)
from psyche_p2p.train.ipc.pipe import MAX_LINE_BYTES, decode_message, encode_message
from psyche_p2p.wire.records import ClosedRound

TRAINER = (sys.executable, "-m", "psyche_p2p.train")
"""The trainer's command; two file descriptors are added, where it reads and where it writes."""
_GRACE_S = 1.5  # what a trainer may take to notice that its pipe is closed
_MAX_DEATHS = 5
_WAIT_S = 60.0
_STEADY_S = 300.0  # a trainer that lived so long was not killed by its own doing
_SLOW_START_S = 20.0
_SLOW_START = "the model is being checked and loaded, which takes minutes if it is large"
_log = get_logger(__name__)


class TrainerFailed(PsycheError):
    """The trainer could not carry out a command; cause, cure and exit code are the trainer's."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(failed.cause, failed.cure)
        self.command = failed.command
        self.exit_code = ExitCode(failed.exit_code)

    def as_local_error(self) -> LocalError:
        """The same as this peer's own error, for a trainer that cannot even begin."""
        return local_error(self.exit_code, self.cause, self.cure)


class TrainerProcess:
    """A running trainer; an async context manager. After its death every call is Unavailable.

    One task reads events with `receive`; any task may `send`. Commands are begun in the order sent.
    The setup has to be the first, and may be given to the constructor.
    """

    def __init__(self, setup: Setup | None, command: Sequence[str] = TRAINER) -> None:
        self._setup = setup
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
        command_read, command_write = os.pipe()
        event_read, event_write = os.pipe()
        try:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                str(command_read),
                str(event_write),
                pass_fds=(command_read, event_write),
                stdin=asyncio.subprocess.DEVNULL,
                start_new_session=True,  # a signal to the terminal's group is for us to act on
            )
        finally:
            os.close(command_read)
            os.close(event_write)
        await self._connect(event_read, command_write)
        if self._setup is not None:
            await self.send(self._setup)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the pipe, give a trainer that was ready a moment to end by itself, then end it."""
        if self._commands is not None:
            self._commands.close()
        process = self._started()
        try:
            await asyncio.wait_for(process.wait(), _GRACE_S if self._was_ready else 0)
        except asyncio.TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if self._read_transport is not None:
            self._read_transport.close()

    async def ready(self) -> Ready:
        """Wait until the model and the data are loaded; TrainerFailed if they cannot be."""
        event = await self.receive()
        if not isinstance(event, Ready):
            raise Unavailable(f"the trainer said {type(event).__name__} before it was ready")
        self._was_ready = True
        return event

    async def send(self, command: Command) -> None:
        """Hand over a command; Unavailable if the trainer is gone."""
        assert self._commands is not None, "used outside its context"
        try:
            self._commands.write(encode_message(command))
            await self._commands.drain()
        except (BrokenPipeError, ConnectionResetError) as error:
            raise self._gone() from error

    async def receive(self) -> Event:
        """The next event; TrainerFailed for a failed command, Unavailable after its death."""
        assert self._events is not None, "used outside its context"
        line = await self._events.readline()
        if not line.endswith(b"\n"):
            await self._started().wait()
            raise self._gone()
        event: Any = decode_message(line)
        if isinstance(event, Failed):
            raise TrainerFailed(event)
        received: Event = event
        return received

    async def _connect(self, event_read: int, command_write: int) -> None:
        loop = asyncio.get_running_loop()
        events = self._events = asyncio.StreamReader(limit=MAX_LINE_BYTES)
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
        return Unavailable(f"the trainer process is gone ({how})", "it will be started again")


class TrainerLost(Unavailable):
    """The trainer process died; a new one is ready, with the run's initial parameters."""


class TrainerClient:
    """Runs a trainer while entered, and another one whenever it dies.

    Without a setup it waits for `set_up`, and meanwhile loads what every run needs.
    """

    def __init__(self, setup: Setup | None = None, command: Sequence[str] = TRAINER) -> None:
        self._setup = setup
        self._has_setup = asyncio.Event()
        self._command = command
        self._process: TrainerProcess | None = None
        self._starting: asyncio.Task[None] | None = None
        self._listening: asyncio.Task[None] | None = None
        self._asked: dict[str, deque[asyncio.Future[Event]]] = defaultdict(deque)
        """By kind of command, those that wait for an answer."""
        self._loss: BaseException | None = None
        """A death that nobody has been told of, or after which there is no other trainer."""
        self._deaths = 0
        self._born_at = 0.0
        self.ready: Ready | None = None
        """What the trainer said when its model and data were there."""
        self.restarts = 0

    async def __aenter__(self) -> Self:
        """Start the trainer; it loads while the peer enters the network."""
        if self._setup is not None:
            self.set_up(self._setup)
        self._starting = asyncio.create_task(self._begin(), name="trainer-start")
        return self

    def set_up(self, setup: Setup) -> None:
        """Say what to train."""
        _log.info("starting the trainer", tier=setup.tier, device=setup.device)
        self._setup = setup
        self._has_setup.set()

    async def __aexit__(self, *_: object) -> None:
        tasks = [one for one in (self._starting, self._listening) if one is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        process, self._process = self._process, None
        if process is not None:
            await process.__aexit__(None, None, None)

    async def started(self) -> Ready:
        """Wait until the model and the data are loaded; a LocalError if they cannot be."""
        assert self._starting is not None, "used outside its context"
        told = asyncio.get_running_loop().call_later(_SLOW_START_S, _log.info, _SLOW_START)
        try:
            await self._starting
        except Unavailable as error:
            raise ResourceError(
                f"the trainer does not start: {error.cause}", "see the log above, and free memory"
            ) from error
        finally:
            told.cancel()
        ready = self.ready
        assert ready is not None, "started"
        _log.info(
            "trainer ready",
            device=ready.device,
            parameters=ready.parameters,
            seconds=round(ready.seconds, 1),
        )
        return ready

    @property
    def pid(self) -> int | None:
        """The trainer's process id, for whoever watches its memory."""
        return None if self._process is None else self._process.pid

    async def ask(self, command: Command) -> Event:
        """Have a command carried out.

        TrainerFailed if it could not be; TrainerLost if the trainer died over it, in which case the
        parameters have to be brought back before anything else is asked.
        """
        if (loss := self._loss) is not None:
            if isinstance(loss, TrainerLost):
                self._loss = None
            raise loss
        answer: asyncio.Future[Event] = asyncio.get_running_loop().create_future()
        self._asked[type(command).__name__].append(answer)
        if self._process is not None:  # else another one is being started, and then we are told
            with suppress(Unavailable):  # whoever listens will find that it died
                await self._process.send(command)
        return await answer

    async def _listen(self) -> None:
        """Give everybody their answers, and start another trainer whenever one dies."""
        while True:
            assert self._process is not None, "begun"
            try:
                self._hear(await self._process.receive())
            except TrainerFailed as failed:
                self._settle(failed.command, failed)
            except Unavailable as death:
                await self._replace(str(death))
                self._tell_all(TrainerLost(str(death)))

    def _on_no_trainer(self, listening: asyncio.Task[None]) -> None:
        if not listening.cancelled() and (error := listening.exception()) is not None:
            self._tell_all(error)

    def _hear(self, event: Event) -> None:
        if isinstance(event, Progress):
            _log.debug("training", round=event.round, done=event.done, total=event.total)
        elif isinstance(event, Warned):
            _log.warning(event.text)
        else:
            self._settle(ANSWERS[type(event)], event)

    def _settle(self, command: str, answer: Event | BaseException) -> None:
        """Answer the first who asked for this; whoever no longer waits is answered in vain."""
        waiting = self._asked[command].popleft()
        if waiting.done():
            return
        if isinstance(answer, BaseException):
            waiting.set_exception(answer)
        else:
            waiting.set_result(answer)

    def _tell_all(self, loss: BaseException) -> None:
        """The parameters are gone: whoever waits is told so, or whoever asks next."""
        is_told = False
        for command, waiting in self._asked.items():
            while waiting:
                is_told |= not waiting[0].done()
                self._settle(command, loss)
        if not is_told or not isinstance(loss, TrainerLost):
            self._loss = loss

    async def _begin(self) -> None:
        """Start a trainer; what it cannot do without, in the words of its own error."""
        async with AsyncExitStack() as undo:
            process = await undo.enter_async_context(TrainerProcess(None, self._command))
            await self._has_setup.wait()
            assert self._setup is not None, "set up"
            await process.send(self._setup)
            try:
                self.ready = await process.ready()
            except TrainerFailed as error:
                raise error.as_local_error() from error
            undo.pop_all()
        self._process = process
        self._born_at = asyncio.get_running_loop().time()
        if self._listening is None:
            self._listening = asyncio.create_task(self._listen(), name="trainer-answers")
            self._listening.add_done_callback(self._on_no_trainer)

    async def _replace(self, cause: str) -> None:
        """Start another trainer; ResourceError when it keeps dying."""
        process, self._process = self._process, None
        if process is not None:
            await process.__aexit__(None, None, None)
        self.restarts += 1
        while True:
            self._count_death(cause)
            _log.warning("the trainer is started again", cause=cause, deaths=self._deaths)
            try:
                while not await self._begin_or_wait():
                    _log.info("the trainer is tried again")
                return
            except Unavailable as error:  # it died again before it was ready
                cause = str(error)

    async def _begin_or_wait(self) -> bool:
        """False without room: there was some once, and will be when somebody's game ends, say."""
        try:
            await self._begin()
        except ResourceError as error:
            _log.warning("the trainer has to wait", cause=str(error), seconds=_WAIT_S)
            await asyncio.sleep(_WAIT_S)
            return False
        return True

    def _count_death(self, cause: str) -> None:
        now_s = asyncio.get_running_loop().time()
        self._deaths = 1 if now_s - self._born_at > _STEADY_S else self._deaths + 1
        self._born_at = now_s  # of the next, which may die before it is ready
        if self._deaths >= _MAX_DEATHS:
            raise ResourceError(
                f"the trainer died {self._deaths} times: {cause}",
                "free memory, use a larger --tier, or see the log above",
            )


def make_apply(closed: ClosedRound) -> Apply:
    """The command for a settled round, whose updates are in the store."""
    return Apply(
        closed.round,
        tuple(one.blob_hash.hex() for one in closed.accepted),
        closed.learning_rate_bits,
        closed.stretch,
        closed.fault_bound,
        closed.unproven,
        tuple((pair.delegate, pair.principal) for pair in closed.delegations),
    )
