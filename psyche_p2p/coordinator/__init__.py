"""The run's replicated state machine: pure, deterministic, the same on every peer.

`transition.apply` is the entry point. docs/concepts/glossary.md explains the terms.
"""

from psyche_p2p.coordinator.blocks import (
    compute_block_hash,
    decode_command,
    encode_command,
    next_seed,
    seed_message,
)
from psyche_p2p.coordinator.epochs import ready_statement, warm_statement
from psyche_p2p.coordinator.final_roots import (
    closing_voters,
    final_attestation,
    list_closers,
    recount_statement,
)
from psyche_p2p.coordinator.mempool import Mempool, Statements
from psyche_p2p.coordinator.owner import apply_owner_command
from psyche_p2p.coordinator.proposal import build_block, due_commands, due_times_ms
from psyche_p2p.coordinator.state.committee import committee_at, proposer_at, proposer_order
from psyche_p2p.coordinator.state.faults import compute_quorum, max_faulty
from psyche_p2p.coordinator.state.invitations import Roster
from psyche_p2p.coordinator.state.replicated import (
    UNHELD,
    State,
    decode_state,
    encode_state,
    genesis_hash,
    genesis_state,
    state_root,
)
from psyche_p2p.coordinator.state.rules import Rules, rules_of
from psyche_p2p.coordinator.state.schedule import learning_rate_from_bits, learning_rate_to_bits
from psyche_p2p.coordinator.state.signed import Sign, Signed, Verify
from psyche_p2p.coordinator.tally import order_blobs
from psyche_p2p.coordinator.transition import apply
from psyche_p2p.wire.commands import AnyCommand

__all__ = [
    "State",
    "Rules",
    "rules_of",
    "genesis_state",
    "genesis_hash",
    "encode_state",
    "decode_state",
    "state_root",
    "apply",
    "committee_at",
    "proposer_at",
    "proposer_order",
    "compute_quorum",
    "max_faulty",
    "compute_block_hash",
    "next_seed",
    "seed_message",
    "AnyCommand",
    "encode_command",
    "decode_command",
    "Signed",
    "Sign",
    "Verify",
    "Mempool",
    "Statements",
    "order_blobs",
    "due_commands",
    "due_times_ms",
    "build_block",
    "warm_statement",
    "ready_statement",
    "apply_owner_command",
    "Roster",
    "final_attestation",
    "closing_voters",
    "recount_statement",
    "list_closers",
    "UNHELD",
    "learning_rate_from_bits",
    "learning_rate_to_bits",
]
