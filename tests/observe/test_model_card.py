"""What a checkpoint says of itself: how it learned and who trained it, and no markup of theirs."""

from __future__ import annotations

from huggingface_hub import ModelCard

from psyche_p2p.config import RunConfig
from psyche_p2p.events import Evaluated, MemberChanged, Recorded
from psyche_p2p.observe.model_card import describe_model
from psyche_p2p.observe.run_history import PeerHistory
from tests.coordinator.world import make_config
from tests.observe.run_events import ALONE, ME, OTHER, THIRD, run_events


def describe(chronicle: PeerHistory, config: RunConfig | None = None) -> str:
    return describe_model(config or make_config(), chronicle.course, 40)


def after(rounds: int) -> PeerHistory:
    chronicle = PeerHistory()
    for recorded in run_events(rounds):
        chronicle.on_event(recorded)
        if recorded.time_ms == 0:
            continue
        number = chronicle.course.rounds_closed
        chronicle.on_event(Recorded(recorded.time_ms, Evaluated(number, 0, 6 - number / 100)))
    return chronicle


def test_it_shows_the_curves_until_its_round_and_who_did_how_much() -> None:
    card = describe(after(60))
    rows = [line.split(" | ") for line in card.splitlines() if line.startswith("| ")]
    assert rows[0] == ["| rounds", "tokens", "training loss", "held-out loss, tier 0 |"]
    assert rows[11][0] == "| 40", "ten rows, the last of this round"
    assert rows[11][3] == "5.600 |"
    assert [row[2] for row in rows[14:]] == ["46.7% |", "33.3% |", "20.0% |"]


def test_names_are_no_markup_and_the_metadata_is_yaml() -> None:
    config = make_config(run={"description": "[us](http://evil)"})
    pretrained = config.model.pretrained.model_copy(update={"name": "me/no"})
    model = config.model.model_copy(update={"pretrained": pretrained})
    card = describe(after(3), config.model_copy(update={"model": model}))
    assert r"\<b\>" in card
    assert r"\[us\]\(http\://evil\)" in card
    metadata = vars(ModelCard(card).data)
    assert (metadata["base_model"], metadata["library_name"]) == ("me/no", "transformers")


def test_who_left_keeps_its_credit_and_who_was_ejected_does_not() -> None:
    chronicle = after(3)
    for event in (MemberChanged(THIRD, "ejected", ""), ALONE):
        chronicle.on_event(Recorded(9000, event))
    assert set(chronicle.course.credits) == {ME, OTHER}


def test_a_run_that_has_learned_nothing_yet_has_a_card_too() -> None:
    assert "trained by |" not in describe(PeerHistory())
