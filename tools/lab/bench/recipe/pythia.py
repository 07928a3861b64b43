"""Pythia-14M, reduced until dozens of fine-tunings fit in one CPU hour.

Its vocabulary is cut to a corpus's commonest words, and LoRA adapts only its last two layers. The
first four layers, the *trunk*, are then frozen, so their output for a row is computed only once.
To both trainers, the base is a model of two layers whose input embeddings come from the trunk.

Shape suffixes: b row or sample, t position, d hidden.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from transformers import AutoModelForCausalLM, AutoTokenizer, GPTNeoXModel, PreTrainedTokenizerFast

_MODEL = "EleutherAI/pythia-14m"
_VOCABULARY = 1024
_ADAPTED_LAYERS = 2
_END_ID = 0
"""The token that ends a reply, and that pads."""
TEMPLATE = (
    "{% for m in messages %}"
    "{{ m.content + (eos_token if m.role == 'assistant' else '\\n') }}"
    "{% endfor %}"
)
_Ids = tuple[int, ...]


def write_reduced_model(texts: Iterable[str], out: Path) -> None:
    """Write the directory of a `ReducedPythia` that knows the commonest words of these texts."""
    original = AutoTokenizer.from_pretrained(_MODEL)
    ids = original.get_vocab()
    end = original.eos_token
    splitter = pre_tokenizers.ByteLevel(add_prefix_space=False)
    counts = Counter(word for text in texts for word, _ in splitter.pre_tokenize_str(text))
    kept = [end, *(word for word, _ in counts.most_common() if word in ids)][:_VOCABULARY]

    # BPE would need the intermediate tokens of its merges, and WordPiece does not.
    vocabulary = {token: index for index, token in enumerate(kept)}
    pieces = Tokenizer(models.WordPiece(vocabulary, unk_token=".", continuing_subword_prefix=""))
    pieces.pre_tokenizer = splitter
    pieces.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=pieces, eos_token=end, pad_token=end, chat_template=TEMPLATE
    )

    model = AutoModelForCausalLM.from_pretrained(_MODEL, dtype=torch.float32, use_cache=False)
    for table in (model.get_input_embeddings(), model.get_output_embeddings()):
        table.weight = nn.Parameter(table.weight.data[[ids[token] for token in kept]])
    model.config.vocab_size = len(kept)
    model.save_pretrained(out / "whole")
    tokenizer.save_pretrained(out / "whole")
    del model.gpt_neox.layers[:-_ADAPTED_LAYERS]
    model.config.num_hidden_layers = _ADAPTED_LAYERS
    model.save_pretrained(out / "top")
    tokenizer.save_pretrained(out / "top")


class ReducedPythia:
    """The base models of one corpus, and the cached outputs of their trunk."""

    def __init__(self, folder: Path) -> None:
        self.whole = folder / "whole"
        """The model with all layers, for full fine-tuning."""
        self.top = folder / "top"
        """The last layers, for LoRA. They equal the whole model only within `attach_trunk`."""
        self.tokenizer = AutoTokenizer.from_pretrained(self.whole)
        self._trunk = AutoModelForCausalLM.from_pretrained(self.whole).gpt_neox
        del self._trunk.layers[-_ADAPTED_LAYERS:]
        self._trunk.final_layer_norm = nn.Identity()
        self._outputs_td: dict[_Ids, Tensor] = {}

    def drop_unknown_words(self, text: str) -> str:
        pieces = self.tokenizer.backend_tokenizer
        words = (word for word, _ in pieces.pre_tokenizer.pre_tokenize_str(text))
        known = [word for word in words if pieces.token_to_id(word) is not None]
        return str(pieces.decoder.decode(known))

    @contextmanager
    def attach_trunk(self) -> Iterator[None]:
        """Feed the trunk's outputs to every model that is loaded from `top` in this context."""
        forward = GPTNeoXModel.forward

        def forward_on_trunk(model: Any, input_ids: Tensor, **named: Any) -> Any:
            if model.config.num_hidden_layers > _ADAPTED_LAYERS:
                return forward(model, input_ids, **named)
            named["inputs_embeds"] = self._run_trunk(input_ids, named.get("position_ids"))
            return forward(model, **named)

        with patch.object(GPTNeoXModel, "forward", forward_on_trunk):
            yield

    @torch.no_grad()
    def _run_trunk(self, ids_bt: Tensor, positions_bt: Tensor | None) -> Tensor:
        """Return the trunk's output. As in transformers, position 0 begins a packed row."""
        ids = ids_bt.flatten().tolist()
        if positions_bt is None:
            starts = list(range(0, len(ids), ids_bt.shape[1]))
        else:
            starts = (positions_bt.flatten() == 0).nonzero().flatten().tolist()
        spans = list(pairwise([*starts, len(ids)]))
        rows = [_remove_padding(ids[start:end]) for start, end in spans]
        if new := [row for row in dict.fromkeys(rows) if row not in self._outputs_td]:
            new_bt = pad_sequence([torch.tensor(row) for row in new], batch_first=True)
            for row, output_td in zip(new, self._trunk(new_bt).last_hidden_state, strict=True):
                self._outputs_td[row] = output_td[: len(row)].clone()
        hidden_td = torch.zeros(len(ids), self._trunk.config.hidden_size)
        for row, (start, end) in zip(rows, spans, strict=True):
            length = min(len(row), end - start)
            hidden_td[start : start + length] = self._outputs_td[row][:length]
        return hidden_td.view(*ids_bt.shape, -1)


def _remove_padding(ids: list[int]) -> _Ids:
    """Return a row with exactly one end token, so that it has one key in any batch."""
    while ids and ids[-1] == _END_ID:
        ids.pop()
    return (*ids, _END_ID)
