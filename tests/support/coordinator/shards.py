"""A run of nine voters in two groups of four, and the statements about its sums."""

from collections.abc import Iterable

from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import Signed
from psyche_p2p.coordinator.state.groups import list_seats
from psyche_p2p.coordinator.tally import encode_held
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.wire import Commitment, Join, Phase
from psyche_p2p.wire.messages import ShardSum, SumAttestation
from tests.support.coordinator.world import World, make_config

CONFIG = make_config(committee={"group_size": 4})


def make_sum(shard: int, salt: bytes = b"") -> ShardSum:
    return ShardSum(shard, BlobHash(hash_bytes(b"sum %d %s" % (shard, salt))), 1000)


SUMS = (make_sum(0), make_sum(1))


def start_sharded(voters: dict[int, Join] | int = 9, config: RunConfig = CONFIG) -> World:
    """Start a run and open its first rounds."""
    world = World.start(config, voters)
    world.run_until(Phase.TRAIN)
    return world


def attest_sums(
    world: World,
    witnesses: Iterable[PeerId],
    sums: tuple[ShardSum, ...] = SUMS,
    faulty: Iterable[PeerId] = (),
) -> list[Signed]:
    """Return these witnesses' attestations of the head round's sums."""
    opened = world.state.open_rounds[0]
    seats = list_seats(opened.groups)
    bits = encode_held(map(seats.index, faulty), len(seats))
    attestation = SumAttestation(world.state.epoch, opened.round, sums, bits, 1)
    return [world.sign(witness, attestation) for witness in witnesses]


def hash_received(commitments: Iterable[Commitment]) -> BlobHash:
    """Return the digest of a receipt for these updates."""
    named = (each.blob_hash + each.untrained.to_bytes(8, "little") for each in commitments)
    return BlobHash(hash_parts("receipt", b"".join(named)))
