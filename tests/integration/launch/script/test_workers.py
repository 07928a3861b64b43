"""A host with a real worker: other loops, faults, and what must never travel or change."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import psyche_p2p
from tests.support.launch.script_rig import RESTARTED, Machine, Rig, flatten, get_machine, open_rig

_ROW_S = 0.02
_STEPS = 16
_TOKEN = "hf_" + "planted" * 5


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with open_rig(tmp_path) as opened:
        yield opened


class _Model(nn.Module):
    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.frozen = nn.Linear(8, 8).requires_grad_(False)
        self.body = nn.Sequential(
            nn.Linear(8, 64), nn.Tanh(), nn.Dropout(dropout), nn.Linear(64, 8)
        )

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        if get_machine() != "single":
            time.sleep(_ROW_S * len(x))
        return {"loss": (self.body(self.frozen(x)).float() - x.sin()).square().mean()}


def _make_loader() -> Any:
    return DataLoader(TensorDataset(torch.randn(16 * _STEPS - 3, 8)), 16, shuffle=True)


def _measure_move(train: Callable[[_Model], object], dropout: float = 0.0) -> Tensor:
    model = _Model(dropout)
    before = flatten(model)
    train(model)
    return flatten(model) - before


def play(
    rig: Rig, train: Callable[[_Model], object], error: float = 1e-4, **options: Any
) -> tuple[Machine, Machine]:
    """Train on two machines, and require the weights of a single one."""
    script = partial(_measure_move, train)
    host = rig.host(script, **{"machines": 2, "bits": 32, **options})
    worker = rig.worker(script)
    expected = rig.single(script).finish()
    assert (host.finish() - expected).norm() <= error * expected.norm(), host.output
    return host, worker


# Other loops


def _plain(model: _Model, *, dtype: torch.dtype | None = None) -> None:
    """With a scaler, clipping, a weight that the loop changes, and a parameter of the loss."""
    gain = nn.Parameter(torch.ones(()))
    weight = 1.0
    loss_fn = psyche_p2p.distribute(model, lambda x: weight * model(gain * x)["loss"])
    optimizer = torch.optim.SGD([*model.parameters(), gain], 0.1, momentum=0.9)
    scaler = torch.amp.GradScaler("cpu", growth_interval=5)
    for (x,) in _make_loader():
        weight *= 0.97
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            loss = loss_fn(x)
        scaler.scale(loss).backward()  # type: ignore[no-untyped-call]
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()


def _accelerate(model: _Model) -> None:
    from accelerate import Accelerator

    accelerator = Accelerator(gradient_accumulation_steps=2, cpu=True)
    adamw = torch.optim.AdamW(model.parameters(), 0.01)
    model, optimizer, loader = accelerator.prepare(model, adamw, _make_loader())
    loss_fn = psyche_p2p.distribute(model, lambda batch: model(*batch)["loss"])
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(loss_fn(batch))
            optimizer.step()
            optimizer.zero_grad()


def _lightning(model: _Model) -> None:
    import pytorch_lightning as pl

    class Module(pl.LightningModule):  # type: ignore[misc]
        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.1)

        def training_step(self, batch: Any, _index: int) -> Any:
            loss = self.model(*batch)["loss"] / (1 + self.current_epoch + self.global_step / 99)
            self.log("loss", loss)
            return loss

        def validation_step(self, batch: Any, _index: int) -> None:
            self.log("validation", self.model(*batch)["loss"])

    module: Any = Module()
    module.model = model
    module.training_step = psyche_p2p.distribute(module, module.training_step)
    limits = {"max_epochs": 2, "limit_train_batches": 8, "limit_val_batches": 1}
    trainer = pl.Trainer(accelerator="cpu", accumulate_grad_batches=2, logger=False, **limits)
    trainer.fit(module, _make_loader(), _make_loader())


@pytest.mark.parametrize("loop", [_plain, _accelerate, _lightning])
def test_one_line_distributes_a_loop(rig: Rig, loop: Callable[[_Model], None]) -> None:
    host, worker = play(rig, loop)
    assert host.get_share() > 0, host.output
    assert worker.finish() is None, "a worker exits within the loop"


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_loop_under_autocast(rig: Rig, dtype: torch.dtype) -> None:
    host, worker = play(rig, partial(_plain, dtype=dtype), error=0.01, bits=None)
    assert host.get_share() > 0, host.output
    worker.finish()


def _summed(model: _Model) -> None:
    model.register_forward_hook(lambda _, x, output: {"loss": output["loss"] * len(x[0])})
    _plain(model)


def _summed_with_noise(model: _Model) -> None:
    model.body.register_forward_hook(lambda _, __, output: output + 3 * torch.randn_like(output))
    _summed(model)


@pytest.mark.parametrize("loop", [_summed, _summed_with_noise])
def test_loss_that_is_no_mean_is_not_split(rig: Rig, loop: Callable[[_Model], None]) -> None:
    host, _ = play(rig, loop)
    host.read("batches are not split")
    assert host.get_share() == 0


def _with_late_rare_class(model: _Model) -> None:
    weights = torch.tensor([1.0, *[20.0] * 7])

    def compute_loss(x: Tensor, classes: Tensor) -> Tensor:
        model(x)  # only for its simulated compute
        return nn.functional.cross_entropy(model.body(x), classes, weights)

    loss_fn = psyche_p2p.distribute(model, compute_loss)
    for _ in range(2 * _STEPS):
        log = Path("log").read_text()
        if "batches are not split" in log:
            break
        classes = torch.zeros(32, dtype=torch.long)
        classes[-1] = int("split by rows from now on" in log)
        loss_fn(torch.randn(32, 8), classes).backward()  # type: ignore[no-untyped-call]


def test_split_states_its_condition_and_is_tested_again(rig: Rig) -> None:
    script = partial(_measure_move, _with_late_rare_class)
    host = rig.host(script, machines=2)
    rig.worker(script)
    host.finish()
    assert host.output.count("class weights") == 1
    host.read("batches are not split; the steps that were split so far may be affected")


def _reading_the_environment(model: _Model) -> None:
    def scale(_module: object, _x: object, output: Any) -> Any:
        if get_machine() == "host" and "first gradients" in Path("log").read_text():
            os.environ["FACTOR"] = "2"
        return {"loss": output["loss"] * float(os.environ.get("FACTOR", 1))}

    model.register_forward_hook(scale)
    loss_fn = psyche_p2p.distribute(model, lambda x: model(x)["loss"])
    while "not synchronized" not in Path("log").read_text():
        loss_fn(torch.randn(16, 8)).backward()  # type: ignore[no-untyped-call]


@pytest.mark.parametrize("is_allowed", [False, True])
def test_later_mismatch_names_the_steps_in_doubt(rig: Rig, is_allowed: bool) -> None:
    script = partial(_measure_move, _reading_the_environment)
    host = rig.host(script, allow_divergence=is_allowed)
    worker = rig.worker(script)
    first = host.read(r"first gradients in step (\d+)")[1]
    host.read(rf"by 50%.* not synchronized.* steps {first} to \d+ may be affected")
    assert worker.wait() == (0 if is_allowed else 1)


# Faults


def _train(model: _Model, *callbacks: Any, **settings: Any) -> None:
    import transformers

    sizes = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 4}
    quiet = {"use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    recipe = {"max_steps": _STEPS, "learning_rate": 0.1, "optim": "sgd"}
    args = transformers.TrainingArguments("out", **{**sizes, **quiet, **recipe, **settings})
    rows = [{"x": x} for x in torch.randn(100, 8)]
    transformers.Trainer(model, args, train_dataset=rows, callbacks=list(callbacks)).train()


def _disconnect() -> None:
    import gc

    for each in gc.get_objects():
        if type(each) is socket.socket and each.fileno() >= 0:
            each.shutdown(socket.SHUT_RDWR)


def _hang_until_released() -> None:
    os.mkfifo("release")
    Path("release").read_bytes()


def _run_out_of_memory() -> None:
    raise torch.cuda.OutOfMemoryError("CUDA out of memory")


_FAULTS: dict[str, Callable[[], Any]] = {
    "killed": lambda: signal.raise_signal(signal.SIGKILL),
    "hung": _hang_until_released,
    "suspended": lambda: signal.raise_signal(signal.SIGSTOP),
    "late": lambda: time.sleep(50 * _ROW_S),
    "disconnected": _disconnect,
    "out_of_memory": _run_out_of_memory,
    "not_finite": lambda: torch.nan,
}


def _train_with_fault(fault: str, model: _Model) -> None:
    def strike(_module: object, _x: object, output: Any) -> Any:
        with Path("passes").open("a") as file:
            file.write(".")
            is_due = get_machine() == "worker" and file.tell() == 5
        return {"loss": output["loss"] * ((_FAULTS[fault]() or 1) if is_due else 1)}

    model.register_forward_hook(strike)
    _train(model, max_steps=2 * _STEPS)


@pytest.mark.parametrize(
    ("fault", "line"),
    [
        ("killed", "worker has left"),
        ("hung", "done after"),
        ("suspended", "worker does not answer"),
        ("late", "done after"),
        ("disconnected", "(?s)has joined.*has joined"),
        ("out_of_memory", "worker has failed with OutOfMemoryError"),
        ("not_finite", "worker has failed .* not finite"),
    ],
    ids=_FAULTS,
)
def test_fault_costs_only_the_workers_help(rig: Rig, fault: str, line: str) -> None:
    host, worker = play(rig, partial(_train_with_fault, fault))
    host.read(line)
    if fault == "hung":  # the host's process has ended by now
        assert "does not answer" not in host.output
        (worker.folder / "release").write_bytes(b"")
        assert torch.equal(worker.finish(), host.finish())
    elif fault not in ("killed", "suspended"):
        assert torch.equal(worker.finish(), host.finish())
        assert len((worker.folder / "passes").read_text()) > 7, "it was tried again"


def test_three_workers_at_four_bits_end_with_the_exact_weights(rig: Rig) -> None:
    others = [rig.worker(partial(_measure_move, _train), name) for name in ("second", "third")]
    host, worker = play(rig, _train, error=0.06, machines=4, bits=4)
    for each in (worker, *others):
        assert torch.equal(each.finish(), host.finish())
        assert host.get_share(each.folder.name) > 0, host.output


def test_worker_never_returns_without_its_host(rig: Rig) -> None:
    script = partial(_measure_move, partial(_train, max_steps=10_000))
    host = rig.host(script)
    worker = rig.worker(script)
    host.read("first gradients")
    host.send_signal(signal.SIGKILL)
    host.wait()
    rig.host(script)
    assert worker.wait() == RESTARTED


def _with_other_frozen_weights(model: _Model) -> None:
    model.frozen.weight[0].neg_()
    _train(model)


def test_mismatch_at_joining_excludes_only_that_worker(rig: Rig) -> None:
    wrong = rig.worker(partial(_measure_move, _with_other_frozen_weights), "wrong")
    script = partial(_measure_move, _train)
    host = rig.host(script, machines=2)
    wrong.read("without this worker: its frozen tensor trainer.model.frozen.weight differs")
    assert torch.equal(rig.worker(script).finish(), host.finish())


def _with_other_rounding(model: _Model) -> None:
    model.frozen.weight[0, 0] = -1e-5 if get_machine() == "worker" else 1e-5
    _train(model)


def test_frozen_tensor_that_differs_by_rounding_is_sent(rig: Rig) -> None:
    host, worker = play(rig, _with_other_rounding)
    host.read("the workers get 256 B")
    assert host.get_share() > 0, host.output
    assert torch.equal(worker.finish(), host.finish())


def _with_slightly_other_constant(model: _Model) -> None:
    vars(model)["margin"] = 1.02 if get_machine() == "worker" else 1.0
    _train(model, max_steps=1)


def test_small_difference_is_named(rig: Rig) -> None:
    host, _ = play(rig, _with_slightly_other_constant)
    host.read("trainer.model.margin is 1 here and 1.02 on worker")


def _resumed_after_a_ramp(model: _Model) -> None:
    """Only the worker begins at step 0, so only its callback ever changes the weight."""
    from transformers import TrainerCallback

    weight = [1.0]

    class Ramp(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_: Any, **__: Any) -> None:
            weight[0] = 0.95 if get_machine() == "worker" else 1.0

    model.register_forward_hook(lambda _, __, output: {"loss": output["loss"] * weight[0]})
    _train(model, Ramp())


def test_host_overrules_what_a_worker_has_set_for_its_own_first_step(rig: Rig) -> None:
    host, _ = play(rig, _resumed_after_a_ramp)
    assert host.get_share() > 0, host.output


# What must not change, and what must not travel


def _with_hostile_attribute(model: _Model) -> None:
    class Proxy:
        def __getattribute__(self, name: str) -> Any:
            raise RuntimeError("outside of its context")

    vars(model)["proxy"] = Proxy()
    _plain(model)


@pytest.mark.parametrize("train", [_train, _plain, _with_hostile_attribute])
def test_without_a_worker_the_weights_are_equal_bit_for_bit(
    rig: Rig, train: Callable[[_Model], None]
) -> None:
    script = partial(_measure_move, train, dropout=0.3)
    assert torch.equal(rig.host(script).finish(), rig.single(script).finish())


def _record_masks(model: _Model) -> None:
    def record(_module: object, _x: object, output: Tensor) -> None:
        if not output.all():  # a check has no dropout
            with Path("masks").open("a") as file:
                print((output[0] == 0).tolist(), file=file)

    model.body[2].register_forward_hook(record)
    _train(model)


def test_every_machine_draws_its_own_masks(rig: Rig) -> None:
    script = partial(_measure_move, _record_masks, dropout=0.5)
    machines = [rig.host(script, machines=3), rig.worker(script), rig.worker(script, "second")]
    masks = []
    for machine in machines:
        machine.finish()
        masks += (machine.folder / "masks").read_text().splitlines()
    micro_batches = 2 * 25 + 2 * 4  # two epochs of seven steps, and two more steps
    assert len(set(masks)) == len(masks) >= micro_batches


def _train_with_a_token(model: _Model) -> None:
    from transformers import TrainerCallback

    send = socket.socket.sendall

    def tap(connection: socket.socket, data: bytes) -> None:
        with Path("wire").open("ab") as file:
            file.write(data)
        send(connection, data)

    class Login(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
            args.hub_token = _TOKEN
            vars(model).update(token=_TOKEN, uses={_TOKEN: 123_456_000 + state.global_step})
            state.log_history.append({"token": _TOKEN})

    socket.socket.sendall = tap  # type: ignore[assignment, method-assign]
    _train(model, Login())


def test_planted_token_does_not_travel(rig: Rig) -> None:
    host, _ = play(rig, _train_with_a_token, allow_divergence=True)
    wire = (host.folder / "wire").read_bytes()
    assert b"123456016" in wire, "the number beside it does"
    assert b"planted" not in wire
