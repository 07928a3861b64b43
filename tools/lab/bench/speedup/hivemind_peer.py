"""One machine of the hivemind rival. Its arguments are FOLDER NUMBER ADDRESS.

It runs `hivemind.Optimizer` with local steps, and averages the weights in the background, weighted
by speed. FOLDER holds the entry, and the files by which the machines find and await each other.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from functools import partial
from pathlib import Path
from typing import Any

import hivemind
import torch
from pydantic import TypeAdapter

from lab.bench.speedup.contest import Entry, compute_training_s
from lab.dense import RIVAL_MUON, compute_gradients, make_optimizer
from psyche_p2p.common.files import write_atomically

_MATCHMAKING_S = 5.0


def train(folder: Path, number: int, address: str) -> None:
    """Train until the time is up, and save the number of steps and the weights."""
    entry = TypeAdapter(Entry).validate_json((folder / "entry.json").read_bytes())
    batches, step_s = entry.share(entry.recipe.batch), compute_training_s(entry.recipe.batch)
    setting = entry.make_setting(batches, round(entry.seconds / step_s))
    model = setting.make_model()
    muon = make_optimizer(RIVAL_MUON, model, setting.samples)
    known = _await_file(folder / "ready0").split() if number else []
    dht = hivemind.DHT(initial_peers=known, host_maddrs=[f"/ip4/{address}/tcp/0"], start=True)
    half = hivemind.compression.Float16Compression()
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="speedup",
        target_batch_size=entry.recipe.local_steps * sum(batches),
        optimizer=muon,
        offload_optimizer=False,
        use_local_updates=True,
        matchmaking_time=_MATCHMAKING_S,
        averaging_timeout=60.0,
        averager_opts={"request_timeout": 0.7 * _MATCHMAKING_S},
        state_averaging_compression=half,
        load_state_compression=half,
    )
    averager = optimizer.state_averager
    averager.step = partial(_step_with_weight, averager.step, batches[number])
    compute_gradients(model, setting.load_batches(0)[number])  # start-up is not timed
    addresses = " ".join(map(str, dht.get_visible_maddrs()))
    write_atomically(folder / f"ready{number}", addresses.encode())
    for other in range(len(batches)):
        _await_file(folder / f"ready{other}")
    began_s, steps = time.monotonic(), 0
    while (index := int((time.monotonic() - began_s) / step_s)) < setting.rounds:
        compute_gradients(model, setting.load_batches(index)[number])
        muon.param_groups[0]["lr"] = setting.compute_rate(index)
        optimizer.step(batch_size=batches[number])
        steps += 1
        time.sleep(max(0.0, began_s + (index + 1) * step_s - time.monotonic()))
    torch.save((steps, model.state_dict()), folder / f"result{number}.pt")


def _step_with_weight(step: Any, weight: float, **arguments: Any) -> Any:
    """Pass a weight to the state averager, for which `hivemind.Optimizer` has no option."""
    if (scheduled := arguments.get("averaging_control")) is not None:
        scheduled.weight = weight
    elif arguments.get("averaging_round"):
        arguments["averaging_opts"]["weight"] = weight
    return step(**arguments)


def _await_file(path: Path) -> str:
    while not path.exists():
        time.sleep(0.1)
    return path.read_text()


if __name__ == "__main__":
    torch.set_num_threads(1)
    try:
        train(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
        os._exit(0)  # hivemind's threads may block on machines that have finished
    finally:
        traceback.print_exc()
        os._exit(1)
