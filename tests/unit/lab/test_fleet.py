"""`tools/bench fleet` takes too long for a test, but its runs must stay valid."""

from pathlib import Path

import pytest
from lab.bench.scaling.fleet import SCENES, list_changes
from lab.localnet.plan import Plan, make_run_config

from psyche_p2p.config import load_run_config


@pytest.mark.parametrize("name", SCENES)
def test_scene_at_its_full_size_is_a_valid_run(name: str) -> None:
    scene = SCENES[name]
    base = load_run_config(Path(scene.config))
    config = make_run_config(base, Plan((0,) * scene.peers), scene.rounds, list_changes(scene))
    assert config.members.init_min_members == config.rounds.global_batch_size == scene.peers
    assert config.committee == base.committee
    assert config.network == base.network
