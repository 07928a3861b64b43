"""Fine-tuning a pretrained model that only the founder has."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.config.load import check_run_config
from psyche_p2p.events import CheckpointWritten, RootAgreed, RoundClosed
from psyche_p2p.identity import Identity
from psyche_p2p.ids import Tier
from tests.support.model.pretrained_models import make_pretrained_run
from tests.support.node.living import living, write_run_file


async def test_joining_peer_receives_pretrained_model_with_tokenizer(tmp_path: Path) -> None:
    values = make_pretrained_run(tmp_path, "qwen3").model_dump()
    values["run"]["total_tokens"] = 10**9
    joiner = Identity.generate()
    values["run"]["owner"] = ""  # the founder has no owner key
    values["members"] |= {"open": True, "allowlist": (joiner.peer_id,)}
    values["checkpoint"]["every_rounds"] = 1
    values["rounds"] |= {"epoch_s": 31.0, "warmup_s": 30.0, "max_round_train_s": 30.0}
    write_run_file(check_run_config(values, "a test's configuration"), tmp_path / "run.toml")
    data, checkpoint = tmp_path / "tokens", tmp_path / "run" / "checkpoint"
    async with living(
        tmp_path / "a",
        run_file=tmp_path / "run.toml",
        checkpoint=checkpoint,
        data_dir=data,
        tier=Tier(0),
    ) as founder:
        await founder.until(RoundClosed)
        address = await founder.address()
        async with living(
            tmp_path / "b", joiner, data_dir=data, bootstrap=(address,), tier=Tier(1)
        ) as new:
            both = await new.until(RoundClosed, lambda event: len(event.trainers) == 2)
            agreed = await new.until(RootAgreed, lambda event: event.param_round > both.round + 1)
            await founder.until(RootAgreed, lambda event: event == agreed)
            await new.until(CheckpointWritten)  # a peer that lags skips its checkpoints
    written = sorted((tmp_path / "b").glob("runs/*/checkpoints/round-*"))[-1]
    assert (written / "tokenizer.json").read_bytes() == (checkpoint / "tokenizer.json").read_bytes()
