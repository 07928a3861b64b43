"""One peer of torchft or hivemind, which trains until it is killed. Its arguments are `JOB PEER`.

Neither library assigns samples, so the peers take their batches from a counter in a shared file.
That costs them no traffic, and divides the work perfectly after the kill.
"""

import fcntl
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import torch

from lab.bench.competitors.fp8 import Fp8AllReduce
from lab.bench.competitors.job import PEERS, SURVIVORS, TORCHFT, Job
from lab.bench.competitors.recorder import Recorder
from lab.dense import compute_gradients, make_optimizer
from lab.trainer.patch import wrap
from lab.wan.star import DEVICE, find_address
from psyche_p2p.common.files import write_atomically
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.lora import is_token_table

TORCHFT_VERSION = "0.2.0"
_POLL_S = 0.02
# Both libraries' default timeouts of a minute would be most of a run. These suit its time scale.
_TIMEOUT_S = 20.0
_HEARTBEAT_S = 0.5
_DEAD_AFTER_S = 3.0
_MATCHMAKING_S = 4.0
# These settings of torchft's Streaming DiLoCo were tuned together with its recipes.
_OUTER_MOMENTUM = 0.4
"""DiLoCo's usual 0.9 is meant for hundreds of outer steps, and this job has at most 30."""
_LOCAL_SHARE = 0.25
"""The weight of the local parameters when a fragment is merged. The paper has a half."""
_TABLE_SCALE = 1.75
_NORM_SCALE = 0.5
"""Factors on Muon's steps in the embedding table, and in the norms' weights."""
_STORE_PORT = 29500
_LIGHTHOUSE_PORT = 29510


def find_torchft(cache: Path) -> Path:
    """Return the directory into which the benchmark installs torchft."""
    return cache / f"torchft-{TORCHFT_VERSION}"


class _ManagerClient:
    """torchft's client, called without tuples, which its build for Python 3.13 would misread.

    A constructor gets its positional arguments in a tuple, and a method its keywords.
    """

    def __init__(self, addr: str, connect_timeout: timedelta) -> None:
        from torchft.coordination import ManagerClient

        self._client = ManagerClient(addr=addr, connect_timeout=connect_timeout)

    def _quorum(self, **named: Any) -> Any:
        order = "group_rank step checkpoint_metadata shrink_only init_sync commit_failures timeout"
        return self._client._quorum(*(named[name] for name in order.split()))

    def _checkpoint_metadata(self, rank: int, timeout: timedelta) -> Any:
        return self._client._checkpoint_metadata(rank, timeout)

    def should_commit(self, rank: int, step: int, commit: bool, timeout: timedelta) -> Any:
        return self._client.should_commit(rank, step, commit, timeout)


@contextmanager
def open_torchft(
    job: Job, peer: int, model: Transformer, inner: Any
) -> Iterator[Callable[[], Any]]:
    """Yield the step of Streaming DiLoCo (arXiv 2501.18512), with two fragments of equal size."""
    sys.path.append(str(find_torchft(job.cache)))
    # Its optional log exporter does not import with our version of OpenTelemetry.
    sys.modules["torchft.otel"] = Mock()
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    setattr(sys.modules["torchft.manager"], "ManagerClient", _ManagerClient)  # noqa: B010
    _scale_steps(model, inner)
    logging.basicConfig(level=logging.INFO)
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    host = find_address(peer)
    # Each server runs for as long as this list refers to it.
    servers = [torch.distributed.TCPStore(host, _STORE_PORT, is_master=True)]
    if peer == 0:
        lighthouse = LighthouseServer(
            bind=f"{host}:{_LIGHTHOUSE_PORT}",
            min_replicas=len(SURVIVORS),
            join_timeout_ms=round(1000 * _TIMEOUT_S),
            quorum_tick_ms=round(1000 * _POLL_S),
            heartbeat_timeout_ms=round(1000 * _DEAD_AFTER_S),
        )
        servers.append(lighthouse)
    _meet(job, peer, "lighthouse")
    group = ProcessGroupGloo(timedelta(seconds=_TIMEOUT_S))
    manager = Manager(
        pg=group,
        load_state_dict=model.load_state_dict,
        state_dict=model.state_dict,
        min_replica_size=len(SURVIVORS),
        use_async_quorum=False,
        timeout=timedelta(seconds=_TIMEOUT_S),
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=_STORE_PORT,
        lighthouse_addr=f"http://{find_address(0)}:{_LIGHTHOUSE_PORT}",
        replica_id=str(peer),
        heartbeat_interval=timedelta(seconds=_HEARTBEAT_S),
        init_sync=False,  # all begin with the same weights
    )
    wrap(manager, "allreduce", Fp8AllReduce(manager, group))
    embedding = torch.nn.ParameterList()
    layers = torch.nn.ParameterList()
    for name, parameter in model.named_parameters():
        (embedding if is_token_table(name) else layers).append(parameter)
    outer = [
        torch.optim.SGD(fragment, lr=1.0, momentum=_OUTER_MOMENTUM, nesterov=True)
        for fragment in (embedding, layers)
    ]
    with DiLoCo(
        manager,
        [embedding, layers],
        inner,
        outer,
        sync_every=job.recipe.local_steps,
        fragment_sync_delay=job.recipe.delay_steps,
        fragment_update_alpha=_LOCAL_SHARE,
    ):
        yield inner.step  # DiLoCo runs in the inner optimizer's hooks


def _scale_steps(model: Transformer, inner: Any) -> None:
    """Scale the steps of the table and the norms. DiLoCo's hooks must be registered afterwards."""
    scales = {}
    for name, parameter in model.named_parameters():
        if is_token_table(name):
            scales[parameter] = _TABLE_SCALE
        elif parameter.dim() == 1:
            scales[parameter] = _NORM_SCALE
    before = {}

    def save(*_: Any) -> None:
        for parameter in scales:
            before[parameter] = parameter.detach().clone()

    def scale(*_: Any) -> None:
        for parameter, factor in scales.items():
            parameter.detach().copy_(before[parameter].lerp(parameter.detach(), factor))

    inner.register_step_pre_hook(save)
    inner.register_step_post_hook(scale)


@contextmanager
def open_hivemind(job: Job, peer: int, inner: Any) -> Iterator[Callable[[], Any]]:
    """Yield the step of `hivemind.Optimizer`, with local updates and averaging of the weights."""
    multiprocessing.set_start_method("fork")  # its averager cannot be pickled
    # Its import compiles an activation function with TorchScript, which torch no longer has.
    with patch("torch.jit.script", lambda function: function, create=True):
        import hivemind

    def start_dht(*known: str) -> Any:
        listen = f"/ip4/{find_address(peer)}/tcp/0"
        return hivemind.DHT(list(known), host_maddrs=[listen], startup_timeout=60, start=True)

    if peer == 0:
        dht = start_dht()
        _meet(job, peer, "dht", str(dht.get_visible_maddrs()[0]))
    else:
        dht = start_dht(_meet(job, peer, "dht"))
    batch = job.recipe.batch
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="competitors",
        optimizer=inner,
        batch_size_per_step=batch,
        target_batch_size=job.config.rounds.global_batch_size,
        use_local_updates=True,
        matchmaking_time=_MATCHMAKING_S,
        averaging_timeout=_TIMEOUT_S,
        next_chunk_timeout=_TIMEOUT_S / 2,
        state_averaging_compression=hivemind.compression.Float16Compression(),
        load_state_compression=hivemind.compression.Float16Compression(),
        averager_opts={
            "target_group_size": PEERS,  # a full group need not wait for the matchmaking's end
            "min_group_size": len(SURVIVORS),
            "initialize_optimizer": False,
        },
        tracker_opts={"max_refresh_period": _DEAD_AFTER_S, "metadata_expiration": _TIMEOUT_S},
        verbose=True,
    )

    def step() -> None:
        if not optimizer.state_averager.averaging_in_progress:
            optimizer.step()
            return
        # `optimizer.step` would block here. hivemind applies the average as a difference, which
        # preserves the steps since, so it can have the same overlap as torchft.
        inner.step()
        samples = optimizer.local_progress.samples_accumulated + batch
        optimizer.tracker.report_local_progress(optimizer.local_epoch, samples)

    yield step


def _meet(job: Job, peer: int, barrier: str, message: str = "") -> str:
    """Wait until all peers have reached a barrier, and return the first peer's message."""
    paths = [job.folder / f"peer{number}.{barrier}" for number in range(PEERS)]
    write_atomically(paths[peer], message.encode())
    while not all(path.exists() for path in paths):
        time.sleep(_POLL_S)
    return paths[0].read_text()


def _take_batch(job: Job) -> int:
    """Return the index of the first batch that no peer has taken. The file's size counts them."""
    with (job.folder / "batches").open("ab", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(b".")
        return file.tell() - 1


def train(job: Job, peer: int) -> None:
    torch.set_num_threads(1)
    setting = job.setting
    model = setting.make_model()
    inner = make_optimizer("muon", model, setting.samples)
    # A first pass is slow. Our peers also have theirs before the clock starts.
    compute_gradients(model, *setting.load_batches(0))
    if job.system == TORCHFT:
        system = open_torchft(job, peer, model, inner)
    else:
        system = open_hivemind(job, peer, inner)
    with system as step:
        recorder = Recorder(job, peer)
        recorder.simulate_compute()
        _meet(job, peer, "start")
        # The others may need this peer for a last exchange, so it continues after the job's end.
        while True:
            index = _take_batch(job)
            recorder.on_progress(index * job.recipe.batch, dict(model.named_parameters()))
            compute_gradients(model, *setting.load_batches(index))
            inner.param_groups[0]["lr"] = setting.compute_rate(index)
            step()


if __name__ == "__main__":
    train(Job.decode(sys.argv[1]), int(sys.argv[2]))
