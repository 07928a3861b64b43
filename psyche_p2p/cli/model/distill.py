"""`psyche-peer distill`: three-stage offline distillation on one machine."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from itertools import islice, takewhile
from pathlib import Path

import click

from psyche_p2p.annotators.teachers import Api
from psyche_p2p.cli.model.teacher import TEACHER_HELP
from psyche_p2p.cli.options import PATH
from psyche_p2p.cli.terminal import show_reading
from psyche_p2p.config.load import load_section
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.data.prepare.documents import Cursor, find_sources, read_pieces
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.harmony import VOCAB_SIZE
from psyche_p2p.data.prepare.records import TEXT_FIELD
from psyche_p2p.data.tokens import TOKENIZER
from psyche_p2p.errors import DataError, ExitCode, ModelError, StorageError
from psyche_p2p.events import Metrics
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.observe.event_log import EventLog
from psyche_p2p.offline_distill.batches import BatchSource, plain_text
from psyche_p2p.offline_distill.config import StagedPlan
from psyche_p2p.offline_distill.rescoring import open_scores
from psyche_p2p.offline_distill.stages import StagedDistiller, open_student
from psyche_p2p.training.devices.select import DEVICE_HELP
from psyche_p2p.training.teacher import open_teacher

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
@click.option(
    "--device",
    default="auto",
    show_default=True,
    help=f"The student's device: {DEVICE_HELP}. A list such as cuda:1,cuda:2 shards it (FSDP2).",
)
@click.option("--teacher-device", help="A local teacher's device.  [default: the student's first]")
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
    teacher_device: str | None,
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
                open_teacher(str(place), api, teacher_device or device.split(",")[0], VOCAB_SIZE)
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
    first = open_checkpoint(out / done[-1] if done else student_path)
    if first.config.vocab_size != VOCAB_SIZE:
        cause = f"the student has {first.config.vocab_size} tokens, the data {VOCAB_SIZE}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    options = WriteOptions(tokenizer_files={TOKENIZER: (data / TOKENIZER).read_bytes()})
    with ExitStack() as stack:
        student = open_student(first, plan, device, stack, _exit_on_rank_loss)
        out.mkdir(parents=True, exist_ok=True)
        log = stack.enter_context(EventLog.open(out / EVENTS))
        if scored is not None:
            logprobs = {
                "teacher_logprob/span=reasoning": scored.scoring.reasoning_mean or 0.0,
                "teacher_logprob/span=answer": scored.scoring.answer_mean or 0.0,
            }
            log.write(Metrics(0, logprobs))
        for name in wanted[len(done) :]:
            stages[name][1](StagedDistiller(student, plan, source, canary_batch, log.write))
            write_checkpoint(out / name, first.config, student.masters, options=options)
            click.echo(str(out / name))


def _exit_on_rank_loss(cause: str) -> None:
    click.echo(f"error: {cause}; the same command repeats this stage", err=True)
    os._exit(ExitCode.RESOURCES)  # the main thread may be blocked in a collective


def _read_canary(place: str, tokenizer: Path) -> Batch:
    """Build a batch from the first tokens of the first documents at `place`."""
    encoder = load_encoder(tokenizer, None)
    pieces = read_pieces(find_sources([place]).sources, Cursor(0, 0), TEXT_FIELD)
    samples = (encoder.encode([piece])[:_CANARY_TOKENS] for piece in pieces)
    texts = list(islice((sample for sample in samples if len(sample) > 1), _CANARY_TEXTS))
    if not texts:
        raise DataError(f"there is no text in {place!r}", "give a file or directory of text")
    return plain_text(texts)
