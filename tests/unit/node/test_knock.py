"""Knocking, against a machine in the middle, a false owner and a flood."""

import asyncio
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest
from lab.virtual.loop import run_virtually

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PublicKey, peer_id_from_public_key
from psyche_p2p.coordinator import Roster, rules_of
from psyche_p2p.coordinator.state.invitations import make_ticket
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.node.joining import knock as module
from psyche_p2p.node.joining.inviter import Inviter
from psyche_p2p.node.joining.knock import Knocker, parse_knock_code
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.issued import Issued
from psyche_p2p.node.storage.records import write_record
from psyche_p2p.wire.requests import AdmissionReply, Knock
from tests.support.coordinator.invited import OWNER
from tests.support.coordinator.world import identity, make_config

RULES = rules_of(make_config(run={"owner": OWNER.peer_id}))
FRIEND, THIEF, CLOCK = identity(10), identity(11), SystemClock()


@dataclass
class Door:
    """An owner's peer."""

    home: Home
    inviter: Inviter

    @classmethod
    def open(cls, folder: Path, owner: Identity = OWNER) -> Door:
        return cls(Home(folder), Inviter(owner, RULES, Home(folder), CLOCK, Random(0)))

    def type(self, text: str, now_ms: int | None = None) -> None:
        code = parse_knock_code(text, CLOCK.time_ms() if now_ms is None else now_ms)
        assert code is not None
        write_record(self.home.locate_code(code.tag), code)

    def exchange(self, key: Identity, knocker: Knocker) -> AdmissionReply:
        """Knock, take the answer if there is one, and knock again."""
        if answer := self.inviter.doorman.on_knock(key.peer_id, knocker.knock).answer:
            knocker.on_answer(answer)
        return self.inviter.doorman.on_knock(key.peer_id, knocker.knock)


def make_knocker(key: Identity, seed: int = 1) -> Knocker:
    return Knocker(key, RULES, "laptop", Random(seed))


def test_typed_code_admits_its_machine_and_proves_the_owner(tmp_path: Path) -> None:
    door, friend = Door.open(tmp_path), make_knocker(FRIEND)
    assert door.exchange(FRIEND, friend) == AdmissionReply(module._WAIT.denial, is_pending=True)
    door.type(friend.code)
    granted = door.exchange(FRIEND, friend).granted
    assert granted is not None
    assert friend.is_confirmed
    assert (
        Roster(RULES).find_denial(FRIEND.peer_id, make_ticket(granted, FRIEND, FRIEND.peer_id), 0)
        is None
    )


@pytest.mark.slow
@pytest.mark.parametrize("how", ["its own knock", "the friend's knock", "the friend's tag"])
def test_machine_in_the_middle_is_not_admitted(
    tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It hears the friend first, and knocks under its name. The owner types in good faith."""
    door, friend, thief = Door.open(tmp_path), make_knocker(FRIEND), make_knocker(THIEF, 2)
    door.type(friend.code)
    if how != "its own knock":  # it has hit upon the friend's tag
        monkeypatch.setattr(module, "_compute_tag", lambda *_: friend.code[:4])
    assert door.exchange(THIEF, friend if how == "the friend's knock" else thief).granted is None
    assert not friend.is_confirmed
    assert not list(Issued(door.home))


def test_one_code_allows_one_guess(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    door, friend = Door.open(tmp_path), make_knocker(FRIEND)
    monkeypatch.setattr(module, "_compute_tag", lambda *_: friend.code[:4])
    door.type(friend.code)
    door.exchange(THIEF, make_knocker(THIEF, 2))
    lucky = make_knocker(THIEF)
    assert lucky.code == friend.code
    assert door.exchange(THIEF, lucky).granted is None
    assert Door.open(tmp_path).exchange(THIEF, lucky).granted is None, "nor after a restart"


def test_peer_that_hears_a_knock_cannot_tell_its_tag(tmp_path: Path) -> None:
    """So it cannot search for a knock of its own with that tag, which would spend the code."""
    listener = Door.open(tmp_path, THIEF)
    friend = make_knocker(FRIEND)
    listener.type(friend.code)
    assert listener.exchange(FRIEND, friend).answer is None


def test_key_that_is_no_point_of_the_group_has_no_tag(tmp_path: Path) -> None:
    improper = peer_id_from_public_key(PublicKey(bytes([3]) + bytes(31)))
    doorman = Door.open(tmp_path).inviter.doorman
    assert doorman.on_knock(improper, make_knocker(FRIEND).knock).answer is None
    with pytest.raises(Rejected, match="no valid key"):
        Knocker(FRIEND, replace(RULES, owner=improper), "laptop", Random(0))


def test_only_the_owner_can_spend_a_joiners_code(tmp_path: Path) -> None:
    member, friend = Door.open(tmp_path, THIEF), make_knocker(FRIEND)
    member.type(f"{module._compute_tag(THIEF, FRIEND.peer_id, friend.knock)}{friend.code[4:]}")
    reply = member.exchange(FRIEND, friend)
    assert reply.answer is not None
    assert reply.granted is None
    assert not friend.knock.proof


def test_joiner_gives_a_false_owner_three_guesses() -> None:
    friend = make_knocker(FRIEND)
    friend.draw_code()
    friend.draw_code()
    with pytest.raises(Rejected, match="wrong 3 times"):
        friend.draw_code()


def test_expired_code_opens_nothing(tmp_path: Path) -> None:
    door, friend = Door.open(tmp_path), make_knocker(FRIEND)
    door.type(friend.code, CLOCK.time_ms() - 60_000)
    assert door.exchange(FRIEND, friend).granted is None


@pytest.mark.parametrize(
    "pake", [b"", b"A", b"B" + bytes(32), b"A" + bytes(32), b"A" + b"\xff" * 32]
)
def test_malformed_knock_spends_the_code_and_nothing_else(tmp_path: Path, pake: bytes) -> None:
    door, knock = Door.open(tmp_path), Knock("", pake, b"proof")
    door.type(f"{module._compute_tag(THIEF, OWNER.peer_id, knock)}-AAAA")
    assert door.inviter.doorman.on_knock(THIEF.peer_id, knock).granted is None


@pytest.mark.slow
def test_flood_of_knocks_neither_floods_the_owner_nor_keeps_a_friend_out(tmp_path: Path) -> None:
    door, questions = Door.open(tmp_path), list[str]()

    async def ignore(question: str) -> str:
        questions.append(question)
        return ""

    async def flood_for_an_hour() -> None:
        telling = asyncio.create_task(door.inviter.doorman.run(ignore))
        knock = Knock("x" * 500, b"", b"")
        for number in range(3600):
            door.inviter.doorman.on_knock(THIEF.peer_id, replace(knock, pake=b"%d" % number))
            await asyncio.sleep(1)
        telling.cancel()

    run_virtually(flood_for_an_hour())
    assert len(questions) == 8
    assert max(map(len, questions)) < 120
    assert not door.inviter.doorman._guesses
    friend = make_knocker(FRIEND)
    door.type(friend.code)
    assert door.exchange(FRIEND, friend).granted


@pytest.mark.virtual_time
async def test_prompt_leaves_and_returns_with_its_joiner_until_enter(tmp_path: Path) -> None:
    doorman = Door.open(tmp_path).inviter.doorman
    knock = make_knocker(FRIEND).knock
    answers: list[asyncio.Future[str]] = []

    async def prompt(_question: str) -> str:
        answers.append(asyncio.Future())
        return await answers[-1]

    async def knock_for_ten_minutes() -> None:
        for _ in range(60):
            doorman.on_knock(FRIEND.peer_id, knock)
            await asyncio.sleep(10)

    telling = asyncio.create_task(doorman.run(prompt))
    await knock_for_ten_minutes()
    assert [answer.done() for answer in answers] == [False]
    await asyncio.sleep(60)  # the joiner's lid is closed
    assert answers[0].cancelled()
    await knock_for_ten_minutes()
    answers[1].set_result("")
    await knock_for_ten_minutes()
    assert len(answers) == 2
    telling.cancel()
