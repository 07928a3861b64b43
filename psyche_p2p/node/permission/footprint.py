"""The footprint of a run on this machine: what it reads, downloads, serves and needs.

`compute_footprint` is pure, and the one place where a run's configuration meets the operator's
options. The consent prompt shows its result, and the peer sets up its trainer and its file server
from the same result, so a run cannot do more than was shown.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace

from psyche_p2p.annotators.teachers import is_server
from psyche_p2p.common.errors import ConfigError, ModelError, StorageError
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.data.hosts import HUB, HostPolicy
from psyche_p2p.data.hub import REREAD_SHARE, count_kept_files
from psyche_p2p.data.load import list_places
from psyche_p2p.data.prepare.tokenizer_sandbox import count_sandbox_bytes
from psyche_p2p.model.spec.lora import BaseForm
from psyche_p2p.model.spec.memory import (
    CPU,
    Device,
    count_momentum_bytes,
    count_state_bytes,
    count_weight_bytes,
    estimate_bytes,
    estimate_host_bytes,
    estimate_process_bytes,
    estimate_replay_bytes,
    estimate_teacher_bytes,
    limit_cpu_micro_batch,
)
from psyche_p2p.model.spec.pinned import PinnedModel, Role, list_pinned_models, sum_sizes
from psyche_p2p.model.spec.placement import (
    count_quantized_bytes,
    estimate_adapter_bytes,
    find_least_form,
    list_precisions,
)
from psyche_p2p.model.spec.tokenizer_files import list_shared_files
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.cached_model import CachedModel
from psyche_p2p.node.storage.capacity import (
    choose_store_bytes,
    count_least_store_bytes,
    estimate_update_bytes,
)

_NODE_BYTES = 200 << 20
"""The bytes of memory that the node and its libp2p daemon take, apart from updates."""
_UPDATE_COPIES = 8
"""The number of updates that the node has in memory at one time, to validate and serve them."""
_FURTHER_COPIES = 2
"""The copies of the tokenizer beyond those in checkpoints: the run's own, and the result's."""
_RECORDS_BYTES = 250_000_000
"""The disk space for two files of the event log, the pruned block log and the directories."""
_LOCAL_PROVIDERS = ("tokens", "parquet")


@dataclass(frozen=True, slots=True)
class ModelFootprint:
    """Where a trainer gets one of the run's pinned models, and whether it passes it on."""

    pinned: PinnedModel
    download_bytes: int = 0
    url: str | None = None
    """The model's directory on the hub; None if the hub is not contacted."""
    from_peers: bool = False
    cached: CachedModel | None = None
    """The files that are read from the operator's Hugging Face cache."""
    is_served: bool = False


@dataclass(frozen=True, slots=True)
class Footprint:
    """The effects of taking part in a run. The defaults describe a witness."""

    store_bytes: int
    """The most disk space that updates, snapshots and an audit's files may take."""
    hosts: HostPolicy
    """Every web server that may be contacted. Peers are not listed."""
    local_patterns: tuple[str, ...] = ()
    """The files below --data-dir that are trained on."""
    data_bytes: int = 0
    """The training data to download."""
    kept_data_bytes: int = 0
    """The most of that data that is on the disk at once."""
    data_from_peers: bool = False
    data_hub: str | None = None
    """The URL of the Hub, if the training data comes from there."""
    models: tuple[ModelFootprint, ...] = ()
    quantized_bytes: int = 0
    """The quantized base model, which is written to the disk once."""
    scores_from_founder: bool = False
    """The trainer's rollouts go to the founder's peer, which forwards them to the teacher."""
    weights_bytes: int = 0
    """The weights and optimizer moments, which a joining peer downloads from other peers."""
    saves_checkpoints: bool = False
    """Checkpoints are saved while the run goes on, and not only when this peer stops."""
    checkpoint_bytes: int = 0
    memory_bytes: int = 0
    """The peak memory of all of the peer's processes; for a trainer, on a CPU."""
    serves_data: bool = False
    is_founder: bool = False
    """The founder keeps more than its duties need, on behalf of the other peers."""

    @property
    def models_bytes(self) -> int:
        """The pinned models to download."""
        return sum(model.download_bytes for model in self.models)

    @property
    def download_bytes(self) -> int:
        return self.data_bytes + self.models_bytes + self.weights_bytes

    @property
    def files_bytes(self) -> int:
        """The disk space beside the store, which a limit does not reduce."""
        models_bytes = self.models_bytes + self.quantized_bytes
        return self.kept_data_bytes + models_bytes + self.checkpoint_bytes + _RECORDS_BYTES

    @property
    def disk_bytes(self) -> int:
        return self.files_bytes + self.store_bytes


def compute_footprint(
    config: RunConfig,
    options: PeerOptions,
    cached: Mapping[Role, CachedModel] | None = None,
    *,
    is_founder: bool = False,
) -> Footprint:
    """Compute the footprint of a run on a peer with these options, and these cached models.

    Raises:
        ConfigError: The run does not pin its data.
        ModelError: The run needs a pinned model, and there is no source for it.
        StorageError: The run needs more than the operator's disk limit.
    """
    if options.tier is not None:
        _require_pinned(config)
    footprint = estimate_footprint(config, options, cached, is_founder=is_founder)
    for model in footprint.models:
        role = model.pinned.role
        if not (options.find_own_model(role) or model.cached or model.url or model.from_peers):
            raise ModelError(
                f"this run needs a {model.pinned.title}, and neither its peers nor a hub provide "
                "it",
                f"give the model's directory with --{role}",
            )
    if not options.max_disk_bytes:
        return footprint
    least_bytes = count_least_disk_bytes(config, options, footprint)
    if options.max_disk_bytes < least_bytes:
        least = show_limit(least_bytes)
        raise StorageError(
            f"run {config.run.name} needs at least {least} GB of disk space, which is more than "
            "--max-disk allows",
            f"pass --max-disk {least} or more",
        )
    return replace(footprint, store_bytes=options.max_disk_bytes - footprint.files_bytes)


def count_least_disk_bytes(config: RunConfig, options: PeerOptions, footprint: Footprint) -> int:
    """Return the smallest disk limit with which a peer can take part."""
    return footprint.files_bytes + count_least_store_bytes(config, options.tier)


def show_limit(size_bytes: int) -> str:
    """Format a limit in GB, rounded up so that it is accepted as an option's value."""
    digits = 1 if size_bytes >= 1e9 else 3
    return f"{math.ceil(size_bytes / 10 ** (9 - digits)) / 10**digits:g}"


def estimate_footprint(
    config: RunConfig,
    options: PeerOptions,
    cached: Mapping[Role, CachedModel] | None = None,
    *,
    is_founder: bool = False,
) -> Footprint:
    """Compute the footprint without checking that the peer can join, as for a run's plan."""
    model = config.model
    data = config.data
    store_bytes = choose_store_bytes(config, options.tier, is_founder=is_founder)
    if options.tier is None:
        return Footprint(
            store_bytes,
            HostPolicy((), ()),
            memory_bytes=estimate_witness_bytes(config),
            is_founder=is_founder,
        )
    places = list_places(data)
    data_from_peers = data.serve_to_peers and options.data_dir is None
    downloaded = [place for place in places if place.provider == "http" or data_from_peers]
    data_bytes = sum(place.size_bytes for place in downloaded)
    kept_data_bytes = data_bytes
    if data.hub.dataset and data.hub.files and data.epoch_tokens:
        sizes = sorted(data.hub.list_sizes(), reverse=True)
        kept_data_bytes = sum(sizes[: count_kept_files(config)])
        if kept_data_bytes < data_bytes:  # each pass downloads the deleted files again
            passes = math.ceil(config.run.total_tokens / data.epoch_tokens)
            data_bytes = math.ceil(passes * data_bytes * (1 + REREAD_SHARE))
    local = [place for place in places if place.provider in _LOCAL_PROVIDERS and options.data_dir]
    models = tuple(
        _plan_model(config, options, pinned, (cached or {}).get(pinned.role))
        for pinned in list_pinned_models(config)
    )
    urls = [url for place in places for url in place.mirrors]
    data_hub = (options.hub or HUB) if data.hub.dataset else None
    hub_urls = [url for url in (*(each.url for each in models), data_hub) if url is not None]
    saves_checkpoints = is_founder or options.saves_checkpoints or options.upload is not None
    # One more checkpoint is being written, and the best one may be older than the kept ones.
    kept = config.checkpoint.keep + 2 if saves_checkpoints else 1
    kept_weights_bytes = kept * count_weight_bytes(config, options.tier)
    tokenizers_bytes = (kept + _FURTHER_COPIES) * sum_sizes(list_shared_files(model))
    return Footprint(
        store_bytes=store_bytes,
        hosts=HostPolicy.for_urls(urls + hub_urls, options.allowed_hosts, has_hub=bool(hub_urls)),
        local_patterns=tuple(pattern for place in local for pattern in place.files),
        data_bytes=data_bytes,
        kept_data_bytes=kept_data_bytes,
        data_from_peers=data_from_peers,
        data_hub=data_hub,
        models=models,
        quantized_bytes=count_quantized_bytes(model),
        scores_from_founder=has_server(config) and not options.teacher,
        weights_bytes=count_state_bytes(config, options.tier),
        saves_checkpoints=saves_checkpoints,
        checkpoint_bytes=kept_weights_bytes + tokenizers_bytes,
        memory_bytes=_estimate_memory(config, options, options.tier),
        # No run can have the operator's own files served: that takes a --share option.
        serves_data=data.serve_to_peers and (data_from_peers or options.share_data),
        is_founder=is_founder,
    )


def has_server(config: RunConfig) -> bool:
    """Return whether a run has a teacher that only a server holds."""
    return config.objective.traits.has_teacher and not config.teacher.files


def _plan_model(
    config: RunConfig, options: PeerOptions, pinned: PinnedModel, cached: CachedModel | None
) -> ModelFootprint:
    """Choose a pinned model's sources."""
    from_peers = config.data.serve_to_peers
    is_shared = from_peers and options.shares_model(pinned.role)
    if options.find_own_model(pinned.role):
        return ModelFootprint(pinned, is_served=is_shared)
    url = None
    if pinned.name and options.hub:
        url = f"{options.hub}/{pinned.name}/resolve/{pinned.revision or 'main'}/"
    if cached is None:
        return ModelFootprint(
            pinned, sum_sizes(pinned.all_files), url, from_peers, None, from_peers
        )
    missing = [pin for pin in pinned.all_files if pin not in cached.pins]
    return ModelFootprint(pinned, sum_sizes(missing), url, from_peers, cached, is_shared)


def _require_pinned(config: RunConfig) -> None:
    """Refuse a run that could match any of the operator's files, or download without a bound."""
    for place in list_places(config.data):
        is_downloadable = place.provider == "http" or config.data.serve_to_peers
        if (is_downloadable or place.provider in _LOCAL_PROVIDERS) and not place.manifest:
            missing = "manifest"
        elif is_downloadable and not place.size_bytes:
            missing = "size_bytes"
        else:
            continue
        raise ConfigError(
            f"run {config.run.name} does not pin its {place.provider} data: {missing} is not set",
            "its founder must create it with psyche-peer run create, which pins the data",
        )


def _estimate_memory(config: RunConfig, options: PeerOptions, tier: Tier) -> int:
    need = estimate_peer_bytes(config, tier, options.micro_batch)
    if is_server(options.teacher):
        need -= estimate_teacher_bytes(config)
    return min(need, options.max_memory_bytes or need)


def estimate_node_bytes(config: RunConfig) -> int:
    """Estimate the memory of a peer's processes other than its trainer."""
    return _NODE_BYTES + _UPDATE_COPIES * estimate_update_bytes(config)


def estimate_witness_bytes(config: RunConfig) -> int:
    """Estimate the peak memory of a witness, which holds the state only while it recomputes it."""
    trainer_bytes = estimate_process_bytes(config.model) + count_state_bytes(config)
    return estimate_node_bytes(config) + trainer_bytes


def estimate_gpu_peer_bytes(config: RunConfig, tier: Tier, helper: Helper | None = None) -> int:
    """Estimate the RAM that a peer needs to train all weights on a CUDA GPU, and to audit.

    That includes Muon's momentum, for which a small GPU has no room.
    """
    own_bytes = estimate_process_bytes(config.model) + estimate_host_bytes(config, tier)
    momentum_bytes = count_momentum_bytes(config, tier, Device("cuda"), helper)
    audit_bytes = estimate_replay_bytes(config, tier)
    return estimate_node_bytes(config) + own_bytes + momentum_bytes + audit_bytes


def estimate_peer_bytes(
    config: RunConfig,
    tier: Tier,
    micro_batch: int = 0,
    *,
    recomputes: bool = False,
) -> int:
    """Estimate the peak memory of all processes of a peer that trains on a CPU, between audits.

    Args:
        micro_batch: The samples in one forward pass; 0 for the default.
        recomputes: True if the trainer uses activation checkpointing, and offloads a LoRA base.
    """
    size = micro_batch or limit_cpu_micro_batch(config, tier, config.rounds.global_batch_size)
    if config.model.lora.rank:
        fastest = BaseForm(list_precisions(config.model, CPU)[0], recomputes=False)
        form = find_least_form(config, CPU) if recomputes else fastest
        need = estimate_adapter_bytes(config, size, form)
    else:
        need = estimate_bytes(config, tier, size, recomputes=recomputes)
    if tokenizer_bytes := sum_sizes(config.model.pretrained.files):
        need += count_sandbox_bytes(tokenizer_bytes)
    return estimate_node_bytes(config) + estimate_teacher_bytes(config) + need
