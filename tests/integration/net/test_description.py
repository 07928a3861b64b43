"""Run descriptions are verified before use, on real sockets."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import BlobHash, Height, RoundIndex, RunId, Tier, short_id
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import canonical_bytes, run_id
from psyche_p2p.config.rules import InvalidConfigError
from psyche_p2p.coordinator.log_format import sign_genesis
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.bulk.protocol import MAX_OFFERS, Misbehaviour, UnknownRun
from psyche_p2p.net.bulk.services import DescriptionSource
from psyche_p2p.net.download.run_description import (
    Description,
    fetch_description,
    median_losses,
)
from psyche_p2p.wire import encode
from psyche_p2p.wire.requests import LossReport, ParameterOffer, RunDescription
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import (
    identity,
    make_config,
    make_head,
    make_join,
)
from tests.support.net.builders import (
    FixedDescription,
    joiner_client,
    make_person,
    member_client,
    serve_joiners,
    serve_members,
)

SERVER, ALICE = make_person("server"), make_person("alice")
CONFIG = make_config(run={"total_rounds": 1})
RUN = run_id(CONFIG)
HEAD = Recorded(CONFIG).head
OFFER = ParameterOffer(Tier(1), RoundIndex(7), BlobHash(b"o" * 32), 4096)
DESCRIPTION = RunDescription(
    canonical_bytes(CONFIG), encode(HEAD.genesis), HEAD.signature, Height(5), (OFFER,)
)


async def ask(
    folder: Path,
    described: DescriptionSource | None,
    of_run: RunId = RUN,
    wanted: Tier | None = None,
) -> list[Description]:
    """Fetch the description from one peer, as a joiner and as a member."""

    async with (
        serve_members(SERVER, folder, [ALICE], described=described) as host,
        serve_joiners(host, [], described=described) as joiner_port,
        joiner_client() as joining,
        member_client(ALICE) as member,
    ):
        as_joiner = host.contact(joiner_port)
        return [
            await fetch_description(joining, as_joiner, of_run, wanted),
            await fetch_description(member, host.contact(), of_run, wanted),
        ]


async def test_run_is_described_to_joiners_and_members(tmp_path: Path) -> None:
    served = FixedDescription(RUN, DESCRIPTION)
    for description in await ask(tmp_path, served, wanted=Tier(1)):
        assert description.contact.peer == SERVER.peer
        assert description.config == CONFIG
        assert description.head == HEAD
        assert (description.height, description.offers) == (5, (OFFER,))
    assert served.asked_for == [None, 1], "only a member orders a snapshot"


async def test_median_loss_ignores_false_report(tmp_path: Path) -> None:
    """One of three peers misreports both the training loss and a tier's loss."""
    honest, later = (
        (LossReport(None, RoundIndex(number), 2.5), LossReport(Tier(1), RoundIndex(8), 2.75))
        for number in (9, 10)
    )
    false = (LossReport(None, RoundIndex(1 << 40), 0.0), LossReport(Tier(1), RoundIndex(0), 1e300))
    descriptions = [
        (await ask(tmp_path, FixedDescription(RUN, replace(DESCRIPTION, losses=losses))))[0]
        for losses in (false, honest, later)
    ]
    assert median_losses(descriptions) == (
        LossReport(None, RoundIndex(10), 2.5),
        LossReport(Tier(1), RoundIndex(8), 2.75),
    )


async def test_run_before_genesis_has_no_head(tmp_path: Path) -> None:
    served = FixedDescription(RUN, RunDescription(DESCRIPTION.config, None, None, Height(0), ()))
    for description in await ask(tmp_path, served):
        assert description.head is None
    assert served.asked_for == [None, None]


@pytest.mark.parametrize(
    "described", [None, FixedDescription(RunId(b"o" * 32), DESCRIPTION)], ids=["none", "other"]
)
async def test_peer_outside_the_run_raises_unknown_run(
    described: FixedDescription | None, tmp_path: Path
) -> None:
    with pytest.raises(UnknownRun) as caught:
        await ask(tmp_path, described)
    assert str(caught.value) == (
        f"peer {short_id(SERVER.peer)} is in another run or in none; "
        "check the run's id, or ask a peer that is in this run"
    )


async def test_config_hash_mismatch_reports_both_hashes(tmp_path: Path) -> None:
    other = canonical_bytes(make_config(run={"total_rounds": 2}))
    with pytest.raises(Misbehaviour, match="config whose hash differs") as caught:
        await ask(tmp_path, FixedDescription(RUN, replace(DESCRIPTION, config=other)))
    for fragment in (hash_bytes(other).hex(), RUN.hex(), short_id(SERVER.peer)):
        assert fragment in str(caught.value)


async def test_authentic_but_invalid_config_is_config_error(
    tmp_path: Path,
) -> None:
    junk = b"psyche-p2p run config %d\n{}" % PROTOCOL_VERSION
    wanted = RunId(hash_bytes(junk))
    with pytest.raises(InvalidConfigError, match=short_id(SERVER.peer)):
        await ask(tmp_path, FixedDescription(wanted, replace(DESCRIPTION, config=junk)), wanted)


def _of_another_run(valid: RunDescription) -> RunDescription:
    return replace(valid, genesis=encode(replace(HEAD.genesis, run_id=RunId(b"o" * 32))))


def _signed_by_a_member(valid: RunDescription) -> RunDescription:
    return replace(valid, signature=sign_genesis(CONFIG, HEAD.genesis, identity(2)).signature)


def _later(valid: RunDescription) -> RunDescription:
    return replace(valid, genesis=encode(replace(HEAD.genesis, time_ms=1)))


def _many_offers(valid: RunDescription) -> RunDescription:
    return replace(valid, offers=(OFFER,) * (MAX_OFFERS + 1))


def _many_losses(valid: RunDescription) -> RunDescription:
    return replace(valid, losses=(LossReport(None, RoundIndex(1), 1.0),) * 10)


def _offer_of_tier_9(valid: RunDescription) -> RunDescription:
    return replace(valid, offers=(replace(OFFER, tier=Tier(9)),))


@pytest.mark.parametrize(
    ("corrupt", "reason"),
    [
        (lambda valid: replace(valid, genesis=b"junk"), "genesis that cannot be read"),
        (_signed_by_a_member, "founder has not signed"),
        (lambda valid: replace(valid, signature=None), "founder has not signed"),
        (_of_another_run, "the genesis of run"),
        (_later, "founder has not signed"),
        (_many_offers, "offers of parameters"),
        (_offer_of_tier_9, "offers of parameters"),
        (_many_losses, "more losses than a run has"),
    ],
)
async def test_invalid_description_is_rejected(
    corrupt: Callable[[RunDescription], RunDescription], reason: str, tmp_path: Path
) -> None:
    with pytest.raises(Misbehaviour, match=reason):
        await ask(tmp_path, FixedDescription(RUN, corrupt(DESCRIPTION)))


async def test_genesis_with_an_uninvited_member_is_rejected(tmp_path: Path) -> None:
    """A single description is followed if no other peer has a genesis, so it must be valid."""
    config = make_config(members={"allowlist": [ALICE.peer]})
    head = make_head(config, {1: make_join()})
    served = RunDescription(
        canonical_bytes(config), encode(head.genesis), head.signature, Height(0), ()
    )
    with pytest.raises(Misbehaviour, match="is not invited"):
        await ask(tmp_path, FixedDescription(run_id(config), served), run_id(config))


async def test_description_larger_than_one_message_arrives(tmp_path: Path) -> None:
    """A genesis of many members: this one is rejected for its content, not its size."""
    with pytest.raises(Misbehaviour, match="genesis that cannot be read"):
        await ask(tmp_path, FixedDescription(RUN, replace(DESCRIPTION, genesis=bytes(5 << 19))))


async def test_description_size_is_bounded(tmp_path: Path) -> None:
    """A joining peer asks all peers it finds, and a thousand may be Sybil identities."""
    with pytest.raises(Misbehaviour, match="more than the 3 messages asked for"):
        await ask(tmp_path, FixedDescription(RUN, replace(DESCRIPTION, genesis=bytes(3 << 20))))


async def test_oversized_genesis_is_rejected_before_decoding(
    tmp_path: Path,
) -> None:
    """Decoding a genesis of 36,000 members would block the reader for seconds."""
    members = HEAD.genesis.members * 1500
    genesis = encode(replace(HEAD.genesis, members=members))
    reason = f"{len(genesis)} bytes, at most {256 * 4096} are possible"
    with pytest.raises(Misbehaviour, match=reason):
        await ask(tmp_path, FixedDescription(RUN, replace(DESCRIPTION, genesis=genesis)))


async def test_request_for_impossible_tier_is_refused(tmp_path: Path) -> None:
    served = FixedDescription(RUN, DESCRIPTION)
    with pytest.raises(RemoteError, match="tier 8, at most 7 is possible"):
        await ask(tmp_path, served, wanted=Tier(8))
    assert served.asked_for == []
