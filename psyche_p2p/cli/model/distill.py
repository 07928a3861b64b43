"""`psyche-peer distill`: the three runs of a staged distillation, on this machine."""

import sys
from functools import partial
from pathlib import Path

import click

from psyche_p2p.annotators.scores import open_scores
from psyche_p2p.annotators.teachers import Api
from psyche_p2p.api.stages import train_stages
from psyche_p2p.cli.command import Command
from psyche_p2p.cli.model.teacher import TEACHER_HELP
from psyche_p2p.cli.options import PATH, changes_option, make_options, teacher_api_option
from psyche_p2p.cli.terminal import show_reading
from psyche_p2p.config.load import parse_changes
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.node.options import PeerOptions, parse_listen
from psyche_p2p.runs.progress import Progress
from psyche_p2p.runs.stages import STAGES, StagedPlan
from psyche_p2p.training.devices.select import DEVICE_HELP


@click.command(
    cls=Command,
    groups={"Options": ("--student", "--teacher", "--scores", "--tokens", "--out", "--device")},
    epilog="Example: psyche-peer distill tokens --student small --scores scores "
    "--teacher http://gpu:8000 --tokens 50e6 100e6 400e6 --out distilled",
)
@click.argument("data", metavar="DATA", type=PATH)
@click.option(
    "--student", metavar="MODEL", required=True, help="The student's directory or Hub id."
)
@click.option(
    "--scores",
    type=PATH,
    help="The teacher's log-probabilities for stage 2, from `psyche-peer data score`.",
)
@click.option("--teacher", metavar="PLACE", help=f"The teacher for stage 3. {TEACHER_HELP}")
@teacher_api_option
@click.option(
    "--tokens",
    type=click.FloatRange(0, 1e15),
    nargs=3,
    default=(1e9, 2e9, 8e9),
    metavar="N N N",
    help="The total budget of each stage in tokens; 0 skips a stage.  [default: 1e9 2e9 8e9]",
)
@changes_option
@click.option(
    "--canary",
    type=PATH,
    help="Out-of-domain text whose loss measures forgetting, as for `psyche-peer start`.",
)
@make_options(PeerOptions, "start")["has_replies"]
@click.option(
    "--device",
    default="auto",
    show_default=True,
    help=f"The student's device: {DEVICE_HELP}. With a list such as cuda:0,cuda:1, stages 1 "
    "and 2 shard the student (FSDP2), and stage 3 starts a peer on each device.",
)
@click.option(
    "--listen",
    metavar="HOST",
    default="127.0.0.1",
    show_default=True,
    help="The listen address. With 0.0.0.0, other machines can join each stage.",
)
@click.option("--out", type=PATH, required=True, help="The directory for the three runs.")
def distill(
    data: Path,
    student: str,
    scores: Path | None,
    teacher: str | None,
    teacher_api: Api,
    tokens: tuple[float, float, float],
    changes: tuple[str, ...],
    canary: Path | None,
    has_replies: bool,
    device: str,
    listen: str,
    out: Path,
) -> None:
    """Distill a large teacher into a small student, in three stages that are separate runs.

    DATA is a directory from psyche-peer data prepare --sample-tokens N, of chats or of SYNTH's
    rows. Stage 1 trains on it with cross-entropy, stage 2 weights its tokens by the teacher's
    logprobs, and stage 3 is on-policy distillation on the student's rollouts. The command prints
    the path of each stage's model. After an interruption, the same command resumes.
    """
    _, scored_tokens, on_policy_tokens = tokens
    if scored_tokens and scores is None:
        raise click.UsageError("the second stage needs --scores, or a budget of 0")
    if on_policy_tokens and teacher is None:
        raise click.UsageError("the third stage needs --teacher, or a budget of 0")
    with show_reading() as on_progress:
        conversations = open_conversations(data, on_progress)
    plan = StagedPlan(
        conversations=conversations,
        out=out,
        tokens=dict(zip(STAGES, map(round, tokens), strict=True)),
        scores=open_scores(scores, conversations) if scores else None,
        changes=parse_changes(changes),
        teacher=teacher,
        teacher_api=teacher_api,
    )
    options = PeerOptions(
        device=device, canary=canary, has_replies=has_replies, listen=parse_listen(listen)
    )
    progress = Progress(partial(print, file=sys.stderr))
    for model in train_stages(plan, student, options, progress):
        click.echo(model)
