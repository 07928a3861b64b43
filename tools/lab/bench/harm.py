"""How much worse a model gets beside a liar than without that peer, on a real network.

For every seed the honest peers train alone, and then with one more who lies from its first round
on; each has the same samples a round in both. Unlike `tools/simulate-training --lie` this has
audits, and a liar that has not heard the others before it speaks.
"""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path

import click

from lab.attacks.behaviour import Lie, order_lie
from lab.bench.report import report
from lab.soak.lies import LIAR
from psyche_p2p.cli.localnet_options import config_option, stop_on_signals
from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Evaluated, UpdateExcluded
from psyche_p2p.localnet.network import LocalNetwork, train_to_end
from psyche_p2p.localnet.peer import Peer
from psyche_p2p.localnet.plan import Plan, make_run_config

_HONEST, _SAMPLES = 2, 4
"""With more, the liar would soon be ejected (`tools/bench liars`)."""
_LIES = (Lie.FAINT_PUSH, Lie.LATE_PUSH)


class _BesideLiar(LocalNetwork):
    """Whoever is there beyond the honest peers tells this lie."""

    lie: Lie

    def assemble(self) -> list[Peer]:
        for peer in super().assemble()[_HONEST:]:
            order_lie(peer.home, self.lie)
        return self.peers


@dataclass(frozen=True, slots=True)
class _Ending:
    loss: float
    left_out: list[int]
    """In how many rounds each peer was."""


@click.command(help=__doc__, epilog="Example: tools/bench harm --seeds 1 --rounds 100")
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True, help="From 0 on.")
@click.option("--rounds", type=click.IntRange(1), default=200, show_default=True)
@config_option("nano")
def bench(seeds: int, rounds: int, path: Path) -> ExitCode:
    stop_on_signals()
    for seed in range(seeds):
        without = _train(path, seed, rounds, Lie.NONE)
        for lie in _LIES:
            beside = _train(path, seed, rounds, lie)
            about = {"lie": lie.value, "seed": seed, "left_out_rounds": beside.left_out}
            cost = round(beside.loss - without.loss, 4)
            report("harm.cost", cost, "nats", without=round(without.loss, 4), **about)
    return ExitCode.OK


def _train(path: Path, seed: int, rounds: int, lie: Lie) -> _Ending:
    plan = Plan((0,) * (_HONEST + (lie is not Lie.NONE)), seed=seed)
    sizes = (f"rounds.global_batch_size_{end}={_SAMPLES * plan.peers}" for end in ("start", "end"))
    changes = ("rounds.equal_batches=true", *sizes)
    config = make_run_config(load_run_config(path), plan, rounds, changes)
    with tempfile.TemporaryDirectory(prefix="psyche-harm-") as folder:
        network = _BesideLiar(plan, config, Path(folder), None, {_HONEST: LIAR})
        network.lie = lie
        peers = train_to_end(network)
    noted = peers[0].tally.noted
    *_, last = (one for one in noted if isinstance(one, Evaluated) and one.tier == 0)
    left_out = [peer for one in noted if isinstance(one, UpdateExcluded) for peer in one.trainers]
    return _Ending(last.loss, [left_out.count(peer.tally.peer) for peer in peers])
