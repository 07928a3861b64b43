"""The pruned block log of a long run, generated without playing the rounds that pruning drops.

Every block and anchor in the file is valid and has real signatures. In an old epoch, the counters
of the state jump over the middle rounds, whose blocks no reader would see.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from lab.sim import duties
from lab.sim.signing import make_identity
from psyche_p2p import coordinator
from psyche_p2p.common.ids import BlobHash, BlockHash, Height, PeerId, RoundIndex, Tier, View
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus.anchors import AnchorBuilder
from psyche_p2p.coordinator import Signed, State, Statements
from psyche_p2p.coordinator.log_format import (
    encode_log_entry,
    encode_log_head,
    sign_genesis,
)
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.wire import (
    Attestation,
    AttestedBlob,
    Certificate,
    DecidedBlock,
    Phase,
    Verdict,
    Vote,
    VoteSignature,
    VoteStep,
)
from psyche_p2p.wire.commands import Admit, Genesis
from psyche_p2p.wire.envelope import ENVELOPE_CONTEXT, bytes_to_sign
from psyche_p2p.wire.messages import Anchor

ROUND_MS = 30_000
_START_MS = 1_700_000_000_000
_PASS_ROUNDS = 16
_WHOLE_EPOCHS = 6
"""The newest epochs are played in full: more than a peer replays."""


class LongRun:
    """A run of honest members that never miss a round."""

    def __init__(self, config: RunConfig, peers: int) -> None:
        self._keys = {key.peer_id: key for key in map(make_identity, range(peers))}
        schema, run = schema_hash(model_schema(config.model)), run_id(config)
        join = replace(duties.make_join(_START_MS, 0), schema_hash=schema)
        members = (Admit(p, join, self._sign(p, join, run).signature) for p in sorted(self._keys))
        roots = duties.stub_param_roots(0)
        genesis = Genesis(run, _START_MS, schema, roots, BlobHash(bytes(32)), tuple(members))
        self.state = coordinator.genesis_state(config, genesis)
        self._head = sign_genesis(config, genesis, self._keys[PeerId(config.run.founder)])
        self._clock_ms = _START_MS

    def write(self, path: Path, blocks: int) -> None:
        """Play until the log is this high and its last epoch is nearly over, and store it."""
        rounds = self.state.rules.epoch_ms // ROUND_MS
        builder, epochs = AnchorBuilder(self.state), -(-blocks // rounds)
        entries: list[DecidedBlock | Anchor] = []
        while self.state.epoch < epochs or self.state.phase is not Phase.COOLDOWN:
            is_old = self.state.epoch < epochs - _WHOLE_EPOCHS
            decided = self._decide(is_old=is_old)
            anchor = builder.on_state(self.state, partial(replace, decided))
            entries += filter(None, [None if is_old else decided, anchor])
            if is_old and self.state.phase is Phase.COOLDOWN:
                self._skip(builder.start, rounds)
        entries.sort(key=lambda entry: entry.block.height)
        path.write_bytes(encode_log_head(self._head) + b"".join(map(encode_log_entry, entries)))

    def _skip(self, start: State, rounds: int) -> None:
        state = self.state
        skipped = start.closed_count + rounds - state.closed_count
        height, next_round = Height(state.height + skipped), RoundIndex(state.next_round + skipped)
        self.state = replace(state, height=height, next_round=next_round)

    def _decide(self, *, is_old: bool) -> DecidedBlock:
        before = self.state
        is_cut_short = is_old and before.phase is Phase.TRAIN and not before.is_ending
        self._clock_ms += before.rules.epoch_ms if is_cut_short else ROUND_MS
        commands = coordinator.due_commands(before, self._list_statements(), self._clock_ms)
        proposer = coordinator.proposer_at(before, View(0))
        sign = self._keys[proposer].sign
        block = coordinator.build_block(before, View(0), proposer, sign, commands, self._clock_ms)
        self.state = coordinator.apply(before, block, trust)
        committee = sorted(coordinator.committee_at(before))
        voters = committee[: coordinator.compute_quorum(len(committee))]
        digest = self.state.block_hash
        return DecidedBlock(block, self._certify(block.height, digest, voters, before.genesis))

    def _list_statements(self) -> Statements:
        state, opened = self.state, self.state.head_round
        sign = partial(self._sign, scope=state.genesis)
        roots = duties.stub_param_roots(state.closed_count)
        if state.phase is Phase.WARMUP:
            warm = coordinator.warm_statement(state)
            return Statements(warm=tuple(sign(entrant.peer, warm) for entrant in state.entrants))
        if opened is None:
            final = coordinator.final_attestation(state, roots)
            voters = coordinator.closing_voters(state)
            return Statements(attestations=tuple(sign(peer, final) for peer in voters))
        made = {
            s.trainer: duties.make_commitment(state.epoch, opened.round, s) for s in opened.slots
        }
        blobs = coordinator.order_blobs(
            AttestedBlob(mine.batch, trainer, mine.blob_hash, mine.payload_hash)
            for trainer, mine in made.items()
        )
        held = Attestation(
            state.epoch,
            opened.round,
            blobs,
            state.closed_count,
            roots,
            ROUND_MS,
            turnaround_ms=1,
        )
        return Statements(
            commitments=tuple(sign(trainer, mine) for trainer, mine in made.items()),
            attestations=tuple(sign(witness, held) for witness in opened.committee),
            verdicts=tuple(self._pass_audits()),
        )

    def _pass_audits(self) -> Iterator[Signed]:
        """Pass each trainer as often as the log takes it, by one auditor after another."""
        peers, last = sorted(self._keys), RoundIndex(max(0, self.state.closed_count - 1))
        for place in range(last % _PASS_ROUNDS, len(peers), _PASS_ROUNDS):
            auditor = peers[(place + 1 + last // _PASS_ROUNDS) % len(peers)]
            yield self._sign(auditor, Verdict(peers[place], last, Tier(0)), self.state.genesis)

    def _certify(
        self, height: Height, digest: BlockHash, voters: list[PeerId], scope: Any
    ) -> Certificate:
        vote = Vote(height, View(0), VoteStep.PRECOMMIT, digest)
        signed = (VoteSignature(peer, self._sign(peer, vote, scope).signature) for peer in voters)
        return Certificate(height, View(0), digest, tuple(signed))

    def _sign(self, peer: PeerId, message: Any, scope: Any) -> Signed:
        signature = self._keys[peer].sign(ENVELOPE_CONTEXT, bytes_to_sign(message, scope, peer))
        return Signed(peer, message, signature)
