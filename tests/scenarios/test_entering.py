"""A joiner or returner trains as soon as it has the weights, and costs the others little."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest
from lab.virtual.links import Link
from lab.virtual.machine import Machine
from lab.virtual.promises import verify_result
from lab.virtual.scaled import EVEN_MODEL, scale_up
from lab.virtual.scenes import ADAMW, list_dropped, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.blobs.manifest import count_chunks
from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import Tier
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.member.effects import AppendBlock, Effect, Train
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.download.swarm_plan import LONGEST_STALL_S
from psyche_p2p.net.tasks import spawn
from psyche_p2p.node.driver import Driver
from psyche_p2p.node.joining.find_run import describe
from psyche_p2p.wire import Withdraw

_LOCAL_STEPS = ("optimizer.local_steps=4", "optimizer.bits=2", "rounds.max_batch_growth=1")
_SHARE = 8
_TRAINING_S = 4.0


def start_overlapping(world: World, peers: int, *changes: str) -> Machine:
    """Start a run with early steps, and return a further machine that has not joined yet."""
    config = tiny_run(*_LOCAL_STEPS, f"rounds.global_batch_size={peers * _SHARE}", *changes)

    def add() -> Machine:
        machine = world.add()
        machine.link = Link(0.1 * peers, 0.02)
        machine.device.tokens_per_s = _SHARE * config.data.sequence_length / _TRAINING_S
        return machine

    for _ in range(peers):
        add()
    world.start_run(config)
    world.until(lambda: world.machines[0].device.rebased_rounds)
    return add()


def until_entered(world: World, machine: Machine) -> int:
    """Pass time until a machine is a member again, and return the oldest open round."""
    founder = world.machines[0]
    known = len(founder.seen(events.MemberChanged, peer=machine.id, what="admitted"))
    world.until(
        lambda: founder.seen(events.MemberChanged, peer=machine.id, what="admitted")[known:]
    )
    return world.last_round + 1


@pytest.mark.ci_cases("4-2")
@pytest.mark.parametrize(("peers", "group_size"), [(2, 4), (4, 2), (8, 4)])
def test_joiners_work_in_open_rounds_counts_and_is_verified(
    world: World, peers: int, group_size: int
) -> None:
    """Eight slots fill one byte of a receipt, so the ninth changes its length."""
    world.archive = world.folder / "archive"
    budget = f"run.total_tokens={10 * peers * _SHARE * 32}"
    joiner = start_overlapping(world, peers, budget, f"committee.group_size={group_size}")
    world.join(joiner)
    oldest = until_entered(world, joiner)
    world.until_round(oldest + 1)
    closed = world.rounds[oldest + 1]
    assert joiner.id in closed.trainers, "this round was open when it entered"
    assert closed.shards == max(1, peers // group_size)
    model, *_ = [world.until_exit(machine).newest for machine in world.machines]
    assert not any(each.missed or each.void_shards for each in world.rounds.values())
    found = verify_result(world, model, replay="all")
    assert (found.verdict, found.faults, found.gaps) == ("verified", [], [])


def test_fast_returner_trains_in_the_round_of_a_slow_machine(
    world: World, optimizer: tuple[str, ...]
) -> None:
    owner, slow = start_run(world, (0, 0), *optimizer)
    slow.device.tokens_per_s /= 30
    world.pass_rounds(6)
    owner.interrupt()
    world.until_exit(owner)
    world.until(lambda: world.rounds[world.last_round].trainers == (slow.id,))
    world.pass_rounds(2)
    owner.start()
    newest_open = world.last_round + (2 if optimizer == ADAMW else 1)
    world.until_round(newest_open)
    assert owner.id in world.rounds[newest_open].trainers
    world.expect_one_root()


@pytest.mark.parametrize(("rounds", "takes_snapshot"), [(4, False), (34, True)])
def test_sleeper_takes_the_smaller_download(
    world: World, rounds: int, takes_snapshot: bool
) -> None:
    *_, sleeper = start_run(world, (0, 0, 0), "optimizer.bits=8")
    world.until_round(1)
    sleeper.close_lid()
    world.pass_rounds(rounds)
    applied = len(sleeper.seen(events.Applied))
    sleeper.open_lid()
    world.until_training(sleeper)
    assert bool(sleeper.seen(events.Resynced)) == takes_snapshot
    assert len(sleeper.seen(events.Applied)) - applied < 12
    world.expect_one_root()


class Flapping(Driver):
    """Withdraws as soon as it has entered, and trains nothing. Its member then joins again."""

    is_attacking = False

    def _perform(self, effect: Effect) -> None:
        if not (self.is_attacking and isinstance(effect, Train)):
            super()._perform(effect)
        if self.is_attacking and isinstance(effect, AppendBlock) and self._is_active(effect.after):
            state = effect.after
            signer = IdentitySigner(self._services.local.identity, state.run_id, state.genesis)
            withdrawal = Withdraw(state.epoch, "", self._clock.time_ms() + 1)
            self._services.outbox.send(signer.seal(withdrawal))


def measure_tokens_per_s(world: World, rounds: int) -> float:
    began_s = world.now_s
    tokens = world.rounds[world.last_round].tokens
    world.pass_rounds(rounds)
    return (world.rounds[world.last_round].tokens - tokens) / (world.now_s - began_s)


def test_member_that_keeps_leaving_and_returning_costs_a_bounded_share(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    attacker = start_overlapping(world, 3)
    world.pass_rounds(2)
    calm = measure_tokens_per_s(world, rounds=4)
    attacker.driver_type = Flapping
    attacker.is_honest = False
    monkeypatch.setattr(Flapping, "is_attacking", True)
    world.join(attacker)
    world.until_round(until_entered(world, attacker))
    first = world.rounds[world.last_round]
    attacked = measure_tokens_per_s(world, rounds=10)
    entries = world.machines[0].seen(events.MemberChanged, peer=attacker.id, what="admitted")
    assert len(entries) == 1 + 10, "once a round"
    assert world.rounds[world.last_round].height - first.height < 10 * 5, "three more blocks each"
    assert attacked > 0.85 * calm
    assert list_dropped(world) == []


class Greedy(Driver):
    """Keeps asking every member for a new snapshot, and downloading its last in many calls."""

    is_attacking = False
    _calls: set[asyncio.Task[None]] = set()  # noqa: RUF012 (the tasks are only kept alive here)

    def _perform(self, effect: Effect) -> None:
        super()._perform(effect)
        if self.is_attacking and not self._calls:
            for contact in self._services.directory.members().values():
                for _ in range(8):
                    spawn(self._calls, self._download(contact))

    async def _download(self, contact: Contact) -> None:
        client = self._services.endpoint.client
        while self.is_attacking:
            await asyncio.sleep(0.1)
            for description in await describe(client, [contact], self.state.run_id, Tier(0)):
                offer = description.offers[0]
                chunks = range(min(16, count_chunks(offer.size_bytes)))
                with suppress(PsycheError):
                    async for _ in client.fetch(contact, offer.blob_hash, chunks, LONGEST_STALL_S):
                        pass


@pytest.fixture
def homes(world: World) -> Iterator[list[Machine]]:
    """Four trainers of 30M parameters at 20 Mbit/s, whose exchange is a third of a round.

    A fifth machine has not joined yet.
    """
    config = tiny_run(
        *EVEN_MODEL,
        "optimizer.bits=4",
        "optimizer.overlap=false",
        "rounds.global_batch_size=16",
        "rounds.max_round_train_s=300",
        "committee.audit_fraction=0.15",  # so there is a snapshot every fourth round
        "rounds.max_batch_growth=1",
    )
    with scale_up(world, config, parameters=30e6) as scaled:
        machines = [scaled.add(tokens_per_s=4) for _ in range(4)]
        for machine in machines:
            machine.device.evaluation_share = 0.0  # a real round is far larger than that set
        machines[-1].driver_type = Greedy
        machines[-1].link.down_mbit = 1000
        world.start_run(config)
        world.until_round(1)
        machines.append(scaled.add(tokens_per_s=4, down_mbit=30))
        yield machines


def test_member_that_keeps_asking_for_snapshots_costs_a_bounded_share(
    world: World, homes: list[Machine], monkeypatch: pytest.MonkeyPatch
) -> None:
    *_, attacker, _ = homes
    calm = measure_tokens_per_s(world, rounds=2)
    received_bytes = attacker.link.received_bytes
    monkeypatch.setattr(Greedy, "is_attacking", True)
    attacked = measure_tokens_per_s(world, rounds=4)
    assert attacker.link.received_bytes - received_bytes > 3 * 8 * 30e6, "three whole snapshots"
    assert attacked > 0.85 * calm
    assert not any(closed.missed for closed in world.rounds.values())


@pytest.mark.nightly
def test_snapshot_that_yields_to_an_exchange_arrives(world: World, homes: list[Machine]) -> None:
    joiner = homes[-1]
    world.until_round(9)
    world.join(joiner)
    (download,) = world.until(lambda: joiner.seen(events.Resynced))
    assert 52 < download.seconds < 120, "longer than a round; its downlink alone takes 64 s"
    assert not joiner.has_logged("snapshot download failed")
    world.until_training(joiner)
    assert not any(closed.missed for closed in world.rounds.values())
