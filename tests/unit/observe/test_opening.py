"""The opening of a report: date, duration, contributors and replies."""

from dataclasses import replace

from psyche_p2p.common.events import Event, FormerPoints, MemberChanged, Recorded, Replied
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.opening import Opening, Reply
from psyche_p2p.observe.run_history import PeerHistory, fold_events
from psyche_p2p.observe.summary import summarize
from tests.support.observe.run_events import GENESIS, THIRD, run_events


def after_20_rounds(*events: Event) -> PeerHistory:
    return fold_events([*run_events(20), *(Recorded(20_000, event) for event in events)])


def open_report(*histories: PeerHistory) -> Opening:
    return summarize(histories, 0, is_report=True).opening


def test_story_has_the_machines_the_duration_and_the_date() -> None:
    story = open_report(after_20_rounds()).story
    assert story == "Trained with psyche-p2p by 3 machines for 20 s, as of 1 January 1970."
    assert not open_report(PeerHistory()).story


def test_peer_that_has_missed_rounds_gives_a_lower_bound_of_the_duration() -> None:
    assert "for at least 20 s" in open_report(after_20_rounds(replace(GENESIS, rounds=50))).story


def test_contributors_include_former_members_but_no_ejected_one() -> None:
    former = (FormerPoints(PeerId(f"12D3KooWFormer{number:02}"), 1) for number in range(8))
    history = after_20_rounds(*former, MemberChanged(THIRD, "ejected", "it cheated"))
    first, second, *_, last = open_report(history).contributors
    assert (first, second, last) == (("anna", "35%"), ("SecondP2", "25%"), ("2 more", "10%"))


def test_replies_come_from_the_founder_and_have_no_hidden_characters() -> None:
    founder = after_20_rounds(Replied(("Hi",), (), ("a\N{RIGHT-TO-LEFT OVERRIDE}b\r\nc\x1b",)))
    replies = open_report(after_20_rounds(), founder).replies
    assert replies == [Reply("Hi", None, "a\ufffdb\nc\ufffd")]
