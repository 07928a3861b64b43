"""The comparison of a resident and an offloaded LoRA trainer, on any device."""

from typing import Any
from unittest.mock import patch

from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.quantized import OffloadedLinear
from psyche_p2p.model.spec.placement import Placement, find_least_form
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.training import lora_base
from psyche_p2p.training.devices.memory import plan_for
from psyche_p2p.training.ipc.messages import Evaluate, Work
from tests.support.training.gpu.scenes import Peer, Run, Stage, close, order_training


def open_offloaded(stage: Stage, run: Run, **options: Any) -> Peer:
    """Open a trainer with only its first layer resident. A tiny model would fit any device."""

    def place(config: RunConfig, device: Any) -> Placement:
        least = find_least_form(config, plan_for(config, UNIVERSAL, device))
        return Placement(least._replace(resident_layers=1), micro_batch=2)

    with patch.object(lora_base, "choose_placement", place):
        peer = Peer(stage, run, **options)
    assert any(isinstance(layer, OffloadedLinear) for layer in peer.state.model.modules())
    return peer


def require_same_work(stage: Stage, run: Run, device: str) -> None:
    """Let both forms of one peer train the same batch, evaluate, and audit each other."""
    resident = Peer(stage, run, device=device)
    offloaded = open_offloaded(stage, run, device=device, quantized_dir=stage.folder / "quantized")
    assert resident.state.count_offloaded_layers() is None
    command = order_training(run[0], 0)
    snapshot = resident.snapshot()
    update = resident.train(command)
    assert offloaded.train(command) == update
    assert offloaded.ask(Evaluate(3)).sample_losses == resident.ask(Evaluate(3)).sample_losses
    work = Work(command.epoch, close(command, [update]), update, snapshot)
    assert [peer.audit(work).outcome for peer in (resident, offloaded)] == ["pass", "pass"]
    assert offloaded.warnings == resident.warnings
