"""The teacher of a new run: checking it against the student, and pinning it in `[teacher]`."""

from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from psyche_p2p.annotators.teachers import Reply, Teacher, is_server
from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import ModelConfig, RunConfig, TeacherConfig
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.pretrained import (
    check_hub_config,
    find_files,
    find_model,
    find_revision,
)
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.hf_config import CONFIG_FILE
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE, TokenizerFiles
from psyche_p2p.objectives.grpo import count_positions
from psyche_p2p.runs.creation.request import Request
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.devices.select import choose_device
from psyche_p2p.training.teacher import (
    USE_A_SERVER,
    RunTeacher,
    load_teacher,
    open_server,
    open_teacher,
    probe_teacher,
    require_same_tokenizer,
    require_teacher_memory,
)


class PinnedTeacher(NamedTuple):
    """A new run's teacher, loaded on this machine."""

    section: TeacherConfig
    teacher: Teacher
    folder: Path | None
    """The model's directory; None unless its files are pinned."""
    is_server: bool


def pin_teacher(request: Request, config: RunConfig, tokenizer: TokenizerFiles) -> PinnedTeacher:
    """Check, load and pin a teacher. What its small files can tell is checked before its download.

    Args:
        tokenizer: The student's files. Without any, only the vocabularies' sizes can be compared.

    Raises:
        ModelError: The teacher has another tokenizer, or fails a probe.
        RemoteError: Its server refuses the run's top-k or length, or this machine's API key.
        ResourceError: It does not fit this machine.
    """
    place = request.teacher
    assert place is not None, "the run has a teacher"
    api = request.teacher_api
    top_k = config.objective.teacher_top_k
    vocab_size = config.model.vocab_size
    if TOKENIZER_FILE in tokenizer:
        vocab_size = min(vocab_size, require_same_tokenizer(place, api, tokenizer[TOKENIZER_FILE]))
    section = TeacherConfig()
    folder = None
    if is_server(place):
        source: Teacher = open_server(place, api)
        longest = np.zeros(count_positions(config), np.int64)
        source.score([Reply(longest, len(longest) - 1)], top_k)  # it refuses now, or never
    elif request.has_own_teachers:
        source = open_teacher(place, api, "auto", vocab_size)
    else:
        device = choose_device("auto")
        require_teacher_memory(count_parameters(_check_model(place, config, vocab_size)), device)
        folder = find_model(place)
        checkpoint = open_checkpoint(folder)
        is_on_hub = not Path(place).expanduser().is_dir()
        section = TeacherConfig(
            name=place if is_on_hub else "",
            revision=find_revision(folder) if is_on_hub else "",
            files=describe_base(checkpoint),
            parameters=count_parameters(checkpoint.config),
            transformers_version=version("transformers"),
        )
        require_same_logits(checkpoint, available_bytes(torch.device("cpu")))
        source = load_teacher(checkpoint, device)
    probe = probe_teacher(source, vocab_size, top_k)
    section = section.model_copy(update={"probe": probe, "vocab_size": vocab_size})
    pinned = config.model_copy(update={"teacher": section})
    teacher = RunTeacher(pinned, source, is_trusted=True)
    return PinnedTeacher(section, teacher, folder, is_server(place))


def _check_model(place: str, config: RunConfig, vocab_size: int) -> ModelConfig:
    """Return the model that a teacher's config.json describes, if it can teach this run."""
    snapshot = find_files(place, [CONFIG_FILE])
    try:
        model = check_hub_config(place, snapshot)
    except ModelError as error:
        cause = f"every trainer loads the teacher, so it must be a supported model: {error.cause}"
        raise ModelError(cause, USE_A_SERVER) from error
    if model.vocab_size < vocab_size:
        cause = f"{place!r} has a vocabulary of {model.vocab_size} tokens, and not {vocab_size}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    if model.max_seq_len < (length := count_positions(config)):
        cause = (
            f"{place!r} reads {model.max_seq_len} tokens, and a prompt with its rollout {length}"
        )
        raise ModelError(cause, f"pass --sequence-length {model.max_seq_len}")
    return model
