"""The distance of honest and of false work from its replay, in one process and without a clock.

Stand-ins: bf16 is emulated on a CPU, and noise of 0.02% on the small models' weights makes a bf16
trainer round otherwise than its auditor, as other hardware would.
"""

import gc
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import click
import torch
from tokenizers import Tokenizer

from lab import simulate_training
from lab.bench.figures import Figure, Result, print_figures, remember, seed_option, shared_options
from lab.bench.network import bench_folder
from lab.text import make_samples, read_speeches
from lab.trainer.audited_run import (
    SAMPLES,
    SMALLEST_BF16,
    AuditedRun,
    Participant,
    make_config,
    make_setup,
)
from lab.trainer.commands import make_train
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import BatchInterval, Helper
from psyche_p2p.config import LoRAConfig, ModelConfig, Quantization
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.runs.creation.lora_defaults import with_quantization
from psyche_p2p.training.audits.distance import measure_distance
from psyche_p2p.training.batches import RoundBatch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import Reexecuted, Save, Warned
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.state import TrainingState, open_training_state
from psyche_p2p.training.step import clip, compute_update

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_HONEST, MIN_REPLACED = 0.08, 0.3
_BITS, _LENGTH, _RANK, _ADAPTER_STD = (1, 2, 4), 128, 8, 0.005
_FP32, _BF16 = Participant(), Participant(Precision.BFLOAT16, noise=2e-4)
_LOCAL_STEPS = ((16, 0.012), (32, 0.012), (128, 0.005))
"""Local steps and learning rates; 0.005 is this width's default."""
_TWO_LAYERS = {"num_layers": 2}
_EXPERTS = {"num_experts": 16, "experts_per_token": 2, "intermediate_size": 64}
_DISTILLATION = {"enabled": True, "start_round": 0, "warmup_rounds": 1, "top_k": 9}


@dataclass(frozen=True, slots=True)
class _Fleet:
    """Honest trainers of a tiny model, and the changes to its configuration."""

    machines: Sequence[Participant]
    changes: dict[str, dict[str, Any]] = field(default_factory=dict)
    has_lora: bool = False


_FLEETS = {
    "dense": _Fleet((_FP32, _BF16, _BF16), {"model": _TWO_LAYERS}),
    "tiers": _Fleet(
        (_FP32, replace(_BF16, tier=1), replace(_BF16, helper=Helper(34))),
        {"model": _TWO_LAYERS},
    ),
    "lora": _Fleet((_BF16, _BF16, _FP32), has_lora=True),
    "moe": _Fleet((_FP32, _BF16, _BF16), {"model": _EXPERTS}),
    "distillation": _Fleet((_BF16, replace(_BF16, tier=1)), {"distillation": _DISTILLATION}),
}
"""Each gives three audits a round; in the last, one is of targets."""


def open_pretrained(folder: Path, name: str, seed: int, *, has_lora: bool) -> TrainingState:
    """Open a trainer of a pretrained model on the State of the Union addresses."""
    base = find_model(name)
    model = _add_lora(base) if has_lora else open_checkpoint(base).config
    model = model.model_copy(update={"max_tier": 0})
    config = simulate_training.make_config(model, _LENGTH, 64, seed, {"optimizer.name": "adamw"})
    text = read_speeches(range(2009, 2013)).decode()
    tokens = Tokenizer.from_file(str(base / "tokenizer.json")).encode(text).ids
    given = {"base": str(base)} if has_lora else {"checkpoint": base}
    setup = make_setup(folder, config, 0, micro_batch=4, **given)
    state = open_training_state(setup, samples=make_samples(tokens, config.data))
    generator = torch.Generator().manual_seed(seed)
    for adapter in (tensor for key, tensor in state.masters.items() if "lora_B" in key):
        adapter.normal_(std=_ADAPTER_STD, generator=generator)  # at zero, A has no gradient
    return state


def _add_lora(base: Path) -> ModelConfig:
    checkpoint = open_checkpoint(base)
    lora = LoRAConfig(rank=_RANK, alpha=2 * _RANK, files=describe_base(checkpoint))
    return checkpoint.config.model_copy(update={"lora": lora, "max_tier": 0})


def _measure_pretrained(folder: Path, seed: int, *, has_lora: bool) -> Result:
    """Compute each gradient once, and round the two of the trainer to each size."""
    state, command = open_pretrained(folder, MODEL, seed, has_lora=has_lora), make_train(0, 0, 1, 0)
    samples_bt = torch.from_numpy(state.samples.train_samples(BatchInterval(0, SAMPLES + 1)))

    def compute(precision: Precision, tokens_bt: torch.Tensor) -> Tensors:
        gradients = GradientAccumulator(
            state.config, state.model, state.micro_batch, lambda _: None, precision
        )
        _, update = compute_update(
            state, command, gradients, lambda: RoundBatch(as_text(tokens_bt))
        )
        return clip(state, update, steps=1)

    exact, stripes = compute(Precision.FLOAT32, samples_bt[:-1]), list_stripes(state.config.model)
    bound, result = state.replica.optimizer.compute_norm_bound(1), {}
    for case, tokens_bt in (("honest", samples_bt[:-1]), ("replaced", samples_bt[1:])):
        update = compute(Precision.BFLOAT16, tokens_bt)
        for bits in reversed(_BITS):
            parts = quantize_update(update, stripes, state.tier, bits, bound)
            published = zip(stripes, parts, strict=True)
            result[f"{case}.{bits}_bits"] = measure_distance(published, exact, state.tier)
    return result


def _measure_local_steps(folder: Path, seed: int, steps: int, rate: float) -> Result:
    """Audit a first round of one sample a step, and the same with 15 of 16 samples replaced."""
    schedule = {"learning_rate": rate}
    config = make_config("muloco", steps, model=SMALLEST_BF16, schedule=schedule, **_seeded(seed))
    run = AuditedRun(folder, config, (_BF16,), bits=2, samples=steps)
    run.play()
    honest, false = run.audit(), run.audit(0, run.train_on_other_samples(0, steps * 15 // 16))
    return {
        "honest": honest.distance,
        "honest_passes": honest.outcome == "pass",
        "replaced": false.distance,
        "replaced_fails": false.outcome == "fail",
    }


def _measure_fleet(folder: Path, seed: int, fleet: _Fleet, optimizer: str, rounds: int) -> Result:
    """Audit all work of every round, in fp32 and in bf16 by turns."""
    config = make_config(optimizer, 8, **fleet.changes, **_seeded(seed))
    options: dict[str, Any] = {}
    if fleet.has_lora:
        pretraining = AuditedRun(folder / "pretraining", make_config("muloco", **_seeded(seed)))
        pretraining.play(16)
        base = str(folder / "base")
        pretraining.trainers[0].save(Save(base))
        config = config.model_copy(update={"model": _add_lora(Path(base))})
        config = with_quantization(config, Quantization.NF4)
        options = {"base": base}
    bits = 2 if optimizer == "muloco" else 4
    run = AuditedRun(folder, config, fleet.machines, bits=bits, **options)
    results: list[Reexecuted] = []
    for index in range(rounds):
        run.play()
        audit = partial(run.audit, precision=list(Precision)[index % 2])
        for number, command in enumerate(run.commands):
            results.append(audit(number))
            results += [audit(number, is_targets=True)] if command.teacher else []
    return {
        "audits": len(results),
        "failures": sum(result.outcome == "fail" for result in results),
        "abstentions": sum(result.outcome == "abstain" for result in results),
        "largest_distance": max(result.distance for result in results),
        "largest_share_of_limit": max(result.distance / result.limit for result in results),
        "changes_to_fp32": sum(isinstance(event, Warned) for event in run.events),
    }


def _seeded(seed: int) -> dict[str, Any]:
    return {"run": {"seed": seed}, "data": {"shuffle_seed": seed}}


def _list_figures(folder: Path, seed: int, quick: bool) -> Iterator[Figure]:
    def measure(name: str, part: Callable[..., Result], **settings: Any) -> Result:
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            return remember(
                folder, f"{name}-{seed}", partial(part, Path(scratch), seed, **settings)
            )

    for kind in ("lora",) if quick else ("lora", "full"):
        for name, value in measure(kind, _measure_pretrained, has_lora=kind == "lora").items():
            figure = Figure(f"smollm2.{kind}.{name}", value)
            is_honest = name.startswith("honest")
            yield (
                replace(figure, most=MAX_HONEST)
                if is_honest
                else replace(figure, least=MIN_REPLACED)
            )
    for steps, rate in _LOCAL_STEPS[:1] if quick else _LOCAL_STEPS:
        result = measure(f"steps-{steps}-{rate}", _measure_local_steps, steps=steps, rate=rate)
        for name, value in result.items():
            figure = Figure(f"local_steps.{steps}.{name}", float(value))
            is_bound = steps <= MAX_AUDITED_STEPS and name.endswith(("passes", "fails"))
            yield replace(figure, least=1) if is_bound else figure
    rounds, results = 8 if quick else 40, []
    for (kind, fleet), optimizer in product(_FLEETS.items(), ("adamw", "muloco")):
        settings = {"fleet": fleet, "optimizer": optimizer, "rounds": rounds}
        results.append(
            result := measure(f"{kind}-{optimizer}-{rounds}", _measure_fleet, **settings)
        )
        for name in ("largest_distance", "abstentions"):
            yield Figure(f"honest.{kind}.{optimizer}.{name}", result[name])
    for name in results[0]:
        total = (max if name.startswith("largest") else sum)(result[name] for result in results)
        figure = Figure(f"honest.{name}", total)
        yield replace(figure, most=0) if name == "failures" else figure


@click.command(epilog="Example: tools/bench audits distances --check")
@seed_option
@shared_options
def distances(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Check that honest work is close to its replay, and work on other samples is not.

    SmolLM2-135M trains on eight samples in bf16, with LoRA and with full fine-tuning, at 1, 2 and 4
    bits. A model of 4.3M parameters takes 16 to 128 local steps. Then about 1,200 honest rounds of
    tiny models are audited. --quick covers only LoRA, 16 local steps and 240 rounds.
    """
    torch.set_num_threads(1)
    gc.freeze()  # as the trainer process does: an audit collects garbage before a second model
    with bench_folder(keep) as folder:
        figures = _list_figures(folder, seed, quick)
        return print_figures("audits.distances", figures, as_json, check)
