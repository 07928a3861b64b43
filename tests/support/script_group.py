"""Scripts that exchange weights in this process, as threads of which one runs at a time.

Only their nodes are stand-ins. These apply a round before they deal the next, which changes no
arithmetic: a machine follows a round only at the end of the next one.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

from lab.trainer.audited_run import make_setup
from lab.trainer.commands import make_apply, make_train

from psyche_p2p.common import events
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.whole_steps import BITS, SYNC_BITS
from psyche_p2p.node.options import CHECKPOINT_FOLDER, RUN_FILE
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.script import peer
from psyche_p2p.script.child_node import Exited, SharedReplica, Turn
from psyche_p2p.script.environment import parse_home
from psyche_p2p.script.recipe import PART_TOKENS, Recipe, count_steps
from psyche_p2p.training.ipc.messages import Apply, Measure, StepDeal, Train, Trained
from psyche_p2p.training.state import open_replica_state
from psyche_p2p.wire import AttestedBlob
from tests.support.coordinator.world import identity

Script = Callable[[dict[str, Any]], Any]
"""It is given the arguments for `attach` or `Optimizer` that make it this machine."""


class _Node:
    has_message = False

    def __init__(self, group: Group, home: Path, run: Path) -> None:
        self.id = identity(len(group.nodes) + 1).peer_id
        self.config = load_run_config(run / RUN_FILE)
        setup = make_setup(group.folder, self.config, 0, checkpoint=run / CHECKPOINT_FOLDER)
        self.replica = SharedReplica(open_replica_state(replace(setup, peer=self.id)))
        self.commands: list[Train | Measure] = [Measure()]
        self.is_idle = False
        self.has_left = False
        self._group = group
        self._home = home

    def emit(self, event: events.Event) -> None:
        with (self._home / EVENTS).open("ab") as file:
            file.write(events.encode_event(0, event))

    def wait_for_config(self) -> RunConfig:
        return self.config

    def wait_for_run(self, recipe: Recipe) -> SharedReplica:
        recipe.require_same(self.config)
        recipe.require_same_data(self.config)
        return self.replica

    def receive(self, _timeout_s: float) -> Turn | Exited | None:
        self.replica.pipeline.drain()
        if self.commands:
            return Turn(self.commands.pop(0), self.replica, cast("Any", self))
        if self._group.is_finished:
            return Exited()
        if self.is_idle:  # the script has had its chance to follow the run
            self._group.wait_for_round(self)
        else:
            self.is_idle = True
        return None

    def send(self, response: object) -> None:
        if isinstance(response, Trained):
            made = response.commitment
            update = AttestedBlob(made.batch, self.id, made.blob_hash, made.payload_hash)
            self._group.updates.append(update)

    def wait_for_exit(self) -> None:
        pass

    def leave(self, _turn: Turn | None) -> None:
        self.replica.pipeline.drain()
        self.has_left = True


class Group:
    """A run whose rounds have these shares, the last ones again and again. The first script hosts.

    The last machine's updates of the `lost` rounds are not accepted.
    """

    def __init__(self, folder: Path, *shares: Sequence[int], lost: Collection[int] = ()) -> None:
        self.folder = folder
        self.nodes: list[_Node] = []
        self.updates: list[AttestedBlob] = []
        self.trained: list[int] = []
        """The accepted steps."""
        self.is_finished = False
        self._shares = shares
        self._lost = lost
        self._round = -1
        self._run = folder
        self._baton = threading.Condition()
        self._started = 0
        self._running = 0
        self._waiting: set[_Node] = set()

    def play(self, *scripts: Script) -> list[Future[Any]]:
        """Run the scripts to their ends, the host's on this thread, and return their outcomes."""
        self._running = len(scripts)
        hosted = Future[Any]()
        with patch.object(peer, "ChildNode", self._start_node), ThreadPoolExecutor() as pool:
            guests = [pool.submit(self._play, *each) for each in enumerate(scripts[1:], 1)]
            try:
                hosted.set_result(self._play(0, scripts[0]))
            except Exception as error:  # noqa: BLE001 - as for the guests
                hosted.set_exception(error)
        return [hosted, *guests]

    def _play(self, number: int, script: Script) -> Any:
        home = self.folder / f"home-{number}"
        home.mkdir(parents=True)
        place = {"join": "code"} if number else {"exchange": "weights"}
        with self._baton:
            self._baton.wait_for(lambda: self._started == number)
            self._started += 1
            self._baton.notify_all()
            try:
                return script({"options": ["--home", str(home)], **place})
            finally:
                self._running -= 1
                self._baton.notify_all()

    def _start_node(self, command: Sequence[str], **_: object) -> _Node:
        if command[0] == "start":
            self._run = Path(command[1])
        self.nodes.append(_Node(self, parse_home(command), self._run))
        return self.nodes[-1]

    def wait_for_round(self, node: _Node) -> None:
        self._waiting.add(node)
        self._baton.wait_for(
            lambda: node not in self._waiting or len(self._waiting) == self._running
        )
        if node in self._waiting:
            self._close_round()
            self._open_round()
            self._waiting.clear()
            self._baton.notify_all()
        node.is_idle = False

    def _close_round(self) -> None:
        if self._round < 0:
            peers = tuple(node.id for node in self.nodes if not node.has_left)
            zeros = (0,) * len(peers)
            for node in self.nodes:
                node.emit(events.MembersListed(peers, peers, zeros, peers, zeros, zeros, zeros))
            return
        loser = self.nodes[-1].id if self._round in self._lost else None
        accepted = sorted((u for u in self.updates if u.trainer != loser), key=lambda u: u.batch)
        self.updates = []
        self.trained += (step for u in accepted for step in range(u.batch.start, u.batch.end))
        closed = replace(make_apply(self._round, (), 0).closed, accepted=tuple(accepted))
        for node in self.nodes:
            if not node.has_left:
                node.replica.execute(Apply(closed, len(self.trained) * PART_TOKENS))

    def _open_round(self) -> None:
        self._round += 1
        config = self.nodes[0].config
        first = len(self.trained)
        left = sorted(set(range(count_steps(config))).difference(self.trained))
        self.is_finished = not left
        room = min([len(left), *(every - first % every for every in config.script.sync_steps)])
        wanted = self._shares[min(self._round, len(self._shares) - 1)]
        batches = {}
        for node, share in zip(self.nodes, wanted, strict=False):
            batch = [step for n, step in enumerate(left[: min(share, room)]) if step == left[0] + n]
            if self.is_finished:
                node.emit(events.Finished(self._round))
            elif batch and not node.has_left:
                batches[node] = batch
                del left[: len(batch)]
                room -= len(batch)
            elif node is self.nodes[0]:  # a guest without steps has not joined yet
                node.emit(events.Idle(self._round, "standing by", "", ""))
        assert batches or self.is_finished, "no machine is left to train"
        make = partial(make_train, self._round, rate_bits=0, bits=BITS if room else SYNC_BITS)
        for index, (node, batch) in enumerate(batches.items()):
            deal = StepDeal(first, tuple(map(len, batches.values())), index)
            node.commands.append(make(batch[0], batch[-1] + 1, deal=deal))
