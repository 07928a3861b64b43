"""The stated RAM is within 10% of what real processes take, for a model of 51M parameters.

Libraries count, but mapped snapshots and updates do not, since the kernel can drop their pages.
"""

import asyncio
import shlex
from pathlib import Path

import psutil
import pytest
import torch
from lab.bench.network import last_round
from lab.localnet.network import LocalNetwork
from lab.localnet.peer import end_all
from lab.localnet.plan import Plan, make_run_config
from lab.processes import count_private_bytes
from lab.trainer.commands import make_apply, make_train

from psyche_p2p.common.child import module_command
from psyche_p2p.common.events import Audited
from psyche_p2p.common.ids import Helper, RoundIndex
from psyche_p2p.config import load_run_config
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.permission.footprint import (
    estimate_gpu_peer_bytes,
    estimate_node_bytes,
    estimate_witness_bytes,
)
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.ipc.messages import Load, RoundApplied, Snapshot
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import open_replica_state
from tests.support.real_peers import wait_until
from tests.support.training.gpu import needs_simulated_gpu
from tests.support.training.process import start_trainer
from tests.support.training.teams import make_setup
from tests.unit.node.test_trainer_client import BITS, result_of

_TOLERANCE = 0.1
_ROUNDS = 3
_PLAN = Plan(tiers=(0, 0), helper_fractions=(0.0, 0.5), device="cuda")
_CHANGES = (
    *("data.provider=builtin", "data.files=[]", "data.sequence_length=8"),
    *("rounds.global_batch_size=4", "rounds.equal_batches=true", "rounds.max_batch_growth=1"),
    *("optimizer.local_steps=2", "committee.audit_fraction=0.5"),
    *("checkpoint.every_rounds=3", "checkpoint.eval_samples=2"),
    "checkpoint.final_eval_samples=2",
)
_LIKE_FINEWEB = (
    "optimizer.state_dtype=float16",
    *("model.vocab_size=8192", "model.hidden_size=512", "model.intermediate_size=2048"),
    *("model.num_attention_heads=4", "model.num_key_value_heads=2"),
)
_CONFIG = make_run_config(
    load_run_config(Path("llama-100m")), _PLAN, None, _CHANGES + _LIKE_FINEWEB
)


def count_library_bytes(pid: int) -> int:
    """Count the resident pages of the shared libraries of a process and its descendants."""
    root = psutil.Process(pid)
    running = (each for each in (root, *root.children(recursive=True)) if each.status() != "zombie")
    return sum(part.rss for each in running for part in each.memory_maps() if ".so" in part.path)


@needs_simulated_gpu
def test_gpu_peer_trains_and_audits_within_the_stated_ram(tmp_path: Path) -> None:
    """The audit pauses often, and replays in both precisions."""
    stated = [estimate_gpu_peer_bytes(_CONFIG, UNIVERSAL, each) for each in (None, Helper(50))]
    trainer = shlex.join(module_command("lab.gpu.ram_trainer"))
    arguments = {
        number: ("--trainer-command", trainer, "--no-compile", "--max-memory", str(limit / 1e9))
        for number, limit in enumerate(stated)
    }
    network = LocalNetwork(_PLAN, _CONFIG, tmp_path, None, arguments=arguments)
    full, helper = peers = network.assemble()
    samples_bytes = []

    def list_audits() -> list[Audited]:
        return [event for event in full.tally.noted if isinstance(event, Audited)]

    def has_audited() -> bool:
        samples_bytes.append(count_private_bytes(full.pid))
        return bool(list_audits()) and last_round(peers) >= _ROUNDS

    try:
        network.start(full)
        wait_until([full], "the founder listens", lambda: full.tally.addresses)
        network.start(helper)
        # While it starts, a trainer forks, which would count its memory twice.
        wait_until(peers, "a round is closed", lambda: last_round(peers) >= 0)
        wait_until(peers, "the helper is audited", has_audited)
        peak_bytes = max(samples_bytes) + count_library_bytes(full.pid)
    finally:
        end_all(peers, grace_s=0.0)
        for peer in peers:
            peer.close()
    assert all(audit.distance for audit in list_audits())
    assert peak_bytes == pytest.approx(stated[0], rel=_TOLERANCE)


async def test_witness_recomputes_the_weights_within_the_stated_ram(tmp_path: Path) -> None:
    """This measures the process that it starts for that. Its node is like a trainer's."""
    setup = make_setup(tmp_path, _CONFIG, 0, only_applies=True)
    other = Replicator(open_replica_state(setup))
    update = {name: torch.randn(shape) for name, shape in parameter_shapes(_CONFIG.model).items()}
    parts = quantize_update(update, list_stripes(_CONFIG.model), UNIVERSAL, 4, norm_bound=1e6)
    blob = other.store_update(make_train(0, 0, 1, BITS), parts, 1, 1.0, 0).blob_hash
    snapshot = other.snapshot(Snapshot(UNIVERSAL, RoundIndex(0))).offer.blob_hash
    async with start_trainer(setup) as trainer:
        await trainer.ready()
        await trainer.send(Load(snapshot))
        await result_of(trainer)
        await trainer.send(make_apply(0, [blob], BITS))
        applying = asyncio.create_task(result_of(trainer))
        peak_bytes = 0
        while not applying.done():
            peak_bytes = max(peak_bytes, count_private_bytes(trainer.pid))
            await asyncio.wait([applying], timeout=0.05)
        peak_bytes += count_library_bytes(trainer.pid)
    assert isinstance(applying.result(), RoundApplied)
    peak_bytes += estimate_node_bytes(_CONFIG)
    assert peak_bytes == pytest.approx(estimate_witness_bytes(_CONFIG), rel=_TOLERANCE)
