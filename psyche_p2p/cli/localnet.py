"""tools/localnet: a whole network on this machine, watched, and judged at its end."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.localnet_options import (
    SECONDS,
    conclude,
    config_option,
    emulated_links,
    network_options,
    parse_tiers,
    stop_on_signals,
    work_folder,
)
from psyche_p2p.cli.main import run_command
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.files import storage_error
from psyche_p2p.localnet.display import make_display
from psyche_p2p.localnet.network import LocalNetwork, Supervisor
from psyche_p2p.localnet.outcome import summary_lines
from psyche_p2p.localnet.peer import Peer
from psyche_p2p.localnet.plan import DEFAULT_ROUNDS, Plan, make_run_config, require_tiers
from psyche_p2p.observe.dashboard import Dashboard

_MODEL = "localnet-model"
"""In the system's folder for temporary files."""


@click.command(epilog="Example: psyche-peer localnet --tiers 0,1,1 --config nano --headless")
@click.option(
    "--tiers",
    default="0,1,1",
    show_default=True,
    callback=parse_tiers,
    help="One trainer a tier.",
)
@config_option("small")
@click.option("--witnesses", type=click.IntRange(0, 64), default=0, help="Peers that only verify.")
@click.option(
    "--authority",
    "has_authority",
    is_flag=True,
    help="The first peer alone decides (centralized mode).",
)
@click.option(
    "--synergy-phase-a-rounds",
    type=click.IntRange(1),
    help="Rounds with the suffix gate closed and no distillation; with the next.",
)
@click.option(
    "--synergy-ramp-rounds", type=click.IntRange(1), help="Rounds over which both then grow."
)
@click.option("--data-dir", type=PATH, help="Where a run on token files finds them.")
@click.option(
    "--checkpoint", type=PATH, help="What a run made with `run create --from` begins with."
)
@click.option(
    "--base",
    default="",
    help="The model of a run made with `run create --lora-rank`, as for `start`.",
)
@click.option(
    "--base-precision",
    default="auto",
    callback=lambda _ctx, _param, text: tuple(text.split(",")),
    help="What the peers hold it in, in turn, like float32,int8,nf4.",
)
@click.option(
    "--exit-after-steps",
    type=click.IntRange(1),
    help=f"Rounds of the run.  [default: {DEFAULT_ROUNDS} without --exit-after-s]",
)
@click.option("--exit-after-s", type=SECONDS, help="Stop then, start-up included.")
@click.option(
    "--give-up-after-s",
    type=SECONDS,
    default=180.0,
    show_default=True,
    help="Fail when nothing has moved for so long.",
)
@click.option("--kill-every", "kill_every_s", type=SECONDS, help="Kill -9 and restart a peer.")
@network_options
def localnet(
    path: Path,
    changes: tuple[str, ...],
    synergy_phase_a_rounds: int | None,
    synergy_ramp_rounds: int | None,
    exit_after_steps: int | None,
    wan: str | None,
    headless: bool,
    json_path: Path | None,
    keep: Path | None,
    **options: Any,
) -> int:
    """Start a bootstrap peer and the rest on this machine, train, and check the outcome.

    Each peer is a process of its own with its own home folder. The first is given the run; the
    others find it from the first one's address and the run's name. When this ends, however it ends,
    so do they. The folder with all homes and logs is kept, and named, if anything failed. Of a run
    that went well the model is kept, until the next one.

    \b
    Exit codes:
      0    all rounds (or --exit-after-s) done, same parameters everywhere, no errors
      2    wrong options
      3    the configuration is wrong
      5    the disk refused
      10   --wan, and this machine cannot; or no psyche-peer
      11   something failed: the lines FAILED say what
      130  interrupted
    """
    stop_on_signals()
    base = load_run_config(path)
    plan = Plan(**options)
    changes += _synergy(phase_a_rounds=synergy_phase_a_rounds, ramp_rounds=synergy_ramp_rounds)
    require_tiers(plan.tiers, base)
    if exit_after_steps is None and plan.exit_after_s is None:
        exit_after_steps = DEFAULT_ROUNDS
    config = make_run_config(base, plan, exit_after_steps, changes)
    with emulated_links(wan, plan.peers, plan.seed) as links, work_folder(keep) as work:
        click.echo(f"run {config.run.name}, id {run_id(config).hex()}, seed {plan.seed}")
        tiers = ", ".join(map(str, plan.tiers))
        click.echo(f"{plan.peers} peers, at tiers {tiers}; in {work.path}")
        display = make_display(headless, config.run.total_rounds)
        network = LocalNetwork(plan, config, work.path, links)
        with Dashboard([peer.events_path for peer in network.assemble()]) as page:
            click.echo(f"look at them in a browser: {page.address}")
            supervisor = Supervisor(network, display)
            outcome = supervisor.run(config.run.total_rounds if exit_after_steps else 1)
        work.is_kept = keep is not None or bool(outcome.problems)
        model = None if outcome.problems else _find_model(network.peers)
        if model is not None and keep is None:
            model = _keep_model(model, work.path / "former-model")
    trial = [] if model is None else _describe_trial(model)
    return conclude(outcome, [*summary_lines(outcome), *trial], json_path)


def _find_model(peers: Sequence[Peer]) -> Path | None:
    """The newest checkpoint of the largest model that they trained."""
    found = [
        (-peer.tally.tier, path.name, path)
        for peer in peers
        for path in peer.home.glob("runs/*/checkpoints/round-*")
    ]
    return max(found)[-1] if found else None


def _keep_model(checkpoint: Path, former: Path) -> Path | None:
    """Put it where the last network's model is, which goes to `former`; None if that cannot be."""
    place = Path(tempfile.gettempdir()) / _MODEL
    try:
        if place.exists():
            place.rename(former)
        return checkpoint.rename(place)
    except OSError as error:  # somebody else's, on a machine with several users
        click.echo(f"warning: {storage_error('cannot keep the model in', place, error)}", err=True)
        return None


def _describe_trial(model: Path) -> Iterator[str]:
    from psyche_p2p.node.reporting import find_trial  # a second and more, needed only at the end

    yield f"model           {model}"
    yield f"try it          {find_trial(model)}"


def _synergy(**rounds: int | None) -> tuple[str, ...]:
    """The coupled schedule as changes of the run."""
    given = {key: value for key, value in rounds.items() if value is not None}
    return tuple(f"distillation.synergy.{key}={value}" for key, value in given.items())


if __name__ == "__main__":
    run_command(localnet)
