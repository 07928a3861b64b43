"""`tools/localnet`: run and check a complete network on this machine."""

import gc

if __name__ == "__main__":
    gc.disable()  # while torch is imported, as in the shipped trainer

import shlex
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from lab.attacks.catalogue import Attack
from lab.localnet.cheater import ATTACKS, require_convictable
from lab.localnet.demo import DEMO_RUN, lacks_data, prepare_demo, supply_speeches
from lab.localnet.display import make_display
from lab.localnet.network import LocalNetwork, Supervisor
from lab.localnet.options import (
    SECONDS,
    conclude,
    config_option,
    emulated_links,
    network_options,
    parse_fractions,
    parse_tiers,
    stop_on_signals,
    work_folder,
)
from lab.localnet.peer import Peer
from lab.localnet.plan import (
    CHEATER_TIER,
    DEFAULT_STEPS,
    Plan,
    make_run_config,
    require_helpers,
    require_students,
    require_tiers,
)
from lab.localnet.summary import (
    describe_distillation,
    describe_learning,
    describe_sample,
    describe_training,
    describe_verification,
)
from psyche_p2p.api.session import REPORT
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.cli.options import PATH
from psyche_p2p.common.files import storage_error
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.model.spec.tokenizer_files import is_byte_level
from psyche_p2p.observe.dashboard import Dashboard, write_report
from psyche_p2p.observe.verify_command import VerifyFiles, format_verify_command
from psyche_p2p.runs.budget import describe_unfinished_schedule
from psyche_p2p.runs.creation.plan import count_rounds

_PROMPT = "The people of the"


@click.command(epilog="Example: tools/localnet --tiers 0,1,1 --cheater negated")
@click.option(
    "--tiers",
    default="0,1,1",
    show_default=True,
    callback=parse_tiers,
    help="The trainers to start, as a comma-separated list of their tiers. Tier 0 trains the full "
    "model, and each further tier halves the FFN width (MatFormer).",
)
@click.option(
    "--helper-fractions",
    default="",
    callback=parse_fractions,
    help="For each trainer, the fraction of each FFN that it trains as a helper, or 0, such as "
    "0,0.5,0.25. A helper needs tier 0.",
)
@config_option(None)
@click.option(
    "--device",
    default="cpu",
    show_default=True,
    help="The device that all trainers share: auto, cpu, cuda, cuda:N or mps.",
)
@click.option(
    "--witnesses",
    type=click.IntRange(0, 64),
    default=1,
    show_default=True,
    help="The number of witnesses, which verify updates without training.",
)
@click.option(
    "--cheater",
    type=click.Choice([attack.value for attack in ATTACKS]),
    metavar="ATTACK",
    help=f"Add a dishonest trainer of tier {CHEATER_TIER}. It must fail an audit, be "
    "ejected, and have its updates rolled back unless its share is small. The attacks are: "
    + ", ".join(f"{attack.value} ({what})" for attack, what in ATTACKS.items())
    + ".",
)
@click.option(
    "--distill",
    is_flag=True,
    help="Turn on distillation: tier 0 sends its top-k logits to the narrower trainers.",
)
@click.option(
    "--authority",
    "has_authority",
    is_flag=True,
    help="Let the first peer decide every block, as --owner-decides does (centralized mode).",
)
@click.option(
    "--synergy-phase-a-rounds",
    type=click.IntRange(1),
    help="The length of an initial phase in which all tiers train only the FFN neurons that they "
    "share, without distillation. Enables distillation and the suffix gate, which later phases in "
    "the remaining neurons. Requires --synergy-ramp-rounds.",
)
@click.option(
    "--synergy-ramp-rounds",
    type=click.IntRange(1),
    help="Rounds over which the suffix gate and distillation ramp up after phase A.",
)
@click.option(
    "--data-dir",
    type=PATH,
    help="The directory of the run's token files.  [default: for a preset without data, the "
    "built-in speeches]",
)
@click.option(
    "--checkpoint", type=PATH, help="The initial weights of a run created with `run create --from`."
)
@click.option(
    "--base",
    default="",
    help="The base model of a LoRA run: its directory or Hugging Face name.",
)
@click.option(
    "--exit-after-rounds",
    type=click.IntRange(1),
    help="The token budget, in rounds of the configured batch size. If updates are missed, the "
    f"run takes more rounds.  [default: 20; with --config, {DEFAULT_STEPS} local steps unless "
    "--exit-after-s is given]",
)
@click.option(
    "--exit-after-s",
    type=SECONDS,
    help="Stop after this many seconds of training, but complete at least one round.",
)
@click.option(
    "--give-up-after-s",
    type=SECONDS,
    default=180.0,
    show_default=True,
    help="Fail after this many seconds without progress.",
)
@click.option(
    "--kill-every",
    "kill_every_s",
    type=SECONDS,
    help="Kill (SIGKILL) and restart a peer at this interval, in seconds.",
)
@network_options
def localnet(
    path: Path | None,
    changes: tuple[str, ...],
    cheater: str | None,
    distill: bool,
    synergy_phase_a_rounds: int | None,
    synergy_ramp_rounds: int | None,
    exit_after_rounds: int | None,
    wan: str | None,
    headless: bool,
    json_path: Path | None,
    keep: Path | None,
    **options: Any,
) -> int:
    """Start a complete network of peers on this machine, train, and check the outcome.

    Without --config, a model of 0.26M parameters learns English from the State of the Union
    addresses, in under a minute on two idle cores.

    Each peer is a separate process with its own state directory. The first is the owner's; the
    others find the run by the first peer's address and the run's name. All peers stop when this
    command exits. After a failure, all state directories and logs are kept, and their path is
    printed. After a success, the trained model, the report and the run's archive are kept until the
    next localnet replaces them, and the last line is the command that verifies the model.

    \b
    Exit codes:
      0    all tokens (or --exit-after-s) done, identical weights on all honest peers,
           no errors, and any --cheater audited, ejected and rolled back; without faults,
           also confirmed weights and no recount
      2    invalid options
      3    invalid configuration
      5    disk error
      10   --wan is unsupported on this machine, or psyche-peer is missing
      11   a check failed: see the FAILED lines
      130  interrupted
    """
    stop_on_signals()
    base = load_run_config(path or DEMO_RUN)
    plan = Plan(cheater=None if cheater is None else Attack(cheater), **options)
    is_demo = path is None
    if is_demo and (plan.data_dir or plan.checkpoint or plan.base):
        raise click.UsageError("--data-dir, --checkpoint and --base need their run's --config")
    if distill:
        require_students(plan)
        changes = ("distillation.enabled=true", *changes)
    synergy = _synergy(phase_a_rounds=synergy_phase_a_rounds, ramp_rounds=synergy_ramp_rounds)
    changes = (*synergy, *changes)  # --set comes last, so it can switch one of the two off again
    require_tiers(plan.tiers, base)
    if exit_after_rounds is None and plan.exit_after_s is None:
        exit_after_rounds = _count_default_rounds(base, is_demo=is_demo)
    config = make_run_config(base, plan, exit_after_rounds, changes)
    has_own_tokens = is_demo or lacks_data(config)
    require_helpers(plan, config)
    require_convictable(plan, config)
    _warn_of_long_schedule(config)
    with emulated_links(wan, plan.peers, plan.seed) as links, work_folder(keep) as work:
        click.echo(f"run {config.run.name}, seed {plan.seed}\n{config.run.description}")
        click.echo(f"{_describe_peers(plan)}\nstate directories: {work.path}")
        if is_demo:
            plan, config = prepare_demo(plan, config, work.path)
        elif has_own_tokens:
            click.echo("without --data-dir, the run trains on the built-in speeches")
            plan, config = supply_speeches(plan, config, work.path)
        display = make_display(headless, config.run.total_tokens)
        archiving = {0: ("--archive", str(work.path / "archive"))}
        network = LocalNetwork(plan, config, work.path, links, arguments=archiving)
        network.assemble()
        # An ejected cheater's events end before the rollback, and are not to be trusted anyway.
        event_logs = [peer.events_path for peer in network.honest]
        with Dashboard(event_logs) as dashboard:
            click.echo(f"dashboard: {dashboard.address}")
            supervisor = Supervisor(network, display)
            outcome = supervisor.run(config.run.total_tokens if exit_after_rounds else 1)
        work.is_kept = keep is not None or bool(outcome.problems)
        model = None if outcome.problems else _find_model(network.honest)
        archive: Path | None = work.path / "archive"
        report = work.path / REPORT
        write_report(event_logs, report)
        if model is not None and keep is None:
            report = _keep(report, REPORT, work.path) or report
            model = _keep(model, "model", work.path)
            archive = _keep(work.path / "archive", "archive", work.path)
            if has_own_tokens and plan.data_dir is not None:
                plan = replace(plan, data_dir=_keep(plan.data_dir, "tokens", work.path))
    lines = [
        *describe_training(outcome),
        *describe_distillation(network.honest, config.distillation),
    ]
    if not outcome.problems:
        lines += describe_learning(network.honest, config.model)
        if is_demo and len(set(plan.tiers)) > 1:
            lines.append("model width     matters only in long runs: see docs/benchmarks.md")
    if model is not None:
        lines += _describe_trial(model, has_sample=is_demo or is_byte_level(config.model))
        lines.append(f"report          {report}")
    lines += ["", *describe_verification(outcome, network)]
    if model is not None and archive is not None:
        lines.append(_advise_verifying(model, archive, config, plan, is_demo=is_demo))
    return conclude(outcome, lines, json_path)


def _count_default_rounds(base: RunConfig, *, is_demo: bool) -> int:
    if is_demo:
        return base.run.total_tokens // base.round_tokens
    return -(-DEFAULT_STEPS // base.optimizer.steps_per_round)


def _warn_of_long_schedule(config: RunConfig) -> None:
    if warning := describe_unfinished_schedule(config, count_rounds(config)):
        click.echo(f"warning: {warning}", err=True)


def _describe_peers(plan: Plan) -> str:
    parts = [f"trainers at tiers {', '.join(map(str, plan.tiers))}"]
    if plan.cheater is not None:
        parts.append(f"a cheater (peer {len(plan.tiers)}) that {ATTACKS[plan.cheater]}")
    if plan.witnesses:
        parts.append("a witness" if plan.witnesses == 1 else f"{plan.witnesses} witnesses")
    return f"{plan.peers} peers: {'; '.join(parts)}"


def _find_model(peers: Sequence[Peer]) -> Path | None:
    """Return the newest checkpoint of the largest tier that the peers trained."""
    checkpoints = [
        (-peer.tally.tier, path.name, path)
        for peer in peers
        for path in peer.home.glob("runs/*/checkpoints/round-*")
    ]
    return max(checkpoints)[-1] if checkpoints else None


def _keep(source: Path, name: str, work: Path) -> Path | None:
    """Move a result to its place in the temporary directory, and the previous one into `work`.

    Return the new path, or None if the move fails.
    """
    target = Path(tempfile.gettempdir()) / f"localnet-{name}"
    try:
        if target.exists():
            target.rename(work / f"former-{name}")
        return source.rename(target)
    except OSError as error:  # it may belong to another user
        click.echo(
            f"warning: {storage_error(f'cannot keep the {name} in', target, error)}", err=True
        )
        return None


def _advise_verifying(
    model: Path, archive: Path, config: RunConfig, plan: Plan, *, is_demo: bool
) -> str:
    base = Path(plan.base) if plan.base else plan.checkpoint
    files = VerifyFiles(
        model=model,
        archive=archive,
        data_dirs={} if plan.data_dir is None else {config.data.manifest: plan.data_dir},
        base=None if is_demo else base,  # the seed gives the demonstration's checkpoint
    )
    return f"verify it       {format_verify_command([config], files)}"


def _describe_trial(model: Path, *, has_sample: bool) -> Iterator[str]:
    from psyche_p2p.node.status.reporting import format_generate_command  # slow to import

    command = format_generate_command(model)
    if has_sample:
        if (model / "config.json").is_file():  # a whole model, not an adapter
            yield from describe_sample(model, _PROMPT)
        command = shlex.join(["psyche-peer", "generate", str(model), "--prompt", _PROMPT])
    yield f"model           {model}"
    yield f"try it          {command}"


def _synergy(**rounds: int | None) -> tuple[str, ...]:
    """Convert the --synergy-* options to configuration overrides."""
    given = {key: value for key, value in rounds.items() if value is not None}
    if not given:
        return ()
    schedule = (f"distillation.synergy.{key}={value}" for key, value in given.items())
    return ("distillation.enabled=true", "distillation.suffix_gate.enabled=true", *schedule)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    run_command(localnet, prog_name="tools/localnet")
