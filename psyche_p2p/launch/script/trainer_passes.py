"""The passes of a Trainer: all that `launch` knows of transformers' and TRL's losses.

A micro-batch here is the list of `training_step`'s arguments after the model: the inputs, and the
number of labels in the whole step.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel, Trainer

from psyche_p2p.launch.script.checks import list_dropout
from psyche_p2p.launch.script.exchange.messages import Outcome, Part
from psyche_p2p.launch.script.mirror import Mirror, is_library
from psyche_p2p.launch.script.passes import Passes, replaced
from psyche_p2p.launch.script.rows import Rows, count_rows, rebuild, take_rows

_PAIR_TRAINERS = ("DPOTrainer", "RewardTrainer")
"""Not ORPO and CPO: they add a mean over tokens to one over pairs, so no weight fits a part."""
_ROW_WISE_TRAINERS = ("SFTTrainer", "GRPOTrainer", "RLOOTrainer", *_PAIR_TRAINERS)
"""Their loss is a mean over rows or tokens. Wrappers such as Unsloth's only prefix these names."""
_COMPARED_ARGUMENTS = (
    *("beta", "loss_type", "label_smoothing", "label_smoothing_factor", "loss_weights"),
    *("desirable_weight", "undesirable_weight", "epsilon", "epsilon_high", "steps_per_generation"),
    *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "max_completion_length"),
    "generation_kwargs",
)
_MEDIA = ("pixel_values", "input_features")
"""Beside text, a row may have any number of these, even if their total is that of the rows."""
_BOUNDARY_KEYS = {"cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k", "seq_idx"}
"""Where a packed batch's sequences begin, for kernels such as FlashAttention."""
_COUPLED_LOSSES = ("aot", "bco", "sft")
"""DPO losses that rank or center a batch, or that add a mean over its tokens."""
_IGNORED_LABEL = -100
_TOKENS = "_total_train_tokens"
_ITEMS = "num_items_in_batch"


def _find_author(trainer: Any, method: str) -> Any:
    """Return the class that defines a trainer's method, or the function that replaces it."""
    if method in vars(trainer):
        return vars(trainer)[method]
    return next(kind for kind in type(trainer).__mro__ if method in vars(kind))


def _is_stock(function: Any) -> bool:
    """Return True if a function, and every function that it wraps, is a framework's own."""
    while function is not None:
        called = function.func if isinstance(function, partial) else function
        # `functools.wraps` copies `__module__`, so only the globals show who wrote a wrapper.
        scope = getattr(called, "__globals__", {})
        if not is_library(scope.get("__name__", type(called).__module__)):
            return False
        function = getattr(function, "__wrapped__", None)
    return True


class TrainerPasses(Passes):
    """Calls the trainer's own `training_step`.

    GRPO and RLOO sample and score inside that method, in `_prepare_inputs`. They are entered below
    that, so that the rewards stay on the host, and a worker gets finished rollouts.
    """

    advice = "raise gradient_accumulation_steps, or try --local-sgd"
    split_condition = "an unmodified model and a per-row loss of transformers or TRL"

    def __init__(self, trainer: Any) -> None:
        roots = {"trainer": trainer, "training_step": trainer.training_step}
        super().__init__(Mirror(roots, type(trainer).__module__))
        self.trainer = trainer
        self.has_rollouts = hasattr(trainer, "_buffered_inputs")
        self.has_own_step = not is_library(getattr(trainer.training_step, "__module__", None))
        self.wrapped_model: Any = None
        """What the trainer's loop passes to `training_step`."""
        self.training_step: Callable[..., Tensor] = (
            partial(Trainer.training_step, trainer) if self.has_rollouts else trainer.training_step
        )
        self.compares_optimizer = True
        """False on a host whose workers only compute gradients."""
        self._is_row_wise: bool | None = None
        self._candidates: list[int] = []
        self._parameters: set[int] = set()

    @property
    def model(self) -> nn.Module:
        model: nn.Module = self.trainer.model
        return model

    @property
    def device(self) -> torch.device:
        return torch.device(self.trainer.args.device)

    def train(self, part: Part) -> Tensor:
        trainer = self.trainer
        inputs, *counts = part.inputs
        weight = part.weight
        with ExitStack() as stack:
            if self.has_rollouts and isinstance(inputs, Mapping):  # Local SGD passes the prompts
                to_device = partial(Trainer._prepare_inputs, trainer)
                stack.enter_context(replaced(trainer, _prepare_inputs=to_device))
            if weight == 1:
                return self.training_step(self.wrapped_model, inputs, *counts)
            # Some losses divide a sum by the step's labels, and others are a mean over their own.
            # Scaling both that count and the loss by the part's weight is right for either kind.
            counts = [None if count is None else count * weight for count in counts]
            if _ITEMS in inputs:
                inputs = {**inputs, _ITEMS: inputs[_ITEMS] * weight}
            backward = trainer.accelerator.backward

            def weigh(loss: Tensor, **named: Any) -> None:
                backward(loss * weight, **named)

            stack.enter_context(replaced(trainer.accelerator, backward=weigh))
            return self.training_step(self.wrapped_model, inputs, *counts) * weight

    def mark_last(self, *, is_last: bool) -> None:
        self.trainer.accelerator.sync_gradients = is_last

    def list_trained(self) -> dict[str, Tensor]:
        """Leave out tensors that only seem to be trained, such as DPO's reference model."""
        candidates = super().list_trained()
        identities = list(map(id, candidates.values()))
        if identities != self._candidates:  # listing a model's parameters takes milliseconds
            self._candidates = identities
            self._parameters = set(map(id, self.model.parameters()))
        optimized = self._parameters | set(map(id, self._list_optimized()))
        return {path: tensor for path, tensor in candidates.items() if id(tensor) in optimized}

    def _list_optimized(self) -> list[Tensor]:
        return [each for group in self.trainer.optimizer.param_groups for each in group["params"]]

    def find_obstacle(self) -> str | None:
        seen = set(map(id, self.list_trained().values()))
        if any(each.grad is not None and id(each) not in seen for each in self._list_optimized()):
            return "the optimizer trains a tensor that is not reachable from the trainer"
        return super().find_obstacle()

    def list_settings(self) -> dict[str, str]:
        args = self.trainer.args
        return {
            "trainer": type(self.trainer).__name__,
            "number of visible GPUs": str(max(1, args.n_gpu)),  # DataParallel scales the loss
            "dropout": str(sorted(set(list_dropout(self.mirror).values()))),
            **{key: str(getattr(args, key)) for key in _COMPARED_ARGUMENTS if hasattr(args, key)},
            **({"optimizer": self.describe_optimizer()} if self.compares_optimizer else {}),
        }

    @property
    def optimizer_name(self) -> str:
        optimizer = self.trainer.optimizer
        while type(optimizer).__name__ == "AcceleratedOptimizer":
            optimizer = optimizer.optimizer
        return type(optimizer).__name__

    def describe_optimizer(self) -> str:
        sizes = [len(group["params"]) for group in self.trainer.optimizer.param_groups]
        return f"{self.optimizer_name} with groups of {sizes} tensors"

    # Splitting by rows

    def split(self, batch: Any) -> Rows | None:
        inputs, *counts = batch
        if self._is_row_wise is None:
            self._is_row_wise = self._has_row_wise_loss()
        if not (self._is_row_wise and isinstance(inputs, Mapping)):
            return None
        if "input_ids" in inputs and any(key.startswith(_MEDIA) for key in inputs):
            return None
        if "position_ids" in inputs and (keys := _BOUNDARY_KEYS.intersection(inputs)):
            rest = rebuild(inputs, {key: inputs[key] for key in inputs if key not in keys})
            rows = self.split([rest, *counts])
            return None if rows is None else _with_boundaries(rows, keys)
        count = count_rows(inputs)
        if count == 1 and "position_ids" in inputs and "attention_mask" not in inputs:
            return _split_packed(inputs, counts)
        is_paired = _find_author(self.trainer, "compute_loss").__name__.endswith(_PAIR_TRAINERS)
        if is_paired and "input_ids" in inputs:  # the chosen rows, and then the rejected ones
            count = len(inputs["input_ids"]) // 2
        if count < 2:
            return None
        weights = None if is_paired else self._count_labels(inputs)
        return Rows(
            weights or [1] * count,
            [1] * count,
            lambda start, stop: [take_rows(inputs, count, start, stop), *counts],
        )

    def _has_row_wise_loss(self) -> bool:
        trainer = self.trainer
        author = _find_author(trainer, "compute_loss")
        # Trainer takes the model's own loss, which is contrastive if it needs `return_loss`.
        is_models_loss = author is Trainer and not trainer.can_return_loss
        is_trls = isinstance(author, type) and author.__module__.lower().startswith(
            ("trl.", "unsloth")
        )
        if not (is_models_loss or (is_trls and author.__name__.endswith(_ROW_WISE_TRAINERS))):
            return False
        couples_rows = (
            callable(trainer.compute_loss_func)
            or any(name in str(getattr(trainer.args, "loss_type", "")) for name in _COUPLED_LOSSES)
            or getattr(trainer.args, "rpo_alpha", None)
            or getattr(trainer.args, "top_entropy_quantile", 1) < 1
            or getattr(trainer, "aux_loss_enabled", False)
            or getattr(getattr(self.model, "config", None), "output_router_logits", False)
            or any("BatchNorm" in type(module).__name__ for module in self.model.modules())
        )
        return not couples_rows and trainer.args.n_gpu <= 1 and self._has_stock_model()

    def _has_stock_model(self) -> bool:
        """Return False if code other than a framework's can decide the model's loss.

        No test could replace this rule. A class-weighted loss looks like a plain mean in every
        batch that lacks the rare class, and a contrastive term may begin at any step.
        """
        base = self._get_base_model()
        is_stock_class = isinstance(base, PreTrainedModel) and is_library(type(base).__module__)
        if not is_stock_class or hasattr(base, "_loss_function"):  # set by `loss_function = ...`
            return False
        return all(
            _is_stock(function)
            for model in (self._get_eager_model(), base)
            for function in (model.forward, *model._forward_hooks.values())
        )

    def _count_labels(self, inputs: Mapping[str, Any]) -> list[int] | None:
        """Return each row's number of labels, unless the loss is a mean over rows."""
        labels = inputs.get("labels")
        if getattr(self.trainer.args, "loss_type", None) == "bnpo":
            is_label = inputs["completion_mask"] != 0
        elif isinstance(labels, Tensor) and labels.ndim and not labels.is_floating_point():
            is_label = labels != _IGNORED_LABEL
            if labels.ndim > 1 and self._is_causal():  # nothing predicts the first token
                is_label = is_label[:, 1:]
        else:
            return None
        counts: list[int] = is_label.reshape(len(is_label), -1).sum(1).tolist()
        return counts

    def _get_eager_model(self) -> Any:
        """Return the model without the wrapper of `torch.compile`."""
        return getattr(self.model, "_orig_mod", self.model)

    def _get_base_model(self) -> Any:
        model = self._get_eager_model()
        return model.get_base_model() if hasattr(model, "get_base_model") else model

    def _is_causal(self) -> bool:
        is_named_so = type(self._get_base_model()).__name__.endswith(("CausalLM", "LMHeadModel"))
        return is_named_so or getattr(self.trainer, "_loss_shifts_labels", False)

    def is_known_to_split(self, batch: Any) -> bool:
        """Spare the commonest case a test: a causal language model on padded rows."""
        inputs = batch[0]
        is_padded = isinstance(inputs, Mapping) and {"labels", "attention_mask"} <= set(inputs)
        return is_padded and self._is_causal() and not self.has_own_step

    # Precision

    def get_loss_scale(self) -> float:
        scaler = self.trainer.accelerator.scaler
        return 1.0 if scaler is None else float(scaler.get_scale()) or 1.0

    def set_loss_scale(self, scale: float) -> None:
        if (scaler := self.trainer.accelerator.scaler) is not None:
            scaler.scale(torch.ones((), device=self.device))  # it creates its state lazily
            scaler.update(scale)

    # TRL

    def _get_metrics(self) -> Any:
        for name in ("_metrics", "_stored_metrics"):
            table = getattr(self.trainer, name, None)
            if isinstance(table, dict) and isinstance(table.get("train"), dict):
                return table["train"]
        return {}

    def take_metrics(self) -> dict[str, list[Any]]:
        table = self._get_metrics()
        metrics = {key: table.pop(key) for key in list(table) if isinstance(table[key], list)}
        if hasattr(self.trainer, _TOKENS):
            metrics[_TOKENS] = [getattr(self.trainer, _TOKENS)]
            setattr(self.trainer, _TOKENS, 0)
        return metrics

    def add_metrics(self, metrics: Mapping[str, list[Any]]) -> None:
        table = self._get_metrics()
        for key, values in metrics.items():
            if values and key != _TOKENS:
                table.setdefault(key, []).extend(values)
        if hasattr(self.trainer, _TOKENS):  # a running total, where all others are means
            added = sum(int(count) for count in metrics.get(_TOKENS, ()) if 0 <= count < 2**63)
            setattr(self.trainer, _TOKENS, getattr(self.trainer, _TOKENS) + added)
            if added and "num_tokens" in table:
                table["num_tokens"] = [getattr(self.trainer, _TOKENS)]

    def record(self, outcomes: Sequence[Outcome]) -> Tensor:
        """Log a step's metrics as if no micro-batch had been split, and return its loss."""
        for outcome in outcomes:
            if outcome.weight == 1:
                self.add_metrics(outcome.metrics)
        split = [outcome for outcome in outcomes if outcome.weight < 1]
        batches = round(sum(outcome.weight for outcome in split))
        merged = {}
        for key in {key: None for outcome in split for key in outcome.metrics}:
            pairs = [(each.weight, value) for each in split for value in each.metrics.get(key, ())]
            if key == _TOKENS:
                merged[key] = [value for _, value in pairs]
            elif pairs:
                total = sum(weight * value for weight, value in pairs)
                merged[key] = [total / sum(weight for weight, _ in pairs)] * batches
        self.add_metrics(merged)
        losses = [outcome.loss for outcome in outcomes]
        if self.trainer.args.logging_nan_inf_filter:  # a micro-batch without labels has NaN
            losses = [loss for loss in losses if math.isfinite(loss)] or losses
        return torch.tensor(sum(losses)).to(self.device)

    def make_check(self, part: Part) -> Part:
        inputs, *counts = part.inputs
        if not (self.has_rollouts and "advantages" in inputs):
            return part
        # Rollouts with equal rewards have no gradient to compare.
        inputs = {**inputs, "advantages": torch.ones_like(inputs["advantages"])}
        return Part([inputs, *counts], part.weight)

    def generate(self, prompts: Mapping[str, Tensor]) -> Tensor:
        from trl.models import unwrap_model_for_generation

        trainer = self.trainer
        known = inspect.signature(unwrap_model_for_generation).parameters
        options = {
            "generation_kwargs": getattr(trainer, "generation_kwargs", None),
            "gradient_checkpointing_kwargs": trainer.args.gradient_checkpointing_kwargs,
        }
        options = {key: value for key, value in options.items() if key in known}
        inputs = {key: value.to(self.device) for key, value in prompts.items()}
        unwrap = unwrap_model_for_generation(trainer.model_wrapped, trainer.accelerator, **options)
        with unwrap as model, torch.no_grad():
            rollouts: Tensor = model.generate(**inputs, generation_config=trainer.generation_config)
        return rollouts


def _with_boundaries(rows: Rows, keys: set[str]) -> Rows:
    """Give each part its own values for some of `_BOUNDARY_KEYS`, from its positions."""

    def take(start: int, stop: int) -> list[Any]:
        inputs, *counts = rows.take(start, stop)
        positions = inputs["position_ids"]
        is_start = positions.flatten() == 0
        starts = is_start.nonzero().flatten()
        bounds = nn.functional.pad(starts, (0, 1), value=len(is_start)).int()
        longest = int(bounds.diff().max())
        values = {
            "cu_seq_lens_q": bounds,
            "cu_seq_lens_k": bounds,
            "max_length_q": longest,
            "max_length_k": longest,
            "seq_idx": (is_start.cumsum(0) - 1).int().view(positions.shape),
        }
        return [rebuild(inputs, {**inputs, **{key: values[key] for key in keys}}), *counts]

    return Rows(rows.weights, rows.lengths, take)


def _split_packed(inputs: Mapping[str, Any], counts: list[Any]) -> Rows | None:
    """Split a padding-free batch, which is one row of sequences, where its positions restart."""
    positions = inputs["position_ids"]
    shapes = {getattr(value, "shape", None) for value in inputs.values()}
    if shapes != {positions.shape} or positions.ndim != 2 or "labels" not in inputs:
        return None
    starts = [index for index, position in enumerate(positions[0].tolist()) if position == 0]
    bounds = sorted({0, *starts, positions.shape[1]})
    is_label = (inputs["labels"][0] != _IGNORED_LABEL).tolist()

    def take(start: int, stop: int) -> list[Any]:
        taken = {key: value[:, bounds[start] : bounds[stop]] for key, value in inputs.items()}
        return [rebuild(inputs, taken), *counts]

    labels = [sum(is_label[start + 1 : stop]) for start, stop in pairwise(bounds)]
    return Rows(labels, [stop - start for start, stop in pairwise(bounds)], take)
