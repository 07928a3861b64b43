"""Small fine-tunings of pretrained models on the State of the Union addresses.

Pythia-14M keeps the text's 2,048 commonest tokens, and MiniLM its first layer, so that a step takes
a CPU less than a tenth of a second. No row is trained twice.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, logsigmoid, normalize
from transformers import AutoModel, AutoModelForCausalLM, AutoTokenizer

from lab.text import read_speeches

_DECODER = "EleutherAI/pythia-14m"
_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
_VOCABULARY = 2048
_ERAS = (range(1830, 1836), range(1930, 1947), range(1975, 2021))
_HELDOUT_BATCHES = 48
_DPO_BETA = 0.1


@dataclass(frozen=True, slots=True)
class Task:
    """A model with its loss, and the batches of its recipe."""

    model: nn.Module
    compute_loss: Callable[[Any], Tensor]
    learning_rate: float
    batches: list[Any]
    """The first ones are held out."""

    def backpropagate(self, step: int) -> None:
        self.model.zero_grad()
        self.compute_loss(self.batches[_HELDOUT_BATCHES + step]).backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)

    @torch.no_grad()
    def evaluate(self) -> float:
        losses = [self.compute_loss(batch) for batch in self.batches[:_HELDOUT_BATCHES]]
        return float(torch.stack(losses).mean())


@cache
def _tokenize(model: str, years: range) -> Tensor:
    text = " ".join(read_speeches(years).decode().split())
    return torch.tensor(AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids)


def _cut(tokens: Tensor, length: int) -> Tensor:
    return tokens.unfold(0, length, length)


def _draw(rows: Tensor, size: int, steps: int) -> list[Tensor]:
    count = size * (_HELDOUT_BATCHES + steps)
    assert count <= len(rows), "no row is trained twice"
    return list(torch.split(rows[torch.randperm(len(rows))[:count]], size))


def load_decoder() -> tuple[Any, Tensor]:
    """Return Pythia with the small vocabulary, and recent addresses without all other tokens."""
    model = AutoModelForCausalLM.from_pretrained(_DECODER, dtype=torch.float32, use_cache=False)
    tokens = _tokenize(_DECODER, _ERAS[-1])
    kept = tokens.bincount().argsort(descending=True, stable=True)[:_VOCABULARY].sort().values
    for table in (model.get_input_embeddings(), model.get_output_embeddings()):
        table.weight = nn.Parameter(table.weight.data[kept])
    model.config.vocab_size = _VOCABULARY
    return model, torch.searchsorted(kept, tokens[torch.isin(tokens, kept)])


def _load_encoder() -> Any:
    model = AutoModel.from_pretrained(_ENCODER)
    model.register_module("pooler", None)
    del model.encoder.layer[1:]
    model.embeddings.requires_grad_(False)
    return model


def _add_lora(model: Any) -> Any:
    return get_peft_model(model, LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))


def _predict_tokens(model: Any, batches: list[Tensor], rate: float) -> Task:
    return Task(model, lambda ids_bt: model(ids_bt, labels=ids_bt).loss, rate, batches)


def lora(steps: int) -> Task:
    model, tokens = load_decoder()
    return _predict_tokens(_add_lora(model), _draw(_cut(tokens, 32), 4, steps), 1e-3)


def full(steps: int) -> Task:
    model, tokens = load_decoder()
    return _predict_tokens(model, _draw(_cut(tokens, 32), 4, steps), 5e-5)


def last_layer(steps: int) -> Task:
    """Train Pythia's last layer, whose inputs are computed once: thousands of steps are cheap."""
    model, tokens = load_decoder()
    model.requires_grad_(False)
    ids_bt = torch.cat(_draw(_cut(tokens, 32), 2, steps))
    body = model.gpt_neox
    parts = torch.split(ids_bt, 32)
    inputs = [body(part, output_hidden_states=True).hidden_states[-2] for part in parts]
    del body.layers[:-1]
    body.layers.requires_grad_()
    batches = list(zip(torch.split(torch.cat(inputs), 2), torch.split(ids_bt, 2), strict=True))
    return Task(model, lambda b: model(inputs_embeds=b[0], labels=b[1]).loss, 2e-4, batches)


def classifier(steps: int) -> Task:
    """Tell the era of 16 tokens, with a fresh head."""
    body = _load_encoder()
    head = nn.Linear(body.config.hidden_size, len(_ERAS))
    eras = [_cut(_tokenize(_ENCODER, years), 16) for years in _ERAS]
    count = min(map(len, eras))
    labelled = [nn.functional.pad(rows[-count:], (0, 1), value=n) for n, rows in enumerate(eras)]

    def compute_loss(rows: Tensor) -> Tensor:
        return cross_entropy(head(body(rows[:, :-1])[0].mean(1)), rows[:, -1])

    batches = _draw(torch.cat(labelled), 8, steps)
    return Task(nn.ModuleList([body, head]), compute_loss, 2e-4, batches)


def contrastive(steps: int) -> Task:
    """Find the continuation of 8 tokens among those of the batch."""
    model = _load_encoder()

    def compute_loss(rows: Tensor) -> Tensor:
        halves = normalize(model(rows.view(-1, 8))[0].mean(1))
        return cross_entropy(20 * halves[::2] @ halves[1::2].T, torch.arange(len(rows)))

    batches = _draw(_cut(_tokenize(_ENCODER, _ERAS[-1]), 16), 8, steps)
    return Task(model, compute_loss, 2e-5, batches)


def dpo(steps: int) -> Task:
    """Prefer the continuation of a prompt to the same tokens in reverse, with LoRA."""
    base, tokens = load_decoder()
    model = _add_lora(base)

    def compute_margins(chosen_bt: Tensor) -> Tensor:
        rejected_bt = torch.cat([chosen_bt[:, :4], chosen_bt[:, 4:].flip(1)], dim=1)
        ids_bt = torch.cat([chosen_bt, rejected_bt])
        logits_btv = model(ids_bt).logits[:, 3:-1]
        logps_b = logits_btv.log_softmax(-1).gather(-1, ids_bt[:, 4:, None]).sum((1, 2))
        return torch.sub(*logps_b.chunk(2))

    def compute_loss(batch: tuple[Tensor, Tensor]) -> Tensor:
        rows, reference = batch
        return -logsigmoid(_DPO_BETA * (compute_margins(rows) - reference)).mean()

    with torch.no_grad():
        batches = [(rows, compute_margins(rows)) for rows in _draw(_cut(tokens, 12), 4, steps)]
    return Task(model, compute_loss, 1e-4, batches)
