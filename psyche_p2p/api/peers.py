"""Training from a script or a notebook: the peer runs on a thread, and the caller watches it."""

import asyncio
import logging
import queue
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tqdm import tqdm

from psyche_p2p.api.run import Run
from psyche_p2p.api.session import (
    REPORT,
    Session,
    open_session,
    with_directory,
    with_environment,
    with_invitation,
)
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.events import Event, Recorded
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.log import PROGRESS_LOGGER, ROOT_LOGGER, HumanFormatter
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.options import ADAPTER_FOLDER, MODEL_FOLDER, PeerOptions
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.dashboard import write_report
from psyche_p2p.observe.run_history import PeerHistory, RunHistory
from psyche_p2p.observe.unchecked import describe_unchecked
from psyche_p2p.runs.creation.rewards import REWARD_FILE, Reward, read_source
from psyche_p2p.runs.result import export_result, find_newer_result

_POLL_S = 0.2
OnEvent = Callable[[Event], None]


@dataclass(frozen=True, slots=True)
class Result:
    """The result of `train` or `join`.

    Example:
        ```python
        result = psyche_p2p.train("my-run")
        for rounds, loss in result.heldout_losses.items():
            print(f"after {rounds} rounds: held-out loss {loss:.3f}")
        ```
    """

    model: Path | None = None
    """The trained model or LoRA adapter, for `load_model`; None if nothing was trained."""
    report: Path | None = None
    """An HTML report with the run's loss curves."""
    archive: Path | None = None
    """The run's archive, for `verify`; None if this peer has kept none."""
    rounds: int = 0
    """The number of rounds that the model was trained for."""
    is_finished: bool = False
    """False if this peer left before the run's end."""
    heldout_losses: dict[int, float] = field(default_factory=dict)
    """The held-out loss of this peer's model, keyed by the number of rounds trained.

    In a GRPO run it is 1 minus the reward. This curve may rest on as few as four samples, so use
    `evaluate` for a figure to report.
    """
    unchecked: dict[str, float] = field(default_factory=dict)
    """The fraction of the model's samples from each trainer that audits have not cleared, by id."""
    caveats: tuple[str, ...] = ()
    """What audits have not cleared, in the sentences of the report and the model card."""


def train(
    run: Run | str | Path,
    options: PeerOptions | None = None,
    *,
    reward: Reward | None = None,
    on_event: OnEvent | None = None,
    verbose: bool = True,
) -> Result:
    """Start or resume a run, as `psyche-peer start` does, and return when it is finished.

    The function prints an invite code for other machines. On Ctrl-C, the peer leaves the run
    gracefully and saves the model before KeyboardInterrupt is raised. Repeat the call to resume.

    Args:
        run: The result of `create_run`, or its directory.
        options: This machine's settings, such as `PeerOptions(device="cuda:1")`.
        reward: The custom reward of a GRPO run: the function or file passed to `create_run`.
        on_event: Receives every event (docs/reference/events.md), on the caller's thread.
        verbose: Show a progress bar and the log on stderr.

    Returns:
        The paths of the model and the report, the held-out losses, and what was not checked.

    Raises:
        PsycheError: The peer cannot take part; the message has the cause and the remedy.

    Example:
        ```python
        result = psyche_p2p.train("my-run", psyche_p2p.PeerOptions(device="cuda:0"))
        print(f"saved the model in {result.model}")
        ```
    """
    if isinstance(run, Run):
        options = options or PeerOptions(home=Path(run.home))
        run = run.path or Path()
    options = with_directory(options or PeerOptions(), Path(run))
    return _take_part(options, reward, on_event, confirm=None, verbose=verbose)


def join(
    code: str | None = None,
    options: PeerOptions | None = None,
    *,
    reward: Reward | None = None,
    confirm: Callable[[str], str] = input,
    on_event: OnEvent | None = None,
    verbose: bool = True,
) -> Result:
    """Join another machine's run, as `psyche-peer join` does, and train until it is finished.

    Ctrl-C and resuming work as for `train`.

    Args:
        code: An invite code. Without one, the peer sends a join request to the only run on the LAN,
            and shows a short code for the run's owner to type.
        options: This machine's settings. `assume_yes=True` accepts the run's downloads and resource
            use without a prompt.
        reward: The run's custom reward, if it has one: the same function, or the run's reward.py.
        confirm: Called with a prompt that describes the run's downloads and resource use. It
            returns the user's answer, as `input` does.
        on_event: Receives every event, on the caller's thread.
        verbose: Show a progress bar and the log on stderr.

    Returns:
        The paths of the model and the report, the held-out losses, and what was not checked.

    Raises:
        PsycheError: The peer cannot take part; the message has the cause and the remedy.

    Example:
        ```python
        code = "psyche:..."  # the invite code from the run's owner
        result = psyche_p2p.join(code, psyche_p2p.PeerOptions(name="laptop"))
        ```
    """
    options = with_invitation(options or PeerOptions(), code)
    return _take_part(options, reward, on_event, confirm=confirm, verbose=verbose)


def _take_part(
    options: PeerOptions,
    reward: Reward | None,
    on_event: OnEvent | None,
    *,
    confirm: Callable[[str], str] | None,
    verbose: bool,
) -> Result:
    options = with_environment(options)
    # By default a peer that can prompt stays to serve the result. This caller waits for a return.
    if options.serves_result is None:
        options = replace(options, serves_result=False)
    with Home(options.home).locked():
        if reward is not None:
            path = options.home / REWARD_FILE
            write_atomically(path, read_source(reward))
            options = replace(options, reward=path)
        with _showing(verbose=verbose) as bar, open_session(options) as session:
            watcher = _Watcher(session, bar, on_event or (lambda _: None), confirm)
            trained = watcher.watch()
        result = Result() if trained is None else _export(trained, options)
    # Raised only now, so that an interrupted or failed run still leaves its model.
    if watcher.failure is not None:
        raise watcher.failure
    if trained is not None and trained.failure is not None:
        raise trained.failure
    return result


class _Watcher:
    """The caller's side of a peer's thread. Callbacks, questions and interrupts happen here."""

    def __init__(
        self, session: Session, bar: tqdm, on_event: OnEvent, confirm: Callable[[str], str] | None
    ) -> None:
        self._session = session
        self._bar = bar
        self._on_event = on_event
        self._confirm = confirm
        self._history = PeerHistory()
        self._calls = queue.SimpleQueue[Callable[[], object]]()
        """What the peer's thread asks the caller's thread to do."""
        self._stopping = Future[None]()
        """Set to make the peer leave in order."""
        self._cancelling = Future[None]()
        """Set to end the peer at once, without a result."""
        self.failure: BaseException | None = None
        """The interrupt, or a callback's error, that made the peer leave."""

    def watch(self) -> TrainedModel | None:
        """Run the peer on a thread, and serve its calls on this one until it has ended."""
        self._session.listeners.append(lambda event: self._calls.put(partial(self._show, event)))
        with ThreadPoolExecutor(1, "psyche-peer") as thread:
            living = thread.submit(asyncio.run, self._live())
            while not (living.done() and self._calls.empty()):
                try:
                    with suppress(queue.Empty):
                        self._calls.get(timeout=_POLL_S)()
                except BaseException as error:  # noqa: BLE001 - raised once the peer has left
                    self._on_failure(error)
            return None if self._cancelling.done() else living.result()

    def _on_failure(self, error: BaseException) -> None:
        """Make the peer leave in order. An interrupt while it leaves cancels it."""
        if not self._stopping.done():
            self._stopping.set_result(None)
        elif isinstance(error, KeyboardInterrupt) and not self._cancelling.done():
            self._cancelling.set_result(None)
        if self.failure is None:
            self.failure = error

    async def _live(self) -> TrainedModel | None:
        stop = asyncio.Event()
        prompt = None if self._confirm is None else self._prompt
        living = asyncio.create_task(self._session.live(stop, prompt))
        asyncio.wrap_future(self._stopping).add_done_callback(lambda _: stop.set())
        asyncio.wrap_future(self._cancelling).add_done_callback(lambda _: living.cancel())
        return await living

    async def _prompt(self, question: str) -> str:
        """Ask the caller for consent, if the run's first phase has not been seen yet.

        A later question stays unanswered, because it would hold up the caller's thread.
        """
        answer = Future[str]()
        confirm = self._confirm
        if confirm is not None and self._history.run_history.phase is None:
            self._calls.put(lambda: answer.set_result(confirm(question)))
        return await asyncio.shield(asyncio.wrap_future(answer))

    def _show(self, event: Event) -> None:
        self._history.on_event(Recorded(SystemClock().time_ms(), event))
        _update_bar(self._bar, self._history.run_history)
        self._on_event(event)


def _update_bar(bar: tqdm, seen: RunHistory) -> None:
    if seen.run is None:
        return
    units = seen.units
    done = units.count_work(seen.tokens)
    total = units.count_work(seen.run.total_tokens)
    if (done, total) == (bar.n, bar.total):
        return
    bar.total = total
    bar.unit = f" {units.work}"
    bar.set_description(seen.run.name, refresh=False)
    if seen.loss.last is not None:
        value = units.convert_loss(seen.loss.last.loss)
        bar.set_postfix({units.measure: value, "peers": len(seen.members)}, refresh=False)
    bar.update(done - bar.n)


class _AboveBars(logging.Handler):
    """Prints log lines above tqdm's bar, except for the progress lines that the bar replaces."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.name != PROGRESS_LOGGER:
            tqdm.write(self.format(record), sys.stderr)


@contextmanager
def _showing(*, verbose: bool) -> Iterator[tqdm]:
    """Show this package's log above a progress bar."""
    logger = logging.getLogger(ROOT_LOGGER)
    handler = _AboveBars()
    handler.setFormatter(HumanFormatter())
    level = logger.level
    handlers = logger.handlers
    propagate = logger.propagate
    if verbose:
        logger.setLevel(logging.INFO)
        logger.handlers = [handler]
        logger.propagate = False
    try:
        with tqdm(unit=" tokens", unit_scale=True, disable=not verbose) as bar:
            yield bar
    finally:
        logger.handlers = handlers
        logger.propagate = propagate
        logger.setLevel(level)


def _export(trained: TrainedModel, options: PeerOptions) -> Result:
    out = trained.result_dir or trained.home
    write_report([options.event_log], out / REPORT)
    merges = options.merges and trained.result_dir is not None
    written = {path.name: path for path in export_result(trained, out, merges=merges)}
    heldout = trained.history.own_heldout.measurements()
    return Result(
        model=written.get(MODEL_FOLDER) or written.get(ADAPTER_FOLDER),
        report=out / REPORT,
        archive=trained.archive,
        rounds=find_newer_result(trained, out) or trained.rounds,
        is_finished=trained.is_finished,
        heldout_losses={point.round: point.loss for point in heldout},
        unchecked={str(peer): share for peer, share in trained.history.unchecked_shares.items()},
        caveats=tuple(caveat.text for caveat in describe_unchecked(trained.history)),
    )
