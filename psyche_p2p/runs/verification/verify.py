"""`verify`: repeat every step of a run from its archive, and re-execute a sample of its updates."""

from __future__ import annotations

import heapq
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

from psyche_p2p.common.errors import (
    DataError,
    LocalError,
    ModelError,
    RemoteError,
    ResourceError,
    StorageError,
    Unavailable,
)
from psyche_p2p.common.ids import BlobHash, PeerId, short_id
from psyche_p2p.common.text import show_duration
from psyche_p2p.config import canonical_bytes
from psyche_p2p.coordinator.audits import find_tolerance
from psyche_p2p.data.hosts import find_hub
from psyche_p2p.model.checkpoint.base_model import locate_base
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.founding import is_announced
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.runs.audit import Replayer
from psyche_p2p.runs.progress import SILENT, Progress
from psyche_p2p.runs.result import find_stamp
from psyche_p2p.runs.verification.history import ArchivedRun, LoggedRound, read_lineage
from psyche_p2p.runs.verification.published import compare_model, require_small_tokenizer
from psyche_p2p.runs.verification.rounds import check_round, open_start, take_step
from psyche_p2p.training.audits.past import HeldWeights, read_header
from psyche_p2p.training.audits.replay import Replay
from psyche_p2p.training.devices.select import set_threads
from psyche_p2p.training.ipc.messages import Setup, Work
from psyche_p2p.training.ipc.rounds import find_step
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
    "false statements in the model card or psyche.json, or a false local path to a base model",
)


@dataclass(slots=True)
class Verification:
    """The findings of `verify`. The lists of text have one statement in each entry."""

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


def verify(
    model: str | Path,
    archive: str | Path,
    *,
    replay: int | Literal["all"] | None = None,
    trainer: str | None = None,
    round_index: int | None = None,
    data_dirs: Sequence[str | Path] = (),
    base: str = "",
    reward: str | Path | None = None,
    allowed_hosts: Sequence[str] = (),
    device: str = "auto",
    threads: int = 0,
    progress: Progress | None = None,
) -> Verification:
    """Verify that a model is the result of the run in an archive, as `psyche-peer verify` does.

    Args:
        model: The directory of the model or the adapter.
        archive: The directory that a peer has written with `--archive`.
        replay: The number of updates to re-execute, or "all". By default, as many as fit a minute.
        trainer: Re-execute only the work of the peer with this id.
        round_index: Re-execute only the work of this round.
        data_dirs: The directory of the run's data, and those of successors with other data.
        base: The base model, as a directory or a name in the Hugging Face cache.
        reward: The Python file with a GRPO run's reward function. It is executed.
        allowed_hosts: The hosts from which the run's data may be downloaded.
        device: The device for re-execution: auto, cpu, cuda, cuda:N or mps.
        threads: The number of CPU threads; 0 for three quarters of the cores.
        progress: Progress callbacks.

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
    set_threads(threads)
    found = Verification()
    with TemporaryDirectory(prefix="psyche-verify-") as scratch:
        setup = Setup(
            config="",
            store=f"{scratch}/store",
            store_bytes=0,
            peer="",
            tier=UNIVERSAL,
            device=device,
            threads=threads,
            base=base,
            tokenizer_dir=Path(model),  # GRPO checks its hash before use
            reward=None if reward is None else Path(reward),
            allowed_hosts=tuple(allowed_hosts),
        )
        selection = _Selection(replay, trainer, round_index)
        verifier = _Verifier(found, setup, [*map(Path, data_dirs)], selection, progress or SILENT)
        try:
            verifier.verify(Path(model), Path(archive), Path(scratch))
        except (RemoteError, ModelError) as error:
            found.faults.append(error.cause)
        except (StorageError, ResourceError, DataError, Unavailable, OSError) as error:
            found.gaps.append(str(error))
    if found.faults:
        found.verdict = "refuted"
    elif found.passed and not found.gaps:
        found.verdict = "verified"
    return found


@dataclass(frozen=True, slots=True)
class _Selection:
    """The updates that the user wants re-executed."""

    count: int | Literal["all"] | None
    trainer: str | None
    round: int | None

    def includes(self, index: int, authors: set[PeerId]) -> bool:
        is_theirs = self.trainer in (None, *authors, *map(short_id, authors))
        return is_theirs and self.round in (None, index)


class _Verifier:
    """One verification, which notes its findings until it ends or an error stops it."""

    def __init__(
        self,
        found: Verification,
        setup: Setup,
        data_dirs: list[Path],
        selection: _Selection,
        progress: Progress,
    ) -> None:
        self._found = found
        self._setup = setup
        self._data_dirs = data_dirs
        self._selection = selection
        self._progress = progress
        self._replayer = Replayer()
        self._drawn: set[BlobHash] = set()
        """The updates to re-execute: a random sample, and all those of convicts."""
        self._sample_size = 0
        self._incomplete_rounds = 0

    def verify(self, model: Path, archive: Path, scratch: Path) -> None:
        found = self._found
        require_small_tokenizer(model)
        # The stamp is only a claim. If it is false, the weights of its round differ.
        stamp = find_stamp(model)
        self._progress.on_message("checking the log")
        runs = read_lineage(archive, stamp)
        self._describe(runs)
        base = self._locate_base(runs[-1])
        setups = [self._prepare_replays(run) for run in runs]
        updates = self._draw(runs, setups[-1])
        state = None
        for run, setup in zip(runs, setups, strict=True):
            state = self._start(run, state, base)
            with self._progress.track_steps("rounds", run.count_rounds()) as advance:
                self._repeat(run, state, setup, advance)
        assert state is not None, "there is a run"
        rounds = sum(run.count_rounds() for run in runs)
        if self._incomplete_rounds:
            found.gaps.append(f"the updates of {self._incomplete_rounds} rounds are incomplete")
        else:
            found.proved.append("every accepted update is well-formed, and every sum is correct")
        found.proved.append(f"the steps of {rounds} rounds lead to the roots in the log")
        self._describe_sample(updates)
        form = compare_model(model, state, base, scratch)
        found.proved.append(f"{form}, the configuration and the tokenizer are the run's result")

    def _describe(self, runs: list[ArchivedRun]) -> None:
        found = self._found
        for run in runs:
            owner = run.config.run.owner
            found.runs[run.archive.run_id] = owner if owner and is_announced(run.config) else None
        found.proved.append(f"{sum(run.last.height for run in runs)} blocks are valid and signed")
        last = runs[-1].last
        if last.phase is not Phase.FINISHED:
            found.not_excluded.append("a later conviction or rollback: the log is not finished")
        if any(rewind.to_round < runs[-1].end <= rewind.round for rewind in last.rewinds):
            found.gaps.append("the run has rolled these weights back")
        if any(run.config.distillation.teachers for run in runs):
            found.not_excluded.append("false targets: a named teacher's cannot be re-executed")
        found.not_excluded += _ALWAYS_OPEN

    def _locate_base(self, run: ArchivedRun) -> Path | None:
        if not self._setup.base:
            return None
        try:
            folder = locate_base(self._setup.base, run.config.model.pretrained.revision or None)
        except ModelError as error:  # the verifier's mistake, which refutes nothing
            raise StorageError(error.cause, error.remedy) from error
        self._setup = replace(self._setup, base=str(folder))
        return folder

    def _set_up(self, run: ArchivedRun) -> Setup:
        reward = self._setup.reward if run.config.objective.reward_hash else None
        return replace(self._setup, config=canonical_bytes(run.config).decode(), reward=reward)

    def _prepare_replays(self, run: ArchivedRun) -> Setup | None:
        """Return the setup of a trainer with the run's data; None if there can be none here."""
        if self._selection.count == 0:
            return None
        last = self._data_dirs[-1] if self._data_dirs else None
        try:
            for data_dir in self._data_dirs[:-1]:
                with suppress(DataError):
                    return self._open_trainer(run, data_dir)
            return self._open_trainer(run, last)
        except (LocalError, Unavailable) as error:
            self._found.gaps.append(f"run {run.archive.name} cannot be re-executed: {error}")
            return None

    def _open_trainer(self, run: ArchivedRun, data_dir: Path | None) -> Setup:
        hub, allowed_hosts = find_hub(self._setup.allowed_hosts)
        options = PeerOptions(data_dir=data_dir, base=self._setup.base, allowed_hosts=allowed_hosts)
        footprint = compute_footprint(run.config, replace(options, hub=hub))
        if footprint.base_url:
            raise ModelError("this run trains LoRA adapters", "give their base model as --base")
        for host in footprint.hosts.public:
            if host not in allowed_hosts:
                remedy = f"to download it from there, add --allow-host {host}"
                raise DataError(f"the run's data is on {host}", remedy)
        setup = replace(self._set_up(run), data_dir=data_dir, data_hub=footprint.data_hub)
        if self._replayer.open(setup).samples.manifest.digest != run.data_manifest:
            raise DataError(f"the data in {data_dir} is not the run's")
        return setup

    def _draw(self, runs: list[ArchivedRun], setup: Setup | None) -> int:
        """Draw updates secretly, weighted by their samples; return how many there were to draw."""
        convicts = {peer for run in runs for peer in run.convicts}
        suspects: dict[BlobHash, int] = {}
        updates = samples = squares = 0

        def list_candidates() -> Iterator[tuple[float, BlobHash]]:
            nonlocal updates, samples, squares
            rng = secrets.SystemRandom()
            # Honest updates that took no step would only thin out the sample.
            rounds = (each for run in runs for each in run.list_rounds() if find_step(each.closed))
            for logged in rounds:
                for blob, slot in logged.list_updates():
                    authors = {slot.trainer, slot.teacher or slot.trainer}
                    for peer in authors & convicts:
                        self._found.convicts.setdefault(peer, []).append(logged.closed.round)
                    if self._selection.includes(logged.closed.round, authors):
                        updates += 1
                        samples += blob.batch.size
                        squares += blob.batch.size**2
                        if authors & convicts:
                            suspects[blob.blob_hash] = blob.batch.size
                        yield rng.expovariate(blob.batch.size), blob.blob_hash

        count = sys.maxsize if self._selection.count == "all" else self._selection.count
        # The smallest keys are a weighted sample without replacement (Efraimidis and Spirakis).
        keyed = heapq.nsmallest(count or _USUAL_REPLAYS, list_candidates())
        if count is None and setup is not None and updates:
            # The count follows from the mean size of a drawn update. If it followed from the draw,
            # large updates would be re-executed less often than their share.
            count = self._count_affordable(setup, squares / samples, list(suspects.values()))
        if count:
            self._drawn = {blob for _, blob in keyed[:count]} | suspects.keys()
            self._sample_size = count
        return updates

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

    def _start(
        self, run: ArchivedRun, earlier: ReplicaState | None, base: Path | None
    ) -> ReplicaState:
        found = self._found
        resume = run.config.resume
        state, origin = open_start(run, self._set_up(run), earlier, base)
        if earlier is None and resume.run:
            found.gaps.append(f"the archive lacks run {resume.run[:16]}, which this one continues")
        elif origin is not None:
            found.proved.append(f"run {run.archive.name} begins with the weights of {origin}")
        elif base is not None and not run.config.model.max_tier:  # tiers reorder a base's neurons
            found.gaps.append(f"the run does not begin with the model in {base}")
        else:
            found.not_excluded.insert(0, "false initial weights: their origin is unproved")
        return state

    def _repeat(
        self,
        run: ArchivedRun,
        state: ReplicaState,
        setup: Setup | None,
        advance: Callable[[int], None],
    ) -> None:
        """Check, re-execute and apply a run's rounds."""
        # With overlap, an update may begin from the weights before the previous round's step. So
        # each step waits until the next round has been checked.
        waiting: LoggedRound | None = None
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

    def _describe_sample(self, updates: int) -> None:
        found = self._found
        if found.passed:
            found.proved.append(f"{found.passed} of {updates} updates have passed a re-execution")
        if not self._drawn:
            found.gaps.append("no update was re-executed")
        elif (self._selection.trainer, self._selection.round) != (None, None):
            found.gaps.append("the sample was drawn only from the selected trainer or round")
        # This holds whatever has kept a drawn update from its re-execution.
        if found.passed < len(self._drawn) and not found.faults:
            found.gaps.append(f"only {found.passed} of {len(self._drawn)} drawn updates passed")
        if found.passed < updates:
            found.not_excluded.insert(0, "a forged update outside the sample, however harmful")
        if not found.gaps and not found.faults:
            share = 1 - (1 - _CONFIDENCE) ** (1 / self._sample_size)
            found.detectable_share = share if found.passed < updates else 0.0
