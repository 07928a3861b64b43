"""Our models as lm-evaluation-harness sees them. Importing this module needs the `eval` extra.

The harness's own loader knows neither tiers within a checkpoint, the suffix gate nor our
quantization. Shape suffixes: b batch, t position, n scored token, d hidden, v vocabulary.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from lm_eval.api.model import TemplateLM
from lm_eval.utils import get_rolling_token_windows, make_disjoint_window
from torch.nn.utils.rnn import pad_sequence

from psyche_p2p.data.prepare.encoders import load_tokenizer
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.json_file import read_json_object
from psyche_p2p.model.spec.tokenizer_settings import TOKENIZER_SETTINGS

_BATCH_TOKENS = 1024
_MAX_SETTINGS_BYTES = 16 << 20


class HarnessModel(TemplateLM):  # type: ignore[misc]
    """A model with its tokenizer.json. Generation is greedy."""

    def __init__(self, model: Transformer, tokenizer: Path, eos_ids: frozenset[int]) -> None:
        super().__init__()
        self._model = model
        self._tokenizer = load_tokenizer(tokenizer)
        path = tokenizer.with_name(TOKENIZER_SETTINGS)
        self._settings = read_json_object(path, _MAX_SETTINGS_BYTES) if path.exists() else {}
        self._eos_ids = {self.eot_token_id, *eos_ids}

    @property
    def eot_token_id(self) -> int:
        return self._find_special("eos_token") or 0  # byte 0 ends a byte model's documents

    @property
    def prefix_token_id(self) -> int:
        bos_id = self._find_special("bos_token")
        return self.eot_token_id if bos_id is None else bos_id

    def _find_special(self, name: str) -> int | None:
        token = self._settings.get(name)
        text = token.get("content") if isinstance(token, dict) else token
        return self._tokenizer.token_to_id(text) if isinstance(text, str) else None

    def tok_encode(self, string: str, add_special_tokens: bool | None = None) -> list[int]:
        is_wrapped = add_special_tokens is not False
        return list(self._tokenizer.encode(string, add_special_tokens=is_wrapped).ids)

    @torch.no_grad()
    def _loglikelihood_tokens(self, requests: Sequence[Any], **_: Any) -> list[tuple[float, bool]]:
        """Return each continuation's log-probability, and whether greedy decoding gives it."""
        model = self._model
        device = model.output_weight.device
        results = {}
        # A row keeps one token more than the model's length: its last token is only a target.
        rows = [(context + rest)[-model.config.max_seq_len - 1 :] for _, context, rest in requests]
        # Rows of similar length share a batch. Padding follows a row, so it changes no score.
        waiting = sorted(range(len(rows)), key=lambda index: len(rows[index]))
        while waiting:
            size = max(1, _BATCH_TOKENS // len(rows[waiting[-1]]))
            batch = waiting[-size:]
            del waiting[-size:]
            tensors = [torch.tensor(rows[index], device=device) for index in batch]
            tokens_bt = pad_sequence(tensors, batch_first=True)
            for index, hidden_td in zip(batch, model.hidden(tokens_bt[:, :-1]), strict=True):
                end = len(rows[index]) - 1
                start = max(0, end - len(requests[index][2]))
                targets_n = torch.tensor(rows[index][start + 1 :], device=device).long()
                log_probs_nv = model.project(hidden_td[start:end]).float().log_softmax(-1)
                total = log_probs_nv.gather(1, targets_n[:, None]).sum().item()
                results[index] = total, torch.equal(log_probs_nv.argmax(-1), targets_n)
        return [results[index] for index in range(len(rows))]

    def loglikelihood_rolling(self, requests: Sequence[Any], **_: Any) -> list[float]:
        totals = []
        length = self._model.config.max_seq_len
        for request in requests:
            tokens = self.tok_encode(request.args[0])
            windows = get_rolling_token_windows(tokens, self.prefix_token_id, length, 1)
            parts = [(None, *make_disjoint_window(window)) for window in windows]
            totals.append(sum(total for total, _ in self._loglikelihood_tokens(parts)))
        return totals

    def generate_until(self, requests: Sequence[Any], **_: Any) -> list[str]:
        texts = []
        for prompt, settings in (request.args for request in requests):
            limit = settings.get("max_gen_toks", 256)
            stops = settings.get("until", [])
            context = self.tok_encode(prompt)[-max(1, self._model.config.max_seq_len - limit) :]
            greedy = Sampling(temperature=0.0)
            tokens = generate_tokens(self._model, context, greedy, limit, self._eos_ids)
            text = self._tokenizer.decode(tokens)
            for stop in filter(None, [stops] if isinstance(stops, str) else stops):
                text = text.partition(stop)[0]
            texts.append(text)
        return texts
