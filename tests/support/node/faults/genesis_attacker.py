"""A peer that tries to capture genesis.

python -m tests.support.node.faults.genesis_attacker KEYS ...

It joins the network normally, signs a genesis with KEYS Sybil keys, and serves it to every peer. To
stall the honest founders it keeps sending joins, and votes for its own genesis one attempt above
the last vote that it received.
"""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from functools import partial
from typing import NoReturn

from psyche_p2p.cli.main import main
from psyche_p2p.config import run_id
from psyche_p2p.consensus import IdentitySigner, Signer
from psyche_p2p.consensus.certificates import build_certificate
from psyche_p2p.coordinator import genesis_hash
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BlockHash, Height, View
from psyche_p2p.node import log_sync
from psyche_p2p.node.services import RunServices
from psyche_p2p.node.sync.genesis_inputs import compute_genesis_inputs
from psyche_p2p.train.ipc.messages import Ready
from psyche_p2p.wire import Envelope, Join, Vote, VoteStep
from psyche_p2p.wire.commands import Admit, Genesis

SERVING = "serving a Sybil genesis"
_RESEND_S = 1.0
_RENEW_EVERY = 10


class GenesisAttack:
    """Replacement for `run_genesis` that serves a Sybil genesis and never returns."""

    def __init__(self, services: RunServices, ready: Ready | None, keys: int) -> None:
        self._services = services
        self._ready = ready
        self._keys = keys
        self._config = services.run.config
        self._clock = services.local.clock
        self._signer = IdentitySigner(services.local.identity, run_id(self._config))

    async def run(self) -> NoReturn:
        head = await self._found_alone()
        self._services.inbox.on_early = partial(self._outbid, genesis_hash(head.genesis))
        self._services.served.head = head
        sys.stderr.write(f"{SERVING}\n")
        while True:
            join = self._make_join(self._clock.time_ms())
            for _ in range(_RENEW_EVERY):
                self._services.outbox.send(self._signer.seal(join))
                await asyncio.sleep(_RESEND_S)

    async def _found_alone(self) -> LogHead:
        inputs = await compute_genesis_inputs(self._config, self._ready, self._services.schema)
        assert inputs is not None, "it has a trainer"
        others = [Identity.generate() for _ in range(self._keys - 1)]
        signers = [self._signer, *(IdentitySigner(key, run_id(self._config)) for key in others)]
        signers.sort(key=lambda signer: signer.peer)
        now_ms = self._clock.time_ms()
        genesis = Genesis(
            run_id=inputs.run_id,
            time_ms=now_ms,
            schema_hash=inputs.schema_hash,
            param_roots=inputs.param_roots,
            data_manifest=inputs.data_manifest,
            founders=tuple(self._admit(signer, now_ms) for signer in signers),
        )
        vote = _sign(genesis_hash(genesis), View(0))
        certificate = build_certificate([signer.seal(vote) for signer in signers], len(signers))
        return LogHead(self._config, genesis, certificate)

    def _admit(self, signer: Signer, now_ms: int) -> Admit:
        envelope = signer.seal(self._make_join(now_ms))
        return Admit(envelope.sender, envelope.message, envelope.signature)

    def _make_join(self, now_ms: int) -> Join:
        return replace(self._services.make_join(self._ready), nonce=now_ms)

    def _outbid(self, document: BlockHash, envelope: Envelope) -> None:
        if isinstance(envelope.message, Vote):
            later = View(envelope.message.view + 1)
            self._services.outbox.send(self._signer.seal(_sign(document, later)))


async def _attack(keys: int, services: RunServices, ready: Ready | None, *_: object) -> NoReturn:
    await GenesisAttack(services, ready, keys).run()


def _sign(document: BlockHash, attempt: View) -> Vote:
    return Vote(Height(0), attempt, VoteStep.PRECOMMIT, document)


if __name__ == "__main__":
    log_sync.run_genesis = partial(_attack, int(sys.argv[1]))
    main(sys.argv[2:])
