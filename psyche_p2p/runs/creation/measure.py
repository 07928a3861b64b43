"""Measure a new run's model on this machine, by letting a real trainer work on a few samples."""

import math
import os
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import torch

from psyche_p2p.annotators.sampler import Decoding, Noise, Prompt
from psyche_p2p.annotators.teachers import Teacher
from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.errors import ConfigError, ResourceError
from psyche_p2p.common.ids import BatchInterval, EpochIndex, RoundIndex
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.fields import MAX_BLOB_BYTES
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.checkpoint.offload import load_on_base
from psyche_p2p.model.checkpoint.pretrained import take_first_layers, with_first_layers
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.hf_decoder import import_transformers
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import Transformer, initial_state, model_from_state
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision, has_experts, without_adapter
from psyche_p2p.model.spec.placement import Placement
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.runs.creation.fit import count_multiplied
from psyche_p2p.runs.creation.teacher import PinnedTeacher
from psyche_p2p.runs.progress import Progress
from psyche_p2p.training.batches import ASSUMED_SAMPLING
from psyche_p2p.training.devices.memory import (
    choose_placement,
    choose_recomputation,
    largest_micro_batch,
)
from psyche_p2p.training.devices.select import choose_device, find_device_problem, set_threads
from psyche_p2p.training.ipc.messages import Apply, ComputeUpdate, Evaluate, Previous, Save
from psyche_p2p.training.ipc.rounds import open_means
from psyche_p2p.training.options import TrainingOptions
from psyche_p2p.training.pipeline import Unstored
from psyche_p2p.training.rollouts import (
    ask_teacher,
    list_replies,
    measure_groups,
    sample_groups,
    sample_in_batches,
    show_rollouts,
)
from psyche_p2p.training.scoring import RolloutGroup, Scorer
from psyche_p2p.training.speed import measure_local_step
from psyche_p2p.training.state import TrainingState, make_replica
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE, ClosedRound, Lookahead

_MAX_PARAMETERS = 200_000_000
"""The size, in weights as `count_multiplied` counts them, above which a model is measured only
on its first layers. The times are then scaled up.
"""
_MAX_ROUNDS = 3
_ENOUGH_S = 3.0
"""The seconds of timed rounds after which no further one is begun. Short rounds are repeated, up to
`_MAX_ROUNDS`, because the first also allocates memory.
"""
_TOKENS_PER_THREAD = 256
"""The tokens in a micro-batch from which a CPU thread's matrix products are near full speed.
For SmolLM2-135M, a token then takes about 10% longer than among 512, and about 40% among 128.
"""
_MULTIPLICATIONS_PER_THREAD = 4e9
"""The work of a forward pass from which PyTorch's overhead per operation no longer matters."""
_COMPILED_SPEEDUP = 1.4
"""The factor by which torch.compile speeds up a GPU's passes. It is estimated from their kernels'
FLOPs and bytes: 1.3 for pre-training on an RTX 3060, and 1.6 on an RTX 4090.
"""
_TRIED_PROMPTS = 8
_TIMED_ROLLOUTS = (8, 32)
_TIMED_TOKENS = 4
_DECODINGS = 2  # a received update is decoded twice: to validate it, and to add it to the mean


@dataclass(frozen=True, slots=True)
class Measurement:
    """The time, in seconds, that a trainer of the full model needs here for each operation."""

    device: str
    is_on_cpu: bool
    """True if the passes take the very cores that handle the updates."""
    sample_s: float
    """The forward and backward pass of one sample."""
    load_s: float = 0.0
    step_s: float = 0.0
    """One local step; 0 unless the run takes them, or trains LoRA and may be planned to."""
    encode_s: float = 0.0
    """What stands between two gradients: quantizing, looking ahead, and loading the weights."""
    store_s: float = 0.0
    """Compressing, hashing and writing an update."""
    apply_s: float = 0.0
    """A round of one update: decoding it, the optimizer's step, and the roots."""
    receive_s: float = 0.0
    """Each further update: validating it, and adding it to the mean."""
    evaluate_s: float = 0.0
    """One held-out sample, at every tier."""
    save_s: float = 0.0
    measuring_s: float = 0.0
    """Taking this measurement, which a plain script does not."""
    decoding_s: float = 0.0
    """With a teacher: the part of a round's sampling that takes as long for any number of prompts.
    """
    server_s: float = 0.0
    """The part of `sample_s` that the teacher's server takes, which all trainers share."""
    replay_factor: float = 1.0
    """An audit's time as a multiple of the training's. A replay is not compiled."""

    def find_step_s(self, config: RunConfig) -> float:
        """Return the time that a run's optimizer adds to each step on the device."""
        return self.step_s if config.optimizer.traits.has_local_steps else 0.0

    def scale(self, computed: float, trained: float) -> Measurement:
        """Extrapolate to another model.

        Args:
            computed: The other model's weights that a token is multiplied by, as a multiple of
                this model's. It scales the time of loading and of passes through the model.
            trained: The other model's trained parameters, as a multiple of this model's. It scales
                the time of handling updates and checkpoints.
        """
        return replace(
            self,
            load_s=self.load_s * computed,
            sample_s=self.sample_s * computed,
            evaluate_s=self.evaluate_s * computed,
            step_s=self.step_s * trained,
            encode_s=self.encode_s * trained,
            store_s=self.store_s * trained,
            apply_s=self.apply_s * trained,
            receive_s=self.receive_s * trained,
            save_s=self.save_s * trained,
        )


class _Trial(NamedTuple):
    """The time, in seconds, of the first prompts' rollouts."""

    sampling_s: float
    """For each prompt, apart from `decoding_s`."""
    scoring_s: float = 0.0
    """The teacher's, for each prompt."""
    decoding_s: float = 0.0


class _RoundTimes(NamedTuple):
    """The time, in seconds, of each part of one round."""

    evaluate_s: float
    """One held-out sample."""
    sample_s: float
    """One trained sample."""
    rest_s: float
    """The time of training that is not spent in the samples' forward and backward passes."""
    store_s: float
    apply_s: float
    decode_s: float
    user_share: float
    """The share of the training's CPU time that was spent outside the kernel."""


def measure_model(
    config: RunConfig,
    samples: SampleSource,
    base: Checkpoint | None,
    progress: Progress,
    scorer: Scorer | None = None,
    teacher: PinnedTeacher | None = None,
) -> Measurement:
    """Time a trainer with the device and threads that `psyche-peer start` defaults to.

    Args:
        base: The pretrained model; None for random weights.
        scorer: The rewards of a run with rollouts, which are tried on the whole model if it fits.
        teacher: The teacher of on-policy distillation, which is tried with them.
    """
    device = choose_device("auto")
    if problem := find_device_problem("auto", device):
        progress.on_message(f"warning: {problem}")
    began_s = time.perf_counter()
    part = _shorten(config, _count_measured_layers(config, device))
    placement = _place_base(config, part, device)
    scoring = None if teacher is None else teacher.teacher
    with _default_threads(), TemporaryDirectory(prefix="psyche-measure-") as scratch:
        open_state = partial(
            _open_state, samples, base, device, Path(scratch), scorer, scoring, placement
        )
        trial = None
        # A model cut to its first layers writes nonsense, so the rewards are tried on the whole
        # model.
        if scorer is not None and part != config:
            progress.on_step("trying the rewards")
            try:
                _require_resident(config, device)
                trial = _try_rewards(open_state(config), progress)
            except ResourceError as error:
                progress.on_message(f"the rewards were not tried: {error.cause}")
        progress.on_step("measuring the model's speed")
        state, load_s = _time(lambda: open_state(part))
        if scorer is not None and part == config:
            trial = _try_rewards(state, progress)
        measured = _measure(state, config.model, load_s, Path(scratch))
    measured = replace(measured, measuring_s=time.perf_counter() - began_s)
    if trial is None:
        trial = _Trial(ASSUMED_SAMPLING * measured.sample_s)
    # The passes were timed in eager mode, since compiling would take minutes.
    if _is_compiled(config.model, device, placement):
        sample_s = measured.sample_s / _COMPILED_SPEEDUP
        name = f"{device}, with torch.compile"
        measured = replace(
            measured, device=name, sample_s=sample_s, replay_factor=_COMPILED_SPEEDUP
        )
    if not config.objective.traits.has_rollouts:
        return measured
    prompt_s = trial.sampling_s + trial.scoring_s
    return replace(
        measured,
        sample_s=measured.sample_s + prompt_s,
        evaluate_s=prompt_s + trial.decoding_s / _TRIED_PROMPTS,
        decoding_s=trial.decoding_s,
        server_s=trial.scoring_s if teacher is not None and teacher.is_server else 0.0,
    )


def _is_compiled(model: ModelConfig, device: torch.device, placement: Placement | None) -> bool:
    """Return whether a peer with the default options trains with compiled layers."""
    is_offloaded = placement is not None and placement.form.offloads
    return device.type == "cuda" and not is_offloaded and not has_experts(model)


def _try_rewards(state: TrainingState, progress: Progress) -> _Trial:
    """Show the rewards of the first prompts, and time their sampling and any teacher."""
    samples_bt = state.samples.train_samples(BatchInterval(0, _TRIED_PROMPTS))
    import_transformers()  # or the sampler would, while it is timed
    groups, all_s = _time(lambda: sample_groups(state, samples_bt, 0, 0, state.precision))
    progress.on_message("\n".join(_describe_rewards(state, groups)))
    if state.teacher is None:
        return _Trial(all_s / len(groups))
    _, scoring_s = _time(lambda: ask_teacher(state, groups))
    longest = max(len(rollout) for group in groups for rollout in group.rollouts)
    decoding_s = min(all_s, longest * _time_decoding_step(state))
    return _Trial((all_s - decoding_s) / len(groups), scoring_s / len(groups), decoding_s)


def _time_decoding_step(state: TrainingState) -> float:
    """Return the part of a decoding step's time that does not depend on the number of rollouts."""
    decoding = Decoding(Noise(state.run_id, 0, state.config.model.vocab_size, state.device))

    def time_step(rollouts: int) -> float:
        prompt = Prompt(0, np.zeros(1, np.int64), _TIMED_TOKENS, rollouts)
        _, all_s = _time(lambda: sample_in_batches(state, [prompt], decoding, state.precision))
        return all_s / _TIMED_TOKENS

    few, many = _TIMED_ROLLOUTS
    few_s = min(time_step(few), time_step(few))  # the first also draws the noise
    rollout_s = max(0.0, time_step(many) - few_s) / (many - few)
    return max(0.0, few_s - few * rollout_s)


def _describe_rewards(state: TrainingState, groups: Sequence[RolloutGroup]) -> Iterator[str]:
    """Describe the rewards of some groups; raise ConfigError if they are unusable."""
    assert state.scorer is not None, "it has sampled"
    for group in groups:
        if group.row is None:
            remedy = "give each sample one prompt, or lower --max-completion-length"
            raise ConfigError(str(group.failure), remedy)
        if group.failure:
            remedy = (
                "a reward function must accept TRL's keyword arguments and return a list of numbers"
            )
            raise ConfigError(group.failure, remedy)
        again_g = state.scorer.score(group.row, group.rollouts).rewards_g
        if not np.array_equal(again_g, group.rewards_g):
            cause = "the reward differs between two calls, so honest peers would fail their audits"
            raise ConfigError(cause, "make it a pure function of its arguments")
    for shown in show_rollouts(state, groups):
        earned = "" if shown.reward is None else f"reward {shown.reward:g} | "
        yield make_printable(f"  {earned}{shown.prompt[-120:]!r} -> {shown.text!r}")
    if state.config.objective.traits.has_teacher:
        replies = list_replies(groups)
        stop_tokens = state.config.objective.stop_tokens
        ended = sum(reply.tokens[-1] in stop_tokens for reply in replies)
        yield f"tried {len(replies)} prompts: {ended} of the student's replies ended their turn"
        return
    _, metrics = measure_groups(groups)
    reward = metrics["reward/kind=mean"]
    idle = metrics["groups_without_signal_ratio"]
    yield f"tried {len(groups)} prompts: a mean reward of {reward:.2f}, {idle:.0%} without signal"
    if not math.isclose(reward, metrics["reward/kind=accuracy"], abs_tol=1e-4):
        yield "the run's curves will show the first reward alone, clipped to between 0 and 1"
    if idle == 1:
        found = "all rollouts of a prompt earn the same" if reward else "no rollout earns a reward"
        yield f"warning: {found}, so there is nothing to learn; check the reward and the task"


@contextmanager
def _default_threads() -> Iterator[None]:
    """Use the threads that a peer would, and then give the caller its own setting back."""
    threads = torch.get_num_threads()
    set_threads(0)  # 0 selects the default
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def _measure(state: TrainingState, whole: ModelConfig, load_s: float, scratch: Path) -> Measurement:
    """Time the model of `state`, and extrapolate to the `whole` one of which it may be a part."""
    part = state.config.model
    trainer = Trainer(state, lambda _: None)
    has_rollouts = state.config.objective.traits.has_rollouts
    time_parts = _time_without_sampling if has_rollouts else _time_rounds
    best = time_parts(trainer, state)
    has_local_steps = state.config.optimizer.traits.has_local_steps
    step_s = _time_local_step(state) if has_local_steps or part.lora.rank else 0.0
    _, save_s = _time(lambda: trainer.save(Save(str(scratch / "checkpoint"))))
    measured = Measurement(
        device=_name_device(state.device),
        is_on_cpu=state.device.type == "cpu",
        load_s=load_s,
        sample_s=best.sample_s,
        step_s=step_s,
        encode_s=max(0.0, best.rest_s - step_s if has_local_steps else best.rest_s),
        store_s=best.store_s,
        apply_s=best.apply_s,
        receive_s=_DECODINGS * best.decode_s,
        evaluate_s=best.evaluate_s,
        save_s=save_s,
    )
    computed = count_multiplied(whole) / count_multiplied(part)
    return measured.scale(computed, count_parameters(whole) / count_parameters(part))


def _time_local_step(state: TrainingState) -> float:
    # A step takes as long for any values, so it needs no further backward pass.
    gradients = {name: torch.ones_like(p) for name, p in state.model.named_parameters()}
    return measure_local_step(state, gradients)


def _name_device(device: torch.device) -> str:
    if device.type != "cpu":
        return str(device)
    threads = torch.get_num_threads()
    return "1 CPU thread" if threads == 1 else f"{threads} CPU threads"


def _time_rounds(trainer: Trainer, state: TrainingState) -> _RoundTimes:
    """Return the shortest time of each part in a few rounds."""
    rounds: list[_RoundTimes] = []
    began_s = time.perf_counter()
    for index in range(_MAX_ROUNDS):
        rounds.append(_time_round(trainer, state, index))
        # A GPU's first round also loads kernels, which can take longer than the round itself.
        is_warm = index > 0 or state.device.type == "cpu"
        if is_warm and time.perf_counter() - began_s >= _ENOUGH_S:
            break
    if len(rounds) == 1:
        # A first pass spends up to a third of its time on page faults. Later ones reuse its memory.
        (only,) = rounds
        return only._replace(sample_s=only.user_share * only.sample_s)
    return _RoundTimes(*map(min, zip(*rounds, strict=True)))


def _time_without_sampling(trainer: Trainer, state: TrainingState) -> _RoundTimes:
    """Time the parts of a GRPO round besides its sampling, which the reward trial has timed."""
    config = state.config
    assumed_s = config.data.sequence_length / trainer.measure().tokens_per_s
    # An update is as large for rollouts of one token.
    objective = config.objective.model_copy(update={"max_completion_length": 1})
    short = replace(state, config=config.model_copy(update={"objective": objective}), micro_batch=1)
    times = _time_round(Trainer(short, lambda _: None), short, 0)
    return times._replace(sample_s=assumed_s / (1 + ASSUMED_SAMPLING))


def _time_round(trainer: Trainer, state: TrainingState, index: int) -> _RoundTimes:
    """Time a round of one micro-batch and one step."""
    rate = learning_rate_to_bits(state.config.schedule.learning_rate)
    size = state.micro_batch
    evaluate_s = 0.0  # a run without held-out samples spends no time on them
    if count := min(size, state.samples.heldout_count):
        _, all_s = _time(lambda: trainer.evaluate(Evaluate(count)))
        evaluate_s = all_s / count
    command = ComputeUpdate(EpochIndex(0), RoundIndex(index), BatchInterval(0, size), rate)
    trainer.precision_test.run_if_due(command)  # few rounds have it, so it must not be timed
    before = os.times()
    unstored, train_s = _time(lambda: trainer.compute(command))
    assert isinstance(unstored, Unstored), "this round has no early steps"
    user_share = _measure_user_share(before)
    made, store_s = _time(unstored.store)
    own = made.commitment
    optimizer = state.config.optimizer
    if optimizer.overlap and not optimizer.traits.has_local_steps:  # then every round looks ahead
        following = replace(
            command,
            round=RoundIndex(index + 1),
            previous=Previous(own.blob_hash, rate),
            lookahead=Lookahead(MIN_MOMENTUM_PERMILLE, trainers=1, samples=size),
        )
        start = trainer.pipeline.begin(following)
        train_s += _time(lambda: trainer.pipeline.find_weights(start))[1]
    update = AttestedBlob.of(own, state.peer)
    closed = ClosedRound(own.round, rate, command.local_steps, command.bits, (update,))
    _, apply_s = _time(lambda: trainer.apply(Apply(closed)))
    # The means are decoded as they are read, and a deque of length 0 reads and drops them.
    _, decode_s = _time(lambda: deque(open_means(state.config, state.store, closed, UNIVERSAL), 0))
    sample_s = state.config.data.sequence_length / made.speed.tokens_per_s
    rest_s = train_s - size * sample_s
    return _RoundTimes(evaluate_s, sample_s, rest_s, store_s, apply_s, decode_s, user_share)


def _measure_user_share(since: os.times_result) -> float:
    now = os.times()
    user_s = now.user - since.user
    system_s = now.system - since.system
    return user_s / (user_s + system_s) if user_s else 1.0


def _time[Result](action: Callable[[], Result]) -> tuple[Result, float]:
    began_s = time.perf_counter()
    return action(), time.perf_counter() - began_s


def _shorten(config: RunConfig, layers: int) -> RunConfig:
    return config.model_copy(update={"model": with_first_layers(config.model, layers)})


def _count_measured_layers(config: RunConfig, device: torch.device) -> int:
    """Return the most layers that fit in memory and take seconds to measure, but at least one."""

    def is_too_large(layers: int) -> bool:
        part = _shorten(config, layers)
        is_slow = count_multiplied(part.model) > _MAX_PARAMETERS
        # A model that would need activation recomputation counts as not fitting in memory. A LoRA
        # base has a placement instead.
        lacks_memory = not part.model.lora.rank and choose_recomputation(part, UNIVERSAL, device)
        return lacks_memory or (is_slow and layers > 2)

    depths = range(1, config.model.num_layers + 1)
    # The keys run from False to True, so the bisection counts the depths that are not too large.
    return max(1, bisect_right(depths, x=False, key=is_too_large))


def _place_base(config: RunConfig, part: RunConfig, device: torch.device) -> Placement | None:
    """Return how this machine's peer would hold a LoRA base, scaled to its first layers.

    By themselves those would be resident, and seem faster than an offloaded model is.
    """
    if not config.model.lora.rank:
        return None
    try:
        form, micro_batch = choose_placement(config, device)
    except ResourceError:  # the run is for other machines
        return choose_placement(part, device)
    if form.resident_layers is not None:
        share = form.resident_layers / config.model.num_layers
        form = form._replace(resident_layers=round(share * part.model.num_layers))
    return Placement(form, micro_batch)


def _require_resident(config: RunConfig, device: torch.device) -> None:
    """Raise ResourceError if sampling would read a LoRA base from its file for every token."""
    model = config.model
    if model.lora.rank and choose_placement(config, device).form.count_offloaded_layers(model):
        raise ResourceError("the model does not fit this device", "use one with more memory")


def _open_state(
    samples: SampleSource,
    base: Checkpoint | None,
    device: torch.device,
    scratch: Path,
    scorer: Scorer | None,
    teacher: Teacher | None,
    placement: Placement | None,
    config: RunConfig,
) -> TrainingState:
    model = _load_model(config, base, device, placement)
    if placement is None:
        batch = config.rounds.global_batch_size
        micro_batch = largest_micro_batch(config, UNIVERSAL, device, batch)
    else:
        micro_batch = placement.micro_batch
    has_rollouts = config.objective.traits.has_rollouts
    if device.type == "cpu" and not (has_rollouts or _has_cost_per_pass(config.model, placement)):
        micro_batch = min(micro_batch, _count_saturating_samples(config))
    return TrainingState(
        config=config,
        options=TrainingOptions(),
        peer=Identity.generate().peer_id,
        tier=UNIVERSAL,
        devices=(device,),
        micro_batch=micro_batch,
        model=model,
        working=WorkingCopy(dict(model.named_parameters()), config.optimizer.max_grad_norm),
        replica=make_replica(config, UNIVERSAL, model),
        samples=samples,
        store=BlobStore.open(scratch / "store", MAX_BLOB_BYTES),
        first_roots=(),
        tokenizer_dir=None if base is None else base.folder,
        scorer=scorer,
        teacher=teacher,
    )


def _has_cost_per_pass(model: ModelConfig, placement: Placement | None) -> bool:
    """Return whether each pass on a CPU reads, casts or dequantizes a LoRA base's weights.

    That takes the same time for any number of samples, so only a full micro-batch is typical.
    """
    if placement is None:
        return False
    form = placement.form
    return form.precision is not BasePrecision.FLOAT32 or form.count_offloaded_layers(model) > 0


def _count_saturating_samples(config: RunConfig) -> int:
    """Return the smallest micro-batch with which this CPU is near its full throughput."""
    tokens = max(_TOKENS_PER_THREAD, _MULTIPLICATIONS_PER_THREAD / count_multiplied(config.model))
    return math.ceil(tokens * torch.get_num_threads() / config.data.sequence_length)


def _load_model(
    config: RunConfig, base: Checkpoint | None, device: torch.device, placement: Placement | None
) -> Transformer:
    model = config.model
    seed = config.run.seed
    part = None if base is None else take_first_layers(base, model.num_layers)
    if placement is None:
        state = initial_state(model, seed) if part is None else part.read_state()
        return model_from_state(model, state).to(device)
    form = placement.form
    adapters = initial_state(model, seed)
    if part is not None:
        return load_on_base(model, adapters, part, form, device)[0]
    read = initial_state(without_adapter(model), seed).__getitem__
    return adapted_model(model, adapters, read, BaseForm(form.precision, form.recomputes), device)
