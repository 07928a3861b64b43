"""SmolLM2-135M-Instruct with all its layers and its whole vocabulary, on rows of eight tokens.

A token costs a CPU core about 10 ms, so here the rows are reduced instead of the model.
"""

import json
import shutil
from pathlib import Path

from transformers import AutoTokenizer

from lab.bench.recipe.corpora import Row, read_definitions
from lab.bench.recipe.pythia import TEMPLATE
from psyche_p2p.model.checkpoint.pretrained import find_files

_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
_MODEL_FILES = ("config.json", "model.safetensors")
_PROMPT_TOKENS = 5
"""A newline, the subject and the end token complete a row."""


def open_smollm(folder: Path) -> tuple[list[Row], Path]:
    """Return definitions with a subject of one word, and the model's directory within `folder`."""
    # The model's own template would add over 30 tokens to each row.
    tokenizer = AutoTokenizer.from_pretrained(_MODEL)
    tokenizer.chat_template = TEMPLATE
    base = folder / "smollm2"
    if not base.exists():
        unfinished = base.with_suffix(".partial")
        tokenizer.save_pretrained(unfinished)
        snapshot = find_files(_MODEL, _MODEL_FILES)
        for name in _MODEL_FILES:
            shutil.copyfile(snapshot / name, unfinished / name)
        unfinished.rename(base)
    # Keyed by the prompt, so that no unseen prompt is also a training prompt.
    subjects = {}
    for definition, reply in read_definitions():
        prompt = tokenizer.decode(tokenizer.encode(definition)[:_PROMPT_TOKENS])
        subjects[prompt.strip()] = json.loads(reply)["subject"]
    return [Row(prompt, subject) for prompt, subject in subjects.items()], base
