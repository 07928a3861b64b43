"""A stand-in for torchft's fp8 all-reduce, whose Triton kernels need a GPU.

The algorithm and the traffic are the same: each peer receives one shard of every peer's tensor,
averages those, and sends the result to all. Both transfers are in fp8, with a scale for each block.
"""

from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.distributed.distributed_c10d import AllToAllOptions

from lab.trainer.patch import Wrapper

_BLOCK = 128
_FP8 = torch.float8_e4m3fn


def encode(values_nb: Tensor) -> Tensor:
    """Return each block's bytes, followed by those of its scale."""
    scales_n1 = values_nb.abs().amax(1, keepdim=True).clamp(min=1e-30) / torch.finfo(_FP8).max
    codes_nb = (values_nb / scales_n1).to(_FP8)
    return torch.cat([codes_nb.view(torch.uint8), scales_n1.view(torch.uint8)], dim=1)


def decode(encoded: Tensor) -> Tensor:
    scales_n1 = encoded[:, _BLOCK:].clone().view(torch.float32)
    return encoded[:, :_BLOCK].view(_FP8).float() * scales_n1


@dataclass(frozen=True, slots=True)
class _Work:
    future: Future[None]

    def wait(self) -> None:
        self.future.result()


class Fp8AllReduce:
    """Replaces `Manager.allreduce`: averages a tensor in place, in the background."""

    def __init__(self, manager: Any, group: Any) -> None:
        self._manager = manager
        self._group = group
        # One thread, so that all peers issue their collectives in the same order.
        self._thread = ThreadPoolExecutor(1)

    def __call__(self, _original: Wrapper, tensor: Tensor, **_options: Any) -> _Work:
        self._manager.wait_quorum()
        return _Work(self._thread.submit(self._average_or_report, tensor))

    def _average_or_report(self, tensor: Tensor) -> None:
        if self._manager.errored():
            return
        try:
            self._average(tensor)
        except RuntimeError as error:  # a peer has died, and torchft discards this exchange
            self._manager.report_error(error)

    def _average(self, tensor: Tensor) -> None:
        peers = self._group.size()
        padding = -tensor.numel() % (peers * _BLOCK)
        sent = encode(torch.nn.functional.pad(tensor.flatten(), (0, padding)).view(-1, _BLOCK))
        shard = encode(decode(self._exchange(sent)).view(peers, -1, _BLOCK).mean(0))
        # In Gloo's all-gather, a ring, a crash would leave some survivors waiting for the timeout.
        mean = decode(self._exchange(shard.repeat(peers, 1))).flatten()
        tensor.copy_(mean[: tensor.numel()].view_as(tensor))

    def _exchange(self, sent: Tensor) -> Tensor:
        """Send an equal part of the rows to each peer, and return the parts that they sent here."""
        received = torch.empty_like(sent)
        self._group.alltoall_base(received, sent, [], [], AllToAllOptions()).wait()
        return received
