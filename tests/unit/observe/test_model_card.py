"""The model card: its figures, and escaping of peer-supplied text."""

from collections.abc import Iterable
from dataclasses import replace

import pytest
from huggingface_hub import ModelCard

from psyche_p2p.common.events import Evaluated, Event, WorkReviewed
from psyche_p2p.common.ids import PeerId, RoundIndex, short_id
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.state.ledger import Ledger
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.observe.model_card import as_merged, describe_model, replace_caveats
from psyche_p2p.observe.run_history import RunHistory
from tests.support.coordinator.closing import in_training
from tests.support.coordinator.world import make_config

CONFIG = make_config(run={"total_rounds": 100})


def list_states(rounds: int) -> list[State]:
    world = in_training(run={"total_rounds": 100})
    states = [world.state]
    while world.state.param_round < rounds:
        assert world.step()
        states.append(world.state)
    return states


def describe(
    states: list[State], rounds: int, config: RunConfig = CONFIG, seen: Iterable[Event] = ()
) -> str:
    history = RoundHistory()
    for state in states:
        history.on_state(state)
    measured = RunHistory()
    for event in seen:
        measured.on_event(0, event, PeerId(""))
    return describe_model(config, history, RoundIndex(rounds), measured)


def test_model_card_is_the_same_however_much_later_a_peer_writes_it() -> None:
    states = list_states(8)
    early = [state for state in states if state.param_round <= 3]
    readme = describe(early, 3)
    assert readme == describe(states, 3) != describe(states, 4)
    tokens = next(state.trained_tokens for state in states if state.closed_count == 3)
    assert f"after 3 rounds and {tokens:,} tokens" in readme
    assert readme.count("% |") == 4


def test_former_member_keeps_credit_and_ejected_one_does_not() -> None:
    *states, last = list_states(3)
    former, ejected, *members = last.members
    account = last.find_account(ejected.peer)
    assert account is not None
    accounts = last.accounts.updated({ejected.peer: replace(account, is_banned=True)})
    readme = describe([*states, replace(last, members=tuple(members), accounts=accounts)], 3)
    assert short_id(former.peer) in readme
    assert short_id(ejected.peer) not in readme


def test_names_are_no_markup_and_the_metadata_is_yaml() -> None:
    config = make_config(run={"description": "[us](http://evil)"})
    pretrained = config.model.pretrained.model_copy(update={"name": "me/no"})
    lora = config.model.lora.model_copy(update={"rank": 2})
    model = config.model.model_copy(update={"pretrained": pretrained, "lora": lora})
    states = [
        replace(
            state,
            accounts=Ledger.of(replace(account, name="<b>") for account in state.accounts),
        )
        for state in list_states(3)
    ]
    readme = describe(states, 3, config.model_copy(update={"model": model}))
    assert r"\<b\>" in readme
    assert r"\[us\]\(http\://evil\)" in readme
    metadata = vars(ModelCard(readme).data)
    assert (metadata["base_model"], metadata["library_name"]) == ("me/no", "peft")
    assert vars(ModelCard(as_merged(readme)).data)["library_name"] == "transformers"


def test_weights_that_the_log_has_not_confirmed_say_so() -> None:
    readme = describe(list_states(2), 3)
    assert "before the run's members had confirmed them" in readme
    assert "trained by |" not in readme


def test_later_audits_replace_only_the_lines_about_audits() -> None:
    states = list_states(3)
    name = "<!-- end of audits -->"
    early = WorkReviewed("running", (PeerId("1"),), (name,), (0.5,), ("no pass",), ("",))
    late = replace(early, coverage="complete", findings=("failed",))
    seen = RunHistory()
    seen.on_event(0, late, PeerId(""))
    updated = replace_caveats(describe(states, 3, seen=[early]), seen)
    assert updated == describe(states, 3, seen=[late])
    assert "Not checked" not in updated


@pytest.mark.slow
def test_evaluation_has_the_losses_up_to_these_weights() -> None:
    points = ((0, 5.5), (2, 4.0), (3, 3.25))
    losses = [Evaluated(rounds, 0, loss, samples=4) for rounds, loss in points]
    plain, readme = describe(list_states(3), 3), describe(list_states(3), 3, seen=losses)
    assert readme.startswith(plain)
    assert readme.splitlines()[-2:] == [
        "| held-out loss | 0 | 0 | 4 | 5.5000 |",
        "| held-out loss | 0 | 3 | 4 | 3.2500 |",
    ]
    assert "3.2500" not in describe(list_states(3), 2, seen=losses)


def test_verify_command_has_the_base_and_placeholders_for_local_files() -> None:
    pretrained = CONFIG.model.pretrained.model_copy(update={"name": "owner/model"})
    model = CONFIG.model.model_copy(update={"pretrained": pretrained})
    data = CONFIG.data.model_copy(update={"provider": "tokens"})
    config = CONFIG.model_copy(update={"model": model, "data": data})
    command = "psyche-peer verify MODEL --archive ARCHIVE --base owner/model --data-dir DATA"
    assert f"\n    {command}\n" in describe(list_states(3), 3, config)
