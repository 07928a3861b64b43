"""What a peer, its trainer process and that one's workers say to each other. Torch-free.

Large things never travel here. Updates and parameters are blobs in the store, which peer and
trainer open, and messages carry their hashes. A trainer has a worker for each further device, and
their tensors go through the process group (`data_parallel.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from typing_extensions import Self

from psyche_p2p.distill.stats import AnswerStats, DistillationStats
from psyche_p2p.errors import PsycheError
from psyche_p2p.ids import ParamRoot, PeerId


@dataclass(frozen=True, slots=True)
class Setup:
    """The first command: what to train, where, and with what."""

    config: str
    """The run's canonical configuration (text)."""
    store: str
    """The folder of the blob store."""
    store_bytes: int
    peer: str
    tier: int
    device: str = "cpu"
    threads: int = 1
    micro_batch: int = 0
    """Samples at once; 0 for as many as fit."""
    checkpoint: str = ""
    """A checkpoint folder; empty for the run's initial parameters."""
    data_dir: str = ""
    """Where this machine keeps the run's token files; empty for built-in text."""
    download_dir: str = ""
    """The run's own directory for downloaded data; empty for a temporary one."""
    allowed_hosts: tuple[str, ...] = ()
    """The operator's --allow-host."""
    compile: bool = False
    mirrors: tuple[str, ...] = ()
    """Where to fetch the run's token files, if they are not in `data_dir`."""
    only_applies: bool = False
    """It never trains, and needs neither data nor memory for that."""
    base: str = ""
    """The operator's --base; empty if the LoRA base model is in `base_dir`, or is downloaded."""
    base_dir: str = ""
    """The run's own directory for the downloaded base model."""
    base_url: str = ""
    """The base model's directory on a hub that the operator accepted; empty for none."""
    base_peers: str = ""
    """A URL below which each number is one of the run's peers; empty if they do not give it."""
    base_precision: str = "auto"
    """What to hold it in; `auto` for the most exact that fits."""
    offload: str = "auto"
    """Whether the optimizer stays in main memory: `on`, `off`, or if the device has no room."""
    teacher: str = ""
    """With what a teacher of the run teaches: a model's folder, or a server's address."""
    teacher_api: str = "vllm"


@dataclass(frozen=True, slots=True)
class Train:
    """Compute this peer's contribution for a batch and put it into the store."""

    epoch: int
    round: int
    batch_start: int
    batch_end: int
    learning_rate_bits: int
    teacher: str = ""
    """Whose targets a student trains with; empty if the round has no teacher."""
    targets: str = ""
    """The blob of these, in the store; empty if they have not come."""
    lesson: str = ""
    """The teacher's `SignedCommitment` to them, encoded, in hex: the update carries it."""
    stretch: int = 1
    """How many times the usual samples and local steps the round has."""
    is_fresh: bool = False
    """Forget all earlier work first: the log does not have some of it."""


@dataclass(frozen=True, slots=True)
class MakeTargets:
    """Compute the targets for a student's batch of a round and put them into the store."""

    epoch: int
    round: int
    batch_start: int
    batch_end: int
    lessons: tuple[tuple[int, int], ...] = ()
    """Start and end of all batches that this trainer teaches in the round, this one among them."""


@dataclass(frozen=True, slots=True)
class Compare:
    """Judge one sample of a batch, whichever, that another teacher has judged."""

    epoch: int
    round: int
    batch_start: int
    batch_end: int
    teacher: str
    targets: str
    """What it said: a blob in the store."""


@dataclass(frozen=True, slots=True)
class Apply:
    """Apply a closed round's accepted contributions, all of which are in the store."""

    round: int
    blobs: tuple[str, ...]
    learning_rate_bits: int
    stretch: int = 1
    fault_bound: int = 0
    """How many of the updates may be Byzantine, as the log recorded it for the round."""
    unproven: tuple[str, ...] = ()
    """The trainers among them that the run does not trust."""
    principals: tuple[tuple[str, str], ...] = ()
    """Each delegate among the trainers, with its principal."""

    def principal_of(self, trainer: PeerId | None) -> PeerId | None:
        """Return the name under which a trainer is reported, so a new delegate clears no record."""
        return next((PeerId(member) for key, member in self.principals if key == trainer), trainer)


@dataclass(frozen=True, slots=True)
class Work:
    """A settled round, and what a trainer did in it."""

    epoch: int
    settled: Apply
    """The round as every trainer applied it."""
    batch_start: int
    batch_end: int
    said: str
    """The trainer's own."""
    missed: tuple[Apply, ...] = ()
    """The rounds of this window just before it, in which the log has no work of this trainer."""

    @property
    def round(self) -> int:
        return self.settled.round


@dataclass(frozen=True, slots=True)
class Beginning:
    """Where a trainer stood when it began rounds that are to be done again."""

    parameters: str
    """A blob in the store."""
    settled: tuple[Apply, ...]
    """The rounds that these parameters have not had yet."""
    before: Apply | None = None
    """The last round before, which the trainer may not have had yet; None if an epoch begins."""
    said: str = ""
    """Its own update in that round, if the log has one."""


@dataclass(frozen=True, slots=True)
class Repeat:
    """Do a round of another trainer's again; the first of several comes with their beginning."""

    work: Work
    replay_start: Beginning | None = None
    is_last: bool = False


@dataclass(frozen=True, slots=True)
class Evaluate:
    """The held-out loss at every tier this trainer holds."""

    samples: int


@dataclass(frozen=True, slots=True)
class Save:
    """Write the parameters as a checkpoint."""

    folder: str


@dataclass(frozen=True, slots=True)
class Snapshot:
    """Put the parameters, cut to a tier, into the store: what a newcomer or a restart begins with.

    The same parameters are the same blob on every peer.
    """

    param_round: int
    tier: int


@dataclass(frozen=True, slots=True)
class Load:
    """Take the parameters of a blob in the store, which is of this trainer's tier."""

    blob: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The trainer has its model and data."""

    device: str
    precision: str
    parameters: int
    schema_hash: str
    data_manifest: str
    roots: tuple[str, ...]
    memory_bytes: int
    seconds: float
    data_files: str = ""
    """The manifest itself, encoded, for peers whose data differs."""
    first_roots: tuple[str, ...] = ()
    """Of all tiers, of the checkpoint this trainer began with; none if it was given none."""
    base: str = ""
    """The folder of the model that the run trains adapters for."""


@dataclass(frozen=True, slots=True)
class Progress:
    """So many of a round's samples are done."""

    round: int
    done: int
    total: int


@dataclass(frozen=True, slots=True)
class Trained:
    """The contribution is in the store."""

    round: int
    blob: str
    payload: str
    size_bytes: int
    loss: float
    tokens: int
    seconds: float
    distillation: DistillationStats | None = None
    """Of a student that was taught; `loss` is then the cross-entropy alone."""
    expert_loads: tuple[float, ...] = ()
    """Of a mixture of experts (`events.ExpertsUsed`)."""
    free_bytes: int = 0
    """What is left of the device's memory; 0 where nobody looked."""
    misdrawn: float | None = None
    """Whether its teacher showed it answers of the run's own model: 0; or others: about 1.

    None where it could not tell.
    """


@dataclass(frozen=True, slots=True)
class TargetsMade:
    """The targets for a student's batch are in the store."""

    round: int
    batch_start: int
    batch_end: int
    blob: str
    payload: str
    size_bytes: int
    top_mass: float
    seconds: float
    answers: AnswerStats | None = None
    """Of what the run's model said, if the targets are about that."""


@dataclass(frozen=True, slots=True)
class Compared:
    """How far another teacher's opinion is from ours: `TeacherTargets.distance_to`, on average."""

    distance: float


@dataclass(frozen=True, slots=True)
class Applied:
    """A round is in the parameters; `roots` from the smallest tier's outwards."""

    round: int
    roots: tuple[str, ...]
    seconds: float
    uncounted: tuple[str, ...] = ()
    """Accepted blobs whose votes broke a public rule, and did not count."""


@dataclass(frozen=True, slots=True)
class Repeated:
    """What came of doing a round's work again."""

    round: int
    votes: int
    differing: float
    """The share of votes that only one of the two has; above 1 if ours are others altogether."""
    is_fresh: bool
    """Whether its trainer said that it had been started anew before it."""
    is_same: bool | None
    """Whether it was this work; None where half the precision may explain what differs."""
    seconds: float
    distance: float | None = None
    """How far the votes are from ours, in what half the precision makes of ours. None if that is
    no reason for what differs."""


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Loss in nats per token, by tier."""

    tiers: tuple[int, ...]
    losses: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class Saved:
    """The checkpoint is on disk, whole."""

    folder: str
    root: str


@dataclass(frozen=True, slots=True)
class Snapshotted:
    """The parameters are in the store."""

    param_round: int
    tier: int
    blob: str
    size_bytes: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Loaded:
    """The parameters were taken from a blob; `roots` as in Applied."""

    param_round: int
    roots: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Warned:
    """Something the operator should know; training goes on."""

    text: str


@dataclass(frozen=True, slots=True)
class Failed:
    """A command could not be carried out; the trainer waits for the next."""

    command: str
    cause: str
    cure: str
    exit_code: int

    @classmethod
    def by(cls, command: str, error: PsycheError) -> Self:
        """What to say of an error, without its traceback."""
        return cls(command, error.cause, error.cure, int(error.exit_code))


@dataclass(frozen=True, slots=True)
class WorkerSetup:
    """A worker's first command: its place among the processes, and the model."""

    config: str
    tier: int
    device: str
    rank: int
    ranks: int
    backend: str
    """Of torch.distributed."""
    meeting: str
    """The file over which the processes find each other."""
    threads: int
    micro_batch: int
    """Samples at once; 0 for as many as fit."""
    cpu_processes: int
    """How many of the processes share the threads."""
    sharing: int
    """How many of the processes share this worker's device."""
    compile: bool


@dataclass(frozen=True, slots=True)
class WorkerReady:
    """The worker has its model, and goes on to meet the other processes."""


@dataclass(frozen=True, slots=True)
class Step:
    """Compute the gradients of this worker's share of some samples.

    Parameters, samples and, if `positions` is not 0, a teacher's targets for these follow through
    the process group.
    """

    round: int
    samples: int
    length: int
    predicted: int
    """The predictions of all these samples, over which the mean is taken."""
    positions: int = 0
    kept: int = 0
    top_mass: float = 0.0


@dataclass(frozen=True, slots=True)
class StepDone:
    """The gradients are there, to be added to the other processes' by `SumGradients`."""

    loss: float | None
    """This share's part of the mean; None if it is not a number."""
    samples: int
    distillation: DistillationStats | None = None


@dataclass(frozen=True, slots=True)
class SumGradients:
    """Take part in adding up the gradients of the last step."""


Command: TypeAlias = (
    Setup | Train | MakeTargets | Compare | Apply | Repeat | Evaluate | Save | Snapshot | Load
)
Event: TypeAlias = (
    Ready
    | Progress
    | Trained
    | TargetsMade
    | Compared
    | Applied
    | Repeated
    | Evaluated
    | Saved
    | Snapshotted
    | Loaded
    | Warned
    | Failed
)
ANSWERS: Mapping[type[Event], str] = {
    Trained: "Train",
    TargetsMade: "MakeTargets",
    Compared: "Compare",
    Applied: "Apply",
    Repeated: "Repeat",
    Evaluated: "Evaluate",
    Saved: "Save",
    Snapshotted: "Snapshot",
    Loaded: "Load",
}
"""Which command each answers. Those of one kind are answered in the order sent, but `Apply`, `Save`
and `Snapshot` may overtake what trains."""
WorkerMessage: TypeAlias = WorkerSetup | WorkerReady | Step | StepDone | SumGradients


def decode_roots(roots: tuple[str, ...]) -> tuple[ParamRoot, ...]:
    """The roots that a trainer names, from the smallest tier's to its own."""
    return tuple(ParamRoot(bytes.fromhex(root)) for root in roots)
