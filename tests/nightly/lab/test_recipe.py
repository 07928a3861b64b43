"""`tools/bench recipe` still fits `run create`, TRL and transformers."""

import json
import subprocess
from pathlib import Path

import pytest

from psyche_p2p.common.child import module_command


def test_both_sides_learn_the_format_and_train_on_pairs() -> None:
    from lab.text import DICTIONARY

    if not DICTIONARY.exists():
        pytest.skip("dict-gcide is not installed")
    parts = ("--only", "sorted-2000", "--only", "dpo-2000")
    command = (*module_command("lab.bench"), "recipe", "--quick", "--json", "--check", *parts)
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    lines = {line["figure"]: line for line in map(json.loads, done.stdout.splitlines())}
    for side in ("two-machines", "trl-0.001"):
        # The base model's loss is several nats.
        assert lines[f"recipe.quick-sorted-2000.{side}.seed1"]["loss"] < 1
    for side in ("two-machines", "trl-0.0002"):
        # An adapter that has not been trained ties on every pair, and scores 0.
        assert lines[f"recipe.dpo-2000.{side}"]["value"] > 30


def test_cached_trunk_gives_the_logits_of_the_whole_model(tmp_path: Path) -> None:
    import torch
    from lab.bench.recipe.pythia import ReducedPythia, write_reduced_model
    from transformers import AutoModelForCausalLM

    write_reduced_model(["The ship is in the port, and the crew is not."], tmp_path)
    pythia = ReducedPythia(tmp_path)
    packed = {
        "input_ids": torch.tensor([[1, 2, 0, 3, 4, 5, 0], [3, 4, 5, 0, 6, 2, 1]]),
        "position_ids": torch.tensor([[0, 1, 2, 0, 1, 2, 3], [0, 1, 2, 3, 0, 1, 2]]),
    }
    whole = AutoModelForCausalLM.from_pretrained(pythia.whole)
    top = AutoModelForCausalLM.from_pretrained(pythia.top)
    for inputs in (packed, {"input_ids": packed["input_ids"]}):
        expected = whole(**inputs).logits.log_softmax(-1)
        with pythia.attach_trunk():
            found = top(**inputs).logits.log_softmax(-1)
        torch.testing.assert_close(found, expected, atol=0.02, rtol=0)
