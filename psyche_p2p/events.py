"""What a peer reports about itself: one JSON object a line, in a file that others may follow.

    {"time_ms": 1760000000000, "event": "round_closed", "round": 3, "height": 5, ...}

Whoever watches a peer (a supervisor, a terminal view, a web page) reads this and never its log,
which is for people. A peer that cannot write its events goes on training.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import asdict, dataclass, fields
from functools import cache, partial
from typing import Any, ClassVar, Literal, get_args, get_origin, get_type_hints

from psyche_p2p.ids import PeerId


@dataclass(frozen=True, slots=True)
class Event:
    """What all events share: the name that stands in the line."""

    NAME: ClassVar[str] = ""


@dataclass(frozen=True, slots=True)
class Started(Event):
    """The peer listens: where, as libp2p multiaddrs that end in its id, and where for blobs."""

    NAME: ClassVar[str] = "started"
    peer: PeerId
    tier: int
    role: Literal["trainer", "witness"]
    addresses: tuple[str, ...]
    bulk_addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RunFound(Event):
    """The peer has the run's configuration, and its hash is the run's id."""

    NAME: ClassVar[str] = "run_found"
    run_id: str
    name: str
    total_rounds: int


@dataclass(frozen=True, slots=True)
class Continued(Event):
    """The run that is found next goes on from this peer's last one, after so many rounds."""

    NAME: ClassVar[str] = "continued"
    param_round: int


@dataclass(frozen=True, slots=True)
class Invited(Event):
    """The run's public invite code: where it is, without the secret of an invitation."""

    NAME: ClassVar[str] = "invited"
    invitation: str
    admission: Literal["open", "invitation"] = "open"
    """`invitation` if a new peer needs more than this code."""


@dataclass(frozen=True, slots=True)
class MembersListed(Event):
    """Who is in the run, as its log has it: told when an epoch begins and now and then.

    One entry a member in each of the others' tuples, in the order of `peers`.
    """

    NAME: ClassVar[str] = "members"
    peers: tuple[PeerId, ...]
    names: tuple[str, ...]
    """What each calls itself: anybody may take any name."""
    tiers: tuple[int, ...]
    """-1 for who only witnesses."""
    devices: tuple[str, ...]
    tokens_per_s: tuple[int, ...]
    samples: tuple[int, ...]
    """What each trains in the newest round."""
    points: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PhaseEntered(Event):
    """The run's state entered a phase (WAITING_FOR_MEMBERS, WARMUP, TRAIN, ...)."""

    NAME: ClassVar[str] = "phase"
    phase: str
    epoch: int
    height: int


@dataclass(frozen=True, slots=True)
class RoundClosed(Event):
    """The run's log accepted these trainers' contributions, and does without the others'."""

    NAME: ClassVar[str] = "round_closed"
    round: int
    height: int
    accepted: int
    slots: int
    """How many contributions were asked for."""
    trainers: tuple[PeerId, ...]
    missed: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Trained(Event):
    """This peer's trainer finished its batch of a round, in so many seconds of training."""

    NAME: ClassVar[str] = "trained"
    round: int
    batch_start: int
    batch_end: int
    loss: float
    tokens: int
    seconds: float


@dataclass(frozen=True, slots=True)
class ExpertLoadMeasured(Event):
    """How many tokens the experts of a mixture had in this peer's last portion, of their mean.

    Those of all layers in order: the idlest, then the one after each tenth, up to the busiest.
    """

    NAME: ClassVar[str] = "expert_load"
    round: int
    loads: tuple[float, ...]


@dataclass(frozen=True, slots=True)
class DeviceMemoryMeasured(Event):
    """What nobody had taken of the trainer's device when its last portion was done."""

    NAME: ClassVar[str] = "device_memory"
    round: int
    free_bytes: int


@dataclass(frozen=True, slots=True)
class DistillStatsMeasured(Event):
    """This peer learned its last portion from a teacher: `distill.stats.DistillationStats`."""

    NAME: ClassVar[str] = "distill_stats"
    round: int
    ce: float
    kd_raw: float
    kd_scale: float
    kd: float
    beta_requested: float
    beta: float
    q_topk_mass: float
    p_topk_mass: float


@dataclass(frozen=True, slots=True)
class RolloutStatsMeasured(Event):
    """The model answered a batch of questions for a teacher to judge: `distill.stats.AnswerStats`.

    Told by a run's teacher, and by `psyche-peer distill`, where `round` counts such batches.
    """

    NAME: ClassVar[str] = "rollout_stats"
    round: int
    modes: tuple[str, ...]
    replies: tuple[int, ...]
    lengths: tuple[float, ...]
    whole: float


@dataclass(frozen=True, slots=True)
class Received(Event):
    """Another trainer's update is here and was found good; the loss is what that trainer says."""

    NAME: ClassVar[str] = "received"
    round: int
    peer: PeerId
    batch_start: int
    batch_end: int
    loss: float
    tokens: int


@dataclass(frozen=True, slots=True)
class Attested(Event):
    """This peer said which contributions to a round it holds and found good.

    One took so long on average to get here and so long to be checked, others' only.
    """

    NAME: ClassVar[str] = "attested"
    round: int
    held: int
    slots: int
    fetch_s: float
    check_s: float


@dataclass(frozen=True, slots=True)
class Applied(Event):
    """This peer has applied `param_round` rounds; its roots by tier, the smallest model first.

    A peer of tier 0 in a run of three tiers lists those of tiers 2, 1 and 0; one of tier 2 only
    that of tier 2: entries of two lists at one place are roots of the same tensors.
    """

    NAME: ClassVar[str] = "applied"
    param_round: int
    roots: tuple[str, ...]
    seconds: float


@dataclass(frozen=True, slots=True)
class RootAgreed(Event):
    """The run's log holds these roots, one a tier; zeros where nobody holds that tier."""

    NAME: ClassVar[str] = "root_agreed"
    param_round: int
    roots: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Evaluated(Event):
    """The held-out loss of the parameters, as the model of one tier."""

    NAME: ClassVar[str] = "evaluated"
    param_round: int
    tier: int
    loss: float


@dataclass(frozen=True, slots=True)
class MemberChanged(Event):
    """A member came or went, as the run's log has it."""

    NAME: ClassVar[str] = "member"
    peer: PeerId
    what: Literal["admitted", "dropped", "ejected", "withdrew", "on probation", "left probation"]
    reason: str


@dataclass(frozen=True, slots=True)
class JoinRefused(Event):
    """A peer, this one or another, asked to take part, and the run's rules do not let it."""

    NAME: ClassVar[str] = "join_refused"
    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class PeerFaulted(Event):
    """This peer found another doing something wrong."""

    NAME: ClassVar[str] = "peer_fault"
    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class Audited(Event):
    """This peer did rounds of another's work again, as the run's log had drawn."""

    NAME: ClassVar[str] = "audit_result"
    peer: PeerId
    first_round: int
    rounds: int
    differing: float
    """The largest share of a round's votes that were others."""
    verdict: Literal["pass", "fail"]
    seconds: float


@dataclass(frozen=True, slots=True)
class UpdateExcluded(Event):
    """A round was applied without the votes of these trainers, as it is by every peer."""

    NAME: ClassVar[str] = "update_excluded"
    round: int
    trainers: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class Restarted(Event):
    """A part of this peer, or all of it, began again."""

    NAME: ClassVar[str] = "restarted"
    what: Literal["trainer", "daemon", "node"]
    reason: str


@dataclass(frozen=True, slots=True)
class Resynced(Event):
    """This peer took its parameters from others and checked them against the run's log."""

    NAME: ClassVar[str] = "resynced"
    param_round: int
    seconds: float
    bytes: int
    sources: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class WeightsDownloadProgressed(Event):
    """So many chunks (of a MiB) of the parameters are here, and who gave how many of them.

    Those that were here before the download began, or went on, nobody is said to have given.
    """

    NAME: ClassVar[str] = "weights_download_progress"
    param_round: int
    chunks_here: int
    chunks_total: int
    sources: tuple[PeerId, ...]
    chunks_given: tuple[int, ...]
    """By each of `sources`; one that came twice counts for the first."""


@dataclass(frozen=True, slots=True)
class Diverged(Event):
    """This peer's parameters are not those the quorum has."""

    NAME: ClassVar[str] = "diverged"
    param_round: int
    ours: str
    theirs: str


@dataclass(frozen=True, slots=True)
class Traffic(Event):
    """What went over this peer's network since its process started."""

    NAME: ClassVar[str] = "traffic"
    sent_bytes: int
    received_bytes: int


@dataclass(frozen=True, slots=True)
class CheckpointWritten(Event):
    """The parameters after so many rounds are in a folder, and the log vouches for them."""

    NAME: ClassVar[str] = "checkpoint_written"
    param_round: int
    folder: str


@dataclass(frozen=True, slots=True)
class CheckpointUploaded(Event):
    """The checkpoint is on a hub as well; `commit` names it there."""

    NAME: ClassVar[str] = "checkpoint_uploaded"
    param_round: int
    commit: str


@dataclass(frozen=True, slots=True)
class Finished(Event):
    """The run is over, and this peer holds its last parameters."""

    NAME: ClassVar[str] = "finished"
    param_round: int


@dataclass(frozen=True, slots=True)
class DistillProgressed(Event):
    """How `psyche-peer distill` is doing: told every so many steps, and when a stage is over."""

    NAME: ClassVar[str] = "distill_progress"
    stage: str
    step: int
    tokens: int
    """That the stage has learned from."""
    tokens_per_s: int
    loss: float
    heldout: float
    canary: float
    """The loss of text that is nothing like the data; null if there is none."""
    expert_loads: tuple[float, ...]
    """Of the last step, as `ExpertLoadMeasured` has them."""
    free_bytes: int
    """As `DeviceMemoryMeasured` has them."""


@dataclass(frozen=True, slots=True)
class Scored(Event):
    """The mean log-probability that a teacher gives the data that `distill` learns from."""

    NAME: ClassVar[str] = "scored"
    reasoning: float
    answer: float


@dataclass(frozen=True, slots=True)
class TeacherStatsMeasured(Event):
    """What a teacher thinks of the answers of the same number, which `distill` learns from.

    The gaps say how much larger its log-probability of a word is than the student's, on average.
    """

    NAME: ClassVar[str] = "teacher_stats"
    round: int
    reasoning_gap: float
    answer_gap: float
    waited_s: float
    """How long the student could not learn because they were not there."""


@dataclass(frozen=True, slots=True)
class Stopped(Event):
    """The last line of a process that ended in order."""

    NAME: ClassVar[str] = "stopped"
    reason: str
    exit_code: int


EVENTS: dict[str, type[Event]] = {kind.NAME: kind for kind in Event.__subclasses__()}


@dataclass(frozen=True, slots=True)
class Recorded:
    """An event and when it was written."""

    time_ms: int
    event: Event


def encode_event(time_ms: int, event: Event) -> bytes:
    """The line of an event, its end included. JSON knows no infinities: they become null."""
    values: dict[str, Any] = {"time_ms": time_ms, "event": event.NAME}
    for name, value in asdict(event).items():
        is_odd = isinstance(value, float) and not math.isfinite(value)
        values[name] = None if is_odd else value
    return json.dumps(values, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def decode_event(line: bytes) -> Recorded:
    """The event in a line; ValueError for a line, an event or a field that is not known."""
    values = json.loads(line)
    name = values.get("event") if isinstance(values, dict) else None
    if not isinstance(name, str) or name not in EVENTS:
        raise ValueError("not a line of an event")
    time_ms = _decode_integer(values.get("time_ms"))
    found = {key: decode(values.get(key)) for key, decode in _decoders_of(name)}
    return Recorded(time_ms, EVENTS[name](**found))


@cache
def _decoders_of(name: str) -> tuple[tuple[str, Callable[[Any], Any]], ...]:
    """How the fields of an event are read: found out once, because there are millions of lines."""
    kind = EVENTS[name]
    hints = get_type_hints(kind)
    return tuple((field.name, _decoder_of(hints[field.name])) for field in fields(kind))


def _decoder_of(hint: Any) -> Callable[[Any], Any]:
    if get_origin(hint) is tuple:
        return partial(_decode_tuple, _decoder_of(get_args(hint)[0]))
    if get_origin(hint) is Literal:
        return partial(_decode_word, get_args(hint))
    return {int: _decode_integer, float: _decode_number, str: _decode_text}[
        str if hint is PeerId else hint
    ]


def _decode_tuple(decode: Callable[[Any], Any], value: Any) -> tuple[Any, ...]:
    if not isinstance(value, list):
        raise ValueError(f"{value!r} is no list")
    return tuple(map(decode, value))


def _decode_word(words: tuple[str, ...], value: Any) -> Any:
    if value not in words:
        raise ValueError(f"{value!r} is none of {words}")
    return value


def _decode_integer(value: Any) -> int:
    if type(value) is not int:
        raise ValueError(f"{value!r} is no whole number")
    return value


def _decode_number(value: Any) -> float:
    if value is None:
        return math.nan
    if type(value) not in (int, float):
        raise ValueError(f"{value!r} is no number")
    return float(value)


def _decode_text(value: Any) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is no text")
    return value
