"""One round of the protocol in one process, with four unequal trainers, one of which cheats.

    python examples/one_round.py

A round is one exchange of updates. The trainers, blobs, signatures and audits are the package's
own, and each numbered part names the module of psyche_p2p/ that does it in a real run.

This example leaves out the network (net/), for which a shared directory stands in, and consensus
(consensus/), which gives all peers the same OpenRound and ClosedRound despite crashes and lies. It
also leaves out joining, deadlines, norm checks, sharding, distillation, ejection and rollback.
Part 4 begins the next round early, as trainers on slow connections do.
"""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from psyche_p2p import blobs, wire
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.coordinator import compute_quorum, learning_rate_to_bits
from psyche_p2p.training.in_process import InProcessTrainer
from psyche_p2p.training.ipc.formats import expect_update
from psyche_p2p.training.ipc.messages import ComputeUpdate, Previous, Work
from psyche_p2p.wire.records import Lookahead

config = load_run_config(Path("nano"))  # a Llama of 1.1M parameters, with built-in text
run = run_id(config)  # the configuration's hash
epoch = 0  # the membership period: a range of rounds with the same voters
directory = TemporaryDirectory()

# Tier 0 is the full model. Each further tier keeps the first half of every feed-forward layer.
tiers = {"alice": 0, "bob": 1, "carol": 2, "mallory": 1}
peers = {}
for name, tier in tiers.items():
    peers[name] = InProcessTrainer(config, directory.name, tier, device="cpu")
for parameter in peers["mallory"].state.model.parameters():
    parameter.register_hook(lambda gradient: -gradient)  # Mallory trains by gradient ascent.
snapshot = peers["alice"].snapshot()  # Alice keeps the weights before the round, for her audits.
loss_before = peers["alice"].evaluate(samples=16)

# 1. Open the round, and offer each trainer its own samples (coordinator/assignment.py).
slots = {}
for index, (name, peer) in enumerate(peers.items()):
    batch = BatchInterval(8 * index, 8 * (index + 1))
    slots[name] = wire.Slot(batch, peer.key.peer_id, tiers[name], teacher=None)
opened = wire.OpenRound(
    round=0,
    seed=bytes(32),  # for random choices, of which this round has none
    learning_rate_bits=learning_rate_to_bits(0.01),  # a float32, as an integer
    local_steps=2,
    bits=2,  # per parameter, after quantization
    slots=tuple(slots.values()),
    committee=tuple(peer.key.peer_id for peer in peers.values()),
    fault_bound=1,  # the number of dishonest peers that four can tolerate
)

# 2. Train and store the update (training/step.py), and sign its hash (member/rounds.py). In a real
#    run, a trainer stops when the round's time is up, and states how far it came (optim/pacer.py).
commitments = {}
for name, peer in peers.items():
    commitment = peer.train(ComputeUpdate.for_slot(epoch, opened, slots[name]))
    commitments[name] = wire.seal(commitment, run, peer.key)
    print(f"{name} trains tier {tiers[name]}, and commits to {commitment.size_bytes:,} bytes")

# 3. Attest the updates that match their commitments and slots (node/jobs/contributions.py). This
#    needs no model, so any machine can be a witness. Here the trainers witness each other.
attestations = []
for witness in peers.values():
    valid = []
    for name, slot in slots.items():
        signed = wire.open_envelope(commitments[name], run)  # verifies the signature
        commitment = signed.message
        expected = expect_update(config, epoch, opened, slot, commitment.payload_hash)
        flaws = blobs.validate_blob(witness.state.store.read(commitment.blob_hash), expected)
        if signed.sender == slot.trainer and not flaws:
            valid.append(wire.AttestedBlob.of(commitment, slot.trainer))
    attestation = wire.Attestation(epoch, opened.round, tuple(valid), param_round=0, param_roots=())
    attestations.append(wire.seal(attestation, run, witness.key))

# 4. Keep training during the exchange (training/step.py). Bob predicts this round's step from his
#    own update, and takes one of the next round's two steps from there. His header will say so.
lookahead = Lookahead(momentum_permille=600, trainers=4, samples=32)
own = wire.open_envelope(commitments["bob"], run).message.blob_hash
following = ComputeUpdate.for_slot(epoch, replace(opened, round=1), slots["bob"])
following = replace(
    following,
    batch=BatchInterval(32, 40),
    lookahead=lookahead,
    previous=Previous(own, opened.learning_rate_bits),
)
peers["bob"].train_early(following)

# 5. Close the round with the updates that a quorum has attested (coordinator/tally.py).
counts = Counter()
for envelope in attestations:
    counts.update(wire.open_envelope(envelope, run).message.blobs)
quorum = compute_quorum(len(opened.committee))
accepted = tuple(update for update, count in counts.items() if count >= quorum)
closed = wire.ClosedRound(
    opened.round, opened.learning_rate_bits, opened.local_steps, opened.bits, accepted
)
print(f"\n{len(accepted)} updates are accepted, each attested by at least {quorum} witnesses")

# 6. Average the updates (optim/aggregation.py), and take an optimizer step (optim/replica.py). A
#    root is a hash of one tier's state. All peers that hold a tier get the same one, bit for bit.
print("\nroots    tier 2    tier 1    tier 0")
for name, peer in peers.items():
    roots = peer.apply(closed)
    print(f"{name:7}", *(root.hex()[:8] for root in roots), sep="  ")
loss_after = peers["alice"].evaluate(samples=16)
print(f"\nthe held-out loss goes from {loss_before:.2f} to {loss_after:.2f}")

# 7. Audit (training/audits/replay.py). Mallory's update was well-formed, so it was accepted. But an
#    update depends only on the shared weights and the round, so Alice can recompute it. A real run
#    audits a random sample, and ejects a cheater once others confirm (coordinator/audits.py).
print()
updates = {update.trainer: update for update in accepted}
for name in ("bob", "carol", "mallory"):
    audit = peers["alice"].audit(Work(epoch, closed, updates[slots[name].trainer], snapshot))
    print(f"alice audits {name}: {audit.outcome}, with a relative error of {audit.distance:.2f}")

# 8. Rebase (optim/muloco.py). Bob now has the true weights, adds half of his early step to them,
#    and finishes the next round. That too follows from public data, so Alice can audit it.
update = wire.AttestedBlob.of(peers["bob"].train(following), slots["bob"].trainer)
next_closed = replace(closed, round=1, accepted=(update,), lookahead=lookahead)
audit = peers["alice"].audit(Work(epoch, next_closed, update, snapshot, earlier=(closed,)))
print(f"\nbob's rebased update of the next round has a relative error of {audit.distance:.2f}")

directory.cleanup()
