"""What `run create` cannot express is refused, and data of an unknown shape gets a remedy."""

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import read_record
from tests.support.cli import shell


@pytest.mark.parametrize("words", ["--neftune-alpha 5", "--objective kto"])
def test_unknown_option_or_objective(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert shell.run("run", "create", "--out", "run", *words.split()) == ExitCode.USAGE
    assert words.split()[0] in capsys.readouterr().err


@pytest.mark.parametrize(
    ("row", "remedy"),
    [
        ({"image": "a.png"}, "choose one with --field"),
        ({"text": 7}, "choose one with --field"),
        ({"prompt": "a", "completion": "b", "label": True}, "keep only the good rows"),
    ],
)
def test_unknown_shape_of_data(row: dict[str, object], remedy: str) -> None:
    with pytest.raises(InputError, match=remedy):
        read_record(row, "row 1", "text")
