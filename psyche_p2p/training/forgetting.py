"""The loss on a fixed general text, whose rise shows that fine-tuning makes a model forget."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

import torch

from psyche_p2p.data.prepare.tokenizer_sandbox import SafeTokenizer
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE, is_byte_level
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.training.state import TrainingState

_CANARY_CHARACTERS = 20_000
_GENERAL_TEXT = '''\
The capital of France is Paris, which lies on the river Seine. Water freezes at zero degrees \
Celsius and boils at one hundred. Plants use sunlight to turn water and carbon dioxide into sugar, \
and release oxygen. The Second World War ended in 1945. William Shakespeare wrote Hamlet and Romeo \
and Juliet. Seven times eight is fifty-six.

To bake bread, mix flour, water, salt and yeast, knead the dough, and let it rise in a warm place. \
When Anna came home that evening, the door was open and the dog was gone. She called her brother, \
but he did not answer the phone.

A central bank raises interest rates when prices rise too quickly. If a fever lasts for more than \
three days, you should see a doctor.

def mean(numbers):
    """Return the average of a list of numbers."""
    return sum(numbers) / len(numbers)
'''


def read_canary(path: Path | None) -> str:
    """Return the beginning of the operator's own general text; empty if there is none."""
    if path is None:
        return ""
    try:
        with path.open(errors="replace") as file:
            text = file.read(_CANARY_CHARACTERS)
    except OSError as error:
        raise storage_error("cannot read the canary", path, error) from error
    if not text.strip():
        raise DataError(f"there is no text in {str(path)!r}", "give --canary a text file")
    return text


def measure_general_loss(state: TrainingState, canary: str = "") -> float:
    """Return the working weights' loss on a canary, or a pretrained model's on the built-in text.

    Returns 0 if the text cannot be tokenized.
    """
    model, tokenizer = state.config.model, state.read_tokenizer_files().get(TOKENIZER_FILE)
    text = canary or _GENERAL_TEXT * bool(model.pretrained.config)
    if tokenizer is not None and text:
        ids = _encode(tokenizer, text)
    else:
        ids = list(text.encode()) * is_byte_level(model)
    if len(ids) < 2 or max(ids) >= model.vocab_size:
        return 0.0
    length = min(state.config.data.sequence_length, model.max_seq_len)  # memory is planned for it
    rows = (ids[start : start + length + 1] for start in range(0, len(ids) - 1, length))
    batches = (torch.tensor([row], device=state.device) for row in rows)
    return evaluate(state.model, batches, state.precision, (state.model.held_tier,))[0].loss


@lru_cache(maxsize=1)
def _encode(tokenizer: bytes, text: str) -> list[int]:
    try:
        return SafeTokenizer(tokenizer).encode(text)[: len(text.encode())]
    except DataError:
        return []
