"""Measure the held-out loss increase that a poisoning peer causes on a real network.

For each seed, the honest peers train alone and then with one more peer that attacks from its first
round; each has the same samples per round in both runs. Unlike `tools/simulate-training --attack`,
audits are on, and the attacker does not see the other updates first.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import click

from lab.attacks.catalogue import BYZANTINE_PEER, Attack, set_attack
from lab.bench.report import check_bounds, check_option, report
from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.options import config_option, stop_on_signals
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from psyche_p2p.config import load_run_config
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Evaluated

_HONEST, _SAMPLES = 2, 4
"""With more honest peers, audits would soon eject the attacker (`tools/bench byzantine`)."""
_MOST_NATS = 0.1
_ATTACKS = (Attack.COVERED_SQUARES, Attack.LATE_POISONING)


class _AttackedNetwork(LocalNetwork):
    """A network in which every peer after the honest ones runs `attack`."""

    attack: Attack

    def assemble(self) -> list[Peer]:
        for peer in super().assemble()[_HONEST:]:
            set_attack(peer.home, self.attack)
        return self.peers


@click.command(help=__doc__, epilog="Example: tools/bench harm --seeds 1 --rounds 100")
@click.option(
    "--seeds", type=click.IntRange(1), default=3, show_default=True, help="Number of seeds."
)
@click.option("--rounds", type=click.IntRange(1), default=200, show_default=True)
@config_option("nano")
@check_option
def bench(seeds: int, rounds: int, path: Path, check: bool) -> ExitCode:
    stop_on_signals()
    is_met: dict[str, bool] = {}
    for seed in range(seeds):
        without = _train(path, seed, rounds, Attack.NONE)
        for attack in _ATTACKS:
            beside = _train(path, seed, rounds, attack)
            about = {"attack": attack.value, "seed": seed}
            cost = round(beside - without, 4)
            report("harm.cost", cost, "nats", without=round(without, 4), **about)
            is_met[f"cost of {attack.value}, seed {seed}"] = cost < _MOST_NATS
    return check_bounds(is_met, check)


def _train(path: Path, seed: int, rounds: int, attack: Attack) -> float:
    plan = Plan((0,) * (_HONEST + (attack is not Attack.NONE)), seed=seed)
    sizes = (f"rounds.global_batch_size_{end}={_SAMPLES * plan.peers}" for end in ("start", "end"))
    changes = ("rounds.equal_batches=true", *sizes)
    config = make_run_config(load_run_config(path), plan, rounds, changes)
    with tempfile.TemporaryDirectory(prefix="psyche-harm-") as folder:
        network = _AttackedNetwork(plan, config, Path(folder), None, {_HONEST: BYZANTINE_PEER})
        network.attack = attack
        peers = train_to_end(network)
    noted = peers[0].tally.noted
    *_, last = (event for event in noted if isinstance(event, Evaluated) and event.tier == 0)
    return last.loss
