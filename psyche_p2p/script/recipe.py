"""A script's model and hyperparameters as a run's configuration, and what differs between two."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from psyche_p2p.common.errors import ConfigError, DataError, ModelError
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import check_run_config
from psyche_p2p.config.schema import CUSTOM_PREFIX, MAX_GRAD_NORM, MAX_SETTING_CHARACTERS
from psyche_p2p.coordinator.whole_steps import BITS
from psyche_p2p.data.samples import NoSamples
from psyche_p2p.model.spec.schema import describe_parameters
from psyche_p2p.script.environment import SEED_VARIABLE, ExchangeName
from psyche_p2p.script.parts import Data

PART_TOKENS = 4096
"""The nominal length of a part. The log holds speeds as whole tokens a second, which must resolve
a part that takes minutes."""
OR_WEIGHTS = "or host a new run with launch --exchange weights"
"""The end of each remedy for what only the exchange of gradients refuses."""
_METRIC_SCHEDULES = ("reduce_lr_on_plateau", "greedy")
"""These follow evaluations, which a joiner has missed, so neither exchange takes them."""
_SCHEDULES = {
    "constant": "constant",
    "constant_with_warmup": "constant",
    "linear": "linear",
    "cosine": "cosine",
    "cosine_with_min_lr": "cosine",
}
"""The run's kinds of schedule, by their names in transformers."""
_ADAMW_NAME = re.compile(r"(Paged)?AdamW(\d+bit|Fp8)?")
"""The classes of torch, bitsandbytes and torchao, which differ only in how they store their
moments. Ours are on the host, so they take none of the device's memory."""
_UNSCALABLE_NAME = re.compile("LBFGS|Rprop|Prodigy|DAdapt|ScheduleFree|Lomo|Dummy")
"""These find their own step size, keep weights of their own, or step in the backward pass."""
_LONGEST_STEP_S = 3600.0
_SAME_SCRIPT = "run the same script as the host, with the same arguments"
_LAUNCH_SEED = "launch --seed"


@dataclass(frozen=True, slots=True)
class Schedule:
    """A learning rate's course, in the terms of transformers."""

    kind: str
    warmup_steps: float
    """A number of steps, or below 1 a fraction of all."""
    min_lr: float

    def count_warmup(self, steps: int) -> int:
        return math.ceil(self.warmup_steps if self.warmup_steps >= 1 else steps * self.warmup_steps)


@dataclass(frozen=True, slots=True)
class Recipe:
    """All that the machines of a run must have in common, and this machine's data."""

    parameters: Mapping[str, Tensor]
    """The trained ones, by their names in the run."""
    frozen_hash: str
    optimizer: Mapping[str, object]
    """The run's, as in its configuration."""
    decays: Mapping[str, float]
    """The weight decay of each trained parameter."""
    learning_rate: float
    schedule: Schedule
    settings: Mapping[str, object]
    """Whatever else changes a gradient, by the name that the user knows it by."""
    data: Data
    gpus: int = 0
    """The GPUs by which a Trainer has multiplied its batch size."""
    sync_steps: tuple[int, ...] = ()
    """With local steps, the intervals at which the script evaluates or saves."""

    @property
    def device(self) -> torch.device:
        return next(iter(self.parameters.values())).device

    def configure(self, steps: int, machines: int = 1) -> RunConfig:
        """Return the configuration of a run with this recipe, before its founding."""
        warmup_steps = self.schedule.count_warmup(steps)
        step_tokens = self.data.parts_per_step * PART_TOKENS
        model = describe_parameters({name: p.shape or (1,) for name, p in self.parameters.items()})
        decays = [self.decays[name] for name in sorted(self.decays)]
        values = {
            "run": {"name": "script", "total_tokens": steps * step_tokens},
            "members": {"init_min_members": machines},
            "committee": {"owner_decides": True},  # without audits, votes protect nothing
            "rounds": {
                "global_batch_size": self.data.parts_per_step,
                "max_round_train_s": _LONGEST_STEP_S,
                "epoch_s": 4 * _LONGEST_STEP_S,
            },
            "model": model.model_dump() | {"frozen_hash": self.frozen_hash},
            "data": {
                "provider": "custom",
                "sequence_length": PART_TOKENS,
                "manifest": NoSamples.manifest.digest.hex(),
            },
            "script": {
                "settings": [_write_setting(*setting) for setting in self.settings.items()],
                "data_hash": self.data.fingerprint,
                "steps_per_epoch": self.data.steps_per_epoch or 0,
                "gpus": self.gpus,
                "sync_steps": self.sync_steps,
            },
            "optimizer": {"tensor_decays": decays, **self.optimizer},
            "schedule": {
                "kind": _SCHEDULES[self.schedule.kind],
                "learning_rate": self.learning_rate,
                "warmup_tokens": min(steps, warmup_steps) * step_tokens,
                "final_ratio": self.schedule.min_lr / self.learning_rate,
            },
        }
        return check_run_config(values, "this script's run")

    def require_same(self, run: RunConfig) -> None:
        """Raise an error that names the first difference from a run. Data and steps may differ."""
        ours = self.configure(count_steps(run))
        for mine, theirs in zip_longest(_list_tensors(ours), _list_tensors(run)):
            if mine != theirs:
                cause = f"this script trains {mine or 'no more'}, where the run has"
                raise ModelError(f"{cause} {theirs or 'no more'}", _SAME_SCRIPT)
        if ours.model.frozen_hash != run.model.frozen_hash:
            cure = "load the same model, with the same quantization"
            raise ModelError("this script's frozen weights are not the run's", cure)
        our_values = dict(_list_values(ours))
        run_values = dict(_list_values(run))
        for name in our_values | run_values:
            mine = our_values.get(name, "not set")
            theirs = run_values.get(name, "not set")
            if name == _LAUNCH_SEED and not (name in our_values and name in run_values):
                continue  # a notebook has no launcher
            if mine != theirs:
                cause = f"{name} is {mine} in this script, {theirs} in the run"
                raise ConfigError(cause, self._advise_on_difference(run))

    def _advise_on_difference(self, run: RunConfig) -> str:
        if max(1, self.gpus) == max(1, run.script.gpus):
            return _SAME_SCRIPT
        return (
            f"a Trainer multiplies its batch size by its GPUs, {self.gpus} here and "
            f"{run.script.gpus} on the host, so give each script one with CUDA_VISIBLE_DEVICES=0, "
            "and the same arguments"
        )

    def require_same_data(self, run: RunConfig) -> None:
        """Raise DataError unless this machine has the host's rows, in the host's order.

        Most differences are accidents, after which a guest would train on the host's test rows.
        """
        if self.compare_data(run) is not None:
            cure = (
                "look for another file, an unseeded stream, split or generator, or a chat template "
                "with the date, and use the same code again"
            )
            if find_exchange(run) == "gradients":
                cure += (
                    ". To add other rows on purpose, pass launch --own-data "
                    "(in Python: own_data=True)"
                )
            raise DataError("this script's rows, or their order, are not the host's", cure)

    def compare_data(self, run: RunConfig) -> float | None:
        """Return the size of this machine's own data relative to the host's; None if it has that.

        A stream has no known size, and counts as much as the other data.
        """
        if self.data.fingerprint == run.script.data_hash:
            return None
        if self.data.steps_per_epoch is None or not run.script.steps_per_epoch:
            return 1.0
        return self.data.steps_per_epoch / run.script.steps_per_epoch


def make_scheduler(optimizer: torch.optim.Optimizer, schedule: Schedule, steps: int) -> LambdaLR:
    """Build a scheduler with the course that a run gives a schedule of this name."""
    kind = _SCHEDULES.get(schedule.kind)
    if kind is None:
        cure = "use constant, linear or cosine, or pass your scheduler itself as schedule"
        raise ConfigError(f"there is no schedule {schedule.kind!r}", cure)
    if any("initial_lr" in group for group in optimizer.param_groups):
        cure = "pass it as schedule, and leave its step() to psyche_p2p.Optimizer"
        raise ConfigError("the optimizer has a scheduler that the run does not know", cure)
    warmup_steps = schedule.count_warmup(steps)
    final = schedule.min_lr / float(optimizer.param_groups[0]["lr"]) if schedule.min_lr else 0.0

    def compute_factor(step: int) -> float:
        if step < warmup_steps:
            return step / warmup_steps
        progress = (step - warmup_steps) / max(1, steps - warmup_steps)
        cosine = (1 + math.cos(math.pi * progress)) / 2
        return final + (1 - final) * {"constant": 1, "linear": 1 - progress, "cosine": cosine}[kind]

    return LambdaLR(optimizer, compute_factor)


def count_steps(config: RunConfig) -> int:
    """Return the length of a script's run."""
    return max(1, config.run.total_tokens // config.round_tokens)


def find_exchange(config: RunConfig) -> ExchangeName:
    return "weights" if config.optimizer.traits.deals_steps else "gradients"


def read_recipe(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    schedule: Schedule,
    max_grad_norm: float | None,
    settings: Mapping[str, object],
    data: Data,
) -> Recipe:
    """Describe a model with its optimizer; raise ConfigError for what peers cannot replicate."""
    if schedule.kind not in _SCHEDULES:
        cause = f"peers cannot replicate the learning rate schedule {schedule.kind!r}"
        cure = f"use one of {', '.join(_SCHEDULES)}"
        is_curable = schedule.kind not in _METRIC_SCHEDULES
        raise ConfigError(cause, f"{cure}, {OR_WEIGHTS}" if is_curable else cure)
    group = _require_adamw(optimizer)
    recipe = _read_model(model, optimizer, settings, data)
    decays = {id(p): g["weight_decay"] for g in optimizer.param_groups for p in g["params"]}
    clips = max_grad_norm is not None and 0 < max_grad_norm <= MAX_GRAD_NORM
    values = {
        "adam_beta1": group["betas"][0],
        "adam_beta2": group["betas"][1],
        "adam_epsilon": group["eps"],
        "max_grad_norm": 0.0,
        "max_mean_norm": max_grad_norm if clips else 0.0,
    }
    return replace(
        recipe,
        optimizer={"name": "adamw", **{key: float(value) for key, value in values.items()}},
        decays={name: float(decays[id(p)]) for name, p in recipe.parameters.items()},
        learning_rate=float(group["lr"]),
        schedule=schedule,
    )


def read_local_recipe(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    max_grad_norm: float | None,
    settings: Mapping[str, object],
    data: Data,
) -> Recipe:
    """Describe a model whose own optimizer takes the steps, and is described in `settings`."""
    recipe = _read_model(model, optimizer, settings, data)
    groups = {id(p): n for n, group in enumerate(optimizer.param_groups) for p in group["params"]}
    more = {
        "each tensor's group": [groups[id(p)] for _, p in sorted(recipe.parameters.items())],
        "each step's max_grad_norm": float(max_grad_norm or 0),
    }
    average = {"name": "average", "bits": BITS}
    return replace(recipe, optimizer=average, settings={**recipe.settings, **more})


def _read_model(
    model: nn.Module, optimizer: torch.optim.Optimizer, settings: Mapping[str, object], data: Data
) -> Recipe:
    """Return a recipe that names no optimizer for the run yet."""
    chosen = {id(p) for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
    named = dict(model.named_parameters())
    if any(parameter.is_meta for parameter in named.values()):
        cure = "load it on one device, in 4 bits if need be"
        raise ConfigError("peers cannot share a model that its device_map offloads", cure)
    if seed := os.environ.get(SEED_VARIABLE):
        settings = {_LAUNCH_SEED: int(seed), **settings}
    trained = {_name_tensor(name): p for name, p in named.items() if id(p) in chosen}
    if not trained or len(trained) != len(chosen):
        raise ConfigError("the optimizer must train parameters of the model, and no others")
    return Recipe(
        parameters=trained,
        frozen_hash=_hash_frozen({name: p for name, p in named.items() if id(p) not in chosen}),
        optimizer={},
        decays={},
        learning_rate=1.0,
        schedule=Schedule("constant", warmup_steps=0, min_lr=0),
        settings={**settings, **dict(_list_model_settings(model))},
        data=data,
    )


def is_scalable(optimizer: torch.optim.Optimizer) -> bool:
    """Return True if an optimizer's steps are proportional to the `lr` of its groups."""
    rates = (group.get("lr") for group in optimizer.param_groups)
    has_rates = all(isinstance(rate, float | int | Tensor) for rate in rates)
    return has_rates and not _UNSCALABLE_NAME.search(type(optimizer).__name__)


def is_adamw(optimizer: torch.optim.Optimizer) -> bool:
    """Return True for any AdamW, and for an Adam that equals one."""
    if type(optimizer) is torch.optim.Adam:
        return not any(group["weight_decay"] for group in optimizer.param_groups if group["params"])
    return _ADAMW_NAME.fullmatch(type(optimizer).__name__) is not None


def _require_adamw(optimizer: torch.optim.Optimizer) -> Mapping[str, Any]:
    """Return the hyperparameters that all groups share, which are all but the weight decay."""
    kind = type(optimizer)
    defaults = {"amsgrad": False, "maximize": False}
    groups = [defaults | group for group in optimizer.param_groups if group["params"]]
    if not is_adamw(optimizer):
        cure = 'use torch.optim.AdamW, or in a Trainer optim="adamw_torch" or "adamw_8bit"'
        if is_scalable(optimizer):
            cure += f", {OR_WEIGHTS}"
        raise ConfigError(f"peers cannot replicate the optimizer {kind.__name__}", cure)
    if any("initial_lr" in group for group in groups):  # which torch's schedulers write
        raise refuse_scheduler()
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise ConfigError(
            "peers cannot replicate a hook on the optimizer's step", f"remove it, {OR_WEIGHTS}"
        )
    first: dict[str, Any] = groups[0] | defaults
    for key in ("lr", "betas", "eps", "amsgrad", "maximize"):
        if any(group[key] != first[key] for group in groups):
            cause = f"peers cannot replicate this use of AdamW's {key}"
            raise ConfigError(cause, f"give all parameters {key}={first[key]}, {OR_WEIGHTS}")
    return first


def refuse_scheduler() -> ConfigError:
    """Return the error for a script that sets its learning rate by itself."""
    cure = "remove it, and give its name as lr_scheduler_type, or in a loop as schedule"
    return ConfigError("peers cannot replicate a scheduler object", f"{cure}; {OR_WEIGHTS}")


def _name_tensor(name: str) -> str:
    """Spell a parameter's name in the characters that a configuration allows."""
    return CUSTOM_PREFIX + re.sub(r"[^A-Za-z0-9_.]", lambda found: f"_{ord(found[0]):x}_", name)


def _list_model_settings(model: nn.Module) -> Iterator[tuple[str, object]]:
    """Yield what changes the meaning of the weights, though not their shapes."""
    labels = getattr(getattr(model, "config", None), "id2label", None)
    if labels:
        yield "id2label", dict(sorted(labels.items()))
    adapters = getattr(model, "peft_config", {}).values()
    for name in ("lora_alpha", "alpha_pattern", "use_rslora"):
        values = [getattr(adapter, name, None) for adapter in adapters]
        if any(values):
            yield name, values[0] if len(values) == 1 else values


def _write_setting(name: str, value: object) -> str:
    """Return a setting's line. A long one ends with its hash, so that any difference shows."""
    line = f"{name}={value!a}"
    if len(line) <= MAX_SETTING_CHARACTERS:
        return line
    ending = f"... ({blake3(line.encode()).hexdigest()[:16]})"
    return line[: MAX_SETTING_CHARACTERS - len(ending)] + ending


def _hash_frozen(parameters: Mapping[str, Tensor]) -> str:
    """Hash the signs of weights, so that machines may hold one checkpoint in any precision.

    fp16 and bf16 round different weights, but keep every sign, while any fine-tuning flips some.
    """
    hasher = blake3()
    for name in sorted(parameters):
        weight = parameters[name].detach()
        weight = weight.to(torch.bfloat16).signbit() if weight.is_floating_point() else weight
        hasher.update(f"{name} {list(weight.shape)}".encode())
        hasher.update(weight.cpu().contiguous().view(-1).view(torch.uint8).numpy().data)
    return hasher.hexdigest()


def _list_tensors(config: RunConfig) -> Iterator[str]:
    for line in config.model.pretrained.tensors:
        name, *shape = line.removeprefix(CUSTOM_PREFIX).split()
        yield f"{name} [{', '.join(shape)}]"


def _list_values(config: RunConfig) -> Iterator[tuple[str, object]]:
    for line in config.script.settings:
        name, _, value = line.partition("=")
        yield name, value
    yield "the number of parts in a step", config.rounds.global_batch_size
    schedule = config.schedule
    yield "the schedule", schedule.kind
    yield "learning_rate", schedule.learning_rate
    yield "min_lr", schedule.final_ratio * schedule.learning_rate
    yield "warmup_steps", schedule.warmup_tokens // config.round_tokens
    yield "max_grad_norm", config.optimizer.max_mean_norm
    for key in ("adam_beta1", "adam_beta2", "adam_epsilon"):
        yield key, getattr(config.optimizer, key)
    for tensor, decay in zip(_list_tensors(config), config.optimizer.tensor_decays, strict=False):
        yield f"the weight_decay of {tensor}", decay
