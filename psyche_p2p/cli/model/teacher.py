"""`psyche-peer data score`: score training data with a teacher model."""

from pathlib import Path

import click

from psyche_p2p.annotators.scores import EXAMPLES, Scores, Scoring, score_conversations
from psyche_p2p.annotators.teachers import Api, is_server
from psyche_p2p.cli.options import PATH, teacher_api_option
from psyche_p2p.cli.terminal import show_progress, show_reading
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.prepare.conversations import open_conversations
from psyche_p2p.data.prepare.megatron import write_megatron_scores
from psyche_p2p.data.prepare.preparation import MEGATRON
from psyche_p2p.data.tokens import read_dataset_info
from psyche_p2p.training.devices.select import DEVICE_HELP
from psyche_p2p.training.teacher import open_teacher, require_teacher_of

TEACHER_HELP = "A model's directory or Hub id, or the URL of a vLLM or SGLang server (http://...)."
_SCORE_BYTES = 4  # one float32 per token


@click.command(
    epilog="Example: psyche-peer data score tokens --teacher http://gpu:8000 --out scores"
)
@click.argument("data", metavar="DATA", type=PATH)
@click.option("--teacher", "place", required=True, metavar="PLACE", help=TEACHER_HELP)
@teacher_api_option
@click.option(
    "--share",
    type=click.FloatRange(0, 1, min_open=True),
    default=0.2,
    show_default=True,
    help="The fraction of the data to score, from its start.",
)
@click.option(
    "--longest",
    type=click.IntRange(min=2),
    default=8192,
    show_default=True,
    help="Skip conversations with more tokens than this.",
)
@click.option(
    "--device",
    default="auto",
    show_default=True,
    help=f"The device of a local teacher model: {DEVICE_HELP}.",
)
@click.option("--out", type=PATH, required=True, help="The output directory.")
@click.option(
    "--megatron",
    "for_megatron",
    is_flag=True,
    help="Also write the scores in Megatron's format to OUT/megatron, with NaN where unscored.",
)
def score(
    data: Path,
    place: str,
    teacher_api: Api,
    share: float,
    longest: int,
    device: str,
    out: Path,
    for_megatron: bool,
) -> None:
    """Store a teacher's log-probability of every token of the conversations in DATA.

    DATA is a directory of chats from psyche-peer data prepare --sample-tokens N, or of SYNTH's
    rows. The command prints the mean and the deciles of the reasoning and of the answers, and
    writes each conversation's metadata and means to OUT/examples.jsonl.

    After an interruption or a kill, the same command resumes. It stops if the teacher is
    unavailable or its response is invalid.
    """
    with show_reading() as on_progress:
        conversations = open_conversations(data, on_progress)
    scoring = Scoring(
        teacher=_name_teacher(place),
        mode="medium" if conversations.dialect else None,  # the best signal for its cost
        data=conversations.manifest.digest.hex(),
        conversations=max(1, round(share * len(conversations))),
        longest=longest,
    )
    require_teacher_of(data, place, teacher_api)
    scorer = open_teacher(place, teacher_api, device, read_dataset_info(data).vocab_size)
    size_bytes = _SCORE_BYTES * int(conversations.starts[scoring.conversations])
    with show_progress("scoring", size_bytes) as on_done:
        scores = score_conversations(conversations, scorer, scoring, out, on_done)
    if for_megatron and not (out / MEGATRON).exists():
        _copy_for_megatron(scores, out / MEGATRON)
    scoring = scores.scoring
    click.echo(f"{scoring.conversations} conversations, listed in {out / EXAMPLES}")
    for span, mean in scoring.means.items():
        deciles = " ".join(f"{decile:.2f}" for decile in scoring.deciles[span])
        click.echo(f"{span}: mean log-probability {mean:.3f}, deciles {deciles}")


def _name_teacher(place: str) -> str:
    """Name a teacher for scores.json, which gets shared. A server's URL is a secret."""
    return f"server {hash_bytes(place.encode()).hex()[:16]}" if is_server(place) else place


def _copy_for_megatron(scores: Scores, folder: Path) -> None:
    """Export scores for all conversations, so that their indices match the token dataset's."""
    starts = scores.conversations.starts
    with show_progress("for Megatron", _SCORE_BYTES * int(starts[-1])) as on_done:
        rows = (scores[number] for number in range(len(scores.conversations)))
        write_megatron_scores(rows, folder, on_done)
    click.echo("Megatron's own GPTDataset ignores the scores: weigh the tokens yourself", err=True)
