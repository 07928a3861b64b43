"""Kinds of training, each played through all of a trainer's commands by a GPU and a CPU peer."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from lab.gpu.meter import Meter
from lab.trainer.audited_run import make_config, make_setup
from lab.trainer.commands import make_train

import psyche_p2p
from psyche_p2p.common.ids import EpochIndex, Helper
from psyche_p2p.config import LoRAConfig, Quantization, RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits, needs_targets
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.checkpoint.base_model import describe_base
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.precision import Precision, is_bfloat16_fast
from psyche_p2p.training import sampling
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.dispatcher import execute_command
from psyche_p2p.training.ipc import messages
from psyche_p2p.training.ipc.messages import (
    Apply,
    ComputeUpdate,
    Reexecute,
    Suspended,
    Warned,
    Work,
)
from psyche_p2p.training.state import open_training_state, settle_setup
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound, Lookahead
from tests.support.model import chat_model, pretrained_models
from tests.support.training.grpo import create_grpo_run
from tests.support.training.messages import commit_targets
from tests.support.training.opd import create_opd_run

Options = Mapping[str, Any]
"""Fields of a trainer's `Setup`."""
Run = tuple[RunConfig, Options]
RATE_BITS = learning_rate_to_bits(1e-3)


@dataclass(frozen=True, slots=True)
class Stage:
    """A kind of device, the meter of a simulated one, and an empty directory."""

    kind: str
    meter: Meter
    folder: Path

    @property
    def precision(self) -> Precision:
        """What a trainer should choose. Only a real GPU, whose meter is empty, may lack bf16."""
        is_fast = self.meter.capacity_bytes or is_bfloat16_fast(torch.device(self.kind, 0))
        return Precision.BFLOAT16 if is_fast else Precision.FLOAT32


class Peer:
    """A trainer that takes commands as its process would. All on a stage share one store."""

    def __init__(self, stage: Stage, run: Run, number: int = 0, **options: Any) -> None:
        given = {"device": "auto", "micro_batch": 2, "compile": False, **run[1], **options}
        setup = settle_setup(make_setup(stage.folder, run[0], number, **given))
        self.state, self._events = open_training_state(setup), list[object]()
        self.trainer = Trainer(self.state, self._events.append)
        self.audits = AuditExecutor(self.state)
        if self.state.device.type == "cpu":  # even if it has bf16 instructions
            self.trainer.gradients.precision = Precision.FLOAT32

    @property
    def warnings(self) -> list[str]:
        return [event.text for event in self._events if isinstance(event, Warned)]

    def ask(self, command: object) -> Any:
        return execute_command(self.trainer, self.audits, command)

    def snapshot(self) -> Any:
        rounds = self.state.replica.rounds
        return self.ask(messages.Snapshot(rounds, self.state.tier)).offer.blob_hash

    def train(self, command: ComputeUpdate) -> AttestedBlob:
        made = self.ask(command).commitment
        return AttestedBlob(made.batch, self.state.peer, made.blob_hash, made.payload_hash)

    def audit(self, work: Work, between: Callable[[], object] = lambda: None) -> Any:
        """Replay some work, and call `between` in its first pause."""
        result = self.ask(Reexecute(work, 0.0, 2))
        if isinstance(result, Suspended):
            between()
            result = self.ask(Reexecute(work, math.inf, 2, is_resumed=True))
        return result


def order_training(
    config: RunConfig, index: int, place: int = 0, samples: int = 2
) -> ComputeUpdate:
    """Build the command for one of a round's batches, which has `samples` for each local step."""
    steps = config.optimizer.steps_per_round
    start = (3 * index + place) * samples * steps
    return make_train(index, start, start + samples * steps, RATE_BITS, local_steps=steps)


def close(command: ComputeUpdate, updates: Sequence[AttestedBlob]) -> ClosedRound:
    sizes = command.learning_rate_bits, command.local_steps, command.bits
    return ClosedRound(command.round, *sizes, tuple(updates))


@dataclass(frozen=True, slots=True)
class Scene:
    """A run of a GPU and a CPU peer at tier 0."""

    make_run: Callable[[Stage], Run]
    third: Options | None = None
    """The setup of a second GPU peer, if there is one."""
    outcomes: tuple[str, ...] = ("pass",)
    """The results that an audit may have."""
    is_rebased: bool = False
    """True to take a step of the second round before the first is applied."""

    def play(self, stage: Stage) -> None:
        run = self.make_run(stage)
        gpu, cpu = Peer(stage, run, 0), Peer(stage, run, 1, device="cpu")
        peers = [gpu, cpu, *([] if self.third is None else [Peer(stage, run, 2, **self.third)])]
        initial = gpu.snapshot()
        if self.is_rebased:
            first, last = _play_overlapping(peers)
        else:
            first, last = (_play_round(peers, index) for index in (0, 1))
        own = partial(gpu.train, order_training(run[0], 2))
        for update in last.accepted:
            work = Work(EpochIndex(0), last, update, initial, (first,))
            results = [cpu.audit(work), gpu.audit(work, own)]
            if update.trainer == peers[-1].state.peer and _has_tier_teacher(peers[-1]):
                results += [each.audit(replace(work, is_targets=True)) for each in (cpu, gpu)]
            assert all(result.outcome in self.outcomes for result in results), results
        _use_weights(stage, gpu, cpu)
        for peer in (gpu, cpu):
            peer.ask(messages.Load(initial, rounds=3))  # a rewind
        _play_round([gpu, cpu], 3)
        for peer in (each for each in peers if each is not cpu):
            found = peer.state.device.type, peer.trainer.gradients.precision, peer.warnings
            assert found == (stage.kind, stage.precision, []), found


def _has_tier_teacher(peer: Peer) -> bool:
    distillation = peer.state.config.distillation
    return distillation.enabled and peer.state.tier > 0


def _play_round(peers: Sequence[Peer], index: int) -> ClosedRound:
    """Let all train and apply a round. The first peer teaches, if the run has students."""
    (teacher, *_), config, updates = peers, peers[0].state.config, []
    for place, peer in enumerate(peers):
        command = order_training(config, index, place)
        if _has_tier_teacher(peer) and needs_targets(config.distillation, command.round):
            made = teacher.ask(MakeTargets(command.epoch, command.round, command.batch))
            signed = commit_targets(made.commitment.blob_hash)
            command = replace(command, teacher=teacher.state.peer, targets_commitment=signed)
        updates.append(peer.train(command))
    closed = close(command, updates)
    assert len({peer.ask(Apply(closed)).roots[0] for peer in peers}) == 1
    return closed


def _play_overlapping(peers: Sequence[Peer]) -> tuple[ClosedRound, ClosedRound]:
    """Let all train and apply two rounds, with an evaluation before the second one's rebase."""
    config = peers[0].state.config
    lookahead = Lookahead(momentum_permille=600, trainers=len(peers), samples=12)
    updates = [peer.train(order_training(config, 0, place)) for place, peer in enumerate(peers)]
    first = close(order_training(config, 0), updates)
    rebased = []
    for place, (peer, own) in enumerate(zip(peers, updates, strict=True)):
        previous = messages.Previous(own.blob_hash, RATE_BITS)
        command = replace(order_training(config, 1, place), lookahead=lookahead, previous=previous)
        assert peer.ask(command) == messages.Paused()
        peer.ask(messages.Evaluate(1))
        peer.ask(Apply(first))
        made = peer.ask(command).commitment
        assert made.needs_previous
        rebased.append(AttestedBlob.of(made, peer.state.peer))
    last = replace(close(command, rebased), lookahead=lookahead)
    assert len({peer.ask(Apply(last)).roots[0] for peer in peers}) == 1
    return first, last


def _use_weights(stage: Stage, gpu: Peer, cpu: Peer) -> None:
    losses, exact = (peer.ask(messages.Evaluate(2)).losses for peer in (gpu, cpu))
    assert losses == pytest.approx(exact, rel=0.01)
    assert gpu.ask(messages.Measure()).tokens_per_s > 0
    gpu.ask(messages.Save(str(stage.folder / "saved")))
    is_pretrained = bool(gpu.state.config.model.pretrained.config)
    sizes = {"_UNCACHED_PARAMETERS": 0 if is_pretrained else math.inf}
    with patch.multiple(sampling, _NEW_BYTES=3, _NEW_TOKENS=3, **sizes):  # type: ignore[call-overload]
        assert gpu.ask(messages.Generate(math.inf)).prompt


def built_in(optimizer: str, local_steps: int = 2, **sections: Any) -> Callable[[Stage], Run]:
    """Train our own decoder from scratch; `sections` change the configuration."""
    return lambda _: (make_config(optimizer, local_steps, **sections), {})


def pretrained(family: str, base: str = "", optimizer: str = "adamw") -> Callable[[Stage], Run]:
    """Fine-tune a model of transformers: in full, or with LoRA on a base of this quantization."""

    def make_run(stage: Stage) -> Run:
        with patch.object(pretrained_models, "WEIGHT_STD", 0.05):  # larger ones amplify rounding
            pretrained_models.make_pretrained_model(family).save_pretrained(stage.folder / "model")
        stored = open_checkpoint(stage.folder / "model")
        lora = LoRAConfig()
        if base:
            lora = LoRAConfig(rank=4, quantization=Quantization(base), files=describe_base(stored))
        model = stored.config.model_copy(update={"lora": lora, "max_tier": 0})
        config = make_config(optimizer, 2).model_copy(update={"model": model})
        if base:
            return config, {"base": str(stored.folder)}
        return config, {"checkpoint": stored.folder}

    return make_run


def created(rows: Sequence[Any], **arguments: Any) -> Callable[[Stage], Run]:
    """Let `create_run` make a LoRA run of a chat model for these rows of data."""

    def make_run(stage: Stage) -> Run:
        model = chat_model.write_chat_model(stage.folder / "model")
        data = chat_model.write_rows(stage.folder / "rows.jsonl", list(rows))
        folder = stage.folder / "run"
        run = psyche_p2p.create_run(folder, model=model, data=data, lora_rank=4, **arguments)
        return run.created.config, {"base": str(model), "data_dir": folder / "tokens"}

    return make_run


def rewarded(stage: Stage) -> Run:
    """Make a GRPO run of a chat model."""
    return create_grpo_run(stage.folder, chat_model.write_chat_model(stage.folder / "model"))


def taught(stage: Stage) -> Run:
    """Make a run of on-policy distillation."""
    return create_opd_run(stage.folder)


DISTILLATION = {"enabled": True, "start_round": 0, "warmup_rounds": 0, "top_k": 9}
_EXPERTS = {"num_experts": 4, "experts_per_token": 2}
_ROUTED = ("pass", "abstain")
_PAIRS = list(chat_model.make_pairs(60, "Who jumps", "The fox.", "Not the dog."))
SCENES = {
    "adamw": Scene(built_in("adamw")),
    "muloco": Scene(built_in("muloco")),
    "32-local-steps": Scene(built_in("muloco", 32)),
    "early-steps": Scene(built_in("muloco"), third={"helper": Helper(50)}, is_rebased=True),
    "qk-norm": Scene(built_in("muloco", model={"architecture": "qwen3"}), third={"tier": 1}),
    "tiers": Scene(built_in("muloco"), third={"tier": 1}),
    "helper": Scene(built_in("adamw"), third={"helper": Helper(50)}),
    "moe": Scene(built_in("adamw", model=_EXPERTS), outcomes=_ROUTED),
    "distillation": Scene(built_in("adamw", distillation=DISTILLATION), third={"tier": 1}),
    "on-policy": Scene(taught),
    "packed-chats": Scene(created(chat_model.as_chats(_PAIRS), sequence_length=96)),
    "dpo": Scene(created(_PAIRS, sequence_length=128)),
    "grpo": Scene(rewarded),
    "lora": Scene(pretrained("llama", "none")),
    "lora-nf4": Scene(pretrained("llama", "nf4")),
    "lora-muloco": Scene(pretrained("qwen3", "none", "muloco")),
    "lora-early-steps": Scene(pretrained("llama", "none", "muloco"), is_rebased=True),
    "lora-qwen3_moe": Scene(pretrained("qwen3_moe", "nf4"), outcomes=_ROUTED),
    "lora-gemma4": Scene(pretrained("gemma4_text", "none"), outcomes=_ROUTED),
    "llama": Scene(pretrained("llama", optimizer="muloco")),
    **{name: Scene(pretrained(name)) for name in ("gemma3_text", "gpt2", "qwen3_5_text")},
}
