"""The observer counts only verified messages, and each of them once."""

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p import wire
from psyche_p2p.cli.inspection.observe import ObservedRun
from psyche_p2p.common.ids import BlockHash, Height, RunId, View
from psyche_p2p.crypto.identity import Identity
from tests.support import strategies as our
from tests.support.net.real import identity_of

RUN = RunId(b"r" * 32)
PRECOMMIT = wire.Vote(
    height=Height(7),
    view=View(0),
    step=wire.VoteStep.PRECOMMIT,
    block_hash=BlockHash(b"b" * 32),
)


def test_precommits_are_counted_by_voter_and_block() -> None:
    observed = ObservedRun(RUN)
    counts = []
    for name in ("alice", "bob", "alice", "carol"):
        seen = observed.on_message(wire.seal(PRECOMMIT, RUN, identity_of(name)))
        counts.append(seen.precommits if seen else None)
    assert counts == [1, 2, None, 3]  # the third is a duplicate
    other = replace(PRECOMMIT, block_hash=BlockHash(b"c" * 32))
    seen = observed.on_message(wire.seal(other, RUN, identity_of("alice")))
    assert seen is not None
    assert seen.precommits == 1
    prevote = replace(PRECOMMIT, step=wire.VoteStep.PREVOTE)
    seen = observed.on_message(wire.seal(prevote, RUN, identity_of("alice")))
    assert seen is not None
    assert seen.precommits is None


def test_invalid_messages_are_counted_by_reason_and_not_shown() -> None:
    observed = ObservedRun(RUN)
    sealed = bytearray(wire.seal(PRECOMMIT, RUN, identity_of("alice")))
    sealed[-1] ^= 1
    foreign = wire.seal(PRECOMMIT, RunId(b"o" * 32), identity_of("alice"))
    for data in (b"junk", bytes(sealed), foreign):
        assert observed.on_message(data) is None
    assert observed.refused == {"malformed": 1, "bad_signature": 1, "wrong_run": 1}
    assert not observed.kinds


@pytest.mark.slow
@given(our.enveloped, our.identities)
def test_every_message_has_a_line_and_a_json_object(message: Any, identity: Identity) -> None:
    seen = ObservedRun(RUN).on_message(wire.seal(message, RUN, identity))
    assert seen is not None
    shown = json.loads(json.dumps(seen.as_json()))
    assert (shown["sender"], shown["kind"]) == (
        identity.peer_id,
        seen.envelope.kind.name.lower(),
    )
    assert seen.as_line().isprintable()


@given(st.binary(max_size=200))
def test_junk_never_raises(data: bytes) -> None:
    assert ObservedRun(RUN).on_message(data) is None
