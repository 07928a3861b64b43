"""Background upload of the newest checkpoint to the Hugging Face Hub."""

import asyncio
import os
import shutil
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common import events
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import PsycheError, Unavailable
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.libp2p.launch import with_parent_death_signal

FIRST_BACKOFF_S = 5.0
LAST_BACKOFF_S = 600.0
DRAIN_TIMEOUT_S = 600.0
"""Seconds that a peer waits for the last upload after its run has finished."""
UPLOAD_TIMEOUT_S = 24 * 3600.0
"""Seconds after which an upload is killed: huggingface_hub hangs on a dead connection.

A retry skips the files that are uploaded already.
"""
_QUIET = {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
_MAX_REASON_CHARACTERS = 300
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Work:
    param_round: RoundIndex
    folder: Path


class Uploader:
    """Uploader of the latest offered checkpoint to a repository such as `me/model`."""

    def __init__(
        self,
        repo: str,
        emit: Callable[[events.Event], None],
        first_backoff_s: float = FIRST_BACKOFF_S,
    ) -> None:
        self._repo = repo
        self._emit = emit
        self._first_backoff_s = first_backoff_s
        self._next: _Work | None = None
        """The checkpoint that waits for its upload. Its folder is our own copy."""
        self._offered = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()

    def offer(self, folder: Path, param_round: RoundIndex) -> None:
        """Queue a checkpoint, replacing one that is still waiting."""
        held = folder.with_name(f".upload-{folder.name}")
        try:  # hard-link it, because old checkpoints are pruned
            shutil.rmtree(held, ignore_errors=True)
            shutil.copytree(folder, held, copy_function=os.link)
        except OSError as error:
            _log.error("no upload", cause=str(storage_error("cannot link", held, error)))
            return
        if self._next is not None:
            shutil.rmtree(self._next.folder, ignore_errors=True)
        self._next = _Work(param_round, held)
        self._idle.clear()
        self._offered.set()

    async def drain(self, stop: asyncio.Event) -> None:
        """Wait until the newest checkpoint is uploaded, the timeout passes, or `stop` is set."""
        if self._idle.is_set():
            return
        _log.info("uploading the last checkpoint", repo=self._repo, timeout_s=DRAIN_TIMEOUT_S)
        either = [asyncio.create_task(event.wait()) for event in (self._idle, stop)]
        await asyncio.wait(either, timeout=DRAIN_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        for task in either:
            task.cancel()

    async def run(self) -> None:
        """Upload queued checkpoints one at a time, until cancelled."""
        while True:
            await self._offered.wait()
            self._offered.clear()
            work = self._next
            self._next = None
            if work is not None:
                try:
                    await self._upload_with_retries(work)
                finally:
                    shutil.rmtree(work.folder, ignore_errors=True)
            if self._next is None:
                self._idle.set()

    async def _upload_with_retries(self, work: _Work) -> None:
        """Retry with exponential backoff until the upload succeeds or a newer checkpoint waits."""
        backoff_s = self._first_backoff_s
        while self._next is None:
            try:
                commit = await self._upload(work)
            except PsycheError as error:
                _log.warning("not uploaded", rounds=work.param_round, cause=str(error))
            else:
                self._emit(events.CheckpointUploaded(work.param_round, commit))
                _log.info("checkpoint uploaded", repo=self._repo)
                return
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._offered.wait(), backoff_s)
            backoff_s = min(2 * backoff_s, LAST_BACKOFF_S)

    async def _upload(self, work: _Work) -> str:
        """Upload and return the commit id, or raise Unavailable with the hub's reason."""
        process = await self._start(work)
        try:
            out, stderr = await asyncio.wait_for(process.communicate(), UPLOAD_TIMEOUT_S)
        except TimeoutError as error:
            raise Unavailable("the hub does not answer", "it will be retried") from error
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode != 0:
            lines = stderr.decode(errors="replace").split("\n")
            messages = [line.strip() for line in lines if line.strip()]
            # the last line of the child's traceback
            reason = messages[-1] if messages else f"exit code {process.returncode}"
            reason = reason[:_MAX_REASON_CHARACTERS]
            raise Unavailable(f"the hub refused the upload: {reason}", "it will be retried")
        return out.decode().strip()

    async def _start(self, work: _Work) -> Process:
        message = f"after {work.param_round} rounds"
        program = module_command("psyche_p2p.node.jobs.hub_upload")
        return await asyncio.create_subprocess_exec(
            *with_parent_death_signal([*program, str(work.folder), self._repo, message]),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=PIPE,
            stderr=PIPE,
            env={**os.environ, **_QUIET},
        )
