"""A successor's initial state, which a member rebuilds from what it holds of the earlier run.

The result is the snapshot that the successor's founder offers too, byte for byte. So the member
loads it like any snapshot of its own, and serves it to the members that have to download it.
"""

import asyncio
from collections.abc import Callable

from psyche_p2p.blobs import Origin, read_dense, read_layout, seal_dense
from psyche_p2p.common.errors import ModelError, PsycheError
from psyche_p2p.common.ids import RoundIndex, RunId
from psyche_p2p.common.log import get_logger
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.node.endpoints.bulk_endpoint import ServedRun
from psyche_p2p.node.founding import is_successor
from psyche_p2p.node.jobs.snapshots import Snapshots, find_parameters_fault, read_offers
from psyche_p2p.node.jobs.trainer_client import TrainerLink
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.succession.successor import Predecessor, plan_rebuild, snapshot_rebuilt
from psyche_p2p.wire.commands import Genesis
from psyche_p2p.wire.requests import ParameterOffer

_NOT_REUSED = "the earlier run's state cannot be reused, so the weights come from other peers"
_log = get_logger(__name__)


class Inheritance:
    """Carries a member's state into a successor, in two steps: `rebuild`, and then `adopt`."""

    def __init__(self, served: ServedRun, folder: RunFolder) -> None:
        self._served = served
        self._config = served.config
        self._folder = folder
        self._rebuilt: ParameterOffer | None = None

    async def rebuild(self, options: PeerOptions, make_trainer: Callable[[], TrainerLink]) -> None:
        """Store the run's initial snapshot, if this peer needs it and holds the earlier run."""
        resume = self._config.resume
        has_weights = options.checkpoint is not None or bool(read_offers(self._folder.snapshots))
        if options.tier is None or has_weights or not resume.run:
            return
        folder = Home(options.home).locate_run(RunId(bytes.fromhex(resume.run)))
        if not folder.log.exists():
            return
        try:
            earlier = await asyncio.to_thread(Predecessor.read, folder)
            # Any founder can name a run and its root, and would then be served that run's weights.
            if not is_successor(self._config, earlier.config):
                return
            plan = await asyncio.to_thread(plan_rebuild, earlier, options.tier, resume.round)
            if plan.rounds != resume.round:
                raise ModelError(f"this machine has {plan.rounds} of its {resume.round} rounds")
            data, _ = await snapshot_rebuilt(plan, make_trainer)
            self._rebuilt = await asyncio.to_thread(self._store, data)
        except PsycheError as error:
            _log.info(_NOT_REUSED, cause=error.cause)

    def _store(self, snapshot: memoryview) -> ParameterOffer:
        """Seal a snapshot's tensors again, since its header names the earlier run."""
        served = self._served
        view = read_layout(snapshot)
        header = view.header
        origin = Origin(served.run_id, header.epoch, header.round, header.tier, header.schema_hash)
        sealed = seal_dense(header.kind, origin, read_dense(view))
        served.store.add(sealed)
        return ParameterOffer(
            header.tier, header.round, sealed.blob_hash, sealed.manifest.size_bytes
        )

    async def adopt(self, genesis: Genesis, history: RoundHistory) -> None:
        """List a rebuilt snapshot as this peer's own if it has the genesis' roots; else delete it.

        An unverified one must not be offered: other members would download all of it in vain.
        """
        offer = self._rebuilt
        if offer is None:
            return
        store = self._served.store
        agreed = {RoundIndex(self._config.resume.round): genesis.param_roots}
        fault = await asyncio.to_thread(find_parameters_fault, store, self._config, offer, agreed)
        if fault is not None:
            _log.info(_NOT_REUSED, cause=fault)
            store.remove(offer.blob_hash)
            return
        offers = self._served.offers
        own = Snapshots(self._folder.snapshots, store, offer.tier, offers, history, most_lasting=1)
        own.add(offer, pinned=())
        _log.info("reusing the weights of the earlier run", rounds=offer.param_round)
