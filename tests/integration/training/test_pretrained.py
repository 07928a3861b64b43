"""Fine-tuning a pretrained model: from `run create --from` to checkpoints for transformers."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner
from lab.trainer.commands import make_apply, make_train

from psyche_p2p.cli.model.inference import evaluate_checkpoint
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.node.jobs.snapshots import find_parameters_fault
from psyche_p2p.node.joining.tokenizer import copy_tokenizer
from psyche_p2p.training.ipc.messages import Load, Save, Snapshot
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.trainer import Trainer
from tests.support.model.pretrained_models import FAMILIES, make_pretrained_run
from tests.support.training.teams import make_setup, trainer_on

BITS = learning_rate_to_bits(1e-3)


def make_trainer(
    folder: Path, config: RunConfig, tier: int, checkpoint: Path | None = None, **places: Any
) -> Trainer:
    setup = make_setup(
        folder,
        config,
        tier,
        peer=Identity.from_seed(bytes([tier]) * 32).peer_id,
        micro_batch=4,
        checkpoint=checkpoint,
        data_dir=folder / "tokens",
        **places,
    )
    return Trainer(open_training_state(setup), lambda _: None)


@pytest.mark.ci_cases("llama")
@pytest.mark.parametrize("family", FAMILIES)
def test_peers_of_two_tiers_train_and_agree(tmp_path: Path, family: str) -> None:
    config = make_pretrained_run(tmp_path, family)
    checkpoint = tmp_path / "run" / "checkpoint"
    trainers = [make_trainer(tmp_path, config, tier, checkpoint) for tier in (0, 1, 1)]
    assert trainers[0].ready(0.0).roots[-1].hex() == config.resume.param_root
    trained = [
        trainer.train(make_train(0, at, at + 1, BITS)) for at, trainer in enumerate(trainers)
    ]
    blobs = tuple(result.commitment.blob_hash for result in trained)
    whole, *halves = [trainer.apply(make_apply(0, blobs, BITS)).roots for trainer in trainers]
    assert halves == [whole[:1], whole[:1]]
    assert whole[-1].hex() != config.resume.param_root


def test_unsliceable_model_trains_whole(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "gpt2")
    trainer = make_trainer(tmp_path, config, 0, tmp_path / "run" / "checkpoint")
    assert [root.hex() for root in trainer.ready(0.0).roots] == [config.resume.param_root]
    trained = trainer.train(make_train(0, 0, 1, BITS))
    (root,) = trainer.apply(make_apply(0, (trained.commitment.blob_hash,), BITS)).roots
    assert root.hex() != config.resume.param_root
    saved = trainer.save(Save(str(tmp_path / "taken")))
    weight_roots = open_checkpoint(tmp_path / "taken").compute_roots(config)
    assert bind_roots(weight_roots, saved.optimizer_roots) == (root,)


def test_joining_peer_saves_only_with_the_runs_tokenizer(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    config = make_pretrained_run(tmp_path, "qwen3")
    founder = make_trainer(tmp_path, config, 0, tmp_path / "run" / "checkpoint")
    snapshot = founder.snapshot(Snapshot(0, tier=0))
    offer, roots = snapshot.offer, founder.ready(0.0).roots
    store = founder._state.store
    assert find_parameters_fault(store, config, offer, {RoundIndex(0): roots}) is None
    joiner = make_trainer(tmp_path, config, 0, tokenizer_dir=tmp_path / "fetched")
    joiner.load(Load(snapshot.offer.blob_hash))
    with pytest.raises(ModelError, match="not those that the run was made with"):
        joiner.save(Save(str(tmp_path / "taken")))
    copy_tokenizer(tmp_path / "run" / "checkpoint", tmp_path / "fetched", config.model)
    joiner.save(Save(str(tmp_path / "taken")))
    for name in ("tokenizer.json", "chat_template.jinja"):
        assert (tmp_path / "taken" / name).read_bytes() == (tmp_path / "known" / name).read_bytes()
    tokens_bt = torch.arange(20)[None]
    taken, known = (
        AutoModelForCausalLM.from_pretrained(tmp_path / name)(tokens_bt).logits
        for name in ("taken", "known")
    )
    torch.testing.assert_close(taken, known, rtol=1e-4, atol=1e-4)


def test_eval_reports_the_loss_at_every_tier(tmp_path: Path) -> None:
    make_pretrained_run(tmp_path, "smollm3")
    arguments = [
        "--all-tiers",
        tmp_path / "run" / "checkpoint",
        "--data",
        tmp_path / "run/run.toml",
    ]
    arguments += ["--data-dir", tmp_path / "tokens", "--json"]
    result = CliRunner().invoke(evaluate_checkpoint, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    assert [entry["tier"] for entry in json.loads(result.stdout)["model"]] == [0, 1]


def test_checkpoint_with_another_tokenizer_is_refused(tmp_path: Path) -> None:
    config = make_pretrained_run(tmp_path, "qwen3")
    folder = tmp_path / "run" / "checkpoint"
    (folder / "psyche.json").unlink()
    (folder / "tokenizer.json").write_text("{}")
    with pytest.raises(ModelError, match=r"tokenizer's files in .* are not those that the run"):
        make_trainer(tmp_path, config, 0, folder)


@pytest.mark.nightly
def test_two_ranks_compute_the_same_loss(tmp_path: Path) -> None:
    """Weights are sent by rank 0; each rank builds the buffers of transformers' modules."""
    config, data = make_pretrained_run(tmp_path, "gemma3_text"), tmp_path / "tokens"
    command = make_train(0, 0, 4, BITS)
    losses = []
    for device in ("cpu", "cpu,cpu"):
        with trainer_on(device, tmp_path, config, tier=1, data_dir=data) as trainer:
            losses.append(trainer.train(command).loss)
    assert losses[1] == pytest.approx(losses[0], rel=1e-5)
