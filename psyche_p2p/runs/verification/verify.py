"""`verify`: repeat every step of a run from its archive, and re-execute a sample of its updates."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal, TypeAlias

from psyche_p2p.common.errors import (
    ConfigError,
    DataError,
    LocalError,
    ModelError,
    RemoteError,
    StorageError,
    Unavailable,
    VersionError,
)
from psyche_p2p.common.ids import BlobHash, PeerId, short_id
from psyche_p2p.common.text import show_duration
from psyche_p2p.config import ModelConfig, TeacherConfig, canonical_bytes
from psyche_p2p.data.hosts import find_hub
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.hf.sandbox import require_declared_model
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.founding import is_announced
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.observe.notices import advise_ban
from psyche_p2p.observe.verification import show_rounds
from psyche_p2p.runs.audit import Replayer
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.result import find_stamp
from psyche_p2p.runs.verification import sample
from psyche_p2p.runs.verification.claims import describe_data, list_unproved_claims
from psyche_p2p.runs.verification.history import ArchivedRun, LoggedRound, read_lineage
from psyche_p2p.runs.verification.published import (
    compare_model,
    list_changed_files,
    list_unchecked_files,
    open_given_base,
)
from psyche_p2p.runs.verification.replays import Replays
from psyche_p2p.runs.verification.rounds import SEED, check_round, open_start, take_step
from psyche_p2p.training.audits.past import HeldWeights, read_header
from psyche_p2p.training.audits.replay import Replay
from psyche_p2p.training.devices.memory import require_batch_memory, translate_out_of_memory
from psyche_p2p.training.devices.select import set_threads
from psyche_p2p.training.ipc.messages import Setup, Work
from psyche_p2p.training.ipc.rounds import find_step
from psyche_p2p.training.options import Flag
from psyche_p2p.training.state import ReplicaState
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import Phase

Verdict: TypeAlias = Literal[
    "verified", "consistent", "spot-checked", "tainted", "incomplete", "refuted"
]
_USUAL_S = 60.0
_LONGEST_S = 1800.0
_HOST_S_PER_PARAMETER = 3e-8
"""The time in which one CPU core loads a replay's weights, and compares its result."""
_TOLERATED = (
    "a backdoor in the updates that were not exact: the tolerance is wide enough to hide one"
)
_ALWAYS_OPEN = (
    "harmful data or settings, and valid updates that the run's members have left out",
    "a run that a stranger has made: compare its id and owner with those that you expect",
)


@dataclass(slots=True)
class Verification:
    """The findings of `verify`. The lists of text have one statement in each entry.

    Example:
        ```python
        found = psyche_p2p.verify("my-run/model", "archive", replay=0)
        print(found.verdict, found.proved, found.gaps)
        ```
    """

    verdict: Verdict = "incomplete"
    """`refuted` with a fault, else `incomplete` with a gap, else `tainted` with a convict's work.
    Otherwise `verified` if every update was reproduced value for value, `consistent` if all have
    passed but some only within the tolerance, and `spot-checked` if a sample has passed.
    """
    runs: dict[str, str | None] = field(default_factory=dict)
    """The id and the owner of each run, oldest first. The owner is None unless it has signed."""
    data: list[str] = field(default_factory=list)
    """The data of these runs, and whether its origin is known."""
    tokens: int = 0
    """The tokens that the weights were trained on, by the logs in the archive."""
    peak_learning_rate: float = 0.0
    """The highest learning rate of those rounds."""
    proved: list[str] = field(default_factory=list)
    """What was checked and found true."""
    faults: list[str] = field(default_factory=list)
    """What was found false, with the file or the round."""
    gaps: list[str] = field(default_factory=list)
    """What could not be checked, and why."""
    changed_files: dict[str, list[str]] = field(default_factory=dict)
    """The files, besides the weights, that differ from those of `base`, with any changed keys."""
    unchecked_files: list[str] = field(default_factory=list)
    """The model's files that no loader computes with, such as its card. They may say anything."""
    not_excluded: list[str] = field(default_factory=list)
    """What may be wrong even with a verified model."""
    updates: int = 0
    """The number of accepted updates in the weights."""
    passed: int = 0
    """The number of updates that have passed their re-execution."""
    trainers: dict[PeerId, Replays] = field(default_factory=dict)
    """How each trainer's updates, and its targets as a teacher, compare with their replays."""
    detectable_share: float | None = None
    """The share of forged samples that the draw finds with 95% probability; 0 after all updates."""
    least_chance: float | None = None
    """The probability with which the draw finds a single forged update, however it is weighted."""
    convicts: dict[PeerId, list[int]] = field(default_factory=dict)
    """For each peer that the run has convicted, the rounds whose work stayed in the model."""
    tainted_share: float = 0.0
    """That work's share of the samples or of the steps' length, whichever is larger."""


def _parse_count(text: str) -> int | str:
    if text != "all" and not text.isdecimal():
        raise ConfigError(f"--replay {text} is not a count", "give a number, or all")
    return text if text == "all" else int(text)


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyOptions:
    """What the verifier supplies and chooses. Nothing in an archive can change these."""

    data_dirs: Annotated[
        Sequence[str | Path], Flag("--data-dir", "DIR", parse=Path, is_repeatable=True)
    ] = ()
    """The local directory of the run's data. Repeatable, for successors with other data."""
    base: Annotated[str, Flag(metavar="MODEL")] = ""
    """The run's base model: its directory, or its name on the Hugging Face Hub."""
    reward: Annotated[Path | None, Flag(metavar="FILE")] = None
    """The Python file that defines the run's `reward`. It is executed, so read it first."""
    teacher: Annotated[str, Flag(metavar="MODEL|URL")] = ""
    """The teacher of on-policy distillation: a Hub name, a directory, or a server's URL."""
    teacher_api: Annotated[Literal["vllm", "sglang"], Flag()] = "vllm"
    """The API of the inference server in --teacher."""
    allowed_hosts: Annotated[
        Sequence[str], Flag("--allow-host", "HOST[:PORT]", parse=str.lower, is_repeatable=True)
    ] = ()
    """Allow downloads of the run's data from this host. Repeatable."""
    replay: Annotated[int | Literal["all"] | None, Flag(metavar="N|all", parse=_parse_count)] = None
    """Re-execute N updates: two thirds are drawn by their samples or the length of their step, and
    the others uniformly. By default, all that fit a minute, or 3 if they fit half an hour.
    """
    trainer: Annotated[str | None, Flag(metavar="PEER")] = None
    """Re-execute only this peer's work, also if the run has convicted it."""
    round_index: Annotated[int | None, Flag("--round", minimum=0)] = None
    """Re-execute only this round."""
    device: Annotated[str, Flag()] = "auto"
    """The device for re-execution: auto, cpu, cuda, cuda:N or mps."""
    threads: Annotated[int, Flag(minimum=0)] = 0
    """CPU threads. 0 takes OMP_NUM_THREADS, or 3/4 of the cores."""

    @property
    def has_selection(self) -> bool:
        """Whether only the work of one trainer or one round is examined."""
        return self.trainer is not None or self.round_index is not None

    def selects(self, update: sample.Update) -> bool:
        """Return True if an update is of the selected trainer and round."""
        names = (*update.authors, *map(short_id, update.authors))
        return self.trainer in (None, *names) and self.round_index in (None, update.round)


def verify(
    model: str | Path, archive: str | Path, *, progress: Progress | None = None, **options: Any
) -> Verification:
    """Verify that a model is the result of the run in an archive, as `psyche-peer verify` does.

    Args:
        model: The directory of the model or the adapter.
        archive: The directory that a peer has written with `--archive`.
        progress: Progress callbacks.
        **options: The command's options: `data_dirs`, `base`, `reward`, `teacher`,
            `teacher_api`, `allowed_hosts`, `replay`, `trainer`, `round_index`, `device` and
            `threads`.

    Returns:
        The findings. A false model or archive raises no error, so check `verdict`.

    Raises:
        VersionError: The run has another protocol version, or needs another transformers.

    Example:
        ```python
        found = psyche_p2p.verify(
            "my-run/model", "my-run/archive", data_dirs=["my-run/tokens"], replay="all"
        )
        assert found.verdict == "verified", found.faults + found.gaps
        ```
    """
    found = Verification()
    with TemporaryDirectory(prefix="psyche-verify-") as scratch:
        verifier = _Verifier(found, VerifyOptions(**options), Path(model), Path(scratch))
        try:
            verifier.verify(Path(archive), progress or SILENT)
        except VersionError:
            raise
        except (RemoteError, ModelError) as error:
            found.faults.append(error.cause)
        except (LocalError, Unavailable, OSError) as error:
            found.gaps.append(str(error))
    found.verdict = _judge(found)
    return found


def _judge(found: Verification) -> Verdict:
    if found.faults:
        return "refuted"
    if found.gaps or not found.passed:
        return "incomplete"
    if found.convicts:
        return "tainted"
    if found.passed < found.updates:
        return "spot-checked"
    return "consistent" if any(each.inexact for each in found.trainers.values()) else "verified"


class _Verifier:
    """One verification, which notes its findings until it ends or an error stops it."""

    def __init__(
        self, found: Verification, options: VerifyOptions, model: Path, scratch: Path
    ) -> None:
        self._found = found
        self._options = options
        self._model = model
        self._scratch = scratch
        self._base: Checkpoint | None = None
        self._replayer = Replayer()
        self._drawn: set[BlobHash] = set()
        """The updates to re-execute."""
        self._incomplete_rounds = 0

    def verify(self, archive: Path, progress: Progress) -> None:
        found = self._found
        set_threads(self._options.threads)
        progress.on_message("checking the log")
        # The stamp is only a claim. If it is false, the weights of its round differ.
        runs = read_lineage(archive, find_stamp(self._model))
        self._describe(runs)
        for run in runs:  # another transformers is the verifier's problem, and refutes nothing
            require_declared_model(run.config.model)
        self._base = open_given_base(runs[-1].config.model, self._options.base)
        self._describe_base(runs[-1].config.model)
        setups = [self._prepare_replays(run) for run in runs]
        candidates = self._survey(runs)
        self._draw(candidates, setups[-1])
        state = None
        for run, setup in zip(runs, setups, strict=True):
            state = self._start(run, state)
            self._repeat(run, state, setup, progress)
        assert state is not None, "there is a run"
        total = runs[-1].end - runs[0].config.resume.round
        rounds = show_rounds(total, kept=sum(run.count_rounds() for run in runs))
        if self._incomplete_rounds:
            found.gaps.append(f"the updates of {self._incomplete_rounds} rounds are incomplete")
        else:
            found.proved.append("every accepted update is well-formed, and every sum is correct")
        found.proved.append(f"the steps of {rounds} lead to the roots in the log")
        self._describe_sample(len(candidates))
        form = compare_model(self._model, state, self._base, self._scratch)
        later = runs[-1].last.closed_count - runs[-1].end
        stage = f"before the log's last {later} rounds" if later else "at the log's end"
        found.proved.append(f"{form}, the configuration and the tokenizer are the run's, {stage}")
        found.unchecked_files = list_unchecked_files(self._model)
        if self._base is not None:
            found.changed_files = list_changed_files(self._model, state, self._base)

    def _describe(self, runs: list[ArchivedRun]) -> None:
        found = self._found
        for run in runs:
            owner = run.config.run.owner
            found.runs[run.archive.run_id] = owner if owner and is_announced(run.config) else None
        found.data = list(dict.fromkeys(map(describe_data, runs)))
        found.gaps += list_unproved_claims(runs)
        found.proved.append(f"{sum(run.last.height for run in runs)} blocks are valid and signed")
        if runs[-1].last.phase is not Phase.FINISHED:
            found.not_excluded.append("a later conviction or rollback: the log is not finished")
        if runs[-1].is_undone:
            found.gaps.append("the run has rolled these weights back")
        if not self._options.teacher and any(
            run.config.objective.traits.has_teacher for run in runs
        ):
            # False scores can steer a true gradient to any model.
            found.gaps.append("the teacher's scores in the updates are unchecked; give --teacher")
        found.not_excluded += _ALWAYS_OPEN

    def _describe_base(self, model: ModelConfig) -> None:
        found = self._found
        if self._base is None:
            return
        if model.lora.rank:
            found.proved.append(f"the run adapts the model in {self._base.folder}")
        name = model.pretrained.name
        if name and self._options.base != name:
            found.not_excluded.append(
                f"that {name}, which the run names as its base, is not --base"
            )
        elif revision := model.pretrained.revision:
            # The Hub serves a pull request's commit under the model's name, too.
            found.not_excluded.append(f"that a stranger has added revision {revision} to {name}")

    def _set_up(self, run: ArchivedRun) -> Setup:
        options = self._options
        has_reward = options.reward and run.config.objective.reward_hash
        return Setup(
            config=canonical_bytes(run.config).decode(),
            store=str(self._scratch / "store"),
            store_bytes=0,
            peer="",
            tier=UNIVERSAL,
            device=options.device,
            threads=options.threads,
            base="" if self._base is None else str(self._base.folder),
            tokenizer_dir=self._model,  # the scorer checks its hash before use
            reward=options.reward if has_reward else None,
            teacher=str(options.teacher),
            teacher_api=options.teacher_api,
            allowed_hosts=tuple(options.allowed_hosts),
        )

    def _prepare_replays(self, run: ArchivedRun) -> Setup | None:
        """Return the setup of a trainer with the run's data; None if there can be none here."""
        if self._options.replay == 0:
            return None
        data_dirs: list[Path | None] = [Path(each) for each in self._options.data_dirs]
        for data_dir in data_dirs or [None]:
            setup = replace(self._set_up(run), data_dir=data_dir)
            try:
                self._open_trainer(run, setup)
            except (LocalError, RemoteError, Unavailable) as error:  # a server's fault is no proof
                given = "" if data_dir is None else f" with the data in {data_dir}"
                gap = f"run {run.archive.name} cannot be re-executed{given}: {error}"
            else:
                return setup
        self._found.gaps.append(gap)
        return None

    def _open_trainer(self, run: ArchivedRun, setup: Setup) -> None:
        hub, allowed_hosts = find_hub(setup.allowed_hosts)
        options = PeerOptions(data_dir=setup.data_dir, base=setup.base, hub=hub)
        # The teacher is the verifier's own, if there is one.
        config = run.config.model_copy(update={"teacher": TeacherConfig()})
        for host in compute_footprint(config, options).hosts.public:
            if host not in allowed_hosts:
                remedy = f"to download it from there, add --allow-host {host}"
                raise DataError(f"the run's data is on {host}", remedy)
        if self._replayer.open(setup).samples.manifest.digest != run.data_manifest:
            raise DataError("the data is not the run's")

    def _survey(self, runs: list[ArchivedRun]) -> list[sample.Update]:
        """Note what the logs say about the training; return the updates that may be drawn."""
        found = self._found
        updates: list[sample.Update] = []
        for run in runs:
            for logged, following in pairwise(chain(run.list_rounds(), [None])):
                assert logged is not None, "only the last round is followed by None"
                in_round = sample.list_updates(logged, following)
                # Also without a step: a trainer may have looked ahead by such an update.
                updates += in_round
                if (step := find_step(logged.closed)) is not None:
                    samples = sum(update.samples for update in in_round)
                    found.tokens += samples * run.config.data.sequence_length
                    found.peak_learning_rate = max(found.peak_learning_rate, step.learning_rate)
        found.updates = len(updates)
        convicts = {peer for run in runs for peer in run.convicts}
        tainted = [update for update in updates if update.authors & convicts]
        found.tainted_share = sample.compute_share(tainted, updates)
        for update in tainted:
            for peer in update.authors & convicts:
                found.convicts.setdefault(peer, []).append(update.round)
        if self._options.has_selection:
            return list(filter(self._options.selects, updates))
        # The log admits that a convict's work may be false, and replaying it could take hours.
        return [update for update in updates if not update.authors & convicts]

    def _draw(self, updates: list[sample.Update], setup: Setup | None) -> None:
        """Draw updates secretly."""
        match self._options.replay:
            case "all":
                count = len(updates)
            case None:
                count = self._count_affordable(updates, setup) if setup and updates else 0
            case given:
                count = min(given, len(updates))
        drawn = sample.draw(updates, count, secrets.SystemRandom())
        self._drawn = {update.blob_hash for update in drawn}

    def _count_affordable(self, updates: list[sample.Update], setup: Setup) -> int:
        """Time the device, and return the default of `--replay`."""
        state = self._replayer.open(setup)
        speed = Trainer(state, lambda _: None).measure()
        sample_s = state.config.data.sequence_length / speed.tokens_per_s
        host_s = count_parameters(state.config.model) * _HOST_S_PER_PARAMETER

        def estimate_s(update: sample.Update) -> float:
            return update.samples * sample_s + update.local_steps * speed.step_s + host_s

        least = min(sample.LEAST_COUNT, len(updates))
        least_s = least * sample.estimate_drawn_s(updates, estimate_s)
        if least_s <= _LONGEST_S:
            return max(least, sample.count_affordable(updates, _USUAL_S, estimate_s))
        cause = f"--replay {least} would take about {show_duration(least_s)} on {state.device}"
        self._found.gaps.append(f"{cause}; give that option, or a faster --device")
        return 0

    def _start(self, run: ArchivedRun, earlier: ReplicaState | None) -> ReplicaState:
        found = self._found
        model = run.config.model
        state, origin = open_start(run, self._set_up(run), earlier, self._base)
        is_base_claimed = self._base is not None or bool(model.pretrained.name)
        if earlier is None and run.config.resume.run:  # that is a gap already
            return state
        if origin == SEED and is_base_claimed and not model.lora.rank:
            found.gaps.append("the run begins with random weights, and not with a base model's")
        elif origin is None:  # or one honest round would verify any weights
            cause = "the origin of the initial state is unproved: only the archive has it"
            found.gaps.append(f"{cause}; give the model that the run began with as --base")
        else:
            found.proved.append(f"run {run.archive.name} begins with the weights of {origin}")
        return state

    def _repeat(
        self, run: ArchivedRun, state: ReplicaState, setup: Setup | None, progress: Progress
    ) -> None:
        """Check, re-execute and apply a run's rounds."""
        # With overlap, an update may begin from the weights before the previous round's step. So
        # each step waits until the next round has been checked.
        waiting: LoggedRound | None = None
        with progress.track_steps("rounds", run.count_rounds()) as advance:
            for logged in run.list_rounds():
                index = logged.closed.round
                works = self._check(run, state, logged, waiting)
                for work in works:
                    if read_header(state, work).param_round < index:
                        self._reexecute(state, setup, work)
                if waiting is not None:
                    take_step(run, state, waiting.closed)
                state.replica.rounds = index  # a rollback uses up round numbers
                for work in works:
                    if read_header(state, work).param_round >= index:
                        self._reexecute(state, setup, work)
                waiting = logged
                advance(1)
        if waiting is not None:
            take_step(run, state, waiting.closed)
        state.replica.rounds = run.end

    def _check(
        self, run: ArchivedRun, state: ReplicaState, logged: LoggedRound, last: LoggedRound | None
    ) -> list[Work]:
        """Check a round's updates and sums, and return its drawn work."""
        try:
            check_round(state, logged)
        except StorageError as error:  # the sums may still give the weights
            if not self._incomplete_rounds:
                self._found.gaps.append(str(error))
            self._incomplete_rounds += 1
            return []
        works = []
        earlier = () if last is None else (last.closed,)
        for blob, _ in logged.list_updates():
            if blob.blob_hash in self._drawn:
                work = Work(logged.before.epoch, logged.closed, blob, None, earlier)
                work = replace(work, tolerance=run.last.rules.audit_tolerance)
                works.append(work)
                if read_header(state, work).targets_commitment is not None:
                    works.append(replace(work, is_targets=True))
        return works

    def _reexecute(self, state: ReplicaState, setup: Setup | None, work: Work) -> None:
        found = self._found
        if setup is None:  # that is a gap already
            return
        header = read_header(state, work)
        kind = "teaching" if work.is_targets else "update"
        name = f"round {work.round}: the {kind} of {header.producer}"
        try:
            theirs = replace(self._replayer.open(setup, header), store=state.store)
            weights = HeldWeights(theirs, state.replica, work)
            require_batch_memory(state.config, work.update.batch.size)
            with translate_out_of_memory(theirs.config, theirs.tier):
                result = Replay(theirs, weights).check(self._replayer.own, is_thorough=True)
        except (LocalError, Unavailable) as error:
            found.gaps.append(f"{name} cannot be re-executed: {error}")
            return
        if result.score_error is None:  # that is a gap already
            result = replace(result, score_error=0.0)
        found.trainers.setdefault(PeerId(header.producer or ""), Replays()).add(result, header)
        figures = f"its relative error is {result.distance:.2f}, and the limit {result.limit:.2f}"
        if result.outcome == "fail":
            found.faults.append(f"{name} is false: {figures}")
        elif result.outcome == "mismatch":
            ban = advise_ban(work.update.trainer, work.round)
            cause = f"{name} has scores that differ from those of --teacher"
            found.gaps.append(f"{cause}; to ban it from a running run, the owner runs: {ban}")
        elif result.outcome != "pass":
            found.gaps.append(f"{name} is inconclusive: {figures}")
        elif not work.is_targets:
            found.passed += 1

    def _describe_sample(self, candidates: int) -> None:
        found = self._found
        if found.passed:
            passed = f"{found.passed} of {found.updates} updates"
            found.proved.append(f"{passed} have passed a re-execution")
        if not self._drawn:
            found.gaps.append("no update was re-executed")
        elif self._options.has_selection:
            found.gaps.append("the sample was drawn only from the selected trainer or round")
        # This holds whatever has kept a drawn update from its re-execution.
        if found.passed < len(self._drawn) and not found.faults:
            found.gaps.append(f"only {found.passed} of {len(self._drawn)} drawn updates passed")
        if any(each.inexact for each in found.trainers.values()):
            found.not_excluded.insert(0, _TOLERATED)
        if found.passed < found.updates:
            found.not_excluded.insert(0, "a forged update outside the sample, however harmful")
        if not found.gaps and not found.faults:
            count = len(self._drawn)
            is_all = count == candidates
            found.detectable_share = 0.0 if is_all else sample.compute_detectable_share(count)
            found.least_chance = 1.0 if is_all else sample.compute_least_chance(count, candidates)
