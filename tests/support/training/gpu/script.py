"""A user's Trainer on a GPU, as the host of a worker that has its own process and GPU."""

from __future__ import annotations

import gc
import io
import json
import re
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor

from psyche_p2p.launch.script.host.planner import Plan, Planner
from psyche_p2p.launch.script.session import HostOptions
from tests.support.launch.script_rig import DialingSession, ListeningSession, flatten
from tests.support.training.gpu.scenes import Stage

_TEXTS = [[(row + place) % 8 for place in range(64)] for row in range(8)]
_ROWS = [{"input_ids": ids, "labels": ids} for ids in _TEXTS]
_SLACK_BYTES = 4096
"""For a micro-batch and a few scalars. A copy of the trained weights would not fit."""


class _Case(NamedTuple):
    host: str
    """A precision: `fp32`, `fp16`, `bf16`, or `bf16-weights` without autocast."""
    worker: str
    has_lora: bool = False
    fails: bool = False
    """True if the worker runs out of memory in the last steps."""


def _list_cases(stage: Stage) -> list[_Case]:
    bf16 = [_Case("bf16", "bf16", has_lora=True), _Case("bf16-weights", "fp32", fails=True)]
    fp16 = [_Case("fp16", "fp16", fails=True)]
    if stage.kind != "cuda":
        return bf16
    if stage.precision.dtype != torch.bfloat16:
        return fp16
    return [*bf16, *fp16, _Case("fp16", "bf16-weights"), _Case("bf16", "fp16", has_lora=True)]


@contextmanager
def _open_trainer(kind: str, folder: Path, case: _Case, role: str, steps: int) -> Iterator[Any]:
    import transformers
    from accelerate.state import AcceleratorState
    from peft import LoraConfig, get_peft_model

    class PeekingTrainer(transformers.Trainer):  # type: ignore[misc]
        def training_step(self, model: Any, inputs: Any, *more: Any) -> Any:
            assert inputs["input_ids"].device == model.device
            if case.fails and role == "worker" and self.state.global_step >= steps - 2:
                raise torch.OutOfMemoryError("out of memory")
            return super().training_step(model, inputs, *more)

    AcceleratorState._reset_state(reset_partial_state=True)  # it keeps a process's first precision
    torch.manual_seed(0)
    precision = case.worker if role == "worker" else case.host
    # The gradients fill several buckets, and take about as much memory as the activations.
    sizes = {"hidden_size": 256, "intermediate_size": 1024, "num_attention_heads": 1}
    layers = 2 if case.fails else 1
    config = transformers.LlamaConfig(vocab_size=8, num_hidden_layers=layers, **sizes)
    model = transformers.LlamaForCausalLM(config)
    if case.has_lora:
        model = get_peft_model(model, LoraConfig(r=16))
    if precision == "bf16-weights":
        model.bfloat16()
    # accelerate would find the private backend, which the simulation needs for its device guard.
    with patch.object(torch.accelerator, "current_accelerator", return_value=torch.device(kind)):
        arguments = transformers.TrainingArguments(
            str(folder / role),
            per_device_train_batch_size=2,
            gradient_accumulation_steps=1 if case.fails else 2,
            max_steps=steps,
            learning_rate=1e-3 if case.has_lora else 1e-4,
            save_strategy="no",
            dataloader_pin_memory=False,
            disable_tqdm=True,
            bf16=precision == "bf16",
            fp16=precision == "fp16",
        )
        yield PeekingTrainer(model, arguments, train_dataset=_ROWS)


def serve(kind: str, folder: str, cases: str, steps: str) -> None:
    """Be the worker of each case in turn."""
    from psyche_p2p.launch.script.trainer import train_in

    class Session(DialingSession):
        def connect(self) -> socket.socket:
            if self.host_instance is not None:  # stay away after a failure
                sys.exit()
            return super().connect()

    for index, case in enumerate(json.loads(cases)):
        with (
            _open_trainer(kind, Path(folder), _Case(*case), "worker", int(steps)) as trainer,
            suppress(SystemExit),  # its precision may not hold the final weights
        ):
            train_in(Session("worker", f"{folder}/{index}"), trainer, trainer.train)


def _halve(planner: Planner[Any], works: Sequence[float], workers: Any) -> Plan[Any]:
    """Give the worker half of each step, however busy this machine is."""
    half = len(works) // 2
    if not (half and planner.list_usable(workers)):
        return Plan(works, slice(None))
    return Plan(works, slice(half), {each: slice(half, len(works)) for each in workers}, 1, 200)


def _train(
    stage: Stage, case: _Case, steps: int, session: ListeningSession | None, room_bytes: int = 0
) -> tuple[Tensor, int]:
    """Return how the weights have moved, and the peak of GPU memory beyond the model.

    A host's simulated GPU has only `room_bytes` beyond the model.
    """
    from psyche_p2p.launch.script.trainer import train_in
    from tests.support.launch.local_sgd import fixed_rounds

    with _open_trainer(stage.kind, stage.folder, case, "host", steps) as trainer:
        assert trainer.model.device.type == stage.kind
        before = flatten(trainer.model)
        gc.collect()
        stage.meter.reset_peak()
        held_bytes = stage.meter.held_bytes
        if session is None:
            trainer.train()
        else:
            with (
                fixed_rounds((1, 1)),
                patch.multiple(Planner, plan=_halve, is_in_debt=False),
                patch.object(stage.meter, "capacity_bytes", held_bytes + room_bytes),
            ):
                train_in(session, trainer, trainer.train)
        peak_bytes = stage.meter.peak_bytes - held_bytes
        return flatten(trainer.model) - before, peak_bytes


def _play(stage: Stage, steps: int, max_error: float, *, local_sgd: bool) -> None:
    cases = _list_cases(stage)
    code = f"import sys, {__name__} as script; script.serve(*sys.argv[1:])"
    if stage.meter.capacity_bytes:
        code = f"from lab.gpu.plug import plug_in; plug_in({stage.kind!r}); {code}"
    with ExitStack() as stack:
        paths = [str(stage.folder / str(index)) for index in range(len(cases))]
        listeners = [socket.create_server(path, family=socket.AF_UNIX) for path in paths]
        for listener in listeners:
            stack.enter_context(listener)
        words = (stage.kind, str(stage.folder), json.dumps(cases), str(steps))
        worker = stack.enter_context(subprocess.Popen((sys.executable, "-c", code, *words)))
        stack.callback(worker.kill)
        for case, listener in zip(cases, listeners, strict=True):
            expected, single_bytes = _train(stage, case, steps, None)
            session = ListeningSession(HostOptions(machines=2, local_sgd=local_sgd), listener)
            with redirect_stderr(io.StringIO()) as stderr:
                moved, host_bytes = _train(stage, case, steps, session, single_bytes + _SLACK_BYTES)
            error = float((moved - expected).norm() / expected.norm())
            line = f"{case}: off by {error:.3f}, in {host_bytes:,} bytes against {single_bytes:,}\n"
            sys.stderr.write(line)
            output = line + stderr.getvalue()
            assert re.search(r"Work: .*worker [1-9]", output), output
            assert "without workers" not in output, output
            assert ("out of memory" in output) == case.fails, output
            assert error < max_error, output


def train_a_script(stage: Stage) -> None:
    _play(stage, steps=6, max_error=0.1, local_sgd=False)


def train_with_local_sgd(stage: Stage) -> None:
    _play(stage, steps=10, max_error=0.4, local_sgd=True)
