"""A real peer that wants a run for itself: `python -m tests.node.faults.stranger KEYS start ...`.

It enters the network as the peer that ships does. Then it founds the run alone, with so many keys
of its own, tells that beginning to everyone who asks, and does what it can to keep others from
founding the run: it says that it is ready, and signs its own beginning in one attempt after the
other, always one further than whoever signed last.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from typing import NoReturn

from psyche_p2p.cli.main import main
from psyche_p2p.consensus import IdentitySigner, Signer
from psyche_p2p.consensus.certificates import build_certificate
from psyche_p2p.coordinator import genesis_hash
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BlockHash, Height, View
from psyche_p2p.node import peer as node_peer
from psyche_p2p.node.storage.wal import FileWal
from psyche_p2p.node.sync.genesis import find_beginnings
from psyche_p2p.wire import Envelope, Vote, VoteStep
from psyche_p2p.wire.commands import Admit, Genesis

_SAY_AGAIN_S = 1.0
_RENEW_EVERY = 10


class Stranger(node_peer.Peer):
    """Never takes part in a run that it has not founded."""

    keys: int
    _document: BlockHash | None = None

    async def _open_log(self, _wal: FileWal) -> NoReturn:
        head = await self._found_alone()
        self._document = genesis_hash(head.genesis)
        self._served.head = head
        said = 0
        while True:
            if said % _RENEW_EVERY == 0:
                join = replace(self._make_join(), nonce=self._clock.time_ms())
            self._outbox.send(self._signer.seal(join))
            said += 1
            await asyncio.sleep(_SAY_AGAIN_S)

    async def _found_alone(self) -> LogHead:
        began = await find_beginnings(self._config, self._ready, self._schema)
        assert began is not None, "it has a trainer"
        others = [Identity.generate() for _ in range(self.keys - 1)]
        signers = [self._signer, *(IdentitySigner(one, self._run_id) for one in others)]
        signers.sort(key=lambda one: one.peer)
        now_ms = self._clock.time_ms()
        genesis = Genesis(
            run_id=began.run_id,
            time_ms=now_ms,
            schema_hash=began.schema_hash,
            param_roots=began.param_roots,
            data_manifest=began.data_manifest,
            founders=tuple(self._admit(one, now_ms) for one in signers),
        )
        vote = _sign(genesis_hash(genesis), View(0))
        certificate = build_certificate([one.seal(vote) for one in signers], len(signers))
        return LogHead(self._config, genesis, certificate)

    def _admit(self, signer: Signer, now_ms: int) -> Admit:
        said = signer.seal(replace(self._make_join(), nonce=now_ms))
        return Admit(said.sender, said.message, said.signature)

    def _hear(self, envelope: Envelope) -> None:
        super()._hear(envelope)
        if self._document is not None and isinstance(envelope.message, Vote):
            later = View(envelope.message.view + 1)
            self._outbox.send(self._signer.seal(_sign(self._document, later)))


def _sign(document: BlockHash, attempt: View) -> Vote:
    return Vote(Height(0), attempt, VoteStep.PRECOMMIT, document)


if __name__ == "__main__":
    Stranger.keys = int(sys.argv[1])
    setattr(node_peer, "Peer", Stranger)  # noqa: B010 - mypy knows no better way
    main(sys.argv[2:])
