"""A rank of a peer's trainer: `torchrun ... -m psyche_p2p.training.ranks HOST:PORT`.

HOST:PORT is the peer's --rendezvous, from which the model and the data come. The rank exits with 0
when the peer stops, and otherwise with an error, after which torchrun starts it again.
"""

import os
import socket
import sys
import threading
import time
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from psyche_p2p.common.errors import ExitCode, PsycheError, ResourceError
from psyche_p2p.training.devices.memory import share_one_heap
from psyche_p2p.training.devices.select import choose_device, set_threads
from psyche_p2p.training.ipc.messages import Failed, RankSetup
from psyche_p2p.training.ipc.pipe import decode_message, die_with_parent, encode_message
from psyche_p2p.training.ranks.group import HEARTBEAT_S, SILENCE, init_group
from psyche_p2p.training.ranks.leader import describe_failure
from psyche_p2p.training.ranks.rank import Rank, prepare_rank

_WAIT = timedelta(hours=1)
_LAST_HEARTBEAT_S = 2.0


def send_heartbeats(store: Any, number: int) -> None:
    """Show rank 0 that this rank lives, and exit once rank 0 stops or is gone."""
    store.set_timeout(SILENCE)
    try:
        while not store.check(["stop"]):
            store.set(f"silence {number}", "0")
            time.sleep(HEARTBEAT_S)
    except RuntimeError:
        os._exit(1)
    os._exit(0)


def serve(host: str, port: int) -> None:
    """Take the next free rank at a rendezvous, and execute rank 0's calls."""
    store: Any = dist.TCPStore(host, port, timeout=_WAIT)
    number = store.add("joined", 1)
    store.set(f"host {number}", socket.gethostname())
    try:
        setup: RankSetup = decode_message(store.get("setup"))
        if number >= setup.ranks:
            raise ResourceError(f"the peer has its {setup.ranks} ranks", "raise --remote-ranks")
        is_gpu = setup.device_type == "cuda"
        device = choose_device(f"cuda:{os.environ.get('LOCAL_RANK', '0')}" if is_gpu else "cpu")
        sharing = 1 if is_gpu else int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        set_threads(setup.threads, sharing)
        config, model, ready = prepare_rank(setup, device, sharing)
    except PsycheError as error:
        store.set(f"rank {number}", encode_message(Failed.by("Setup", error)))
        raise
    store.set(f"rank {number}", encode_message(ready))
    store.get("go")
    watcher = threading.Thread(target=send_heartbeats, args=(store.clone(), number), daemon=True)
    watcher.start()
    try:
        group = init_group(store, host, number, setup.ranks, device)
        rank = Rank(config, model, setup, group)
        while True:  # the other end of `Team.call`
            name, arguments = group.broadcast()
            group.gather(vars(Rank)[name](rank, *arguments))
    except RuntimeError:
        # If another rank caused the failure, the heartbeat thread now ends this process quietly.
        watcher.join(_LAST_HEARTBEAT_S)
        raise


def main() -> int:
    share_one_heap()
    die_with_parent()
    host, _, port = "".join(sys.argv[1:2]).rpartition(":")
    if not port.isdecimal():
        sys.stderr.write(str(__doc__))
        return ExitCode.USAGE
    try:
        # Rank 0 passes its pid to the ranks that it starts. If our parent has another pid, rank 0
        # died before `die_with_parent` took effect. Under torchrun there is no such argument.
        if sys.argv[2:] in ([], [str(os.getppid())]):
            serve(host, int(port))
    except (RuntimeError, PsycheError) as error:
        sys.stderr.write(f"error: {describe_failure(error)}\n")
    return 1


if __name__ == "__main__":
    exit_code = main()
    sys.stderr.flush()
    os._exit(exit_code)
