"""A run of 1.2B parameters on home connections, with scaled bytes."""

import gc
from itertools import pairwise
from typing import Any

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scaled import Scaled, scale_up
from lab.virtual.scenes import limit_store, tiny_run, until_rewound
from lab.virtual.world import World, open_world

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator.rewinds import find_first_auditable, find_point
from psyche_p2p.member.member import MemberCore
from psyche_p2p.model.spec.memory import count_spilled_bytes, count_state_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.driver import Driver
from psyche_p2p.node.jobs import local_model
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.node.storage.capacity import choose_store_bytes, count_lasting_snapshots
from tests.unit.node.test_store_budget import LLAMA_1B

_PERIOD_ROUNDS = round(1 / LLAMA_1B.committee.audit_fraction)
_CONFIG = tiny_run(
    "model.hidden_size=96",
    "model.intermediate_size=384",
    "model.max_tier=0",
    "schedule.learning_rate=0.002",
    "rounds.global_batch_size=24",
    "rounds.max_batch_growth=3",
    "rounds.max_round_train_s=2400",
    "rounds.epoch_s=2500",
    "rounds.warmup_s=600",
    "checkpoint.every_rounds=12",
    f"optimizer.bits={LLAMA_1B.optimizer.max_bits}",
    f"committee.audit_fraction={LLAMA_1B.committee.audit_fraction}",
    f"network.anti_entropy_s={LLAMA_1B.network.anti_entropy_s}",
)


class Story:
    """Three founding trainers. The stores of the two volunteers are checked after every round."""

    def __init__(self, world: World, scaled: Scaled) -> None:
        self.world = world
        self._scaled = scaled
        # These peers' audits stay in RAM, so they do not get the room for their files. But an
        # audit's snapshot may outlast its rewind point.
        blobs_bytes = choose_store_bytes(LLAMA_1B) - count_spilled_bytes(LLAMA_1B)
        blobs_bytes += count_state_bytes(LLAMA_1B)
        self._budget_bytes = round(blobs_bytes / scaled.factor)
        members: list[MemberCore] = []
        self.members = members

        class Watched(Driver):
            def __init__(self, services: Any, synced: Any, member: MemberCore, tree: Any) -> None:
                super().__init__(services, synced, member, tree)
                members.append(member)

        self.founders = [self.add() for _ in range(3)]
        self.founders[0].driver_type = Watched

    def add(self) -> Machine:
        # Peers state whole tokens per second, and the audits' turns follow that speed.
        machine = self._scaled.add(tokens_per_s=1, micro_batch=3)
        if machine is not self.world.machines[0]:  # the founder keeps all points, for rollbacks
            limit_store(machine, _CONFIG, self._budget_bytes)
        return machine

    def play_until(self, index: int) -> None:
        while self.world.last_round < index:
            self.world.pass_rounds(1)
            for machine in self.founders[1:]:
                self._check(machine)

    def has_round(self, machine: Machine, index: int) -> bool:
        closed = self.members[0].history.round(RoundIndex(index))
        assert closed is not None
        store = self._open_store(machine)
        return all(store.has(blob.blob_hash) for blob in closed.accepted)

    def _open_store(self, machine: Machine) -> BlobStore:
        (path,) = machine.options.home.glob("runs/*/store")
        return BlobStore.open(path, self._budget_bytes)

    def _check(self, machine: Machine) -> None:
        state = self.members[0].state
        store = self._open_store(machine)
        folder = machine.open_home().newest_run()
        assert folder is not None
        assert store.measure_bytes() * self._scaled.factor <= 130e9
        offers = read_offers(folder.snapshots)
        held = {offer.param_round for offer in offers if store.has(offer.blob_hash)}
        first = find_point(state, find_first_auditable(state) - 1).round
        rooted = {point.round for point in state.rewind_points if point.param_roots}
        assert held >= {index for index in rooted if index >= first}
        assert all(self.has_round(machine, index) for index in range(first, state.closed_count - 1))


def test_a_joiner_a_restart_and_a_conviction_within_130_gb(monkeypatch: pytest.MonkeyPatch) -> None:
    gc.freeze()  # audits collect garbage
    # This number follows the whole default store, of which these peers lack the audits' part.
    lasting = count_lasting_snapshots(LLAMA_1B, UNIVERSAL, choose_store_bytes(LLAMA_1B))
    monkeypatch.setattr(
        local_model,
        "count_lasting_snapshots",
        lambda *arguments: max(lasting, count_lasting_snapshots(*arguments)),
    )
    parameters = count_parameters(LLAMA_1B.model)
    with open_world(0) as world, scale_up(world, _CONFIG, parameters, chunk_mib=8) as scaled:
        story = Story(world, scaled)
        founder, restarted, cheater = story.founders
        cheater.turn_byzantine()
        world.start_run(_CONFIG)
        story.play_until(36)
        routine_audits = len(founder.seen(events.Audited, verdict="pass"))
        evaluated = [event.param_round for event in founder.seen(events.Evaluated)]
        growth = story.members[0].history.growth_of(RoundIndex(35))
        joiner = world.join(story.add())
        story.play_until(40)
        restarted.kill()
        restarted.start()
        story.play_until(45)

        cheater.attack(Attack.OTHER_TEXT)
        world.patience_s *= 3
        with pytest.raises(Rejected, match="ejected"):
            world.until_exit(cheater)
        rewound = until_rewound(world, founder)
        account = story.members[0].state.find_account(cheater.id)

        assert routine_audits >= 36 // _PERIOD_ROUNDS
        assert not any(judge.seen(events.Audited, verdict="abstain") for judge in story.founders)
        gap = max(later - earlier for earlier, later in pairwise([*evaluated, 36]))
        assert growth > 1
        assert gap == round(_CONFIG.checkpoint.every_rounds / growth)
        assert {joiner.id, restarted.id} <= set(world.rounds[44].trainers)
        assert joiner.seen(events.Resynced)[0].param_round >= 30
        assert not any(machine.seen(events.Resynced) for machine in story.founders)
        assert account is not None
        assert account.failed_round is not None
        assert rewound.to_round <= 45 <= account.failed_round

        # The volunteers have no room for so old a snapshot, and download the founder's.
        world.until_training(founder, restarted, joiner)
        assert [e.param_round for e in restarted.seen(events.Resynced)] == [rewound.round + 1]
