"""A virtual machine: the `Host` of one real peer, and the faults that can befall it."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack, set_attack
from lab.virtual.links import Link, Port
from lab.virtual.loop import Timeline, VirtualLoop
from lab.virtual.network import ADDRESS, Internet, VirtualNetwork
from lab.virtual.processor import Processor
from lab.virtual.trainer import Device, VirtualTrainer
from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId
from psyche_p2p.crypto.identity import Identity, save_key
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.node.driver import Driver
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.peer import Peer
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.optim.replica import Replica


@dataclass
class MachineClock:
    """A machine's `Clock`, which can depart from the true time."""

    timeline: Timeline
    ahead_s: float = 0.0
    """The error of the wall clock."""
    paused_s: float = 0.0
    """The time that the uptime has missed."""

    @property
    def now_s(self) -> float:
        """The true time."""
        return self.timeline.now_s

    def time_ms(self) -> int:
        return self.timeline.time_ms() + round(1000 * self.ahead_s)

    def monotonic_s(self) -> float:
        return self.now_s - self.paused_s


class Machine:
    """A `Host` that runs one process at a time. Its home directory is a real one.

    `report` receives the peer's events, and every exception that asyncio could only log.
    """

    def __init__(
        self,
        options: PeerOptions,
        timeline: Timeline,
        internet: Internet,
        entropy: Random,
        report: Callable[[Machine, events.Event | BaseException], None],
    ) -> None:
        self.options = options
        self.clock = MachineClock(timeline)
        self.entropy = entropy
        self.identity = Identity.generate(entropy)
        self.link = Link()
        self.device = Device()
        self.processor = Processor()
        self.is_honest = True
        """If False, the world's invariants neither protect nor believe this machine."""
        self.driver_type: type[Driver] = Driver
        self.stretch: Callable[[str, float], float] | None = None
        """See `VirtualLoop.stretch`."""
        self.log: list[str] = []
        self.listeners: list[Callable[[events.Event], None]] = []
        """Each receives every event on the peer's loop, as the listeners of a session do."""
        self.operator: Callable[[str], str | None] | None = None
        """Answers a prompt, or leaves it open with None. Without one there is no terminal."""
        self.process: asyncio.Task[Any] | None = None
        """The main task of the current process; None while the machine is off."""
        self._internet = internet
        self._report = report
        self._events = defaultdict[type, list[Any]](list)
        self._port: Port | None = None
        self._interrupted = asyncio.Event()
        self._trainer: VirtualTrainer | None = None
        self._is_disk_full = False
        self._uptime_paused_at_s: float | None = None

    def __repr__(self) -> str:
        return self.options.home.name

    @property
    def id(self) -> PeerId:
        return self.identity.peer_id

    @property
    def address(self) -> Multiaddr:
        return ADDRESS.with_peer(self.id)

    @property
    def port(self) -> Port:
        assert self._port is not None, f"{self} was never started"
        return self._port

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.port.loop.suspended_at_s is None

    @property
    def is_interrupted(self) -> bool:
        """True if Ctrl-C was pressed since the last start."""
        return self._interrupted.is_set()

    @property
    def replica(self) -> Replica:
        """The trainer's replicated state, which changes as soon as a command begins."""
        replica = None if self._trainer is None else self._trainer.replica
        assert replica is not None, f"{self} holds no model"
        return replica

    @property
    def training_left_s(self) -> float:
        """The time until the trainer completes its current round's update, or its early steps."""
        until_s = 0.0 if self._trainer is None else self._trainer.trains_until_s
        return max(0.0, until_s - self.port.loop.time())

    @property
    def is_replaying(self) -> bool:
        """True while the trainer replays another's work for an audit."""
        return self._trainer is not None and self._trainer.replays_until_s > self.port.loop.time()

    def open_home(self) -> Home:
        """Return the home directory, with this machine's key in it."""
        home = Home(self.options.home)
        if not home.key_path.exists():
            self.options.home.mkdir(exist_ok=True)
            save_key(self.identity, home.key_path)
        return home

    def seen[EventT: events.Event](self, kind: type[EventT], /, **values: object) -> list[EventT]:
        """List the peer's events of one type, in all of its lives, that have these field values."""
        wanted = values.items()
        return [e for e in self._events[kind] if all(getattr(e, k) == v for k, v in wanted)]

    def forget_history(self) -> None:
        self._events.clear()
        self.log.clear()

    def has_logged(self, text: str) -> bool:
        return any(text in line for line in self.log)

    # The operator

    def start(self, **changes: Any) -> None:
        """Start the peer, with these changes to its options from now on."""
        self.options, self._interrupted = replace(self.options, **changes), asyncio.Event()
        self.open_home()
        self.launch(self._run_peer())

    def launch(self, main: Coroutine[Any, Any, object]) -> None:
        """Start a process."""
        assert self.process is None, f"{self} is running already"
        loop = VirtualLoop(self.clock.timeline)
        loop.may_write = not self._is_disk_full
        loop.stretch = self.stretch
        loop.processor = self.processor
        loop.set_exception_handler(self._on_unhandled)
        self._port = Port(self.link, loop, self.clock.timeline, self.entropy)
        self.process = loop.create_task(main)

    def interrupt(self) -> None:
        """Press Ctrl-C."""
        self._interrupted.set()

    # Faults, besides those of `link` and `device`

    def kill(self) -> None:
        """End the process at once: it sends, writes and reports nothing more."""
        self.process, self.port.is_open = None, False
        self.port.loop.close()

    def kill_trainer(self) -> None:
        assert self._trainer is not None, f"{self} has no trainer"
        self._trainer.kill()

    def close_lid(self, *, pauses_uptime: bool = False) -> None:
        """Sleep. Under WSL2 and in other virtual machines the uptime stands still meanwhile."""
        self._uptime_paused_at_s = self.clock.now_s if pauses_uptime else None
        self.port.loop.suspend()

    def open_lid(self) -> None:
        if self._uptime_paused_at_s is not None:
            self.clock.paused_s += self.clock.now_s - self._uptime_paused_at_s
        self.port.loop.resume()

    def step_clock(self, seconds: float) -> None:
        """Set the wall clock forward, or back if `seconds` is negative."""
        self.clock.ahead_s += seconds

    def fill_disk(self) -> None:
        self._is_disk_full, self.port.loop.may_write = True, False

    def free_disk(self) -> None:
        self._is_disk_full, self.port.loop.may_write = False, True

    def turn_byzantine(self) -> None:
        """Run the lab's Byzantine peer from the next start on. It is honest until `attack`."""
        self.driver_type = ByzantineDriver

    def attack(self, attack: Attack) -> None:
        assert issubclass(self.driver_type, ByzantineDriver), f"{self} cannot attack"
        self.is_honest = False
        self.options.home.mkdir(exist_ok=True)
        set_attack(self.options.home, attack)

    # The host

    async def enter_network(
        self, stack: AsyncExitStack, options: PeerOptions, identity: Identity, _emit: object
    ) -> VirtualNetwork:
        return await self.visit_network(stack, options.bootstrap, identity)

    async def visit_network(
        self, _stack: AsyncExitStack, _bootstrap: Sequence[Multiaddr], identity: Identity
    ) -> VirtualNetwork:
        return VirtualNetwork(self._internet, identity.peer_id, self.port, self.entropy)

    async def find_on_lan(self) -> list[str]:
        """Stand in for mDNS, on a LAN where nothing is advertised."""
        return []

    def make_trainer(self, _command: Sequence[str] = ()) -> VirtualTrainer:
        self._trainer = VirtualTrainer(self.device, self.options.home)
        return self._trainer

    async def _run_peer(self) -> TrainedModel | None:
        def emit(event: events.Event) -> None:
            if self.process is not None:
                event_log.write(event)
                self._events[type(event)].append(event)
                for listener in self.listeners:
                    listener(event)
                self._report(self, event)

        with EventLog.open(self.options.event_log, self.clock) as event_log:
            prompt = None if self.operator is None else self._prompt
            peer = Peer(self.options, self, emit, prompt)
            peer.driver_type = self.driver_type
            return await peer.run(self._interrupted)

    async def _prompt(self, question: str) -> str:
        assert self.operator is not None, "the machine has a terminal"
        self.log.append(f"{self.clock.now_s:8.3f} PROMPT {question}")
        while (answer := self.operator(question)) is None:  # noqa: ASYNC110
            await asyncio.sleep(1)
        return answer

    def _on_unhandled(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self._report(self, context.get("exception") or RuntimeError(context["message"]))
