"""The run's tokenizer on this machine: copied from the initial checkpoint, or fetched from peers.

The configuration pins each file by its hash. The files stay in the run's directory, from where the
trainer puts them into every checkpoint, and the node serves them to joining peers.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.files import make_folder, write_atomically
from psyche_p2p.common.ids import PeerId, RunId, short_id
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import ModelConfig
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.model.spec.tokenizer_files import (
    describe_tokenizer_files,
    list_shared_files,
    read_pinned_tokenizer,
    read_tokenizer_files,
)
from psyche_p2p.net.ask import ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact

_RETRY_S = 1.0
_SILENT_WAIT_S = 30.0
"""A longer wait is reported. A shorter one is normal: the founder may still be starting."""
_HEDGE_S = 2.0
_HEDGE_BYTES_PER_S = 250_000
"""A further peer is asked for a file once the first has proved slower than this."""
_TIMEOUT_S = 30.0
_LEAST_BYTES_PER_S = 35_000
"""A slower peer is given up, as in any download: one that trickles could hold a joiner for ever."""
_log = get_logger(__name__)


def list_missing(folder: Path, model: ModelConfig) -> list[str]:
    """Return the pins of the shared tokenizer files that `folder` lacks, or holds damaged."""
    held = describe_tokenizer_files(read_tokenizer_files(folder))
    return [pin for pin in list_shared_files(model) if pin not in held]


def copy_tokenizer(source: Path, target: Path, model: ModelConfig) -> None:
    """Complete the shared tokenizer files in `target`; raise ModelError if `source` lacks any."""
    if list_missing(target, model):
        files = read_pinned_tokenizer(source, model)
        make_folder(target)
        for name, data in files.items():
            write_atomically(target / name, data)


class TokenizerFetcher:
    """Downloads the tokenizer's files, each from any one peer that has it."""

    def __init__(
        self,
        run_id: RunId,
        client: BulkClient,
        find_contacts: Callable[[], Mapping[PeerId, Contact]],
        entropy: Random,
    ) -> None:
        self._run_id = run_id
        self._client = client
        self._find_contacts = find_contacts
        self._entropy = entropy
        self._liars: set[PeerId] = set()
        """The peers that have sent a false file, and are not asked again."""

    async def complete(self, folder: Path, model: ModelConfig) -> None:
        """Fetch the files that `folder` lacks, waiting until a peer serves them."""
        for pin in list_missing(folder, model):
            with activity("downloading the tokenizer"):
                data = await self._wait_for_file(pin)
            make_folder(folder)
            write_atomically(folder / pin.split()[0], data)

    async def _wait_for_file(self, pin: str) -> bytes:
        name, size, _ = pin.split()
        clock = asyncio.get_running_loop().time
        report_at = clock() + _SILENT_WAIT_S
        while True:
            known = self._find_contacts()
            contacts = [contact for peer, contact in known.items() if peer not in self._liars]
            # In a fixed order, all joiners would wait for the same uplink, or the same attacker.
            self._entropy.shuffle(contacts)
            answers = await ask_peers(
                contacts,
                lambda contact: self._fetch_from(contact, pin),
                lambda answers: 0 if answers.results else math.inf,
                timeout_s=_TIMEOUT_S + int(size) / _LEAST_BYTES_PER_S,
                hedge_s=_HEDGE_S + int(size) / _HEDGE_BYTES_PER_S,
            )
            if answers.results:
                return next(iter(answers.results.values()))
            if clock() >= report_at:
                report_at = math.inf
                _log.warning(
                    f"waiting for the tokenizer: no peer serves the run's {name}",
                    remedy="start a machine that has trained in this run",
                )
            await asyncio.sleep(_RETRY_S * compute_time_scale(len(contacts)))

    async def _fetch_from(self, contact: Contact, pin: str) -> bytes:
        """Download one file; raise Unavailable unless it is the pinned one."""
        name, size, _ = pin.split()
        data = bytearray()
        for start in range(0, int(size), PIECE_BYTES):
            if len(data) != start:  # the last piece had a false length
                break
            data += await self._client.data(contact, self._run_id, name, start)
        content = bytes(data)
        if describe_tokenizer_files({name: content}) != (pin,):
            self._liars.add(contact.peer)
            _log.warning("a peer sent a tokenizer with the wrong hash", peer=short_id(contact.peer))
            raise Unavailable(f"peer {short_id(contact.peer)} has another {name}")
        return content
