"""`run create`, `eval` and `generate` with a model that does not fit, and a GRPO peer with one."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from click.testing import CliRunner
from lab.trainer.audited_run import make_setup

from psyche_p2p import create_run
from psyche_p2p.cli.model.inference import evaluate_checkpoint, generate_text
from psyche_p2p.config import LoRAConfig, RunConfig
from psyche_p2p.model.checkpoint import offload
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import Checkpoint, open_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.lora import BasePrecision
from psyche_p2p.model.spec.memory import Device
from psyche_p2p.model.spec.placement import Placement, estimate_least_bytes, plan_placement
from psyche_p2p.runs import infer
from psyche_p2p.runs.creation import measure
from psyche_p2p.runs.progress import Progress
from psyche_p2p.training import lora_base
from psyche_p2p.training.devices import memory
from tests.support.data.tokenizers_here import TEXT
from tests.support.model.pretrained_models import make_pretrained_model
from tests.support.training.grpo import create_grpo_run
from tests.unit.data.test_encoders import PLAIN, write_chat_model

LAYERS = 12


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a deep model in bf16 as base/, an adapter of it, and a text."""
    folder = tmp_path_factory.mktemp("large")
    model = make_pretrained_model("llama", vocab_size=300, num_hidden_layers=LAYERS)
    model.to(torch.bfloat16).save_pretrained(folder / "base")
    write_chat_model(folder / "base", PLAIN)
    config = open_checkpoint(folder / "base").config.model_copy(update={"lora": LoRAConfig(rank=2)})
    state = {name: value + 0.01 for name, value in initial_state(config, 1).items()}
    write_adapter(folder / "adapter", config, state, str(folder / "base"), {})
    (folder / "text.txt").write_text(TEXT * 400)
    return folder


@contextmanager
def short_of_memory() -> Iterator[None]:
    """Give each plan the least memory that it can work with, and refuse to read a whole model."""

    def plan(
        config: RunConfig, device: Device, _free: int, host: int, precision: BasePrecision | None
    ) -> Placement | None:
        least = estimate_least_bytes(config, device, precision)
        return plan_placement(config, device, least, host, precision)

    with (
        patch.object(memory, "plan_placement", plan),
        patch.object(infer, "available_bytes", lambda _: 0),
        patch.object(infer, "load_merged", side_effect=AssertionError("merged in memory")),
        patch.object(Checkpoint, "read_state", side_effect=AssertionError("read whole")),
    ):
        yield


@pytest.mark.ci_cases("adapter-nf4")
@pytest.mark.parametrize(
    ("name", "precision"), [("base", "float32"), ("adapter", "float32"), ("adapter", "nf4")]
)
def test_offloaded_model_generates_and_scores_like_a_resident_one(
    folder: Path, name: str, precision: str
) -> None:
    model = [str(folder / name), "--base-precision", precision, "--device", "cpu"]
    commands = (
        (generate_text, [*model, "--prompt", "The", "--max-new-tokens", "4", "--temperature", "0"]),
        (evaluate_checkpoint, [*model, "--data", str(folder / "text.txt"), "--samples", "1"]),
    )
    for command, words in commands:
        resident = CliRunner().invoke(command, words, catch_exceptions=False)
        with short_of_memory():
            offloaded = CliRunner().invoke(command, words, catch_exceptions=False)
        # The perplexity has more digits than the merged weights share with the adapter's sums.
        assert offloaded.stdout.split(",")[0] == resident.stdout.split(",")[0] != ""
        assert f"{LAYERS} of {LAYERS} layers do not fit" in offloaded.stderr
        assert "do not fit" not in resident.stderr


@pytest.mark.parametrize("quantization", ["none", "nf4"])
def test_create_measures_the_first_layers_in_the_form_of_the_whole_model(
    tmp_path: Path, folder: Path, quantization: str
) -> None:
    given: dict[str, Any] = {"model": folder / "base", "data": folder / "text.txt", "lora_rank": 2}
    with (
        short_of_memory(),
        patch.object(measure, "_MAX_PARAMETERS", 0),
        patch.object(measure, "choose_placement", wraps=memory.choose_placement) as placed,
        patch.object(measure, "load_on_base", wraps=offload.load_on_base) as loaded,
    ):
        create_run(tmp_path / "run", quantization=quantization, **given)
    assert placed.call_args.args[0].model.num_layers == LAYERS
    ((model, _, _, form, _),) = (call.args for call in loaded.call_args_list)
    assert (model.num_layers, form.resident_layers) == (2, 0)
    assert (form.precision is BasePrecision.NF4) == (quantization == "nf4")


def test_grpo_peer_that_has_to_offload_is_told_the_remedy(tmp_path: Path, folder: Path) -> None:
    messages: list[str] = []
    with short_of_memory(), patch.object(measure, "_MAX_PARAMETERS", 0):
        config, places = create_grpo_run(
            tmp_path, folder / "base", reward="json", progress=Progress(messages.append)
        )
    assert "the rewards were not tried: the model does not fit this device" in messages
    setup = make_setup(tmp_path, config, 0, **places)
    with patch.object(lora_base, "_log") as log:
        lora_base.open_frozen_base(config, setup, torch.device("cpu"))
        log.warning.assert_not_called()
        with short_of_memory():
            lora_base.open_frozen_base(config, setup, torch.device("cpu"))
    assert log.warning.call_args.kwargs["remedy"] == (
        "use a device with 1 GB free, or ask the run's owner for: "
        "psyche-peer run continue --quantization nf4"
    )
