"""The operator's options that the trainer process receives. Imports no torch.

To add one, declare a field of `TrainingOptions`, and read it from the `Setup` or
`TrainingState.options`; a number or a switch is also in the `RankSetup`. `start` and `join` get its
flag from the declaration.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any, Literal


@dataclass(frozen=True, slots=True)
class Flag:
    """Marks a field as a command-line option, with the field's type, default and docstring."""

    name: str = ""
    """The flag, if it is not the field's name with dashes."""
    metavar: str | None = None
    minimum: float | None = None
    maximum: float | None = None
    unit: float = 0
    """The field's value for a 1 on the command line, if their units differ."""
    parse: Callable[[str], object] | None = None
    """Makes the value, or an item of a repeatable one, from text. May raise ConfigError."""
    is_repeatable: bool = False
    default_text: str = ""
    """The default's meaning, if its value does not tell."""
    envvar: str | None = None
    is_hidden: bool = False
    only: tuple[str, ...] = ()
    """The commands that have the flag, if not all do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingOptions:
    """The operator's settings for a peer that trains."""

    device: Annotated[str, Flag()] = "auto"
    """The training device: auto, cpu, cuda, cuda:N or mps. auto is the GPU if it works, else the
    CPU. A list such as cuda:0,cuda:1 shards the model and the optimizer across them (FSDP2), as one
    peer.
    """
    remote_ranks: Annotated[int, Flag(minimum=0)] = 0
    """The number of further devices, on other machines, that join through torchrun."""
    rendezvous: Annotated[str, Flag(metavar="HOST:PORT")] = ""
    """Where remote ranks reach this peer. It has no authentication: use a private network."""
    threads: Annotated[
        int, Flag(minimum=0, default_text="OMP_NUM_THREADS, or 3/4 of the cores")
    ] = 0
    """CPU threads for training."""
    micro_batch: Annotated[int, Flag(minimum=0)] = 0
    """The micro-batch size. 0: on a GPU the largest that fits; on a CPU as many samples as take
    0.3 GB, or one.
    """
    max_memory_bytes: Annotated[
        int,
        Flag(
            "--max-memory", "GB", minimum=0.001, maximum=1e6, unit=1e9, default_text="what is free"
        ),
    ] = 0
    """The host memory that all of this peer's processes may use. To fit, the trainer checkpoints
    activations, offloads a LoRA base model, and declines audits that are too large.
    """
    data_dir: Annotated[Path | None, Flag(metavar="DIR")] = None
    """The local directory of the run's data. It is never written to: downloads go into the run's
    directory in HOME.
    """
    share_data: Annotated[bool, Flag()] = False
    """Serve the run's files in --data-dir to machines that may join, if the run has
    data.serve_to_peers.
    """
    allowed_hosts: Annotated[
        tuple[str, ...], Flag("--allow-host", "HOST[:PORT]", parse=str.lower, is_repeatable=True)
    ] = ()
    """Allow downloads from this host even if its address is private or it is only the target of a
    redirect. Repeatable.
    """
    upload: Annotated[str | None, Flag(metavar="REPO")] = None
    """Upload checkpoints to this Hugging Face hub repository, which is created private if it is
    new. Needs HF_TOKEN or `hf auth login`.
    """
    compile: Annotated[bool | None, Flag(default_text="on a single CUDA GPU")] = None
    """Compile the decoder layers with torch.compile. If that fails, they run eagerly."""
    base: Annotated[str, Flag(metavar="MODEL")] = ""
    """The base model of a LoRA run: its directory, or its name in the local Hugging Face cache. By
    default it is taken from that cache, or else from the hub, or else from the run's peers.
    """
    share_base: Annotated[bool, Flag()] = False
    """Serve the LoRA base model in --base or in the Hugging Face cache to machines that may join,
    if the run has data.serve_to_peers.
    """
    reward: Annotated[Path | None, Flag(metavar="FILE")] = None
    """The Python file with the function `reward`, for a GRPO run that pins one by its hash. It runs
    with your rights, so read it first.
    """
    canary: Annotated[Path | None, Flag(metavar="FILE")] = None
    """Out-of-domain text that is never trained on. The loss on its first 20,000 characters is shown
    with each evaluation, and rises if the model forgets.
    """
    teacher: Annotated[str, Flag(metavar="DIR|URL")] = ""
    """The teacher model of a peer that the run names as a teacher: a model directory, or the URL of
    an inference server.
    """
    teacher_api: Annotated[Literal["vllm", "sglang"], Flag()] = "vllm"
    """The API of the inference server in --teacher."""
    checkpoint: Annotated[Path | None, Flag(metavar="DIR", only=("start",))] = None
    """The initial weights, for the founder of a run that starts from a pretrained model; of a
    successor, its snapshot.blob.
    """
    load_strategy: Annotated[Literal["auto", "universal", "sliced"], Flag(only=("start",))] = "auto"
    """The required form of the initial weights. universal: the full model, which is sliced to
    --tier. sliced: sliced to --tier already. auto: either.
    """


def get_training_options(options: TrainingOptions) -> dict[str, Any]:
    """Return the fields of `TrainingOptions` by name, to pass them on to another subclass."""
    return {field.name: getattr(options, field.name) for field in fields(TrainingOptions)}
