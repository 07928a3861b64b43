"""The model card: loss curves, contributors, and escaping of peer-supplied text."""

from __future__ import annotations

from huggingface_hub import ModelCard

from psyche_p2p.config import RunConfig
from psyche_p2p.events import Evaluated, MemberChanged, Recorded
from psyche_p2p.observe.model_card import describe_model
from psyche_p2p.observe.run_history import PeerHistory
from tests.support.coordinator.world import make_config
from tests.support.observe.run_events import ALONE, ME, OTHER, THIRD, run_events


def describe(history: PeerHistory, config: RunConfig | None = None) -> str:
    return describe_model(config or make_config(), history.run_history, 40)


def after(rounds: int) -> PeerHistory:
    history = PeerHistory()
    for recorded in run_events(rounds):
        history.on_event(recorded)
        if recorded.time_ms == 0:
            continue
        number = history.run_history.rounds_closed
        history.on_event(
            Recorded(
                recorded.time_ms, Evaluated(number, 0, 6 - number / 100, history.run_history.tokens)
            )
        )
    return history


def test_model_card_shows_curves_and_contributors() -> None:
    readme = describe(after(60))
    rows = [line.split(" | ") for line in readme.splitlines() if line.startswith("| ")]
    assert rows[0] == ["| rounds", "tokens", "training loss", "held-out loss, tier 0 |"]
    assert rows[11][0] == "| 40", "ten rows, the last of this round"
    assert rows[11][3] == "5.600 |"
    assert [row[2] for row in rows[14:]] == ["46.7% |", "33.3% |", "20.0% |"]


def test_names_are_no_markup_and_the_metadata_is_yaml() -> None:
    config = make_config(run={"description": "[us](http://evil)"})
    pretrained = config.model.pretrained.model_copy(update={"name": "me/no"})
    model = config.model.model_copy(update={"pretrained": pretrained})
    readme = describe(after(3), config.model_copy(update={"model": model}))
    assert r"\<b\>" in readme
    assert r"\[us\]\(http\://evil\)" in readme
    metadata = vars(ModelCard(readme).data)
    assert (metadata["base_model"], metadata["library_name"]) == ("me/no", "transformers")


def test_former_member_keeps_credit_and_ejected_one_does_not() -> None:
    history = after(3)
    for event in (MemberChanged(THIRD, "ejected", ""), ALONE):
        history.on_event(Recorded(9000, event))
    assert set(history.run_history.credits) == {ME, OTHER}


def test_untrained_run_has_a_model_card() -> None:
    assert "trained by |" not in describe(PeerHistory())
