"""The harness of `tools/bench community`, with a few machines."""

from pathlib import Path

from lab.bench.community.community import list_figures
from lab.bench.community.runs import open_run
from lab.bench.community.scene import Volunteer, make_config

_TOKENS = 16 * 128 * 32
_VOLUNTEERS = (
    Volunteer(100, 1.0),
    Volunteer(100, 1.0, acts=((0.3, "crashes"), (0.4, "restarts"))),
    Volunteer(50, 1.0, acts=((0.8, "leaves"),)),
    Volunteer(50, 0.8),
    Volunteer(25, 0.5, acts=((0.05, "joins"),)),
)


def test_a_community_with_churn_finishes_on_one_root(tmp_path: Path) -> None:
    with open_run(make_config(_TOKENS, 0.012, 0, tmp_path), _VOLUNTEERS, tmp_path) as run:
        result = run.finish()
    assert (result["tokens"], result["trainers"], result["finishers"]) == (_TOKENS, 5, 4)
    assert result["loss"] < 5
    missed = {figure.name for figure in list_figures("all", result) if not figure.is_met}
    assert missed == {"all.trainers", "all.sharded_rounds"}, "five machines are too few for these"
