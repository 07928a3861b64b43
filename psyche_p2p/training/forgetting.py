"""The loss on a fixed general text, whose rise shows that fine-tuning makes a model forget.

The text is built in, unless the operator gives one with --canary; that one is called the canary.
"""

from functools import lru_cache
from pathlib import Path

import torch

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import translate_os_errors
from psyche_p2p.data.prepare.tokenizer_sandbox import SafeTokenizer
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE, is_byte_level
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.training.state import TrainingState

_CANARY_CHARACTERS = 20_000
_PADDING = ~0
"""Token 0, masked (`model/spec/packing.py`)."""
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


def read_canary(path: Path | None) -> str | None:
    """Return the beginning of the operator's own general text; None if there is none."""
    if path is None:
        return None
    with translate_os_errors("cannot read the canary", path), path.open(errors="replace") as file:
        text = file.read(_CANARY_CHARACTERS)
    if not text.strip():
        raise DataError(f"there is no text in {str(path)!r}", "give --canary a text file")
    return text


def measure_general_loss(state: TrainingState, canary: str | None = None) -> float | None:
    """Return the working weights' loss on the canary, or else on the built-in text.

    Returns None for a model trained from scratch that has no canary, and if the text cannot be
    turned into the model's tokens.
    """
    model = state.config.model
    is_pretrained = bool(model.pretrained.config)
    if canary is None and not is_pretrained:  # a model from scratch has nothing to forget
        return None
    text = _GENERAL_TEXT if canary is None else canary
    tokenizer = state.read_tokenizer_files().get(TOKENIZER_FILE)
    if tokenizer is not None:
        ids = _encode(tokenizer, text)
    elif is_byte_level(model):
        ids = list(text.encode())
    else:
        return None
    if len(ids) < 2 or max(ids) >= model.vocab_size:
        return None
    length = min(state.config.data.sequence_length, model.max_seq_len)  # memory is planned for it
    # Rows overlap by one token, so that every token but the first is predicted once.
    rows = [ids[start : start + length + 1] for start in range(0, len(ids) - 1, length)]
    rows[-1] += [_PADDING] * (len(rows[0]) - len(rows[-1]))
    batches = torch.split(torch.tensor(rows, device=state.device), state.micro_batch)
    return evaluate(state.model, batches, state.precision, (state.model.held_tier,))[0].loss


@lru_cache(maxsize=1)
def _encode(tokenizer: bytes, text: str) -> list[int]:
    """Return a text's tokens, or none if the tokenizer fails.

    The result is cut to one token per byte of the text, whatever the tokenizer returns.
    """
    try:
        return SafeTokenizer(tokenizer).encode(text)[: len(text.encode())]
    except DataError:
        return []
