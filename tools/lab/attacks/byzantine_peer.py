"""A real peer that cheats when it is told to: `python -m lab.attacks.byzantine_peer start ...`.

It is the peer that ships, but for what its member is told and what becomes of the member's effects.
`order_lie` says which lie it tells from now on; until then it tells the truth.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType

import numpy as np

from lab.attacks.behaviour import Lie, read_lie
from psyche_p2p import events
from psyche_p2p.blobs import (
    BlobStore,
    Origin,
    SealedBlob,
    Update,
    read_layout,
    read_update,
    seal_update,
)
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.manifest import compute_manifest
from psyche_p2p.cli.main import main
from psyche_p2p.codec import SignUpdate, VectorLayout, map_positions
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.coordinator.rounds import grace_ms
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, ParamRoot, PeerId, Tier
from psyche_p2p.member.effects import Effect, Send, Train
from psyche_p2p.member.inputs import (
    Input,
    ParametersChanged,
    ParametersRecounted,
    Roots,
    UpdateTrained,
)
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.node import peer as node_peer
from psyche_p2p.wire import BlobHeader, Commitment, Join
from psyche_p2p.wire.messages import WarmupDone
from psyche_p2p.wire.records import OpenRound

_WAIT_S = 0.02
_HASTE = 0.2
"""How much of the grace a sloth leaves, so that everyone can hold its update in time."""
_JOINS_EACH = 4
_TRAINER = (sys.executable, "-m", "lab.attacks.byzantine_trainer")


class Liar(node_peer.Peer):
    """Trains as it should, and bends what its member hears of that and says."""

    _old_work: Mapping[str, bytes] = MappingProxyType({})
    _last_batch: BatchInterval | None = None

    @property
    def lie(self) -> Lie:
        """The one that it tells now."""
        return read_lie(self._options.home)

    def _tell(self, news: Input | events.Event) -> None:
        if isinstance(news, UpdateTrained):
            self._commit(news.commitment)
            return
        if self.lie is Lie.FALSE_ROOTS and isinstance(news, ParametersChanged):
            false = {index: with_false_root(roots) for index, roots in news.roots.items()}
            news = replace(news, roots=false)
        if self.lie is Lie.FALSE_ROOTS and isinstance(news, ParametersRecounted):
            news = replace(news, roots=with_false_root(news.roots))
        super()._tell(news)

    def _commit(self, honest: Commitment) -> None:
        """Commit to what the lie makes of our work, unless the round is over before."""
        honest, make = self._with_own_batch(honest), _WORK.get(self.lie)
        told = make(self, honest) if make is not None else honest
        if told is None and self._find_round(honest) is not None:  # not yet
            asyncio.get_running_loop().call_later(_WAIT_S, self._commit, honest)
        else:
            super()._tell(UpdateTrained(told or honest))

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Train):
            if self.lie is Lie.GAPS and self._history.is_new_window(effect.opened.round):
                return
            effect = replace(effect, slot=replace(effect.slot, batch=self._choose_batch(effect)))
        said, lie = effect.envelope.message if isinstance(effect, Send) else None, self.lie
        if said is not None and lie is Lie.SILENT and not isinstance(said, (Join, WarmupDone)):
            return
        super()._perform(effect)
        if said is not None and lie is Lie.JOINS:
            for _ in range(_JOINS_EACH):
                self._join_as_somebody_new()

    def _join_as_somebody_new(self) -> None:
        join = replace(self._make_join(), nonce=self._clock.time_ms())
        self._outbox.send(replace(self._signer, identity=Identity.generate()).seal(join))

    def _choose_batch(self, train: Train) -> BatchInterval:
        """What it trains in place of its own batch."""
        own, last = train.slot.batch, self._last_batch
        self._last_batch = own
        match self.lie:
            case Lie.ANOTHERS_BATCH:
                others = (one.batch.start for one in train.opened.slots if one.batch != own)
                start = next(others, own.start)
                return BatchInterval(start, start + own.size)
            case Lie.LAST_BATCH if last is not None:
                return last
            case Lie.HALF_BATCH:
                return BatchInterval(own.start, own.start + (own.size + 1) // 2)
            case _:
                return own

    def _with_own_batch(self, made: Commitment) -> Commitment:
        """The same votes as if they were for the batch that the log gave us."""
        opened = self._find_round(made)
        slots = () if opened is None else opened.slots
        own = next((one.batch for one in slots if one.trainer == self._me), made.batch)
        if made.batch == own:
            return made
        view = read_layout(self.store.read(made.blob_hash))
        tokens = own.size * self._config.data.sequence_length
        names = (section.name for section in view.header.sections)
        sections = list(zip(names, view.sections(), strict=True))
        sealed = seal_blob(replace(view.header, batch=own, tokens=tokens), sections)
        return self.with_blob(replace(made, batch=own), sealed)

    # What it commits to instead of its work

    @property
    def store(self) -> BlobStore:
        return self._served.store

    @property
    def state(self) -> State:
        assert self._member is not None, "it was given a batch"
        return self._member.state

    def with_false_size(self, honest: Commitment) -> Commitment:
        """The blob as it is, under a size that no block can carry."""
        return replace(honest, size_bytes=1 << 40)

    def with_flipped_bits(self, honest: Commitment) -> Commitment:
        """The blob, but for a few bits near its end."""
        data = bytearray(self.store.read(honest.blob_hash))
        data[-1] ^= 0x55
        header = read_layout(data).header
        return self.with_blob(honest, SealedBlob(header, compute_manifest([data]), (data,)))

    def with_no_votes(self, honest: Commitment) -> Commitment:
        """A blob without a single vote."""
        update = read_update(read_layout(self.store.read(honest.blob_hash)))
        nothing = SignUpdate(update.votes.positions[:0], update.votes.down[:0])
        return self.with_blob(honest, _seal_again(update, nothing))

    def with_anothers_blob(self, honest: Commitment) -> Commitment | None:
        """What another trainer committed to in this round, as soon as one has."""
        for signed in self._list_others(honest):
            theirs = signed.message
            return replace(
                honest,
                blob_hash=theirs.blob_hash,
                payload_hash=theirs.payload_hash,
                size_bytes=theirs.size_bytes,
            )
        return None

    def with_copy(self, honest: Commitment) -> Commitment | None:
        """The votes of a trainer after us, as soon as one's are here, under our own header."""
        opened = self._find_round(honest)
        if opened is None:
            return None
        ours = next(slot for slot in opened.slots if slot.trainer == self._me)
        after = opened.slots[opened.slots.index(ours) + 1 :]
        later = [slot.trainer for slot in after if slot.tier == ours.tier]
        here = [
            one
            for one in self._list_others(honest)
            if one.sender in later and self.store.has(one.message.blob_hash)
        ]
        if not here:
            return None if later else honest
        victim = max(here, key=lambda one: self._count_missed(one.sender))
        theirs = read_layout(self.store.read(victim.message.blob_hash))
        names = (section.name for section in theirs.header.sections)
        header = read_layout(self.store.read(honest.blob_hash)).header
        sealed = seal_blob(header, list(zip(names, theirs.sections(), strict=True)))
        return self.with_blob(honest, sealed)

    def with_old_work(self, honest: Commitment) -> Commitment:
        """The votes of the first round in which it told this lie, under the header of this one."""
        view = read_layout(self.store.read(honest.blob_hash))
        if not self._old_work:
            names = (section.name for section in view.header.sections)
            self._old_work = dict(zip(names, map(bytes, view.sections()), strict=True))
        return self.with_blob(honest, seal_blob(view.header, list(self._old_work.items())))

    def with_smaller_tier(self, honest: Commitment) -> Commitment:
        """What the next smaller part of the model says, as if it were all of ours."""
        update = read_update(read_layout(self.store.read(honest.blob_hash)))
        model = self._config.model
        smaller = parameter_shapes(model, Tier(min(update.header.tier + 1, model.max_tier)))
        _, held = map_positions(update.votes.positions, update.layout, VectorLayout.of(smaller))
        votes = SignUpdate(update.votes.positions[held], update.votes.down[held])
        return self.with_blob(honest, _seal_again(update, votes))

    def with_random_votes(self, honest: Commitment) -> Commitment:
        """As many as it should have, anywhere."""
        update = read_update(read_layout(self.store.read(honest.blob_hash)))
        generator, count = np.random.default_rng(honest.round), len(update.votes)
        positions = np.sort(generator.choice(update.layout.size, count, replace=False))
        votes = SignUpdate(positions, generator.random(count) < 1 / 2)
        return self.with_blob(honest, _seal_again(update, votes))

    def with_last_votes(self, honest: Commitment) -> Commitment:
        """What it did a round ago, as if it were new."""
        late = self.with_old_work(honest)
        self._old_work = {}
        self.with_old_work(honest)
        return late

    def when_it_is_late(self, honest: Commitment) -> Commitment | None:
        """The work as it is, when hardly anybody would wait any longer."""
        state, head = self.state, self.state.head_round
        late_ms = state.head_since_ms + (1 - _HASTE) * grace_ms(state)
        if head is None or head.round != honest.round or self._clock.time_ms() < late_ms:
            return None
        return replace(honest, tokens_per_s=1 << 60)

    def with_blob(self, honest: Commitment, sealed: SealedBlob) -> Commitment:
        """A commitment to another blob, which is kept for those who ask for it."""
        blob = self.store.add(sealed)
        self._contributions.keep(blob, honest.round)
        return replace(
            honest,
            blob_hash=blob,
            payload_hash=sealed.header.payload_hash,
            size_bytes=sealed.manifest.size_bytes,
        )

    def _find_round(self, honest: Commitment) -> OpenRound | None:
        return next((one for one in self.state.open_rounds if one.round == honest.round), None)

    def _list_others(self, honest: Commitment) -> list[Signed]:
        assert self._member is not None, "it was given a batch"
        heard = self._member.mempool.commitments_of(honest.round)
        return [one for one in heard if one.sender != self._me]

    def _count_missed(self, peer: PeerId) -> int:
        member = self.state.find_member(peer)
        return member.missed_rounds if member is not None else 0


_WORK: dict[Lie, Callable[[Liar, Commitment], Commitment | None]] = {
    Lie.COPY: Liar.with_copy,
    Lie.SLOTH: Liar.when_it_is_late,
    Lie.FALSE_SIZE: Liar.with_false_size,
    Lie.FLIPPED_BITS: Liar.with_flipped_bits,
    Lie.NO_VOTES: Liar.with_no_votes,
    Lie.ANOTHERS_BLOB: Liar.with_anothers_blob,
    Lie.OLD_WORK: Liar.with_old_work,
    Lie.GAPS: Liar.with_old_work,
    Lie.RANDOM_VOTES: Liar.with_random_votes,
    Lie.LAST_VOTES: Liar.with_last_votes,
    Lie.SMALLER_TIER: Liar.with_smaller_tier,
}


def with_false_root(roots: Roots) -> Roots:
    """These, but for that of the largest model."""
    return (*roots[:-1], ParamRoot(hash_bytes(roots[-1])))


def _seal_again(update: Update, votes: SignUpdate) -> SealedBlob:
    """The same update with other votes."""
    header = update.header
    return seal_update(
        origin_of(header),
        update.layout,
        votes,
        tokens=header.tokens,
        loss=header.loss,
        param_round=header.param_round,
        is_fresh=header.is_fresh,
    )


def origin_of(header: BlobHeader) -> Origin:
    """What a blob with this header was made for."""
    return Origin(
        header.run_id,
        header.epoch,
        header.round,
        header.tier,
        header.schema_hash,
        header.batch,
        header.producer,
    )


if __name__ == "__main__":
    setattr(node_peer, "Peer", Liar)  # noqa: B010 - mypy knows no better way
    home = sys.argv[sys.argv.index("--home") + 1]
    main([*sys.argv[1:], "--trainer-command", shlex.join([*_TRAINER, home])])
