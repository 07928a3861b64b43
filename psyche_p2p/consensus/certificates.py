"""Quorum certificates: proof that a block was decided, and verification of a log by them alone.

A certificate holds a quorum's precommit signatures, with their common fields stored once. Each
block is certified by the committee that its predecessor determined, across membership changes.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import Height
from psyche_p2p.consensus.application import Application, Committee
from psyche_p2p.consensus.rules import find_block_fault
from psyche_p2p.consensus.signing import SignatureChecker
from psyche_p2p.coordinator.blocks import compute_block_hash
from psyche_p2p.wire import Certificate, DecidedBlock, Envelope, Vote, VoteSignature, VoteStep


def build_certificate(precommits: Sequence[Envelope], quorum: int) -> Certificate:
    """Build a certificate from precommits for one block in one view, sorted by voter."""
    vote: Vote = precommits[0].message
    assert vote.block_hash is not None
    assert len(precommits) >= quorum
    signatures = tuple(
        VoteSignature(envelope.sender, envelope.signature) for envelope in precommits[:quorum]
    )
    return Certificate(vote.height, vote.view, vote.block_hash, signatures)


def find_certificate_fault(
    certificate: Certificate, committee: Committee, checker: SignatureChecker
) -> str | None:
    """Return why a certificate is invalid for this committee, or None if a quorum signed it."""
    voters = [signature.voter for signature in certificate.signatures]
    if len(voters) < committee.quorum:
        return f"{len(voters)} signatures, a quorum is {committee.quorum}"
    # The strict order also keeps one voter from counting twice.
    if any(earlier >= later for earlier, later in pairwise(voters)):
        return "voters are not in strictly ascending order"
    outsiders = [voter for voter in voters if voter not in committee.voters]
    if outsiders:
        return f"{outsiders[0]} is not in the committee"
    vote = Vote(certificate.height, certificate.view, VoteStep.PRECOMMIT, certificate.block_hash)
    for signature in certificate.signatures:
        if not checker.is_signed(vote, signature.voter, signature.signature):
            return f"{signature.voter} did not sign this precommit"
    return None


class InvalidChain(RemoteError):
    """A chain of decided blocks that breaks at a height."""

    def __init__(self, height: Height, reason: str) -> None:
        super().__init__(f"the log breaks at height {height}: {reason}", "ask another peer for it")
        self.height = height
        self.reason = reason


def verify_chain(
    app: Application, blocks: Iterable[DecidedBlock], checker: SignatureChecker
) -> None:
    """Verify decided blocks in order, and apply them to the application.

    Raises:
        InvalidChain: At the first invalid block. All blocks before it have been applied.
    """
    for decided in blocks:
        fault = find_decided_fault(decided, app, checker)
        if fault is not None:
            raise InvalidChain(decided.block.height, fault)
        app.apply_block(decided.block)


def find_decided_fault(
    decided: DecidedBlock, app: Application, checker: SignatureChecker
) -> str | None:
    """Return why a decided block cannot extend the head, or None if it is certified and valid."""
    block = decided.block
    certificate = decided.certificate
    fault = find_block_fault(block, app)
    if fault is not None:
        return fault
    if certificate.height != block.height or certificate.block_hash != compute_block_hash(block):
        return "the certificate is of another block"
    if certificate.view < block.view:
        return "decided in a view before it was proposed"
    # The signatures come first, so that an uncertified block never gets its commands executed.
    return find_certificate_fault(certificate, app.committee(), checker) or app.find_fault(block)
