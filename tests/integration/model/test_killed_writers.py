"""A checkpoint writer process is killed while it writes."""

from pathlib import Path

import pytest

from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.unit.model.test_killed_writers import CONFIG, run_killed, seed_in

_KILLED_CHECKPOINT_WRITER = """
import os, shutil, signal, sys
from pathlib import Path
from psyche_p2p.common import files
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.model.configs import tiny_config

place = {"exchange": (files, "_exchange"), "rmtree": (shutil, "rmtree")}[sys.argv[2]]
setattr(*place, lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL))
state = initial_state(tiny_config(), 2)
write_checkpoint(Path(sys.argv[1]), tiny_config(), state, options=WriteOptions(replace=True))
"""


@pytest.mark.ci_cases("exchange-1")
@pytest.mark.parametrize(("step", "survivor"), [("exchange", 1), ("rmtree", 2)])
def test_killed_checkpoint_writer_leaves_a_whole_checkpoint(
    tmp_path: Path, step: str, survivor: int
) -> None:
    folder = tmp_path / "c"
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1))
    assert run_killed(_KILLED_CHECKPOINT_WRITER, folder, step)
    assert seed_in(folder) == survivor
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 2), options=WriteOptions(replace=True))
    assert seed_in(folder) == 2
    assert [path.name for path in tmp_path.iterdir()] == ["c"]
