"""Each kind of pretrained model is fine-tuned by two peers, audited and exported."""

from pathlib import Path
from typing import Any

import pytest
from lab.virtual.promises import verify_result
from lab.virtual.world import World

import psyche_p2p
from psyche_p2p.common import events
from psyche_p2p.config.load import with_changes
from psyche_p2p.runs.result import export_result
from tests.support.model.chat_model import write_rows
from tests.support.model.families import CHATS, FAMILIES, KINDS, assert_equal_exports, write_family


@pytest.mark.parametrize("name", KINDS)
def test_family_trains_lora_passes_its_audits_and_exports(
    world: World, tmp_path: Path, name: str
) -> None:
    base = write_family(tmp_path / "base", FAMILIES[name])
    data = write_rows(tmp_path / "chats.jsonl", CHATS)
    run = tmp_path / "run"
    options: dict[str, Any] = {"batch_size": 2, "learning_rate": 1e-2, "epochs": 2}
    config = psyche_p2p.create_run(run, model=base, data=data, **options).created.config
    assert config.model.lora.rank
    world.archive = world.folder / "archive"
    for _ in range(2):
        world.add(data_dir=run / "tokens", base=str(base))
    changes = {"run.total_tokens": 3 * config.round_tokens, "rounds.max_batch_growth": 1}
    changes |= {"schedule.warmup_tokens": 0, "schedule.decay_tokens": 0}
    world.start_run(with_changes(config, changes))
    result, _ = (world.until_exit(machine) for machine in world.machines)

    audits = [audit for machine in world.machines for audit in machine.seen(events.Audited)]
    assert {audit.verdict for audit in audits} == {"pass"}
    list(export_result(result, run))
    assert_equal_exports(base, run / "adapter", run / "model")
    assert verify_result(world, run / "model", replay="all").verdict == "verified"
