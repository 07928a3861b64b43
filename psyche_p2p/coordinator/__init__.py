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
    "UNHELD",
    "AnyCommand",
    "Mempool",
    "Roster",
    "Rules",
    "Sign",
    "Signed",
    "State",
    "Statements",
    "Verify",
    "apply",
    "apply_owner_command",
    "build_block",
    "closing_voters",
    "committee_at",
    "compute_block_hash",
    "compute_quorum",
    "decode_command",
    "decode_state",
    "due_commands",
    "due_times_ms",
    "encode_command",
    "encode_state",
    "final_attestation",
    "genesis_hash",
    "genesis_state",
    "learning_rate_from_bits",
    "learning_rate_to_bits",
    "list_closers",
    "max_faulty",
    "next_seed",
    "order_blobs",
    "proposer_at",
    "proposer_order",
    "ready_statement",
    "recount_statement",
    "rules_of",
    "seed_message",
    "state_root",
    "warm_statement",
]
