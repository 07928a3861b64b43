"""One rank's work, which all ranks do at once.

FSDP2 shards every tensor's rows across the ranks. Muon needs whole matrices, so each tensor also
has one owner, the rank that holds the tensor's momentum and computes its steps: gradient rows go to
the owner, and the rows of the new working weights come back (as in J. Liu et al., "Muon is
Scalable", arXiv 2502.16982).
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from importlib.metadata import version
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from psyche_p2p.codec import VectorLayout
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import RunConfig, decode_run_config
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.nn.feed_forward import FfnView, SuffixGate
from psyche_p2p.model.nn.hf_decoder import HFDecoder
from psyche_p2p.model.nn.layer_modes import run_layers
from psyche_p2p.model.nn.moe import Router
from psyche_p2p.model.nn.precision import Precision, refuse_tf32
from psyche_p2p.model.nn.transformer import Transformer, recompute_activations, unfilled_model
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.objectives.gradients import accumulate_gradients, share_of
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.working import EarlySteps, WorkingCopy
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.devices.memory import (
    cap_gpu_memory,
    choose_recomputation,
    largest_micro_batch,
    require_memory,
)
from psyche_p2p.training.ipc.messages import RankReady, RankSetup
from psyche_p2p.training.ranks.group import RankGroup


def prepare_rank(
    setup: RankSetup, device: torch.device, sharing: int
) -> tuple[RunConfig, Transformer, RankReady]:
    """Build the model without weights, and plan a device that `sharing` ranks use."""
    config = decode_run_config(setup.config.encode(), "the run")
    tier = Tier(setup.tier)
    refuse_tf32(count_parameters(config.model, tier))
    require_memory(config, tier, device, sharing, setup.ranks)
    model = unfilled_model(config.model, tier)
    if recomputes := choose_recomputation(config, tier, device, sharing, setup.ranks):
        recompute_activations(model)
    share = math.ceil(config.rounds.global_batch_size / setup.ranks)
    size = setup.micro_batch or largest_micro_batch(
        config, tier, device, share, sharing, setup.ranks
    )
    # Rank 0 refuses a rank with another build. A suffix such as +cu128 does not count.
    tensors = [(name, *tensor.shape) for name, tensor in model.state_dict().items()]
    libraries = (f"{name} {version(name).partition('+')[0]}" for name in ("torch", "transformers"))
    build = f"tensors {hash_bytes(repr(tensors).encode()).hex()[:8]}, protocol {PROTOCOL_VERSION}"
    return config, model, RankReady(str(device), ", ".join((build, *libraries)), size, recomputes)


def assign_owners(layout: VectorLayout, ranks: int) -> dict[str, int]:
    """Give each tensor, largest first, to the rank that owns the fewest parameters."""
    owners = dict.fromkeys(layout.shapes, 0)  # in the model's order, in which ranks exchange them
    loads = [0] * ranks
    for name in sorted(owners, key=lambda name: -math.prod(layout.shapes[name])):
        owners[name] = loads.index(min(loads))
        loads[owners[name]] += math.prod(layout.shapes[name])
    return owners


class Rank:
    """A shard of the model, and a working copy of the tensors that this rank owns."""

    def __init__(
        self, config: RunConfig, model: Transformer, setup: RankSetup, group: RankGroup
    ) -> None:
        """Shard `model` in place."""
        self.model = model
        self.group = group
        self.precision = Precision(setup.precision)
        self._compiles = bool(setup.compile)
        self.layout = VectorLayout.of({name: p.shape for name, p in model.named_parameters()})
        self._owners = assign_owners(self.layout, group.ranks)
        self._units = _shard_model(model, self.precision, group)
        self._shards: dict[str, Any] = dict(model.named_parameters())
        self._working = {
            name: torch.empty(shape, device=group.device)
            for name, shape in self.layout.shapes.items()
            if self._owners[name] == group.rank
        }
        self._owned = WorkingCopy(
            self._working,
            config.optimizer.max_grad_norm,
            has_suffix_gate=config.distillation.suffix_gate.enabled,
        )
        self._owned.dtype = self.precision.dtype
        self.masters: Mapping[str, Tensor] = {}
        """On rank 0, the tensors of the whole model that the next call uses: the weights at which
        steps begin, or the buffer that `gather_update` fills.
        """
        self.gradients: Mapping[str, Tensor] = {}
        """The whole batch's gradients of the owned tensors."""
        self._early: EarlySteps | None = None
        """The owned tensors' early steps, which wait in this rank's host memory."""
        self.pause: Callable[[int], None] = lambda _: None
        """Called after each micro-batch, with its size."""
        self.is_cancelled: Callable[[], bool] = lambda: False
        """On rank 0, whether all ranks are to stop after the current micro-batch."""
        self.find_end: Callable[[int], int] = lambda done: done
        """On rank 0, as in `accumulate_gradients`, for all ranks."""

    def load_weights(self) -> None:
        """Make `masters` the working weights, and begin a round."""
        self._receive_masters(self._working)
        self._owned.load(self._working)
        self._publish()

    def sum_steps(self, learning_rate: float) -> None:
        """Replace `gradients` by the sum of the local steps, which began at `masters`."""
        self._recall_start()
        self.gradients = self._owned.sum_steps(learning_rate)

    def pause_steps(self, learning_rate: float) -> None:
        """End the early steps, which began at `masters`, and keep them for `rebase`."""
        self._recall_start()
        self._early = self._owned.pause(learning_rate)
        self._early.move_to_host()

    def rebase(self, learning_rate: float) -> None:
        """After `load_weights`, go on from the last early steps."""
        assert self._early is not None, "`pause_steps` comes first"
        self._owned.rebase(self._early, learning_rate)
        self._publish()

    def gather_update(self) -> None:
        """Copy `gradients` into rank 0's `masters`, which serves as the output buffer here."""
        # An expert that got no token has taken no step.
        self._gather({name: self.gradients.get(name, 0 * w) for name, w in self._working.items()})

    @torch.no_grad()
    def compute_hidden(self, tokens_bt: Tensor, view: FfnView) -> Tensor:
        """Return the final hidden states of this rank's share of the samples."""
        own = share_of(range(len(tokens_bt)), self.group.rank, self.group.ranks)
        part_bt = tokens_bt[own.start : own.stop] if own else tokens_bt[:1]  # all ranks must run
        with self.precision.autocast(self.group.device):
            return self.model.hidden(part_bt, view)[: len(own)].float()

    def compute_gradients(
        self, batch: Batch, gate: SuffixGate | None, micro_batch: int, is_warm_up: bool
    ) -> dict[str, float] | None:
        """Fill `gradients`, and return this rank's share of the objective's terms.

        Returns None on all ranks if rank 0 cancels the round.
        """
        self.gradients = {}  # frees the last ones before the passes
        cap_gpu_memory(self.group.device)
        self.model.suffix_gate = gate
        try:
            with run_layers(self.model, compiles=self._compiles, is_warm_up=is_warm_up):
                terms = accumulate_gradients(
                    self.model,
                    batch,
                    micro_batch=micro_batch,
                    precision=self.precision,
                    shard=(self.group.rank, self.group.ranks),
                    pause=self._on_micro_batch,
                    find_end=lambda done: self.group.broadcast(self.find_end(done)),
                )
        except RoundCancelled:
            self._owned.release()
            self.model.zero_grad(set_to_none=True)
            return None
        self.gradients = {name: torch.empty_like(whole) for name, whole in self._working.items()}
        rows = {name: shard.grad.to_local() for name, shard in self._shards.items()}
        self._exchange(rows, self.gradients, to_owners=True)
        for shard in self._shards.values():
            shard.grad = None
        return terms

    def measure_gradients(self) -> Tensor:
        """Return the norms of `gradients`."""
        return torch.stack([torch.linalg.vector_norm(part) for part in self.gradients.values()])

    def descend(
        self, clip_scale: float, counts_v: Tensor, learning_rate: float, gain: float
    ) -> None:
        """Take a local step."""
        self._owned.descend_scaled(self.gradients, clip_scale, counts_v, learning_rate, gain)
        self._publish()

    def _on_micro_batch(self, samples: int) -> None:
        # A rank that stopped alone would leave the others waiting in a collective.
        if self.group.broadcast(self.is_cancelled()):
            raise RoundCancelled
        self.pause(samples)

    def _recall_start(self) -> None:
        """Tell the working copy that its steps began at `masters`."""
        self.gradients = {}  # frees their memory for the weights
        self._owned.start = {name: torch.empty_like(w) for name, w in self._working.items()}
        self._receive_masters(self._owned.start)

    def _gather(self, owned: Mapping[str, Tensor]) -> None:
        """Copy each owner's tensor into rank 0's `masters`."""
        for name, owner in self._owners.items():
            if self.group.rank == owner == 0:
                self.masters[name].copy_(owned[name])
            elif self.group.rank == 0:
                arrived = self.masters[name].to(self.group.device)
                dist.recv(arrived, owner)
                self.masters[name].copy_(arrived)
            elif self.group.rank == owner:
                dist.send(owned[name], 0)

    @torch.no_grad()
    def _receive_masters(self, owned: Mapping[str, Tensor]) -> None:
        """Copy each of rank 0's `masters` into its owner's tensor."""
        for name, owner in self._owners.items():
            if self.group.rank == owner == 0:
                owned[name].copy_(self.masters[name])
            elif self.group.rank == 0:
                # The owner receives float32, whatever the dtype of the replicated weights.
                dist.send(self.masters[name].contiguous().to(self.group.device).float(), owner)
            elif self.group.rank == owner:
                arrived = torch.empty_like(self._working[name])
                dist.recv(arrived, 0)
                owned[name].copy_(arrived)

    @torch.no_grad()
    def _publish(self) -> None:
        """Copy the owners' working weights into the model's shards."""
        for unit in self._units:
            unit.reshard()  # or it would keep computing with the weights that it has gathered
        rows = {name: shard.to_local() for name, shard in self._shards.items()}
        self._exchange(rows, self._working, to_owners=False)

    def _exchange(
        self, shards: Mapping[str, Tensor], owned: Mapping[str, Tensor], *, to_owners: bool
    ) -> None:
        """Copy between each rank's rows of all tensors and the whole tensors at their owners."""
        at_shard = dist.isend if to_owners else dist.irecv
        at_owner = dist.irecv if to_owners else dist.isend
        moves: list[tuple[Any, Tensor, int]] = []
        for name, owner in self._owners.items():
            if owner != self.group.rank:
                moves.append((at_shard, shards[name], owner))
                continue
            for rank, rows in enumerate(owned[name].chunk(self.group.ranks)):
                if rank != owner:
                    moves.append((at_owner, rows, rank))
                elif to_owners:
                    rows.copy_(shards[name])
                else:
                    shards[name].copy_(rows)
        # A tensor with fewer rows than there are ranks leaves some shards empty.
        operations = [dist.P2POp(move, rows, rank) for move, rows, rank in moves if len(rows)]
        for work in dist.batch_isend_irecv(operations):
            work.wait()


def _shard_model(model: Transformer, precision: Precision, group: RankGroup) -> list[Any]:
    """Apply FSDP2 to each decoder layer and to the rest; return these units.

    The loss reads the LM head and the routers' biases after the forward pass, so they stay gathered
    until the backward pass. Gradients are summed, since each rank's loss is a share of the mean.
    """
    from torch.distributed import fsdp  # takes seconds

    mesh = dist.init_device_mesh(group.device.type, (group.ranks,))
    policy = fsdp.MixedPrecisionPolicy(precision.dtype, torch.float32, cast_forward_inputs=False)
    routers = [module for module in model.modules() if isinstance(module, Router)]
    units: list[Any] = [
        *(fsdp.fully_shard(router, mesh=mesh, reshard_after_forward=False) for router in routers),
        *(fsdp.fully_shard(layer, mesh=mesh, mp_policy=policy) for layer in model.model.layers),
        fsdp.fully_shard(model, mesh=mesh, reshard_after_forward=False),
    ]
    fsdp.register_fsdp_forward_method(model, "hidden")
    if isinstance(model.model, HFDecoder):
        model.model.agree_on_passes = partial(_find_maximum, device=group.device)
    for unit in units:
        unit.set_gradient_divide_factor(1.0)
        unit.set_force_sum_reduction_for_comms(enable=True)
        unit.set_reduce_scatter_unused_params(
            reduce_scatter_unused_params=True
        )  # an expert may get no token on some rank
    return units


def _find_maximum(count: int, device: torch.device) -> int:
    """Return the largest of all ranks' counts."""
    shared = torch.tensor(count, device=device)
    dist.all_reduce(shared, dist.ReduceOp.MAX)
    return int(shared)
