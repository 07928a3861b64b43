"""Opening a teacher: the operator's own, the run's pinned model, or the founder's server.

The operator's own model may be anything that transformers loads. A model that the run names is a
stranger's, so it is built like a base model: from plain keys, and first in the sandbox.

A *probe* is a teacher's loss on each token of a fixed sequence. It identifies a teacher that has no
hashes, and tolerates the rounding of another device or inference engine.

Shape suffixes: t position, k top-k token.
"""

from collections.abc import Sequence
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import torch

from psyche_p2p.annotators.forwarding import ForwardedTeacher
from psyche_p2p.annotators.model_teacher import ModelTeacher
from psyche_p2p.annotators.teachers import (
    PROBE_TOKENS,
    RUN_TIMEOUT_S,
    Api,
    Logprobs,
    Reply,
    ServerTeacher,
    Teacher,
    is_server,
)
from psyche_p2p.common.errors import ConfigError, ModelError, ResourceError, Unavailable
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig
from psyche_p2p.data.prepare.encoders import load_tokenizer, parse_tokenizer
from psyche_p2p.model.checkpoint.base_model import open_pinned
from psyche_p2p.model.checkpoint.pretrained import MODEL_FILES, find_files
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.hf.build import drop_towers, find_naming, load_pretrained
from psyche_p2p.model.hf.sandbox import explain_other_version
from psyche_p2p.model.nn.hf_decoder import build_hf_model
from psyche_p2p.model.nn.precision import is_bfloat16_fast
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import tier_width
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE, read_tokenizer_files
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.devices.select import choose_device, warn_of_fallback
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.pinned_files import complete_model

USE_A_SERVER = "serve the teacher with vLLM or SGLang, and give the URL as --teacher"
_SAME_TOKENIZER = (
    "choose a teacher with the student's tokenizer, such as a larger model of its family"
)
_MAX_PROBE_NATS = 0.2
"""The limit on a probe's mean difference. With SmolLM2-135M, bf16 gives 0.06, fp8 weights 0.15,
and the 360M model 1.2.
"""
_MAX_PROBE_LOSS = 30.0
"""Rounding grows with a loss, and an untrained token can have one of hundreds of nats."""
_PADDING_LOGPROB = -30.0
_COMPARED_TOKENS = 64
_PAUSES_S = (1.0,)
"""In a run a request is repeated only once. The caller then waits or abstains, and says why."""
_UNCHECKED = "cannot check that the teacher has the student's tokenizer; make sure of it yourself"
_log = get_logger(__name__)


def open_teacher(place: str, api: Api, device: str, vocab_size: int) -> Teacher:
    """Open the operator's own teacher: a server's URL, a directory or a name on the hub."""
    if is_server(place):
        return ServerTeacher(place, api)
    warn_of_fallback(device)
    return _load_own(place, choose_device(device), vocab_size)


def open_run_teacher(config: RunConfig, setup: Setup, device: torch.device) -> Teacher | None:
    """Open the run's teacher; None if the run has none, or the setup has no source for it.

    Raises:
        ConfigError: The operator's own teacher is not the run's.
        ModelError: The pinned model is unavailable, or is not the declared one.
        ResourceError: It does not fit the device.
    """
    if not config.objective.traits.has_teacher:
        return None
    pinned = PinnedModel.of_teacher(config.teacher)
    if is_server(setup.teacher):
        source: Teacher = open_server(setup.teacher, setup.teacher_api)
    elif setup.teacher and not (setup.share_teacher and pinned.files):
        source = _load_own(setup.teacher, device, config.teacher.vocab_size)
    elif setup.teacher or setup.teacher_download:
        return _open_pinned(config, setup, device)
    elif setup.teacher_proxy is not None:  # it answers only once this peer has found the founder
        return RunTeacher(config, ForwardedTeacher(setup.teacher_proxy))
    else:
        return None
    teacher = RunTeacher(config, source)
    with suppress(Unavailable):  # a server that is down now is probed when it first answers
        teacher.require_probe()
    return teacher


def open_server(address: str, api: Api) -> ServerTeacher:
    """Return a client that fails soon if its server is down."""
    return ServerTeacher(address, api, _PAUSES_S, RUN_TIMEOUT_S)


class RunTeacher:
    """A run's teacher, which passes the probe, and hides that the models' padding rows differ."""

    def __init__(self, config: RunConfig, source: Teacher, *, is_trusted: bool = False) -> None:
        """`is_trusted` spares the probe, as for the pinned files in the pinned transformers."""
        self._config = config
        self._source = source
        self._vocab_size = config.teacher.vocab_size or config.model.vocab_size
        self._is_probed = is_trusted

    def require_probe(self) -> None:
        """Raise ConfigError unless the teacher scores like the run's."""
        pinned = self._config.teacher.probe
        if self._is_probed or not pinned:
            return
        found = probe_teacher(self._source, self._vocab_size, self._config.objective.teacher_top_k)
        nats = np.abs(np.subtract(found[: len(pinned)], pinned)).mean() / 1000
        if nats > _MAX_PROBE_NATS:
            name = self._config.teacher.name or "ask the run's owner which model that is"
            raise ConfigError(
                f"the teacher is not the run's: their log-probabilities differ by {nats:.2f} nats",
                f"use the run's teacher, without quantization: {name}",
            )
        self._is_probed = True

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        """Score any tokens of the student, and name only such; raise Unavailable in an outage."""
        # A student may sample one of its padding rows, which the teacher need not have.
        known = [
            Reply(np.where(reply.tokens < self._vocab_size, reply.tokens, 0), reply.start)
            for reply in replies
        ]
        try:
            self.require_probe()
            results = self._source.score(known, top)
        except Unavailable:
            self._is_probed = False  # the server may come back with another model
            raise
        return [self._mask_padding(*pair) for pair in zip(replies, results, strict=True)]

    def _mask_padding(self, reply: Reply, scores: Logprobs) -> Logprobs:
        is_known_t = reply.tokens[reply.start :] < self._vocab_size
        logprobs_t = np.where(is_known_t, scores.logprobs_t, np.float32(_PADDING_LOGPROB))
        ids_tk = scores.top_ids_tk.copy()
        is_foreign_tk = ids_tk >= self._config.model.vocab_size
        # Rare in a trained teacher. Other tokens take these places, with next to no probability.
        for at in np.flatnonzero(is_foreign_tk.any(axis=1)):
            unused = np.setdiff1d(np.arange(ids_tk.shape[1]), ids_tk[at])
            ids_tk[at, is_foreign_tk[at]] = unused[: is_foreign_tk[at].sum()]
        top_tk = np.where(is_foreign_tk, np.float32(_PADDING_LOGPROB), scores.top_logprobs_tk)
        return Logprobs(logprobs_t, ids_tk, top_tk)


def probe_teacher(teacher: Teacher, vocab_size: int, top: int) -> tuple[int, ...]:
    """Return a teacher's `teacher.probe`. A server that cannot name the `top` tokens refuses."""
    # Most vocabularies begin with special tokens and bytes, of which some were never trained.
    tokens = (1000 + 37 * np.arange(PROBE_TOKENS)) % vocab_size
    (scores,) = teacher.score([Reply(tokens, 1)], top)
    losses_t = (-scores.logprobs_t).clip(0, _MAX_PROBE_LOSS)
    return tuple(round(1000 * loss) for loss in losses_t.tolist())


def require_same_tokenizer(place: str, api: Api, tokenizer_json: bytes) -> int:
    """Raise ModelError if a teacher lacks a token of this tokenizer; return their number."""
    ours = parse_tokenizer(tokenizer_json, TOKENIZER_FILE)
    size: int = ours.get_vocab_size()
    if is_server(place):  # it shows no vocabulary, so it tokenizes words from all over ours
        spread = range(0, size, max(1, size // _COMPARED_TOKENS))
        text = " ".join(ours.decode([token]) for token in spread)
        expected = ours.encode(text, add_special_tokens=False).ids
        found = open_server(place, api).tokenize(text)
        if found is None:
            _log.warning(_UNCHECKED, cause="its server does not offer /tokenize")
        elif found != expected:
            raise ModelError("the teacher's server has another tokenizer", _SAME_TOKENIZER)
        return size
    path = find_files(place, [TOKENIZER_FILE]) / TOKENIZER_FILE
    if not path.exists():
        _log.warning(_UNCHECKED, cause=f"it has no {TOKENIZER_FILE}")
        return size
    theirs = load_tokenizer(path)
    for token in range(size):
        if theirs.id_to_token(token) != ours.id_to_token(token):
            raise ModelError(
                f"{place!r} has another tokenizer: its token {token} is "
                f"{theirs.id_to_token(token)!r}, and not {ours.id_to_token(token)!r}",
                _SAME_TOKENIZER,
            )
    return size


def require_teacher_of(data: Path, place: str, api: Api) -> None:
    """Raise ModelError if a teacher has another tokenizer than a prepared dataset."""
    if tokenizer_json := read_tokenizer_files(data).get(TOKENIZER_FILE):
        require_same_tokenizer(place, api, tokenizer_json)


def load_teacher(checkpoint: Checkpoint, device: torch.device) -> Teacher:
    """Load a pinned model, one tensor at a time."""
    config = checkpoint.config
    tier = checkpoint.held_tier
    dtype = _choose_dtype(device)
    model = build_hf_model(config, tier_width(config, tier))
    drop_towers(model)
    naming = find_naming(model)
    state = {
        naming.to_native(name): checkpoint.read_without_gates(name, tier).to(device, dtype)
        for name in checkpoint.tensors
    }
    model.load_state_dict(state, strict=False, assign=True)
    if config.tie_word_embeddings:
        model.get_output_embeddings().weight = model.get_input_embeddings().weight
    if any(parameter.is_meta for parameter in model.parameters()):
        raise ModelError(
            f"{str(checkpoint.folder)!r} lacks a tensor that transformers needs", USE_A_SERVER
        )
    return _wrap(model.to(device))


def require_teacher_memory(parameters: int, device: torch.device) -> None:
    """Raise ResourceError unless a teacher's weights fit a device."""
    need = parameters * _choose_dtype(device).itemsize
    if need > (have := available_bytes(device)):
        cause = f"the teacher needs {need / 1e9:.1f} GB, this device has {have / 1e9:.1f} GB"
        raise ResourceError(cause, USE_A_SERVER)


def _open_pinned(config: RunConfig, setup: Setup, device: torch.device) -> Teacher:
    """Open the run's pinned model. Another version of transformers has to pass the probe."""
    theirs = config.teacher.transformers_version
    if version("transformers") == theirs:
        return RunTeacher(config, _load_pinned(config, setup, device), is_trusted=True)
    try:
        teacher = RunTeacher(config, _load_pinned(config, setup, device))
        teacher.require_probe()
    except (ConfigError, ModelError) as error:
        raise explain_other_version("teacher", error.cause, theirs) from error
    return teacher


def _load_pinned(config: RunConfig, setup: Setup, device: torch.device) -> Teacher:
    # Before the download, which may then be spared.
    require_teacher_memory(config.teacher.parameters, device)
    pinned = PinnedModel.of_teacher(config.teacher)
    folder = Path(setup.teacher)
    if not setup.teacher:
        assert setup.teacher_download is not None, "the caller has found a source"
        folder = complete_model(pinned, setup.teacher_download, setup.allowed_hosts)
    checkpoint = open_pinned(pinned, folder)
    # The founder chooses both the files and the size to which the operator has consented.
    is_declared = count_parameters(checkpoint.config) == config.teacher.parameters
    if not is_declared or checkpoint.config.vocab_size < config.teacher.vocab_size:
        raise ModelError(
            "the run's teacher is not the model that its configuration declares",
            "do not join this run; its founder can create it again with `run create`",
        )
    return load_teacher(checkpoint, device)


def _load_own(place: str, device: torch.device, vocab_size: int) -> Teacher:
    folder = find_files(place, MODEL_FILES)
    return _wrap(load_hf_model(folder, vocab_size, _choose_dtype(device)).to(device))


def load_hf_model(folder: Path, vocab_size: int, dtype: torch.dtype = torch.float32) -> Any:
    """Load a transformers causal LM; raise ModelError if it has fewer tokens than `vocab_size`."""
    try:
        model = load_pretrained(folder, local_files_only=True, dtype=dtype)
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0][:200]
        cause = f"transformers cannot open {str(folder)!r}: {reason}"
        raise ModelError(cause, "give the directory of a checkpoint") from error
    rows = model.get_output_embeddings().weight.shape[0]
    if rows < vocab_size:
        cause = f"{str(folder)!r} has a vocabulary of {rows} tokens, the data one of {vocab_size}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    return model


def _choose_dtype(device: torch.device) -> torch.dtype:
    is_fast = device.type != "cpu" and is_bfloat16_fast(device)
    return torch.bfloat16 if is_fast else torch.float32


def _wrap(model: Any) -> Teacher:
    try:
        return ModelTeacher(model)
    except ModelError as error:
        raise ModelError(
            f"{type(model).__name__} cannot teach: {error.cause}", USE_A_SERVER
        ) from error
