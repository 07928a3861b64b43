"""The operator's options that the trainer process receives. Imports no torch.

To add one, declare a field of `TrainingOptions`, and read it from the `Setup` or
`TrainingState.options`; a number or a switch is also in the `RankSetup`. `start` and `join` get its
flag from the declaration.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any, Literal

from psyche_p2p.model.spec.pinned import Role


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
    """The training device: auto, cpu, cuda, cuda:N or mps. auto selects a working GPU, and falls
    back to the CPU. With a list such as cuda:0,cuda:1, this peer shards the model and the optimizer
    state across those GPUs (FSDP2).
    """
    remote_ranks: Annotated[int, Flag(minimum=0)] = 0
    """For a multi-node peer: the number of additional ranks that join from other machines through
    torchrun.
    """
    rendezvous: Annotated[str, Flag(metavar="HOST:PORT")] = ""
    """The address at which remote ranks connect to this peer. Connections are not authenticated, so
    use a private network.
    """
    threads: Annotated[
        int, Flag(minimum=0, default_text="OMP_NUM_THREADS, or 3/4 of the cores")
    ] = 0
    """CPU threads for training."""
    micro_batch: Annotated[int, Flag(minimum=0)] = 0
    """The number of samples per forward and backward pass. 0 chooses automatically: on a GPU, the
    largest micro-batch that fits; on a CPU, as many samples as fit in 0.3 GB, and at least one.
    """
    max_memory_bytes: Annotated[
        int,
        Flag(
            "--max-memory",
            "GB",
            minimum=0.001,
            maximum=1e6,
            unit=1e9,
            default_text="the available memory",
        ),
    ] = 0
    """The limit on CPU memory (RAM) for all of this peer's processes together. To stay within it,
    the trainer uses activation checkpointing, offloads a LoRA base model to disk, and skips audits
    that need too much memory.
    """
    data_dir: Annotated[Path | None, Flag(metavar="DIR")] = None
    """The local directory of the run's data. It is never written to: downloads go into the state
    directory.
    """
    share_data: Annotated[bool, Flag()] = False
    """Let machines that are allowed to join download the run's files from --data-dir. Requires
    data.serve_to_peers in the run's configuration.
    """
    allowed_hosts: Annotated[
        tuple[str, ...], Flag("--allow-host", "HOST[:PORT]", parse=str.lower, is_repeatable=True)
    ] = ()
    """Allow downloads from this host even if its address is private or it is only the target of a
    redirect. Repeatable.
    """
    upload: Annotated[str | None, Flag(metavar="REPO")] = None
    """Upload checkpoints to this Hugging Face hub repository, which is created as a private
    repository if it does not exist. Requires HF_TOKEN or `hf auth login`.
    """
    compile: Annotated[bool | None, Flag(default_text="on when training on a single CUDA GPU")] = (
        None
    )
    """Compile the decoder layers with torch.compile. If that fails, they run eagerly."""
    base: Annotated[str, Flag(metavar="MODEL")] = ""
    """The base model of a LoRA run: its directory, or its name in the local Hugging Face cache. By
    default, the peer tries that cache, then the Hub, and then the run's other peers.
    """
    share_base: Annotated[bool, Flag()] = False
    """Let machines that are allowed to join download the LoRA base model from --base or from your
    Hugging Face cache. Requires data.serve_to_peers in the run's configuration.
    """
    reward: Annotated[Path | None, Flag(metavar="FILE")] = None
    """The Python file that defines `reward`, for a GRPO run with a custom reward function. Its hash
    must match the run's configuration. The file is executed with your permissions, so read it
    first.
    """
    canary: Annotated[Path | None, Flag(metavar="FILE")] = None
    """Out-of-domain text that is never trained on. The loss on its first 20,000 characters is shown
    with each evaluation, and rises if the model forgets.
    """
    teacher: Annotated[str, Flag(metavar="MODEL|URL")] = ""
    """This machine's own teacher for on-policy distillation: a directory, a name on the Hub, or the
    URL of a server, whose API key is read from PSYCHE_TEACHER_API_KEY. It must score like the run's
    teacher, which is the default. If that is a server, the founder gives its URL here, and the
    founder's peer forwards the other trainers' requests.
    """
    share_teacher: Annotated[bool, Flag()] = False
    """Let machines that are allowed to join download the run's teacher from the directory in
    --teacher or from your Hugging Face cache. Requires data.serve_to_peers, like --share-base.
    """
    teacher_api: Annotated[Literal["vllm", "sglang"], Flag()] = "vllm"
    """The API of the inference server in --teacher."""
    checkpoint: Annotated[Path | None, Flag(metavar="DIR", only=("start",))] = None
    """The initial weights, for the first peer of a run that starts from a pretrained model. For a
    run created by `run continue`, give its snapshot.blob.
    """
    load_strategy: Annotated[Literal["auto", "universal", "sliced"], Flag(only=("start",))] = "auto"
    """How to load the initial weights. universal: expect the full model, and slice it to --tier.
    sliced: expect a model that is already sliced to --tier. auto: accept either.
    """

    def find_own_model(self, role: Role) -> str:
        """Return the value of --base or --teacher."""
        return self.base if role == "base" else self.teacher

    def shares_model(self, role: Role) -> bool:
        """Return the value of --share-base or --share-teacher."""
        return self.share_base if role == "base" else self.share_teacher


def get_training_options(options: TrainingOptions) -> dict[str, Any]:
    """Return the fields of `TrainingOptions` by name, to pass them on to another subclass."""
    return {field.name: getattr(options, field.name) for field in fields(TrainingOptions)}
