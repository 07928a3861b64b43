"""Sans-IO Tendermint-style BFT consensus on the run's block log: see `agreement.ConsensusCore`."""

from psyche_p2p.consensus.agreement import ConsensusCore
from psyche_p2p.consensus.certificates import InvalidChain, verify_chain
from psyche_p2p.consensus.effects import (
    Broadcast,
    Decided,
    EvidenceFound,
    FellBehind,
    Halted,
    Persist,
    WalRecord,
)
from psyche_p2p.consensus.signing import IdentitySigner, SignatureChecker, Signer
from psyche_p2p.consensus.timeouts import (
    DUPLICATE_MS,
    Timeouts,
    compute_spacing,
    compute_time_scale,
)
from psyche_p2p.consensus.wal import WalState

__all__ = [
    "ConsensusCore",
    "Timeouts",
    "DUPLICATE_MS",
    "compute_time_scale",
    "compute_spacing",
    "WalState",
    "Signer",
    "SignatureChecker",
    "IdentitySigner",
    "Persist",
    "Broadcast",
    "Decided",
    "EvidenceFound",
    "FellBehind",
    "Halted",
    "WalRecord",
    "verify_chain",
    "InvalidChain",
]
