"""What each habit comes to on a host and a worker, with lossless transfers.

The same script on a single machine is the oracle. Nothing may differ from it silently.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal

from tests.support.launch.habits import losses, scripts, trainers


@dataclass(frozen=True)
class Case:
    """A script and its outcome. By default it uses the worker, and matches without a warning."""

    script: Callable[[], Any]
    variant: Literal["micro", "rows", "late", "slow_host"] = "micro"
    """With `rows`, a step is one batch. Otherwise it has four micro-batches."""
    worker: Literal["used", "idle", "dismissed", "dies"] = "used"
    matches: Literal["all", "weights", "nothing"] = "all"
    """`all` is the weights and the logged losses."""
    warning: str = ""
    """A line with a pattern for each of the host's warnings."""
    slowdown: float = 1
    """Of the simulated compute, for a script whose steps have few tokens."""

    @property
    def name(self) -> str:
        return f"{self.script.__name__}-{self.variant}"


WITH_ROLLOUTS = (trainers.grpo, trainers.grpo_one_group, trainers.grpo_off_policy, trainers.rloo)
_ALSO_BY_ROWS = (
    *(trainers.plain, trainers.causal, scripts.tagging, scripts.completions, scripts.decay),
    *(trainers.sft, trainers.sft_packed, trainers.sft_wrapped, trainers.sft_padding_free),
    *(trainers.dpo, trainers.dpo_precomputed, scripts.preferences),
    *(trainers.reward, *WITH_ROLLOUTS),
)
_ALSO_LATE = (
    *(losses.closure, losses.alternating, losses.growing_global, losses.on_log),
    *(losses.ema_in_closure, losses.lora_scale, losses.frozen_row, trainers.dpo_moving_reference),
)
_OWN_MODEL_LOSSES = (losses.rare_class, losses.late_contrastive, losses.hardest_tokens)
_MATCHING = (
    *_ALSO_BY_ROWS,
    *_ALSO_LATE,
    # Data
    *(scripts.unseeded, scripts.labels, scripts.own_generator, scripts.dated, scripts.workers),
    scripts.stream,
    # Losses
    *(scripts.class_weights, losses.weighted, losses.focal, losses.contrastive, losses.neftune),
    *(losses.global_step, losses.reads_rate, losses.attribute, losses.array, losses.ema),
    *(losses.smoothing, trainers.kto, trainers.orpo, trainers.cpo),
    *_OWN_MODEL_LOSSES,
    # Models
    *(scripts.lora_head, scripts.unfreeze, scripts.prune, trainers.checkpointing, trainers.moe),
    *(trainers.random_frozen, trainers.model_init),
    # Optimizers
    *(scripts.own_optimizer, scripts.scheduler, scripts.rate_callback, scripts.lora_plus),
    *(trainers.adafactor, trainers.plateau, trainers.lion),
    # The script's life
    *(scripts.best_model, trainers.sft_best_model, scripts.short_epochs, scripts.twice),
    *(trainers.resume, losses.generates, losses.calls_evaluate),
)
_COUPLING_ROWS = (
    *_OWN_MODEL_LOSSES,
    *(losses.weighted, losses.contrastive, scripts.batch_norm, trainers.moe),
    *(trainers.kto, trainers.orpo, trainers.cpo),
)
_WRITES = "a forward or backward pass writes .*"
_UNMIRRORED = ".*, which cannot be synchronized.*no step is affected"

CASES = (
    *(Case(script) for script in _MATCHING),
    *(Case(script, "rows") for script in _ALSO_BY_ROWS),
    *(Case(script, "late") for script in _ALSO_LATE),
    Case(scripts.masked, slowdown=3),
    Case(trainers.scaler, warning="has failed with .*not finite"),
    Case(trainers.worker_dies, worker="dies"),
    # For a micro-batch without labels, a Trainer logs a multiple of its running loss.
    Case(scripts.mlm, matches="weights", slowdown=6),
    # Noise and rounding are each machine's own.
    Case(trainers.dropout, "rows", matches="nothing"),
    Case(trainers.bf16, "rows", matches="nothing"),
    Case(scripts.packing, "rows", matches="nothing"),
    Case(losses.own_noise, matches="nothing", warning="the loss draws its own random numbers"),
    # Each machine sees only its own passes, as under DDP.
    Case(scripts.batch_norm, warning=_WRITES + "classifier"),
    Case(scripts.batch_norm, "slow_host", warning=_WRITES + "classifier"),
    Case(losses.logs, warning=_WRITES + "seen"),
    Case(losses.collects, matches="nothing", warning=_WRITES + "seen"),
    Case(losses.counter, matches="nothing", warning=_WRITES + "passes"),
    Case(losses.queue, matches="nothing", warning=_WRITES + "queue"),
    Case(losses.adversarial, matches="nothing", warning="the script has its own training_step"),
    # The host does all the work, and the worker still gets the result.
    *(Case(script, "rows", "idle", warning="cannot be split by rows") for script in _COUPLING_ROWS),
    Case(losses.numpy_labels, worker="idle", warning="type ndarray cannot be sent"),
    # The host continues without the worker, in time.
    Case(trainers.new_token, "late", "dismissed", warning="excluded.*frozen tensor .*embed_tokens"),
    Case(trainers.other_alpha, worker="dismissed", warning="scaling\nexcluded.*gradient differs"),
    Case(trainers.step_in_backward, worker="dismissed", warning="leaves no gradient"),
    Case(scripts.adalora, worker="dismissed", warning="rank" + _UNMIRRORED),
    Case(scripts.diverging, worker="dismissed", warning="_forward_hooks" + _UNMIRRORED),
    Case(losses.new_hook, worker="dismissed", warning="_forward_hooks" + _UNMIRRORED),
    Case(losses.substep, worker="dismissed", warning="penalty between micro-batches.*no step"),
    # The mirror cannot see this change, so only a later check does.
    Case(
        losses.environment,
        worker="dismissed",
        matches="nothing",
        warning="on another batch\nwithout workers.*steps [0-9]+ to [0-9]+ may be affected",
    ),
)
"""`hub` and `child` need a launcher, and have their own tests."""
