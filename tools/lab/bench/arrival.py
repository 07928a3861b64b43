"""Measure the time from `psyche-peer join` to the joining peer's first accepted update.

    tools/bench arrival --wan 5ms,0,100mbit

Two real peers train a 100 MB model. A third, allowlisted peer joins with only the run id and an
address. With `--check`, the exit code is 11 if this takes more than 30 s plus the model's transfer
time at the link's bandwidth.
"""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

import click

from lab.bench.network import ENDLESS, follow, last_round, training
from lab.bench.report import report
from psyche_p2p.cli.localnet_options import (
    changes_option,
    config_option,
    emulated_links,
    stop_on_signals,
)
from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.localnet.network import LocalNetwork
from psyche_p2p.localnet.plan import Plan, make_run_config
from psyche_p2p.localnet.wan.links import parse_profile
from psyche_p2p.model.spec.schema import count_parameters

_MODEL = ("model.hidden_size=512", "model.intermediate_size=2048", "model.num_layers=6")
_TIERS = (0, 0)
_ROUNDS_BEFORE = 3
_BAR_S = 30.0


@click.command(help=__doc__, epilog="Example: tools/bench arrival --wan 5ms,0,100mbit")
@config_option("small")
@changes_option
@click.option("--wan", metavar="DELAY,LOSS,RATE", help="Emulate links; needs root.")
@click.option("--check", is_flag=True, help="Fail if the threshold is missed.")
def bench(path: Path, changes: tuple[str, ...], wan: str | None, check: bool) -> ExitCode:
    stop_on_signals()
    plan = Plan(_TIERS, latecomers=1)
    overrides = (*ENDLESS, *_MODEL, *changes)
    config = make_run_config(load_run_config(path), plan, None, overrides)
    size_bytes = 4 * count_parameters(config.model)
    with (
        tempfile.TemporaryDirectory(prefix="psyche-arrival-") as folder,
        emulated_links(wan, len(_TIERS) + 1, seed=0) as links,
    ):
        network = LocalNetwork(plan, config, Path(folder), links)
        with training(network, _ROUNDS_BEFORE) as peers:
            joiner, came = network.add(tier=0), last_round(peers)
            began_s = time.monotonic()
            network.start(joiner)
            accepted = peers[0].tally.accepted
            follow(
                peers, lambda: any(joiner.tally.peer in trainers for trainers in accepted.values())
            )
            seconds, rounds = time.monotonic() - began_s, last_round(peers) - came
    rate = None if wan is None else parse_profile(wan).down_mbit
    transfer_s = 0.0 if rate is None else 8 * size_bytes / 1e6 / rate
    report(
        "arrival",
        round(seconds, 1),
        "s",
        rounds=rounds,
        model_mb=round(size_bytes / 1e6),
        transfer_s=round(transfer_s, 1),
    )
    return ExitCode.INVALID if check and seconds > _BAR_S + transfer_s else ExitCode.OK
