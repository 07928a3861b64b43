"""DPO from the data's columns to the gradient, against TRL."""

from pathlib import Path
from typing import Any

import pytest
import torch

import psyche_p2p
from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.objectives.dpo import ACCURACY, MARGIN
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.training.state import TrainingState, open_training_state
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.training.teams import make_setup

pytestmark = pytest.mark.filterwarnings("ignore")  # TRL's and accelerate's
PAIRS = list(make_pairs(9, "Who jumps", "The fox.", "Not the lazy dog, I think."))
FORMS = {
    "conversational": PAIRS,
    "implicit": [{k: pair["prompt"] + pair[k] for k in ("chosen", "rejected")} for pair in PAIRS],
    "standard": [
        {key: ("" if key == "prompt" else " ") + turns[0]["content"] for key, turns in pair.items()}
        for pair in PAIRS
    ],
}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_model(tmp_path_factory.mktemp("model"))


def open_run(folder: Path, model: Path, rows: list[Any], **options: Any) -> TrainingState:
    options.setdefault("lora_rank", 4)
    options["settings"] = {"data.heldout_fraction": 0.0}
    data = write_rows(folder / "pairs.jsonl", rows)
    run = psyche_p2p.create_run(folder / "run", model=model, data=data, **options)
    places = {"base": str(model), "data_dir": folder / "run" / "tokens"}
    return open_training_state(make_setup(folder, run.created.config, 0, **places))


@pytest.mark.ci_cases("conversational")
@pytest.mark.parametrize("form", FORMS)
def test_loss_and_gradient_are_trls(tmp_path: Path, model: Path, form: str) -> None:
    from datasets import Dataset
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer

    state = open_run(tmp_path, model, FORMS[form], sequence_length=256)
    trainer = DPOTrainer(
        str(model),
        args=DPOConfig(str(tmp_path / "trl"), bf16=False, gradient_checkpointing=False),
        train_dataset=Dataset.from_list(FORMS[form]),
        peft_config=LoraConfig(r=4, lora_alpha=8, target_modules="all-linear"),
    )
    theirs = {
        name.removeprefix("base_model.model.").replace(".default", ""): parameter
        for name, parameter in trainer.model.named_parameters()
        if parameter.requires_grad
    }
    ours: dict[str, Any] = dict(state.model.named_parameters())
    with torch.no_grad():
        for name, parameter in theirs.items():
            ours[name].copy_(parameter.normal_(std=0.05))
    expected = trainer.compute_loss(
        trainer.model, trainer.data_collator(list(trainer.train_dataset))
    )
    expected.backward()

    batch = state.read_batch(BatchInterval(0, state.samples.train_count))  # type: ignore[attr-defined]
    assert batch.count() == len(PAIRS) > len(batch) > 1, "pairs share samples"
    terms = accumulate_gradients(state.model, batch, micro_batch=2)
    assert terms["loss"] == pytest.approx(expected.item(), abs=1e-5)
    found, wanted = (torch.cat([p[name].grad.flatten() for name in ours]) for p in (ours, theirs))
    assert (found - wanted).norm() < 1e-5 * wanted.norm()
    metrics = trainer._metrics["train" if trainer.model.training else "eval"]
    assert terms[ACCURACY] == pytest.approx(metrics["rewards/accuracies"][0], abs=1e-6)
    assert terms[MARGIN] == pytest.approx(metrics["rewards/margins"][0], abs=1e-5)


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        (PAIRS, {"lora_rank": None, "full": True}, "frozen reference model; .* without --full"),
        (PAIRS, {"objective": "cross_entropy"}, "the data has preference pairs"),
        (as_chats(PAIRS), {"objective": "dpo"}, "has no columns `chosen` and `rejected`"),
        (PAIRS + as_chats(PAIRS), {}, "mixes preference pairs and other rows"),
        (PAIRS, {"sequence_length": 32}, "skipped 9 rows that exceed the sequence length"),
    ],
)
def test_data_that_does_not_suit_the_objective_is_refused(
    tmp_path: Path, model: Path, rows: list[Any], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(DataError, match=message):
        open_run(tmp_path, model, rows, **options)
    assert not (tmp_path / "run").exists()
