"""Retiring the runs that a successor replaces, and keeping the rounds that it leaves behind."""

import asyncio
from pathlib import Path

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import RunConfig, canonical_bytes, run_id
from psyche_p2p.node.founding import is_successor, read_successor
from psyche_p2p.node.host import Host
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.succession.successor import Predecessor, save_last_model

_log = get_logger(__name__)


async def retire_predecessors(home: Home, config: RunConfig, host: Host) -> None:
    """Mark this home's runs that the owner has replaced by `config`, so that none starts again."""
    for folder in home.known_runs():
        try:
            newest = read_successor(folder) or read_log_head(folder.log).config
        except PsycheError:  # damaged, or of another protocol version
            continue
        if not is_successor(config, newest):
            continue
        # The model is saved before the run is marked, so that a crash repeats the saving.
        if not folder.successor.exists():
            await _keep_left_behind(folder, config, host)
        write_atomically(folder.successor, canonical_bytes(config))


async def _keep_left_behind(folder: RunFolder, successor: RunConfig, host: Host) -> None:
    """Save a run's last model and say so, unless the successor is known to go on from it."""
    try:
        earlier = await asyncio.to_thread(Predecessor.read, folder)
    except PsycheError as error:
        _log.warning("the earlier run's last rounds cannot be read", cause=str(error))
        return
    closed = earlier.state.closed_count
    if successor.resume.run == run_id(earlier.config).hex():
        count = closed - successor.resume.round
        line = f"the successor run discards {count:,} of the earlier run's {closed:,} rounds"
    else:  # only a run that this peer has missed could tell where the line branched off
        count = closed - earlier.config.resume.round
        line = f"the successor run may discard some of the earlier run's {closed:,} rounds"
    if count > 0:
        _log.warning(line, model=await _save_model(earlier, host) or "not on this machine")


async def _save_model(earlier: Predecessor, host: Host) -> Path | None:
    try:
        with activity("saving the earlier run's model"):
            await save_last_model(earlier, earlier.folder.left_behind, host)
    except PsycheError as error:  # as on a witness or a smaller tier; the peer must still move on
        _log.debug("could not rebuild the last state", cause=str(error))
        return earlier.folder.find_latest_checkpoint()
    return earlier.folder.left_behind
