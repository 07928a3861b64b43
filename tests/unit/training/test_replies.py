"""The replies of a report: their prompts, their time limit, and the weights that write them."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import load_run_config
from psyche_p2p.training import sampling
from psyche_p2p.training.ipc.messages import Answer
from psyche_p2p.training.sampling import TextGenerator
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.data.tokenizers_here import write_tokenizer
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.training.teams import make_setup

ASK = Answer(("The quick",), limit_s=1e6)


def open_pretrained(folder: Path, lora: int) -> TrainingState:
    config = make_pretrained_run(folder, "llama", lora=lora)
    places = {"base": str(folder / "known")} if lora else {"checkpoint": folder / "run/checkpoint"}
    state = open_training_state(make_setup(folder, config, 0, data_dir=folder / "tokens", **places))
    write_tokenizer(folder / "known" / "tokenizer.json", vocab_size=257)  # without merges
    return replace(state, tokenizer_dir=folder / "known")


def test_three_default_prompts_share_the_time_limit(tmp_path: Path) -> None:
    state = open_training_state(make_setup(tmp_path, load_run_config(Path("nano")), 1))
    made = Trainer(state, lambda _: None).answer(Answer((), limit_s=0.0))
    assert (len(made.prompts), made.is_chat) == (3, False)
    assert [text[1:] for text in (*made.before, *made.after)] == 6 * ["\N{HORIZONTAL ELLIPSIS}"]


@pytest.mark.slow
@pytest.mark.parametrize("lora", [0, 4])
def test_replies_from_before_are_those_of_the_initial_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lora: int
) -> None:
    monkeypatch.setattr(sampling, "_NEW_TOKENS", 12)
    state = open_pretrained(tmp_path, lora)
    trainer = Trainer(state, lambda _: None)
    untrained = trainer.answer(ASK)
    for master in state.masters.values():
        master.add_(torch.randn(master.shape, generator=torch.Generator().manual_seed(0)))
    trained = trainer.answer(ASK)
    assert trained.before == untrained.after != trained.after
    assert trainer.answer(ASK) == trained, "the master weights are unchanged"
    if not lora:
        lacking = replace(state, options=replace(state.options, checkpoint=None))
        assert Trainer(lacking, lambda _: None).answer(ASK) == replace(trained, before=())


@pytest.mark.slow
def test_chat_model_gets_each_prompt_in_its_template(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = open_pretrained(tmp_path, lora=4)
    template = "{% for m in messages %}Q: {{ m.content }}{% endfor %} A:"
    (tmp_path / "known" / "chat_template.jinja").write_text(template)
    asked: list[list[int]] = []
    monkeypatch.setattr(sampling, "_generate_uncached", lambda _, prompt, *__: asked.append(prompt))
    assert Trainer(state, lambda _: None).answer(ASK).is_chat
    generator = TextGenerator.open(state)
    assert generator is not None
    assert asked == 2 * [generator.encode("Q: The quick A:")]


@pytest.mark.slow
def test_token_beyond_the_vocabulary_does_not_crash_the_trainer(tmp_path: Path) -> None:
    state = open_pretrained(tmp_path, lora=4)
    write_tokenizer(tmp_path / "known" / "tokenizer.json", vocab_size=300)
    with pytest.raises(ModelError, match="cannot express a prompt"):
        Trainer(state, lambda _: None).answer(ASK)
