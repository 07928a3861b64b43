"""`verify`: repeat every step of a run from its archive, and re-execute a sample of its updates."""

from __future__ import annotations

import heapq
import secrets
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, Literal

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
from psyche_p2p.config import canonical_bytes
from psyche_p2p.coordinator.audits import find_tolerance
from psyche_p2p.data.hosts import find_hub
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.founding import is_announced
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.runs.audit import Replayer
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.result import find_stamp
from psyche_p2p.runs.verification.history import ArchivedRun, LoggedRound, read_lineage
from psyche_p2p.runs.verification.published import compare_model, open_given_base
from psyche_p2p.runs.verification.rounds import check_round, open_start, take_step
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

_USUAL_REPLAYS = 20
_USUAL_S = 60.0
_LONGEST_S = 1800.0
_CONFIDENCE = 0.95
_ALWAYS_OPEN = (
    "an update that is forged within the tolerance of an audit, such as a subtle backdoor",
    "harmful data or settings, and valid updates that the run's members have left out",
    "a run that a stranger has made: compare its id and owner with those that you expect",
    "false statements in the model card or psyche.json, or in the name of a base model",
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

    verdict: Literal["verified", "incomplete", "refuted"] = "incomplete"
    """`verified` only if there is neither a fault nor a gap."""
    runs: dict[str, str | None] = field(default_factory=dict)
    """The id and the owner of each run, oldest first. The owner is None unless it has signed."""
    proved: list[str] = field(default_factory=list)
    """What was checked and found true."""
    faults: list[str] = field(default_factory=list)
    """What was found false, with the file or the round."""
    gaps: list[str] = field(default_factory=list)
    """What could not be checked, and why."""
    not_excluded: list[str] = field(default_factory=list)
    """What may be wrong even with a verified model."""
    passed: int = 0
    """The number of updates that have passed their re-execution."""
    detectable_share: float | None = None
    """The share of forged samples that the draw finds with 95% probability; 0 after all updates."""
    convicts: dict[PeerId, list[int]] = field(default_factory=dict)
    """For each peer that the run has convicted, the rounds whose work stayed in the model."""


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
    """The run's base model: its directory, or its name in the local Hugging Face cache."""
    reward: Annotated[Path | None, Flag(metavar="FILE")] = None
    """The Python file that defines a GRPO run's `reward`. It is executed, so read it first."""
    allowed_hosts: Annotated[
        Sequence[str], Flag("--allow-host", "HOST[:PORT]", parse=str.lower, is_repeatable=True)
    ] = ()
    """Allow downloads of the run's data from this host. Repeatable."""
    replay: Annotated[int | Literal["all"] | None, Flag(metavar="N|all", parse=_parse_count)] = None
    """The number of updates to re-execute, besides those of convicted peers. By default, as many as
    fit a minute, up to 20, or one if that fits half an hour.
    """
    trainer: Annotated[str | None, Flag(metavar="PEER")] = None
    """Re-execute only this peer's work."""
    round_index: Annotated[int | None, Flag("--round", minimum=0)] = None
    """Re-execute only this round."""
    device: Annotated[str, Flag()] = "auto"
    """The device for re-execution: auto, cpu, cuda, cuda:N or mps."""
    threads: Annotated[int, Flag(minimum=0)] = 0
    """CPU threads. 0 takes OMP_NUM_THREADS, or 3/4 of the cores."""


def verify(
    model: str | Path, archive: str | Path, *, progress: Progress | None = None, **options: Any
) -> Verification:
    """Verify that a model is the result of the run in an archive, as `psyche-peer verify` does.

    Args:
        model: The directory of the model or the adapter.
        archive: The directory that a peer has written with `--archive`.
        progress: Progress callbacks.
        **options: The command's options: `data_dirs`, `base`, `reward`, `allowed_hosts`, `replay`,
            `trainer`, `round_index`, `device` and `threads`.

    Returns:
        The findings. A false model or archive raises no error, so check `verdict`.

    Raises:
        VersionError: The run has another protocol version.

    Example:
        ```python
        found = psyche_p2p.verify("my-run/model", "archive", data_dirs=["my-run/tokens"])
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
    if found.faults:
        found.verdict = "refuted"
    elif found.passed and not found.gaps:
        found.verdict = "verified"
    return found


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
        """The updates to re-execute: a random sample, and all those of convicts."""
        self._incomplete_rounds = 0

    def verify(self, archive: Path, progress: Progress) -> None:
        found = self._found
        set_threads(self._options.threads)
        progress.on_message("checking the log")
        # The stamp is only a claim. If it is false, the weights of its round differ.
        runs = read_lineage(archive, find_stamp(self._model))
        self._describe(runs)
        self._base = open_given_base(runs[-1].config.model, self._options.base)
        if self._base is not None and runs[-1].config.model.lora.rank:
            found.proved.append(f"the run adapts the model in {self._base.folder}")
        setups = [self._prepare_replays(run) for run in runs]
        updates, sample_size = self._draw(runs, setups[-1])
        state = None
        for run, setup in zip(runs, setups, strict=True):
            state = self._start(run, state)
            self._repeat(run, state, setup, progress)
        assert state is not None, "there is a run"
        rounds = sum(run.count_rounds() for run in runs)
        if self._incomplete_rounds:
            found.gaps.append(f"the updates of {self._incomplete_rounds} rounds are incomplete")
        else:
            found.proved.append("every accepted update is well-formed, and every sum is correct")
        found.proved.append(f"the steps of {rounds} rounds lead to the roots in the log")
        self._describe_sample(updates, sample_size)
        form = compare_model(self._model, state, self._base, self._scratch)
        stage = f"after {runs[-1].end} of the log's {runs[-1].last.closed_count} rounds"
        found.proved.append(f"{form}, the configuration and the tokenizer are the run's, {stage}")

    def _describe(self, runs: list[ArchivedRun]) -> None:
        found = self._found
        for run in runs:
            owner = run.config.run.owner
            found.runs[run.archive.run_id] = owner if owner and is_announced(run.config) else None
        found.proved.append(f"{sum(run.last.height for run in runs)} blocks are valid and signed")
        if runs[-1].last.phase is not Phase.FINISHED:
            found.not_excluded.append("a later conviction or rollback: the log is not finished")
        if runs[-1].is_undone:
            found.gaps.append("the run has rolled these weights back")
        if any(run.config.distillation.teachers for run in runs):
            found.not_excluded.append("false targets: a named teacher's cannot be re-executed")
        found.not_excluded += _ALWAYS_OPEN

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
            tokenizer_dir=self._model,  # GRPO checks its hash before use
            reward=options.reward if has_reward else None,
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
            except (LocalError, Unavailable) as error:
                given = "" if data_dir is None else f" with the data in {data_dir}"
                gap = f"run {run.archive.name} cannot be re-executed{given}: {error}"
            else:
                return setup
        self._found.gaps.append(gap)
        return None

    def _open_trainer(self, run: ArchivedRun, setup: Setup) -> None:
        hub, allowed_hosts = find_hub(setup.allowed_hosts)
        options = PeerOptions(data_dir=setup.data_dir, base=setup.base, hub=hub)
        for host in compute_footprint(run.config, options).hosts.public:
            if host not in allowed_hosts:
                remedy = f"to download it from there, add --allow-host {host}"
                raise DataError(f"the run's data is on {host}", remedy)
        if self._replayer.open(setup).samples.manifest.digest != run.data_manifest:
            raise DataError("the data is not the run's")

    def _draw(self, runs: list[ArchivedRun], setup: Setup | None) -> tuple[int, int]:
        """Draw updates secretly, weighted by their samples; return the counts of all and drawn."""
        options = self._options
        count = sys.maxsize if options.replay == "all" else options.replay
        convicts = {peer for run in runs for peer in run.convicts}
        suspects: dict[BlobHash, int] = {}
        keyed: list[tuple[float, BlobHash]] = []
        updates = samples = squares = 0
        rng = secrets.SystemRandom()
        # Honest updates that took no step would only thin out the sample.
        rounds = (each for run in runs for each in run.list_rounds() if find_step(each.closed))
        for logged in rounds:
            index = logged.closed.round
            for blob, slot in logged.list_updates():
                authors = {slot.trainer, slot.teacher or slot.trainer}
                for peer in authors & convicts:
                    self._found.convicts.setdefault(peer, []).append(index)
                is_theirs = options.trainer in (None, *authors, *map(short_id, authors))
                if not is_theirs or options.round_index not in (None, index):
                    continue
                updates += 1
                samples += blob.batch.size
                squares += blob.batch.size**2
                if authors & convicts:
                    suspects[blob.blob_hash] = blob.batch.size
                # The largest keys are a weighted sample (Efraimidis and Spirakis).
                heapq.heappush(keyed, (-rng.expovariate(blob.batch.size), blob.blob_hash))
                if len(keyed) > (count or _USUAL_REPLAYS):
                    heapq.heappop(keyed)
        if count is None and setup is not None and updates:
            # The count follows from the mean size of a drawn update. If it followed from the draw,
            # large updates would be re-executed less often than their share.
            count = self._count_affordable(setup, squares / samples, list(suspects.values()))
        sample = {blob for _, blob in heapq.nlargest(count or 0, keyed)}
        if sample:
            self._drawn = sample | suspects.keys()
        return updates, len(sample)

    def _count_affordable(self, setup: Setup, mean_samples: float, suspects: list[int]) -> int:
        """Time the device, and return the default size of the sample."""
        state = self._replayer.open(setup)
        speed = Trainer(state, lambda _: None).measure()
        sample_s = state.config.data.sequence_length / speed.tokens_per_s
        steps_s = state.config.optimizer.steps_per_round * speed.step_s
        update_s = mean_samples * sample_s + steps_s
        least_s = update_s + sum(suspects) * sample_s + len(suspects) * steps_s
        if least_s <= _LONGEST_S:
            return max(1, min(_USUAL_REPLAYS, int(_USUAL_S / update_s)))
        cause = f"--replay 1 would take about {show_duration(least_s)} on {state.device}"
        self._found.gaps.append(f"{cause}; give that option, or a faster --device")
        return 0

    def _start(self, run: ArchivedRun, earlier: ReplicaState | None) -> ReplicaState:
        found = self._found
        resume = run.config.resume
        state, origin = open_start(run, self._set_up(run), earlier, self._base)
        if earlier is None and resume.run:
            found.gaps.append(f"the archive lacks run {resume.run[:16]}, which this one continues")
        elif origin is None:  # or one honest round would verify any weights
            cause = "the origin of the initial weights is unproved: only the archive has them"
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
        for blob, slot in logged.list_updates():
            if blob.blob_hash in self._drawn:
                work = Work(logged.before.epoch, logged.closed, blob, None, earlier)
                work = replace(work, tolerance=find_tolerance(run.last, blob.trainer))
                works.append(work)
                has_targets = read_header(state, work).targets_commitment is not None
                if has_targets and slot.teacher not in run.config.distillation.teachers:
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
                result = Replay(theirs, weights).check(theirs.precision)
        except (LocalError, Unavailable) as error:
            found.gaps.append(f"{name} cannot be re-executed: {error}")
            return
        figures = f"its relative error is {result.distance:.2f}, and the limit {result.limit:.2f}"
        if result.outcome == "fail":
            found.faults.append(f"{name} is false: {figures}")
        elif result.outcome != "pass":
            found.gaps.append(f"{name} is inconclusive: {figures}")
        elif not work.is_targets:
            found.passed += 1

    def _describe_sample(self, updates: int, sample_size: int) -> None:
        found = self._found
        if found.passed:
            found.proved.append(f"{found.passed} of {updates} updates have passed a re-execution")
        if not self._drawn:
            found.gaps.append("no update was re-executed")
        elif (self._options.trainer, self._options.round_index) != (None, None):
            found.gaps.append("the sample was drawn only from the selected trainer or round")
        # This holds whatever has kept a drawn update from its re-execution.
        if found.passed < len(self._drawn) and not found.faults:
            found.gaps.append(f"only {found.passed} of {len(self._drawn)} drawn updates passed")
        if found.passed < updates:
            found.not_excluded.insert(0, "a forged update outside the sample, however harmful")
        if not found.gaps and not found.faults:
            share = 1 - (1 - _CONFIDENCE) ** (1 / sample_size)
            found.detectable_share = share if found.passed < updates else 0.0
