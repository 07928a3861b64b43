"""`create_run` refuses the arguments that it would otherwise ignore."""

from pathlib import Path
from typing import Any

import pytest

import psyche_p2p
from psyche_p2p.common.errors import ConfigError


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"run_file": "nano", "private_data": True}, "private_data"),
        ({"model": "a/b", "data": "c", "data_dir": Path()}, "data_dir"),
        ({"model": "a/b", "data": "c", "data_dir": Path("d")}, "data_dir"),
    ],
)
def test_argument_of_the_other_kind_of_run_is_refused(
    tmp_path: Path, arguments: dict[str, Any], named: str
) -> None:
    with pytest.raises(ConfigError, match=named):
        psyche_p2p.create_run(tmp_path / "run", **arguments)
    assert not (tmp_path / "run").exists()
