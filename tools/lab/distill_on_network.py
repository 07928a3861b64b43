"""`tools/distill-on-network`: three-stage distillation with three trainers and a teacher peer.

Data, teacher and evaluation come from `distill_in_miniature`. The run trains on the data alone,
then also on teacher logprobs, then on teacher-scored on-policy rollouts. A control run trains on
the data alone for as many rounds.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch

from lab.bench.report import check_bounds, check_option
from lab.distill_in_miniature import Miniature, SmallConversations, has_converged, show_result
from lab.localnet.network import LocalNetwork, train_to_end
from lab.localnet.options import stop_on_signals
from lab.localnet.plan import Plan, identity_of, make_run_config
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.data.samples import PADDING, without_prediction
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.errors import ExitCode

_WRONG = 0.2
_SAMPLE_TOKENS = 48
_STAGE_ROUNDS = 120
_STAGES = ("data", "rescored", "answers")
_TRAINERS = (0, 1, 2)
_TEACHER = 3


def write_samples(conversations: SmallConversations, folder: Path) -> None:
    """Write each conversation that fits the sequence length as one right-padded sample."""
    rows = []
    for number in range(len(conversations)):
        conversation = conversations[number]
        if len(conversation) <= _SAMPLE_TOKENS:
            room = _SAMPLE_TOKENS - len(conversation)
            rows.append(np.concatenate((conversation, np.full(room, PADDING))))
    tokens = np.concatenate(rows)
    is_read = tokens < 0
    ids = np.where(is_read, without_prediction(tokens), tokens).astype("<u4")
    folder.mkdir()
    (folder / "samples.bin").write_bytes((ids | is_read * np.uint32(READ_ONLY)).tobytes())


def make_config(data: SmallConversations, plan: Plan, *, is_taught: bool) -> RunConfig:
    """Configure a small student whose run goes through the stages in turn."""
    dialect, rounds = data.dialect, _STAGE_ROUNDS
    changes: dict[str, Any] = {
        "model.vocab_size": len(data.used),
        "model.hidden_size": 64,
        "model.intermediate_size": 128,
        "model.num_layers": 2,
        "model.num_key_value_heads": 2,
        "data.provider": "tokens",
        "data.files": ["*.bin"],
        "data.token_bytes": 4,
        "data.sequence_length": _SAMPLE_TOKENS,
        "rounds.global_batch_size_start": 96,
        "rounds.global_batch_size_end": 96,
        "rounds.epoch_s": 3600,
        "checkpoint.every_rounds": rounds,
        "checkpoint.keep": len(_STAGES) + 1,
    }
    if is_taught:
        changes |= {
            "distillation.enabled": True,
            "distillation.teachers": [identity_of(plan.seed, _TEACHER).peer_id],
            "distillation.start_round": rounds,
            "distillation.beta_max": 1.0,
            "distillation.top_k": 8,
            "distillation.on_policy.enabled": True,
            "distillation.on_policy.start_round": 2 * rounds,
            "distillation.on_policy.stop_token": dialect.stop,
            "distillation.on_policy.reasoning_effort_tokens": list(dialect.modes.values()),
        }
    words = [f"{key}={json.dumps(value)}" for key, value in changes.items()]
    return make_run_config(load_run_config(Path("nano")), plan, len(_STAGES) * rounds, words)


def run_network(
    miniature: Miniature, folder: Path, seed: int, *, is_taught: bool
) -> Iterator[Mapping[str, Any]]:
    """Train a run and yield the evaluation of its checkpoint after each stage."""
    tiers = (0,) * (len(_TRAINERS) + is_taught)
    plan = Plan(tiers, seed=seed, data_dir=folder / "data")
    config = make_config(miniature.data, plan, is_taught=is_taught)
    work = folder / f"{seed}-{is_taught}"
    work.mkdir()
    words = {_TEACHER: ("--teacher", str(folder / "teacher"))}
    network = LocalNetwork(plan, config, work, None, arguments=words if is_taught else None)
    train_to_end(network)
    for number, stage in enumerate(_STAGES, start=1):
        checkpoint = find_checkpoint(work, number * _STAGE_ROUNDS)
        name = stage if is_taught else f"data alone, as long as {stage}"
        yield {"seed": seed, "after": name, **miniature.examine(open_student(checkpoint))}


def find_checkpoint(work: Path, param_round: int) -> Path:
    """Return the first trainer's newest checkpoint with at most `param_round` rounds."""
    folders = work.glob("peer0/runs/*/checkpoints/round-*")
    return max(folder for folder in folders if folder.name <= f"round-{param_round:08d}")


def open_student(folder: Path) -> Any:
    """Load a checkpoint with transformers."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, trust_remote_code=False
    )


@click.command(epilog="Example: tools/distill-on-network --seeds 3")
@click.option("--seeds", type=click.IntRange(1, 100), default=1, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="A line of JSON for every result.")
@check_option
def distill_on_network(seeds: int, as_json: bool, check: bool) -> ExitCode:
    """Distill from a teacher peer into three trainers, and evaluate each stage.

    right: fraction of correct answers; whole: fraction of well-formed replies; divergence: reverse
    KL to the teacher in nats per token. Takes minutes on two cores.

    The bound of --check: the last stage ends below 0.9 of the first stage's divergence.
    """
    stop_on_signals()
    torch.set_num_threads(1)
    results = []
    with tempfile.TemporaryDirectory(prefix="psyche-distill-") as name:
        folder = Path(name)
        miniature = Miniature(folder, _WRONG)
        write_samples(miniature.data, folder / "data")
        miniature.teacher.save_pretrained(folder / "teacher")
        for seed in range(seeds):
            for is_taught in (True, False):
                for result in run_network(miniature, folder, seed, is_taught=is_taught):
                    show_result(result, as_json=as_json)
                    results.append(result)
    return check_bounds({"divergence": has_converged(results, _STAGES[0], _STAGES[-1])}, check)


if __name__ == "__main__":
    run_command(distill_on_network)
