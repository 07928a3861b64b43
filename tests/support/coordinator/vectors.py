"""Golden vectors of coordination, in JSON that another implementation can use.

PYTHONPATH=tools python -m tests.support.vectors.regenerate  # only when the protocol changes
"""

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from psyche_p2p.common.ids import BlobHash, PeerId, public_key_from_peer_id
from psyche_p2p.coordinator import compute_quorum, encode_state
from psyche_p2p.coordinator.assignment import open_rounds
from psyche_p2p.coordinator.shares import Cost, divide
from psyche_p2p.coordinator.state.committee import score
from psyche_p2p.coordinator.state.rules import rules_of
from psyche_p2p.coordinator.state.schedule import compute_learning_rate_bits
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.wire import Role, encode
from psyche_p2p.wire.records import Slot
from tests.support.coordinator.offers import enter, start_timed
from tests.support.coordinator.world import World, identity, make_config, make_join

PATH = Path(__file__).with_name("vectors.json")
CONFIG = make_config(
    run={"total_rounds": 6},
    rounds={
        "equal_batches": False,
        "global_batch_size": 20,
    },
    distillation={"enabled": True},
    schedule={"kind": "cosine", "learning_rate": 2e-3, "warmup_rounds": 2},
)
_ROLES = {5: (Role.TRAINER,), 7: (Role.WITNESS,)}
JOINS = {
    index: make_join(
        _ROLES.get(index, (Role.TRAINER, Role.WITNESS)),
        tier=index % 3,
        tokens_per_s=500 * index,
    )
    for index in range(1, 8)
}


def compute_vectors() -> dict[str, Any]:
    """Compute, from fixed seeds, everything that implementations must agree on."""
    return {
        "quorum": {str(size): compute_quorum(size) for size in (1, 2, 3, 4, 5, 7, 10, 32, 256)},
        "rendezvous": [_rendezvous(number) for number in range(3)],
        "batch_sizes": [_batch_sizes(*case) for case in _SIZES],
        "rounds": [_round(number) for number in range(5)],
        "schedules": [_schedule(**schedule) for schedule in _SCHEDULES],
        "joiners": [_joiner(tokens_per_s) for tokens_per_s in (1000, 4000)],
    }


_SIZES = (
    (10, [Cost(), Cost(), Cost()], 10),
    (61, [Cost(100), Cost(100), Cost(3000)], 10_000),
    (40, [Cost(10, 50, 4), Cost(30, 5, 4), Cost(1, 0, 4), Cost(900, 0, 4)], 30),
)
_SCHEDULES: tuple[dict[str, Any], ...] = (
    {"kind": "constant", "warmup_rounds": 3},
    {"kind": "linear", "warmup_rounds": 3, "final_ratio": 0.25},
    {"kind": "cosine", "warmup_rounds": 3},
    {"kind": "warmup_stable_decay", "warmup_rounds": 3, "decay_rounds": 4},
)


def _seed(number: int) -> bytes:
    return hash_bytes(b"vector %d" % number)


def _key(peer: PeerId) -> str:
    return public_key_from_peer_id(peer).hex()


def _rendezvous(number: int) -> dict[str, Any]:
    peer = identity(number + 1).peer_id
    digest = score(_seed(number), "batch", peer, b"subject")
    return {
        "seed": _seed(number).hex(),
        "purpose": "batch",
        "peer": _key(peer),
        "subject": b"subject".hex(),
        "score": digest.hex(),
    }


def _batch_sizes(total: int, costs: list[Cost], most_us: int) -> dict[str, Any]:
    sizes = divide(total, costs, most_us)
    return {"total": total, "costs": list(map(asdict, costs)), "most_us": most_us, "sizes": sizes}


def _round(number: int) -> dict[str, Any]:
    state = replace(World.start(CONFIG, JOINS).state, seed=BlobHash(_seed(number)))
    opened = open_rounds(state).open_rounds[0]
    return {
        "state_seed": state.seed.hex(),
        "seed": opened.seed.hex(),
        "committee": [_key(peer) for peer in opened.committee],
        "slots": [_slot(slot) for slot in opened.slots],
        "planned_ms": opened.planned_ms,
    }


def _joiner(tokens_per_s: int) -> dict[str, Any]:
    """The block with which a trainer enters after a round of prefixes, and its offers."""
    world = start_timed()
    world.untrained = {member.peer: 10 for member in world.state.members}
    assert world.step()
    enter(world, tokens_per_s=tokens_per_s)
    return {
        "state": encode_state(world.past[-1]).hex(),
        "block": encode(world.blocks[-1]).hex(),
        "slots": [_slot(opened.slots[-1]) for opened in world.state.open_rounds],
        "gaps": [slot.batch.gaps for slot in world.state.open_rounds[-1].slots],
        "planned_ms": [opened.planned_ms for opened in world.state.open_rounds],
    }


def _slot(slot: Slot) -> dict[str, Any]:
    return {
        "batch": [slot.batch.start, slot.batch.end],
        "trainer": _key(slot.trainer),
        "tier": slot.tier,
        "teacher": _key(slot.teacher) if slot.teacher else None,
    }


def _schedule(**schedule: Any) -> dict[str, Any]:
    rules = rules_of(
        make_config(run={"total_rounds": 12}, schedule={"learning_rate": 2e-3} | schedule)
    )
    parts = [range(24 * index, 24 * index + 24) for index in range(14)]
    bits = [f"{compute_learning_rate_bits(rules, part):08x}" for part in parts]
    return schedule | {
        "total_samples": rules.total_samples,
        "samples_per_round": 24,
        "learning_rate": 2e-3,
        "bits": bits,
    }
