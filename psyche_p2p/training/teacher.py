"""Opening a teacher: a model of its own, which may be far larger than the run's."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from psyche_p2p.annotators.teachers import (
    Api,
    ModelTeacher,
    ServerTeacher,
    Teacher,
    require_plain_logits,
)
from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import RunConfig
from psyche_p2p.training.devices.select import choose_device, warn_of_fallback
from psyche_p2p.training.ipc.messages import Setup


def open_teacher(place: str, api: Api, device: str, vocab_size: int) -> Teacher:
    """Open the teacher at `place`: a server's URL, or a local model directory."""
    if place.startswith(("http://", "https://")):
        return ServerTeacher(place, api, vocab_size)
    warn_of_fallback(device)
    model = load_hf_model(Path(place), vocab_size).to(choose_device(device))
    require_plain_logits(model, "serve it with vLLM or SGLang, and give the URL as --teacher")
    return ModelTeacher(model)


def load_hf_model(folder: Path, vocab_size: int) -> Any:
    """Load a transformers causal LM; raise ModelError unless it has this vocabulary size."""
    from transformers import AutoModelForCausalLM

    try:
        load: Any = AutoModelForCausalLM.from_pretrained
        model = load(folder, local_files_only=True, trust_remote_code=False, dtype="auto")
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0][:200]
        cause = f"transformers cannot open {str(folder)!r}: {reason}"
        raise ModelError(cause, "give the directory of a checkpoint") from error
    rows = model.get_output_embeddings().weight.shape[0]
    if rows != vocab_size:
        cause = f"{str(folder)!r} has a vocabulary of {rows} tokens, the data one of {vocab_size}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    return model


def open_run_teacher(config: RunConfig, setup: Setup, device: torch.device) -> Teacher | None:
    """Open the teacher of on-policy distillation; None if the run or the setup has none."""
    if not config.objective.traits.has_teacher or not setup.teacher:
        return None
    teacher = open_teacher(setup.teacher, setup.teacher_api, str(device), config.model.vocab_size)
    if isinstance(teacher, ServerTeacher):
        teacher.pauses_s = ()  # a trainer waits by itself, and an auditor abstains
    return teacher
