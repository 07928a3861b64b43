"""The hivemind baseline: `hivemind.Optimizer` with local steps and periodic averaging."""

from __future__ import annotations

from typing import Any

import hivemind
import torch
import torch.distributed as dist

from lab.race.racer import Racer, compute_schedule, set_learning_rate

_STEPS_PER_AVERAGE = 20
_MATCHMAKING_S = 2.0
_QUICK_TRACKER = {
    "min_refresh_period": 0.2,
    "default_refresh_period": 0.5,
    "max_refresh_period": 1.0,
}


def run_hivemind(racer: Racer) -> None:
    """Train until the time is up; peers find each other through hivemind's DHT."""
    optimizer = _make_optimizer(racer, _join_dht(racer))
    dist.barrier()
    racer.begin()
    while (share := racer.share) < 1:
        racer.compute_gradients()
        rate = racer.start.learning_rate * compute_schedule(share)
        set_learning_rate(optimizer.state_averager.optimizer, rate)
        torch.nn.utils.clip_grad_norm_(racer.model.parameters(), 1.0)
        optimizer.step()
        racer.note()


def _join_dht(racer: Racer) -> Any:
    """Join the DHT, whose first peer broadcasts its addresses to the others."""
    start = racer.start
    known: list[Any] = [None]
    if start.number > 0:
        dist.broadcast_object_list(known)
    dht = hivemind.DHT(
        initial_peers=known[0] or [], host_maddrs=[f"/ip4/{start.address}/tcp/0"], start=True
    )
    if start.number == 0:
        dist.broadcast_object_list([[str(address) for address in dht.get_visible_maddrs()]])
    return dht


def _make_optimizer(racer: Racer, dht: Any) -> Any:
    half = hivemind.compression.Float16Compression()
    return hivemind.Optimizer(
        dht=dht,
        run_id="race",
        target_batch_size=racer.batch_size * racer.start.peers * _STEPS_PER_AVERAGE,
        batch_size_per_step=racer.batch_size,
        params=racer.model.parameters(),
        optimizer=lambda groups: racer.make_optimizer(groups[0]["params"]),
        use_local_updates=True,
        matchmaking_time=_MATCHMAKING_S,
        averaging_timeout=30.0,
        next_chunk_timeout=5.0,
        averager_opts={"request_timeout": 0.7 * _MATCHMAKING_S},
        grad_compression=half,
        state_averaging_compression=half,
        load_state_compression=half,
        tracker_opts=_QUICK_TRACKER,
    )
