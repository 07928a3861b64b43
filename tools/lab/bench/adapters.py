"""Compare LoRA fine-tuning by three peers with peft and AdamW on one machine.

    tools/bench adapters --from HuggingFaceTB/SmolLM2-135M-Instruct --data docs

The run comes from `psyche-peer run create --lora-rank`, shortened to suit a CPU. Its peers hold the
base model in float32, int8 and NF4. Then peft trains adapters of the same rank on the same samples,
once per --rate. `adapters.share` is the peers' held-out loss reduction divided by that of the best
peft run. With `--check`, the exit code is 11 if it is below 0.9.
"""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from pathlib import Path

import click
import torch
import torch.nn.functional as F

from lab.bench.network import bench_folder
from lab.bench.report import report
from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.options import stop_on_signals
from lab.localnet.plan import Plan, make_run_config
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.cli.run.create import create
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.schedule import compute_learning_rate
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.errors import ExitCode, LocalError
from psyche_p2p.ids import BatchInterval
from psyche_p2p.model.checkpoint.base_model import load_merged
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.inference import evaluate
from psyche_p2p.model.nn.loss import split_tokens
from psyche_p2p.model.nn.transformer import Transformer, model_from_state
from psyche_p2p.node.options import RUN_FILE, TOKENS_FOLDER
from psyche_p2p.runs.lora_defaults import DEFAULT_RANK

_PRECISIONS = ("float32", "int8", "nf4")
_SMALL_ROUNDS = (
    "data.sequence_length=256",
    "rounds.global_batch_size_start=6",
    "rounds.global_batch_size_end=6",
)
_MEASURED_SAMPLES, _MICRO_BATCH = 64, 8
_GIVE_UP_AFTER_S = 600.0
_BAR = 0.9


@click.command(help=__doc__, epilog="Example: tools/bench adapters --from MODEL --data docs")
@click.option(
    "--from",
    "source",
    metavar="MODEL",
    required=True,
    help="Model directory or Hugging Face Hub id.",
)
@click.option("--data", "place", metavar="PLACE", required=True, help="Text to fine-tune on.")
@click.option("--rounds", type=click.IntRange(1), default=30, show_default=True)
@click.option(
    "--rate",
    "rates",
    type=click.FloatRange(0, min_open=True),
    multiple=True,
    default=(1e-3, 3e-3),
    show_default=True,
    help="AdamW learning rate; repeatable.",
)
@changes_option
@click.option("--keep", type=PATH, help="Keep the run, homes and logs in this directory.")
@click.option("--check", is_flag=True, help="Fail if the threshold is missed.")
def bench(
    source: str,
    place: str,
    rounds: int,
    rates: tuple[float, ...],
    changes: tuple[str, ...],
    keep: Path | None,
    check: bool,
) -> ExitCode:
    stop_on_signals()
    with bench_folder(keep) as folder:
        run, model = folder / "run", find_model(source)
        _create_run(source, place, run)
        plan = Plan(
            tiers=(0,) * len(_PRECISIONS),
            give_up_after_s=_GIVE_UP_AFTER_S,
            data_dir=run / TOKENS_FOLDER,
            base=str(model),
            base_precision=_PRECISIONS,
        )
        overrides = (*_SMALL_ROUNDS, *changes)
        config = make_run_config(load_run_config(run / RUN_FILE), plan, rounds, overrides)
        samples = load_samples(config, plan.data_dir)
        pretrained = open_checkpoint(model)
        before = _measure(model_from_state(pretrained.config, pretrained.read_state()), samples)
        report("adapters.before", round(before, 4), "nats")
        first = train_to_end(LocalNetwork(plan, config, folder, None))[0]
        together = max(first.home.glob("runs/*/checkpoints/round-*"))
        ours = _measure(load_merged(together), samples)
        rate = config.schedule.learning_rate
        report("adapters.peers", round(ours, 4), "nats", learning_rate=rate)
        theirs = []
        for rate in rates:
            adapters = _train_alone(config, samples, model, rate, folder / f"peft-{rate:g}")
            theirs.append(_measure(load_merged(adapters), samples))
            report("adapters.peft", round(theirs[-1], 4), "nats", learning_rate=rate)
    gain = before - min(theirs)
    if gain <= 0:
        raise LocalError("peft learned nothing at these rates", "try others with --rate")
    share = (before - ours) / gain
    report("adapters.share", round(share, 3))
    return ExitCode.INVALID if check and share < _BAR else ExitCode.OK


def _create_run(source: str, place: str, out: Path) -> None:
    arguments = [
        "--from",
        source,
        "--data",
        place,
        "--lora-rank",
        str(DEFAULT_RANK),
        "--out",
        str(out),
    ]
    with redirect_stdout(sys.stderr):  # stdout is reserved for results
        create.main([*arguments, "--json"], standalone_mode=False)


def _measure(model: Transformer, samples: SampleSource) -> float:
    """Compute the held-out loss the way peers do."""
    tokens_bt = torch.from_numpy(samples.heldout_samples(0, _MEASURED_SAMPLES))
    return evaluate(model, torch.split(tokens_bt, _MICRO_BATCH))[0].loss


def _train_alone(
    config: RunConfig, samples: SampleSource, model: Path, rate: float, out: Path
) -> Path:
    """Train LoRA adapters with peft on the same batches and learning rate schedule."""
    from peft import LoraConfig, get_peft_model  # seconds, which --help need not wait for
    from transformers import AutoModelForCausalLM

    torch.manual_seed(config.run.seed)
    pretrained = AutoModelForCausalLM.from_pretrained(
        str(model), dtype=torch.float32, trust_remote_code=False
    )
    rank = config.model.lora.rank
    lora = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
    adapted = get_peft_model(pretrained, lora)
    parameters = [parameter for parameter in adapted.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(parameters, weight_decay=0.0)
    total, size = config.run.total_tokens, config.rounds.global_batch_size_start
    schedule = config.schedule.model_copy(update={"learning_rate": rate})
    for number, start in enumerate(range(0, total, config.round_tokens)):
        tokens = range(start, start + config.round_tokens)
        optimizer.param_groups[0]["lr"] = float(compute_learning_rate(schedule, total, tokens))
        batch = BatchInterval(number * size, (number + 1) * size)
        inputs_bt, targets_bt = split_tokens(torch.from_numpy(samples.train_samples(batch)))
        logits_btv = adapted(input_ids=inputs_bt, use_cache=False).logits
        optimizer.zero_grad()
        loss = F.cross_entropy(logits_btv.flatten(0, 1), targets_bt.flatten())
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    adapted.save_pretrained(out)
    return out
