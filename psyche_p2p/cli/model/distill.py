"""`psyche-peer distill`: a small model learns from a large one, in three stages."""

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
from psyche_p2p.distill.teachers import Api
from psyche_p2p.distill.token_losses import Lesson
from psyche_p2p.errors import DataError, StorageError
from psyche_p2p.events import Scored
from psyche_p2p.files import new_folder
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.offline_distill.batches import Lessons, plain_text
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rescoring import open_scores
from psyche_p2p.offline_distill.stages import StagedDistiller
from psyche_p2p.train.devices.select import DEVICE_HELP, choose_device
from psyche_p2p.train.teacher import load_library_model, open_teacher

_CANARY_TEXTS, _CANARY_TOKENS = 1024, 128


@click.command(
    epilog="Example: psyche-peer distill tokens --scores scores --teacher http://gpu:8000 "
    "--student small --plan plan.toml --out distilled"
)
@click.argument("data", metavar="DATA", type=PATH)
@click.option("--student", "first", type=PATH, required=True, help="The checkpoint to begin with.")
@click.option("--scores", type=PATH, help="From psyche-peer teacher score, for the second stage.")
@click.option("--teacher", "place", metavar="PLACE", help=f"For the third stage. {TEACHER_HELP}")
@click.option("--api", type=click.Choice(["vllm", "sglang"]), default="vllm", show_default=True)
@click.option("--plan", "plan_path", type=PATH, help="A TOML file; see docs/guide.md.")
@click.option(
    "--canary",
    metavar="PLACE",
    help="Other text, as for psyche-peer data prepare. It is never learned from: its loss is shown "
    "beside the held-out one, and rises if the student forgets how to write.",
)
@click.option("--device", default="auto", show_default=True, help=DEVICE_HELP)
@click.option("--out", type=PATH, required=True, help="Where each stage leaves its model.")
def distill(
    data: Path,
    first: Path,
    scores: Path | None,
    place: str | None,
    api: Api,
    plan_path: Path | None,
    canary: str | None,
    device: str,
    out: Path,
) -> None:
    """Teach a small model what a large one knows, on this machine.

    DATA is a folder from psyche-peer data prepare --format synth. The student learns from it; then
    from the teacher's opinion of it; then from the teacher's opinion of its own answers. A stage
    whose model is in OUT is not done again. How it goes is also in OUT/events.jsonl, as JSON lines.
    """
    plan = StagedPlan() if plan_path is None else load_section(plan_path, StagedPlan)
    if plan.rescored.tokens and scores is None:
        raise click.UsageError("the second stage needs --scores; without it: rescored.tokens = 0")
    if plan.on_policy.tokens and place is None:
        raise click.UsageError("the third stage needs --teacher; without it: on_policy.tokens = 0")
    with show_reading() as on_progress:
        conversations = open_conversations(data, on_progress)
    scored = open_scores(scores, conversations) if scores else None
    lessons = Lessons(plan, conversations, scored)
    stages: dict[str, tuple[int, Callable[[StagedDistiller], None]]] = {
        "warm-start": (plan.warm_start.tokens, StagedDistiller.warm_start),
        "rescored": (plan.rescored.tokens, StagedDistiller.learn_rescored),
        "on-policy": (
            plan.on_policy.tokens,
            lambda course: course.learn_from_answers(
                open_teacher(str(place), api, device, VOCAB_SIZE)
            ),
        ),
    }
    other = None if canary is None else _read_canary(canary, data / TOKENIZER)
    wanted = [name for name, (tokens, _) in stages.items() if tokens]
    done = list(takewhile(lambda name: (out / name).exists(), wanted))
    later = next((out / name for name in wanted[len(done) :] if (out / name).exists()), None)
    if later is not None:
        cause = f"{str(later)!r} is there, and not the stage before, {wanted[len(done)]}"
        raise StorageError(cause, "move it away, or choose another --out")
    student = load_library_model(out / done[-1] if done else first, VOCAB_SIZE)
    student = student.to(choose_device(device), torch.float32)
    out.mkdir(parents=True, exist_ok=True)
    with EventLog.open(out / EVENTS) as log:
        if scored is not None:
            about = scored.about
            log.write(Scored(about.reasoning_mean or 0.0, about.answer_mean or 0.0))
        for name in wanted[len(done) :]:
            stages[name][1](StagedDistiller(student, plan, lessons, other, log.write))
            _save(student, data / TOKENIZER, out / name)
            click.echo(str(out / name))


def _read_canary(place: str, tokenizer: Path) -> Lesson:
    """The beginnings of the first texts there."""
    encoder = load_encoder(tokenizer, None)
    pieces = read_pieces(find_sources([place]).sources, Cursor(0, 0), TEXT_FIELD)
    samples = (encoder.encode([piece])[:_CANARY_TOKENS] for piece in pieces)
    found = list(islice((one for one in samples if len(one) > 1), _CANARY_TEXTS))
    if not found:
        raise DataError(f"there is no text in {place!r}", "give a file or folder of text")
    return plain_text(found)


def _save(student: Any, tokenizer: Path, folder: Path) -> None:
    with new_folder(folder) as partial:
        student.save_pretrained(partial)
        shutil.copy(tokenizer, partial)
