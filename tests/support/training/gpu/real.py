"""The scenes for a real GPU: those that read no meter, and those that no simulation can play."""

import subprocess
import sys
from collections.abc import Callable
from functools import partial

import pytest
import torch

from psyche_p2p.model.nn.transformer import recompute_activations
from psyche_p2p.training.devices.memory import available_bytes, cap_gpu_memory
from psyche_p2p.training.ipc.messages import Apply, Work
from tests.support.training.gpu.checks import USES
from tests.support.training.gpu.scenes import SCENES, Peer, Stage, close, order_training
from tests.support.training.offloading import require_same_work
from tests.unit.node.test_local_devices import require_same_loss


def list_scenes(kind: str) -> dict[str, Callable[[Stage], object]]:
    """Return the scenes that this machine's GPU, `cuda` or `mps`, should pass."""
    scenes: dict[str, Callable[[Stage], object]] = {
        **{name: scene.play for name, scene in SCENES.items()},
        "inference": USES["inference"],
        "compare": USES["compare"],
        **{f"offloaded-{name}": partial(_offload, name) for name in ("lora", "lora-qwen3_moe")},
        "localnet": _run_localnet,
    }
    if kind == "cuda":
        scenes["memory-cap"] = _overfill
        for name in ("lora-nf4", "packed-chats", "grpo"):
            scenes[f"compiled-{name}"] = partial(audit_compiled, name)
        if torch.cuda.device_count() > 1:
            scenes["two-gpus"] = lambda stage: require_same_loss(stage.folder, "cuda:0,cuda:1")
    return scenes


def audit_compiled(name: str, stage: Stage) -> float:
    """Train a scene's run through Inductor, and return its distance from an eager CPU's replay."""
    run = SCENES[name].make_run(stage)
    compiled = Peer(stage, run, device=stage.kind, compile=True)
    eager = Peer(stage, run, device="cpu")
    recompute_activations(compiled.state.model)
    compiled.trainer.warm_up()
    initial = eager.snapshot()
    closed = []
    for index in range(3):
        command = order_training(run[0], index)
        closed.append(close(command, [compiled.train(command)]))
        compiled.ask(Apply(closed[-1]))
    *earlier, last = closed
    result = eager.audit(Work(command.epoch, last, last.accepted[0], initial, tuple(earlier)))
    assert result.outcome == "pass", result
    assert compiled.trainer.gradients.compiles, compiled.warnings
    assert not compiled.warnings, compiled.warnings
    return float(result.distance)


def _offload(name: str, stage: Stage) -> None:
    require_same_work(stage, SCENES[name].make_run(stage), stage.kind)


def _overfill(stage: Stage) -> None:
    """Without the cap, WSL2 would grant this."""
    device = torch.device(stage.kind)
    cap_gpu_memory(device)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(available_bytes(device) + (1 << 28), dtype=torch.uint8, device=device)


def _run_localnet(stage: Stage) -> None:
    """Two real peers share the GPU."""
    command = [sys.executable, "-m", "lab.localnet", "--headless", "--device", stage.kind]
    command += ["--config", "nano", "--tiers", "0,1", "--exit-after-rounds", "6"]
    command += ["--keep", str(stage.folder), "--give-up-after-s", "600"]  # both compile first
    result = subprocess.run(command, text=True, capture_output=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
