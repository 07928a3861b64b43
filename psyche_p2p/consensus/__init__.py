"""Sans-IO Tendermint-style BFT consensus on the run's block log: see `agreement.ConsensusCore`."""

from psyche_p2p.consensus.agreement import ConsensusCore
from psyche_p2p.consensus.application import Application, Committee
from psyche_p2p.consensus.certificates import InvalidChain, find_decided_fault, verify_chain
from psyche_p2p.consensus.effects import (
    Broadcast,
    Decided,
    Effect,
    EvidenceFound,
    FellBehind,
    Halted,
    Persist,
    Validation,
    WalRecord,
)
from psyche_p2p.consensus.signing import IdentitySigner, SignatureChecker, Signer
from psyche_p2p.consensus.timeouts import DUPLICATE_MS, Timeouts, compute_slowdown
from psyche_p2p.consensus.wal import WalState, decode_record, encode_record

__all__ = [
    "ConsensusCore",
    "Application",
    "Committee",
    "Timeouts",
    "DUPLICATE_MS",
    "compute_slowdown",
    "WalState",
    "Signer",
    "SignatureChecker",
    "IdentitySigner",
    "Effect",
    "Persist",
    "Broadcast",
    "Decided",
    "EvidenceFound",
    "FellBehind",
    "Halted",
    "Validation",
    "WalRecord",
    "encode_record",
    "decode_record",
    "verify_chain",
    "find_decided_fault",
    "InvalidChain",
]
