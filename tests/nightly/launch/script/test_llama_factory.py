"""Real LLaMA-Factory on two machines, in its own environment, which lacks this package."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from lab.scripts.machines import LAUNCHER_OPTIONS, Script, open_machines
from lab.text import read_speeches
from safetensors.torch import load_file

from psyche_p2p.model.checkpoint.pretrained import find_model
from tests.support.extras import create_training_environment

_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_PINS = ("llamafactory==0.9.5", "transformers==4.57.6")
_EXCLUDED = ("torchaudio", "torchvision", "gradio", "modelscope")
"""PyPI's builds of the first two need gigabytes of CUDA, and training needs no web interface."""
_PEER = (
    "import os, runpy; del os.environ['PYTHONPATH']; "
    "runpy.run_module('psyche_p2p.cli', run_name='__main__')"
)
"""`psyche-peer`, which does not pass the tests' path to this tree on to the script."""
_DATASETS: dict[str, dict[str, object]] = {
    "sft": {"columns": {"prompt": "prompt", "response": "good"}},
    "dpo": {"columns": {"prompt": "prompt", "chosen": "good", "rejected": "bad"}, "ranking": True},
}
_RECIPE = """
model_name_or_path: {model}
stage: {stage}
do_train: true
finetuning_type: lora
loraplus_lr_ratio: 4
dataset: {stage}
dataset_dir: {folder}
template: default
output_dir: out
per_device_train_batch_size: 2
gradient_accumulation_steps: 2
max_steps: 10
logging_steps: 2
report_to: none
use_cpu: true
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The interpreter of a new environment, which borrows only torch from ours."""
    folder = tmp_path_factory.mktemp("factory")
    python = create_training_environment(folder, _PINS, _EXCLUDED)
    (packages,) = folder.glob("lib/python*/site-packages")
    (packages / "torchaudio.py").touch()  # it is imported, but used only for audio
    yield python
    shutil.rmtree(folder)


def write_model(folder: Path) -> Path:
    """Keep the model's first layers, in fp32: bf16 is slow on a CPU, and rounds too much."""
    folder.mkdir()
    for path in find_model(_MODEL).iterdir():
        if path.name == "config.json":
            changes = {"num_hidden_layers": 4, "torch_dtype": "float32"}
            (folder / path.name).write_text(json.dumps(json.loads(path.read_text()) | changes))
        else:
            (folder / path.name).symlink_to(path)
    return folder


def write_recipe(folder: Path, stage: str) -> Path:
    words = read_speeches(range(2000, 2002)).decode().split()
    phrases = [" ".join(words[start : start + 4]) for start in range(0, 400, 4)]
    rows = [{"prompt": phrases[i], "good": phrases[i + 1], "bad": phrases[-i]} for i in range(32)]
    (folder / "rows.json").write_text(json.dumps(rows))
    datasets = {stage: {"file_name": "rows.json", **_DATASETS[stage]}}
    (folder / "dataset_info.json").write_text(json.dumps(datasets))
    path = folder / "recipe.yaml"
    path.write_text(_RECIPE.format(model=write_model(folder / "model"), stage=stage, folder=folder))
    return path


def read_adapter(script: Script, factors: str = "lora_") -> torch.Tensor:
    tensors = load_file(script.folder / "out" / "adapter_model.safetensors")
    return torch.cat([tensors[name].flatten() for name in sorted(tensors) if factors in name])


def read_losses(script: Script) -> list[float]:
    state = json.loads((script.folder / "out" / "trainer_state.json").read_text())
    return [entry["loss"] for entry in state["log_history"] if "loss" in entry]


@pytest.mark.parametrize("stage", _DATASETS)
def test_two_machines_train_the_adapter_of_one(python: Path, stage: str, tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path, stage)
    launch = ("-c", _PEER, "launch", *LAUNCHER_OPTIONS, "--python", python)
    words = ("-m", "llamafactory.cli", "train", recipe)
    with open_machines(tmp_path) as machines:
        single = machines.shell("single", f"exec {python.parent}/llamafactory-cli train {recipe}")
        single.finish()
        host = machines.run("host", *launch, "--machines", 2, "--bits", 32, *words)
        worker = machines.run("worker", *launch, "--name", "pc2", "--join", host.code, *words)
        host.finish()
        worker.finish()
    host.read(r"the script runs in .*transformers 4\.57")
    share = int(host.read(r"Work: .*pc2 (\d+)%"))
    moved = read_adapter(single, "lora_B").norm()  # these factors start at zero
    distance = float((read_adapter(host) - read_adapter(single)).norm() / moved)
    print(f"{stage}: distance {distance:.1e}, with {share}% on the worker")  # noqa: T201
    assert share >= 10
    assert distance < 1e-3
    assert "continues without workers" not in host.output
    assert read_losses(host) == pytest.approx(read_losses(single), rel=1e-3)
    assert torch.equal(read_adapter(worker), read_adapter(host))
