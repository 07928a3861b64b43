"""Run discovery: resolve a run's name in the DHT, and fetch descriptions from its peers."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence

from psyche_p2p.common.errors import ConfigError, RemoteError, Unavailable, VersionError
from psyche_p2p.common.ids import PeerId, RunId, Tier, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig
from psyche_p2p.crypto.hashing import DIGEST_BYTES
from psyche_p2p.net.ask import Answers, ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.dht.records import FoundRun
from psyche_p2p.net.download.run_description import Description, fetch_description
from psyche_p2p.net.network import Registry
from psyche_p2p.node.peer_directory import PeerDirectory

TIMEOUT_S = 30.0
"""Seconds for which a run, or its configuration, is looked for."""
_RETRY_S = 0.5
STRAGGLER_S = 2.0
"""Seconds to wait for the next description once half of the peers have responded."""
_log = get_logger(__name__)


async def find_run(discovery: Registry, wanted: str | None) -> RunId:
    """Resolve a run's name or id; None selects the network's only run."""
    by_id = parse_run_id(wanted)
    if by_id is not None:
        return by_id

    seen: set[str] = set()

    async def look() -> RunId | None:
        runs = await discovery.find_runs()
        seen.update(run.name for run in runs)
        return _choose(runs, wanted)

    def explain() -> str:
        what = f"a run named {wanted!r}" if wanted else "any run"
        others = f", but in {', '.join(sorted(seen))}" if seen else ""
        return f"no peer in this network is in {what}{others}"

    return await _retry(look, explain)


async def fetch_config(client: BulkClient, directory: PeerDirectory, run_id: RunId) -> RunConfig:
    """Fetch the run's config from any of its peers."""
    refused: dict[PeerId, str] = {}

    async def look() -> RunConfig | None:
        await directory.look()
        contacts = list(directory.join_endpoints().values())
        descriptions = await describe(
            client, contacts, run_id, refused=refused, straggler_s=STRAGGLER_S
        )
        # Any one will do: a description is valid only if its config hashes to the run id.
        return descriptions[0].config if descriptions else None

    def explain() -> str:
        reasons = f": {'; '.join(refused.values())}" if refused else ""
        return f"no peer of run {short_id(run_id)} has provided its configuration{reasons}"

    return await _retry(look, explain)


async def describe(
    client: BulkClient,
    contacts: Sequence[Contact],
    run_id: RunId,
    wanted: Tier | None = None,
    refused: dict[PeerId, str] | None = None,
    straggler_s: float = math.inf,
    *,
    warns: bool = True,
) -> list[Description]:
    """Fetch run descriptions from peers, omitting failed and invalid responses.

    `wanted` also asks each peer to offer a snapshot of that tier.

    With `straggler_s`, wait only that long for the next response once half have responded, so that
    a hung peer cannot block the caller. A caller that takes a majority (`most_common_head`) must
    wait for all. `refused` collects the reason for each invalid response, so that it is logged
    once.

    Raises VersionError as soon as one response proves that the run has another protocol version.
    """
    known = {} if refused is None else refused

    def patience_s(answers: Answers[Contact, Description]) -> float:
        if any(isinstance(error, VersionError) for error in answers.errors.values()):
            return 0
        return straggler_s if len(answers.results) >= len(answers.pending) else math.inf

    answers = await ask_peers(
        contacts, lambda contact: fetch_description(client, contact, run_id, wanted), patience_s
    )
    for contact, error in answers.errors.items():
        if isinstance(error, VersionError):
            raise error
        if isinstance(error, RemoteError | ConfigError) and known.get(contact.peer) != error.cause:
            known[contact.peer] = error.cause
            log = _log.warning if warns else _log.debug
            log("invalid run description", peer=short_id(contact.peer), cause=str(error))
    return list(answers.results.values())


async def _retry[FoundT](
    attempt: Callable[[], Awaitable[FoundT | None]], explain: Callable[[], str]
) -> FoundT:
    """Retry `attempt` until it returns a value; raise Unavailable at the timeout."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + TIMEOUT_S
    is_logged = False
    while True:
        try:
            result = await attempt()
        except Unavailable:
            result = None
        if result is not None:
            return result
        if clock() > deadline:
            raise Unavailable(
                explain(),
                "check the bootstrap address and the run's name, and that a peer has started it",
            )
        if not is_logged:
            is_logged = True
            _log.info("looking for the run", timeout_s=TIMEOUT_S)
        await asyncio.sleep(_RETRY_S)


def _choose(runs: Sequence[FoundRun], wanted: str | None) -> RunId | None:
    matching = [run for run in runs if wanted is None or run.name == wanted]
    if len(matching) > 1:
        shown = ", ".join(f"{run.name} ({run.run_id.hex()}, {run.peers} peers)" for run in matching)
        raise ConfigError(
            f"this network has several such runs: {shown}", "select one with --run ID"
        )
    return matching[0].run_id if matching else None


def parse_run_id(text: str | None) -> RunId | None:
    """Parse a hex run id; None if `text` is a name."""
    if text is None or len(text) != 2 * DIGEST_BYTES:
        return None
    try:
        return RunId(bytes.fromhex(text))
    except ValueError:
        return None
