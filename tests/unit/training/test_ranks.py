"""How samples, tensors and messages are shared between the ranks of a trainer."""

import math
import pickle
from collections import deque
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from psyche_p2p.codec import VectorLayout
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.config import load_run_config
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.objectives.gradients import share_of
from psyche_p2p.training.ipc.pipe import decode_message
from psyche_p2p.training.ranks.group import read_value, write_value
from psyche_p2p.training.ranks.leader import Launch, launch_ranks
from psyche_p2p.training.ranks.rank import assign_owners
from tests.support.paths import ROOT
from tests.support.training.teams import make_setup

NANO = load_run_config(ROOT / "configs" / "nano.toml")


@pytest.mark.parametrize(("samples", "ranks"), [(8, 2), (7, 3), (2, 4), (1, 2), (64, 7)])
def test_shares_are_contiguous_and_differ_by_at_most_one(samples: int, ranks: int) -> None:
    shares = [share_of(range(5, 5 + samples), rank, ranks) for rank in range(ranks)]
    assert [index for share in shares for index in share] == list(range(5, 5 + samples))
    sizes = [len(share) for share in shares]
    assert max(sizes) - min(sizes) <= 1
    assert sizes == sorted(sizes, reverse=True)


@pytest.mark.parametrize("ranks", [2, 4, 8])
def test_no_rank_owns_much_more_than_its_share(ranks: int) -> None:
    layout = VectorLayout.of(parameter_shapes(NANO.model))
    owned = [0] * ranks
    for name, owner in assign_owners(layout, ranks).items():
        owned[owner] += math.prod(layout.shapes[name])
    assert max(owned) <= 1.2 * layout.size / ranks


def transmit(value: Any) -> Any:
    sent = deque[torch.Tensor]()
    write_value(value, sent.append)
    return read_value(lambda tensor: tensor.copy_(sent.popleft()), torch.device("cpu"))


def test_message_carries_tensors() -> None:
    rows = torch.arange(12).view(3, 4)[:, 1:3]
    same, number = transmit((rows, 2.5))
    assert torch.equal(same, rows)
    assert number == 2.5


def test_message_cannot_name_code() -> None:
    with pytest.raises(pickle.UnpicklingError, match=r"may not send builtins\.eval"):
        transmit(eval)


@pytest.mark.parametrize("place", ["", "29500", "0.0.0.0:1", "192.0.2.1:29500", "127.0.0.1:99999"])
def test_unusable_rendezvous_is_refused(tmp_path: Path, place: str) -> None:
    setup = make_setup(tmp_path, NANO, 0, remote_ranks=1, rendezvous=place)
    with ExitStack() as stack, pytest.raises(ResourceError, match="give --rendezvous an IPv4"):
        launch_ranks(setup, stack, print)


def test_rendezvous_learns_no_path_host_or_repository(tmp_path: Path) -> None:
    texts = dict.fromkeys(("teacher", "base", "upload"), "secret")
    paths = dict.fromkeys(("data_dir", "checkpoint"), Path("secret"))
    setup = make_setup(
        tmp_path, NANO, 2, micro_batch=3, allowed_hosts=("secret",), **texts, **paths
    )
    store = Mock(set=Mock(side_effect=ConnectionResetError))
    with ExitStack() as stack, pytest.raises(ConnectionResetError):
        Launch(setup, "127.0.0.1", store, (), stack, print).join(Precision.FLOAT32)
    _, line = store.set.call_args.args
    assert b"secret" not in line
    assert decode_message(line).micro_batch == 3
