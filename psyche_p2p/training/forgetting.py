"""The loss on a fixed general text, whose rise shows that fine-tuning makes a model forget."""

from __future__ import annotations

from functools import lru_cache

import torch

from psyche_p2p.data.prepare.tokenizer_sandbox import encode_safely
from psyche_p2p.errors import DataError
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.training.state import TrainingState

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


def measure_general_loss(state: TrainingState) -> float:
    """Return the working weights' loss; 0 unless the model is pretrained and has a tokenizer."""
    config, files = state.config, state.read_tokenizer_files()
    if not config.model.pretrained.config or TOKENIZER_FILE not in files:
        return 0.0
    ids = _encode_general_text(files[TOKENIZER_FILE])
    if len(ids) < 2 or max(ids) >= config.model.vocab_size:
        return 0.0
    length = config.data.sequence_length  # memory is planned for it
    rows = (ids[start : start + length + 1] for start in range(0, len(ids) - 1, length))
    batches = (torch.tensor([row], device=state.device) for row in rows)
    return evaluate(state.model, batches, state.precision, (state.model.held_tier,))[0].loss


@lru_cache(maxsize=1)
def _encode_general_text(tokenizer: bytes) -> list[int]:
    try:
        return encode_safely(tokenizer, _GENERAL_TEXT)[: len(_GENERAL_TEXT)]
    except DataError:
        return []
