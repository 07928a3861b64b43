"""What `run create` cannot express is refused with a pointer to `launch`."""

from __future__ import annotations

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import read_record
from tests.support.cli import shell


@pytest.mark.parametrize("words", ["--neftune-alpha 5", "--objective kto"])
def test_unknown_option_or_objective(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert shell.run("run", "create", "--out", "run", *words.split()) == ExitCode.USAGE
    error = capsys.readouterr().err
    assert words.split()[0] in error
    assert "psyche-peer launch" in error


@pytest.mark.parametrize(
    "row", [{"image": "a.png"}, {"text": 7}, {"prompt": "a", "completion": "b", "label": True}]
)
def test_unknown_shape_of_data(row: dict[str, object]) -> None:
    with pytest.raises(InputError, match="psyche-peer launch"):
        read_record(row, "row 1", "text")
