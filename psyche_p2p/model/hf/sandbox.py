"""Asking transformers about a stranger's config, in a child process with limits.

A constructor allocates its buffers and loops over its layers, even on the meta device, and a plain
word may name a repository. So the kernel bounds the child's memory and CPU time, and the child ends
as soon as it tries to open a connection, write a file or start a program.
"""

import json
import os
import signal
import statistics
import sys
from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

import torch
from pydantic import ValidationError

from psyche_p2p.common.child import limit_memory
from psyche_p2p.common.errors import ModelError, VersionError
from psyche_p2p.common.sandbox import Worker, WorkerEnded, serve
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.pretrained import keep_plain, parse_plain
from psyche_p2p.model.hf.build import find_model_class, parse_hf_config, without_remote_code
from psyche_p2p.model.hf.probes import probe_model

CPU_S = 300.0
"""Most models take seconds. Large recurrent layers without their kernels take up to a minute."""
MEMORY_BYTES = 4 << 30
_FORBIDDEN = {
    "socket.": "open a connection",
    "subprocess.": "start a program",
    "os.system": "start a program",
    "write": "write a file",
}
"""The beginnings of Python's audit events that end the child. Its exit code says which it was."""
_FIRST_EXIT_CODE = 100
_WRITES = os.O_WRONLY | os.O_RDWR
_MAX_OUTPUT_ERROR = 2e-3
"""The median difference of two pinned outputs, relative to their typical size. A median is not
moved by the few tokens whose experts tie.
"""
_OUTER_KEYS = ("tie_word_embeddings", "eos_token_id")
"""The keys of a multimodal model's config that also apply to its text model."""
_NOT_COMPARED = frozenset(
    {"pretrained", "lora", "max_tier", "init_std"}
    | {"transformers_version", "output", "activations", "fuses_attention"}
)
"""A run's own choices, what has its own comparison, and what only estimates of memory use."""
_described: dict[str, ModelConfig] = {}
"""The answers so far, by config. A process meets few models, and each answer takes seconds."""


def describe_model(values: Mapping[str, Any]) -> ModelConfig:
    """Return a run's `[model]` for the plain keys of a config.json.

    Raises:
        ModelError: transformers cannot build the model within the limits, or a probe fails.
    """
    text = json.dumps(keep_plain(values), sort_keys=True)
    if text not in _described:
        model, layers_path = _ask(text)
        _described[model.pretrained.config] = model  # a run asks about this one next
        published = model.pretrained.model_copy(update={"layers_path": layers_path})
        _described[text] = model.model_copy(update={"pretrained": published})
    return _described[text]


def open_sandbox() -> Worker:
    """Return a sandbox, whose process ends with the last reference to it."""
    return Worker("psyche_p2p.model.hf.sandbox")


def _ask(text: str) -> tuple[ModelConfig, str]:
    try:
        reply = open_sandbox().call(text)
    except WorkerEnded as error:
        actions = dict(enumerate(_FORBIDDEN.values(), _FIRST_EXIT_CODE))
        actions[-signal.SIGPROF] = f"take over {CPU_S:.0f} s"
        crash = f"crash transformers, or take over {MEMORY_BYTES >> 30} GB ({error})"
        raise ModelError(f"building it would {actions.get(error.returncode, crash)}") from error
    if isinstance(reply, str):
        raise ModelError(make_printable(reply))
    try:
        return ModelConfig.model_validate(reply[0]), reply[1]
    except ValidationError as error:
        key = ".".join(map(str, error.errors()[0]["loc"]))
        raise ModelError(f"its {key} is beyond the limits of a run") from error


def require_declared_model(declared: ModelConfig) -> None:
    """Check that this machine's transformers builds the model that a run declares.

    Raises:
        VersionError: It does not, and the run was created with another version.
        ModelError: It does not, although the versions are equal.
    """
    if declared.architecture != "transformers":
        return
    try:
        difference = _find_difference(declared, describe_model(read_hf_values(declared)))
    except ModelError as error:
        difference = error.cause
    if difference is None:
        return
    theirs = declared.pretrained.probes.transformers_version
    if version("transformers") != theirs:
        raise explain_other_version("model", difference, theirs)
    raise ModelError(
        f"the run's model is not the one that its configuration declares: {difference}",
        "do not join this run; its founder can create it again with `run create`",
    )


def explain_other_version(subject: str, difference: str, theirs: str) -> VersionError:
    """Return the error for a model that the installed transformers computes differently."""
    ours = version("transformers")
    return VersionError(
        f"transformers {ours} does not reproduce this run's {subject}: {difference}",
        f"install the version that the run was created with: pip install transformers=={theirs}",
    )


def read_hf_values(model: ModelConfig) -> dict[str, Any]:
    """Return the config.json of a model that transformers implements, at its full FFN width."""
    values = parse_plain(model.pretrained.config)
    if model.pretrained.probes.has_tiers:  # a slice can become a model of its own
        values["intermediate_size"] = model.intermediate_size
    return values


def _find_difference(declared: ModelConfig, found: ModelConfig) -> str | None:
    """Name what differs between two descriptions, other than by rounding; None if nothing does."""
    if declared.pretrained.tensors != found.pretrained.tensors:
        line = min({*declared.pretrained.tensors} ^ {*found.pretrained.tensors}, default="order")
        return f"their tensors differ ({line[:200]})"
    if read_hf_values(declared) != read_hf_values(found):
        return "model.pretrained.config names another class"
    stated = declared.model_dump() | declared.pretrained.probes.model_dump()
    actual = found.model_dump() | found.pretrained.probes.model_dump()
    for key in sorted(actual.keys() - _NOT_COMPARED):
        if stated[key] != actual[key] and not _is_rounded(stated[key], actual[key]):
            return f"{key} is {actual[key]}, and not {stated[key]}"
    if len(stated["output"]) == len(actual["output"]):
        errors = [abs(a - b) for a, b in zip(stated["output"], actual["output"], strict=True)]
        size = statistics.median(map(abs, actual["output"]))
        if statistics.median(errors) <= _MAX_OUTPUT_ERROR * size:
            return None
    return "its output on a fixed input differs"


def _is_rounded(stated: Any, actual: Any) -> bool:
    return isinstance(actual, float) and abs(stated - actual) <= 1e-5 * abs(actual)


def _describe(values: dict[str, Any]) -> tuple[dict[str, Any], str]:
    """In the child: describe a model, or a multimodal model's text model if that has a class.

    Also return the path of its layers in the class into which peft loads an adapter.
    """
    from transformers import MODEL_FOR_CAUSAL_LM_MAPPING

    config = parse_hf_config(values)
    text_config = config.get_text_config()
    text_class = find_model_class(text_config)
    is_tower = text_config is not config and text_class is not None and "text_config" in values
    if is_tower:
        outer = {key: values[key] for key in _OUTER_KEYS if values.get(key) is not None}
        values = values["text_config"] | outer | {"model_type": text_config.model_type}
    model = probe_model(values)
    path = model["pretrained"]["layers_path"]
    if is_tower and MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None) is not text_class:
        path = f"model.language_model.{path.rpartition('.')[2]}"
    return model, path


def _respond(text: str) -> object:
    """In the child: return a model's description, or the reason why it has none."""
    signal.setitimer(signal.ITIMER_PROF, CPU_S)  # SIGPROF has no handler, and kills the process
    try:
        with without_remote_code():
            return _describe(json.loads(text))
    except ModelError as error:
        return error.cause[:300]
    except Exception as error:  # noqa: BLE001 - a model raises any type for a config that it dislikes
        reason = " ".join(str(error).split())[:200]
        return f"transformers cannot run it ({type(error).__name__}: {reason})"


def _forbid(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and isinstance(arguments[0], str) and arguments[2] & _WRITES:
        event = "write"
    for code, beginning in enumerate(_FORBIDDEN, _FIRST_EXIT_CODE):
        if event.startswith(beginning):
            os._exit(code)  # an exception could be caught


def _serve() -> None:
    # Its imports probe the temporary directory and start programs, so they precede the limits.
    import transformers.modeling_utils  # noqa: F401

    sys.dont_write_bytecode = True
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # synthetic recurrent states decay into them, which is slow
    limit_memory(MEMORY_BYTES)
    sys.addaudithook(_forbid)
    serve(_respond)


if __name__ == "__main__":
    _serve()
