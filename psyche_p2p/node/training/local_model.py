"""The run's model on this machine: the trainer that holds it, and what becomes of its parameters.

Each step is taken as early as it can be. The trainer loads the model while the peer enters the
network; files that it lacks come from the first peers that are found; and once the peer takes part,
the member says what is done.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TypeAlias

from psyche_p2p import events
from psyche_p2p.config import RunConfig, canonical_bytes, run_id
from psyche_p2p.coordinator.audits import count_past_rounds
from psyche_p2p.data.manifest import decode_manifest
from psyche_p2p.data.serving import BaseModelServer, DataServer
from psyche_p2p.errors import ConfigError
from psyche_p2p.ids import PeerId, RoundIndex, Tier
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import RecountParameters
from psyche_p2p.member.member import Member
from psyche_p2p.node.footprint import compute_footprint
from psyche_p2p.node.network.bulk_endpoint import BulkEndpoint, ServedRun
from psyche_p2p.node.network.data_mirror import DataMirror
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.reporting import find_trial, write_card
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.sync.genesis import require_checkpoint
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.node.training.checkpoints import Checkpoints
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.parameter_source import ParameterSource
from psyche_p2p.node.training.recount import Recounter
from psyche_p2p.node.training.scheduler import (
    ParameterWork,
    Tell,
    TrainerScheduler,
    WitnessedRounds,
)
from psyche_p2p.node.training.snapshots import Snapshots, require_room
from psyche_p2p.node.training.trainer_client import TrainerClient
from psyche_p2p.node.training.uploads import Uploader
from psyche_p2p.train.ipc.messages import Ready, Setup

ModelWork: TypeAlias = ParameterWork | RecountParameters
_log = get_logger(__name__)


class LocalModel:
    """What a peer does with the run's model, from loading it to the last checkpoint.

    A witness has no trainer: it keeps updates, and can work out from them what others should hold.
    """

    def __init__(
        self,
        config: RunConfig,
        options: PeerOptions,
        folder: RunFolder,
        peer: PeerId,
        trainer: TrainerClient | None,
        tell: Tell,
    ) -> None:
        self._config = config
        self._options = options
        self._footprint = compute_footprint(config, options)
        self._folder = folder
        self._peer = peer
        self._trainer = trainer
        self._tell = tell
        self._mirror: DataMirror | None = None
        """For the trainer, if the run's peers give away its data."""
        self._uploader = Uploader(options.upload, tell) if options.upload else None
        self._newest: Path | None = None

    # Loading

    async def begin(self, stack: AsyncExitStack) -> None:
        """Have the trainer load the model."""
        model, options = self._config.model, self._options
        require_room(model, options.tier, options.store_bytes, self._folder.store)
        if self._footprint.data_from_peers or self._footprint.base_from_peers:
            files = (line.split() for line in model.lora.files)
            sizes = {name: int(size) for name, size, _ in files}
            mirror = DataMirror(run_id(self._config), sizes)
            self._mirror = await stack.enter_async_context(mirror)
        self._setup = self._make_setup()
        if self._trainer is not None:
            require_teacher(self._config, options, self._peer)
            self._trainer.set_up(self._setup)

    def _make_setup(self) -> Setup:
        """The run and this machine's part in it."""
        options, mirror, footprint = self._options, self._mirror, self._footprint
        return Setup(
            config=canonical_bytes(self._config).decode(),
            store=str(self._folder.store),
            store_bytes=options.store_bytes,
            peer=self._peer,
            tier=options.tier or Tier(0),
            device=options.device,
            threads=options.threads,
            micro_batch=options.micro_batch,
            checkpoint=str(options.checkpoint or ""),
            data_dir=str(options.data_dir or ""),
            download_dir=str(self._folder.data),
            allowed_hosts=footprint.hosts.allowed,
            compile=options.compile,
            mirrors=mirror.addresses if mirror and footprint.data_from_peers else (),
            base=options.base,
            base_dir=str(self._folder.base),
            base_url=footprint.base_url,
            base_peers=mirror.address if mirror and footprint.base_from_peers else "",
            base_precision=options.base_precision,
            offload=options.offload,
            teacher=options.teacher,
            teacher_api=options.teacher_api,
        )

    def open(
        self,
        served: ServedRun,
        endpoint: BulkEndpoint,
        directory: PeerDirectory,
        contributions: Contributions,
    ) -> None:
        """From now on other peers can be asked for what is missing here."""
        self._served = served
        self._endpoint = endpoint
        self._directory = directory
        self._contributions = contributions
        if self._mirror is not None:
            self._mirror.open(endpoint.joiner_client, lambda: directory.find_join_endpoints(1))

    async def loaded(self) -> Ready | None:
        """What the trainer says once it has the model; None for a witness."""
        if self._trainer is None:
            return None
        ready = await self._trainer.started()
        self._serve_files(ready)
        require_checkpoint(self._config, ready)
        return ready

    def _serve_files(self, ready: Ready) -> None:
        """Serve the files that the footprint permits. The trainer matched them with the pins."""
        model, footprint, served = self._config.model, self._footprint, self._served
        served.manifest = ready.data_files.encode()
        if footprint.serves_data:
            manifest = decode_manifest(served.manifest, "the trainer's manifest")
            served.data = DataServer(self._options.data_dir or self._folder.data, manifest)
        elif self._config.data.serve_to_peers:
            _log.info("joining peers cannot get the data from here: --share-data would allow it")
        if footprint.serves_base:
            served.base = BaseModelServer(
                Path(ready.base), model.lora.files + model.pretrained.files
            )
        elif self._config.data.serve_to_peers and model.lora.rank:
            _log.info("joining peers cannot get the model from here: --share-base would allow it")

    # Taking part

    def join_in(self, member: Member, tree: TaskTree) -> None:
        """Bring the parameters to the head of the log, and keep them there."""
        self._parameters = self._open_parameters(member)
        self._recounter = Recounter(
            self._setup,
            self._served.offers.current,
            lambda tier: self._open_source(member, tier, lambda _: None),
            member.history,
            self._contributions,
            self._tell,
        )
        tree.start("parameters", self._parameters.run())
        tree.start("recount", self._recounter.run())
        if self._uploader is not None:
            tree.start("uploads", self._uploader.run())

    def perform(self, effect: ModelWork) -> None:
        """One thing that the member wants done."""
        if isinstance(effect, RecountParameters):
            self._recounter.perform(effect)
        else:
            self._parameters.perform(effect)

    def _open_parameters(self, member: Member) -> TrainerScheduler | WitnessedRounds:
        served, tier = self._served, self._options.tier
        if self._trainer is None or tier is None:
            return WitnessedRounds(member.history, self._contributions)
        past_rounds = count_past_rounds(member.state.rules)
        snapshots = Snapshots(
            self._folder.snapshots, served.store, tier, served.offers, past_rounds
        )
        assert served.head is not None, "the member follows its log"
        data_manifest = served.head.genesis.data_manifest
        checkpoints = Checkpoints(
            self._folder.checkpoints, self._config, tier, member.history, data_manifest
        )
        checkpoints.open()
        self._newest = next(reversed(checkpoints.published()), None)
        checkpoints.on_published = self._on_checkpoint
        source = self._open_source(member, tier, self._tell)
        return TrainerScheduler(
            self._trainer,
            member,
            self._contributions,
            snapshots,
            source,
            checkpoints,
            self._tell,
        )

    def _open_source(
        self, member: Member, tier: Tier, emit: Callable[[events.Event], None]
    ) -> ParameterSource:
        return ParameterSource(
            self._config,
            tier,
            self._served.store,
            self._endpoint,
            self._directory,
            member.history,
            emit,
        )

    def _on_checkpoint(self, folder: Path, param_round: RoundIndex) -> None:
        self._newest = folder
        write_card(folder, self._config, self._served.course, param_round)
        self._tell(events.CheckpointWritten(param_round, str(folder)))
        if self._uploader is not None:
            self._uploader.offer(folder, param_round)

    # The end

    async def drain(self) -> None:
        """Wait until everything asked for so far is done."""
        await self._parameters.drain()

    async def deliver(self, stop: asyncio.Event) -> None:
        """Say where the newest checkpoint is, and stay until it is uploaded, or we are to stop."""
        if self._newest is not None:
            _log.info(f"the model is in {self._newest}")
            if self._config.model.architecture != "custom":
                _log.info(f"try it: {find_trial(self._newest)}")
        if self._uploader is not None:
            await self._uploader.drain(stop)


def require_teacher(config: RunConfig, options: PeerOptions, peer: PeerId) -> None:
    """ConfigError unless those who are to teach the run can, and nobody else means to."""
    is_teacher = peer in config.distillation.teachers
    if is_teacher and not options.teacher:
        raise ConfigError(
            "this peer teaches the run, and has nothing to teach it with",
            "name a model's folder, or the address of a server that runs one: --teacher PLACE",
        )
    if options.teacher and not is_teacher:
        raise ConfigError(
            f"--teacher: the run does not have {peer} among its teachers",
            "leave the option out, or begin a run with this peer in distillation.teachers",
        )
    if is_teacher and options.tier:
        raise ConfigError(f"--tier {options.tier}: who teaches the run holds all of it", "use 0")
