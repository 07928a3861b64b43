"""`psyche-peer distill`: three-stage offline distillation on one machine."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import click
import torch

from psyche_p2p.cli.model.teacher import TEACHER_HELP
from psyche_p2p.cli.options import PATH
from psyche_p2p.cli.terminal import show_reading
from psyche_p2p.config.load import load_section
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.data.prepare.documents import TEXT_FIELD, Cursor, find_sources, read_pieces
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.data.tokens import TOKENIZER
from psyche_p2p.distill.teachers import Api, require_plain_logits
from psyche_p2p.distill.token_losses import DistillBatch
from psyche_p2p.errors import DataError, ModelError, StorageError
from psyche_p2p.events import Scored
from psyche_p2p.files import new_folder
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.offline_distill.batches import BatchSource, plain_text
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rescoring import open_scores
from psyche_p2p.offline_distill.stages import StagedDistiller
from psyche_p2p.train.devices.select import DEVICE_HELP, choose_device
from psyche_p2p.train.teacher import load_hf_model, open_teacher

_CANARY_TEXTS, _CANARY_TOKENS = 1024, 128


@click.command(
    epilog="Example: psyche-peer distill tokens --scores scores --teacher http://gpu:8000 "
    "--student small --plan plan.toml --out distilled"
)
@click.argument("data", metavar="DATA", type=PATH)
@click.option(
    "--student", "student_path", type=PATH, required=True, help="The student's initial checkpoint."
)
@click.option("--scores", type=PATH, help="From psyche-peer teacher score, for the second stage.")
@click.option("--teacher", "place", metavar="PLACE", help=f"For the third stage. {TEACHER_HELP}")
@click.option(
    "--api",
    type=click.Choice(["vllm", "sglang"]),
    default="vllm",
    show_default=True,
    help="The teacher server's API.",
)
@click.option("--plan", "plan_path", type=PATH, help="A TOML file; see docs/how-to/distill.md.")
@click.option(
    "--canary",
    metavar="PLACE",
    help="Out-of-domain text, as for psyche-peer data prepare. It is not trained on: its loss is "
    "shown beside the held-out loss, and rises if the student forgets.",
)
@click.option("--device", default="auto", show_default=True, help=DEVICE_HELP)
@click.option("--out", type=PATH, required=True, help="The directory for each stage's model.")
def distill(
    data: Path,
    student_path: Path,
    scores: Path | None,
    place: str | None,
    api: Api,
    plan_path: Path | None,
    canary: str | None,
    device: str,
    out: Path,
) -> None:
    """Distill a large teacher into a small student, on this machine.

    DATA is a directory from psyche-peer data prepare --format synth. Stage 1 trains on it with
    cross-entropy, stage 2 weights its tokens by the teacher's logprobs, and stage 3 is on-policy
    distillation on the student's rollouts. A stage whose model is in OUT is skipped. Progress is
    also written to OUT/events.jsonl.
    """
    plan = StagedPlan() if plan_path is None else load_section(plan_path, StagedPlan)
    if plan.rescored.tokens and scores is None:
        raise click.UsageError("the second stage needs --scores; without it: rescored.tokens = 0")
    if plan.on_policy.tokens and place is None:
        raise click.UsageError("the third stage needs --teacher; without it: on_policy.tokens = 0")
    with show_reading() as on_progress:
        conversations = open_conversations(data, on_progress)
    scored = open_scores(scores, conversations) if scores else None
    source = BatchSource(plan, conversations, scored)
    stages: dict[str, tuple[int, Callable[[StagedDistiller], None]]] = {
        "warm-start": (plan.warm_start.tokens, StagedDistiller.warm_start),
        "rescored": (plan.rescored.tokens, StagedDistiller.train_rescored),
        "on-policy": (
            plan.on_policy.tokens,
            lambda distiller: distiller.train_on_policy(
                open_teacher(str(place), api, device, VOCAB_SIZE)
            ),
        ),
    }
    canary_batch = None if canary is None else _read_canary(canary, data / TOKENIZER)
    wanted = [name for name, (tokens, _) in stages.items() if tokens]
    done = list(takewhile(lambda name: (out / name).exists(), wanted))
    later = next((out / name for name in wanted[len(done) :] if (out / name).exists()), None)
    if later is not None:
        cause = f"{str(later)!r} exists, but the earlier stage {wanted[len(done)]} does not"
        raise StorageError(cause, "move it away, or choose another --out")
    student = _load_student(out / done[-1] if done else student_path, device)
    out.mkdir(parents=True, exist_ok=True)
    with EventLog.open(out / EVENTS) as log:
        if scored is not None:
            scoring = scored.scoring
            log.write(Scored(scoring.reasoning_mean or 0.0, scoring.answer_mean or 0.0))
        for name in wanted[len(done) :]:
            stages[name][1](StagedDistiller(student, plan, source, canary_batch, log.write))
            _save(student, data / TOKENIZER, out / name)
            click.echo(str(out / name))


def _load_student(folder: Path, device: str) -> Any:
    """Load the student in fp32, and refuse one whose loss `compute_loss` would get wrong."""
    student = load_hf_model(folder, VOCAB_SIZE).to(choose_device(device), torch.float32)
    cure = "choose a student of another architecture, such as Llama"
    require_plain_logits(student, cure)
    if student.get_output_embeddings().bias is not None:
        cause = f"{type(student).__name__} has a bias in its LM head, which is not supported"
        raise ModelError(cause, cure)
    return student


def _read_canary(place: str, tokenizer: Path) -> DistillBatch:
    """Build a batch from the first tokens of the first documents at `place`."""
    encoder = load_encoder(tokenizer, None)
    pieces = read_pieces(find_sources([place]).sources, Cursor(0, 0), TEXT_FIELD)
    samples = (encoder.encode([piece])[:_CANARY_TOKENS] for piece in pieces)
    texts = list(islice((sample for sample in samples if len(sample) > 1), _CANARY_TEXTS))
    if not texts:
        raise DataError(f"there is no text in {place!r}", "give a file or directory of text")
    return plain_text(texts)


def _save(student: Any, tokenizer: Path, folder: Path) -> None:
    with new_folder(folder) as partial:
        student.save_pretrained(partial)
        shutil.copy(tokenizer, partial)
