"""Each script of the table of habits, on a host and a worker, against a single machine."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.hooks import ModelHook, add_hook_to_module
from accelerate.utils import convert_outputs_to_fp32
from lab.scripts.machines import open_machines

from psyche_p2p.launch.script.trainer_passes import TrainerPasses
from tests.support.launch.habits import scripts, trainers
from tests.support.launch.habits.play import AWAITING, STEPS, Result, read_rollouts, train
from tests.support.launch.habits.table import CASES, WITH_ROLLOUTS, Case
from tests.support.launch.script_rig import Machine, open_rig

_MAX_DISTANCE = 1e-3
_LEAST_SHARE = 0.13
"""That takes four steps, so it includes some after a script has changed its state."""
_OF_A_BUSY_MACHINE = "the workers are paused|would not save time: this machine needs"


@pytest.mark.ci_cases(
    *("tagging-rows", "sft_packed-rows", "dpo-rows", "grpo_one_group-rows", "unfreeze-micro"),
    *("ema_in_closure-late", "growing_global-micro", "twice-micro", "batch_norm-micro"),
    *("contrastive-rows", "other_alpha-micro", "new_hook-micro", "hardest_tokens-rows"),
)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_habit_has_its_outcome(case: Case, tmp_path: Path) -> None:
    micro_batches = 1 if case.variant == "rows" else 4
    script = partial(train, case.script, micro_batches=micro_batches, slowdown=case.slowdown)
    with open_rig(tmp_path) as rig:
        if case.variant == "late":
            host = rig.host(partial(script, is_late=True), bits=32)
            host.read(AWAITING)
        else:
            slowdown = 4 if case.variant == "slow_host" else case.slowdown
            host = rig.host(partial(script, slowdown=slowdown), bits=32, machines=2)
        worker = rig.worker(script)
        result = host.finish()
        _check_warnings(case, host)
        _check_worker(case, host, worker)
        _compare(case, result, rig.single(script).finish())
    if case.script in WITH_ROLLOUTS:
        _check_rollouts(host, worker)


def _check_warnings(case: Case, host: Machine) -> None:
    warnings = re.findall("psyche: warning: (.*)", host.output)
    warnings = [line for line in warnings if not re.search(_OF_A_BUSY_MACHINE, line)]
    if case.variant != "rows":  # whether the host tries to split depends on the clock
        warnings = [line for line in warnings if not line.endswith("batches are not split")]
    patterns = case.warning.splitlines()
    assert len(warnings) == len(patterns), warnings
    assert all(map(re.search, patterns, warnings)), warnings


def _check_worker(case: Case, host: Machine, worker: Machine) -> None:
    if case.worker == "dismissed":
        assert worker.wait() == 1
        assert "the host continues without this worker" in worker.output
        return
    if case.worker == "idle":
        assert "all on this machine" in host.output
    else:
        assert host.get_share() >= _LEAST_SHARE, host.output
    if case.worker == "dies":
        assert "worker has left" in host.output
        return
    ours = host.finish()
    theirs = worker.finish()
    assert torch.equal(theirs.after, ours.after)
    assert all(map(torch.equal, theirs.buffers, ours.buffers))
    assert (theirs.steps, theirs.losses) == (ours.steps, ours.losses)


def _compare(case: Case, result: Result, single: Result) -> None:
    assert result.steps == single.steps
    assert torch.equal(result.after.isnan(), single.after.isnan())
    moved = (single.after.nan_to_num() - single.before).norm()
    distance = float((result.after - single.after).nan_to_num().norm() / moved)
    print(f"{case.name}: distance {distance:.1e}")  # noqa: T201
    if case.matches == "nothing":
        assert result.losses[-1] < result.losses[0]
    else:
        assert distance < _MAX_DISTANCE
    if case.matches == "all":
        assert single.losses
        assert result.losses == pytest.approx(single.losses, rel=1e-3, abs=1e-5)


def _check_rollouts(host: Machine, worker: Machine) -> None:
    def list_completions(machine: Machine) -> list[tuple[int, ...]]:
        rollouts = (each for step in range(STEPS) for each in read_rollouts(machine.folder, step))
        return [tuple(completion.tolist()) for _, completion in rollouts]

    assert host.get_share(kind="Rollouts") >= _LEAST_SHARE, host.output
    theirs = list_completions(worker)
    # A few completions end at once, and so are equal by chance.
    assert len(set(theirs) - set(list_completions(host))) > 0.8 * len(theirs)


@pytest.mark.filterwarnings("ignore")  # TRL's
def test_part_of_a_packed_batch_has_the_boundaries_that_its_collator_would_give(
    tmp_path: Path,
) -> None:
    """Only a GPU's kernels read them, so equal weights on a CPU do not show this."""
    trainer = trainers.sft(padding_free=True, max_length=None, output_dir=str(tmp_path))
    samples = list(trainer.train_dataset)[:6]
    rows = TrainerPasses(trainer).split([trainer.data_collator(samples)])
    assert rows is not None
    expected = trainer.data_collator(samples[2:5])
    for key in ("cu_seq_lens_q", "cu_seq_lens_k"):
        expected[key] = expected[key].unique()  # the collator appends empty sequences
    torch.testing.assert_close(rows.take(2, 5), [expected])


@pytest.mark.nightly
@pytest.mark.parametrize("habit", [trainers.plain, scripts.completions])
def test_stock_model_gives_the_worker_a_third_of_the_rows(
    habit: Callable[[], Any], tmp_path: Path
) -> None:
    script = partial(train, habit, micro_batches=1, slowdown=4)
    with open_rig(tmp_path) as rig:
        host = rig.host(script, machines=2)
        rig.worker(script)
        host.finish()
    assert host.get_share() >= 1 / 3, host.output


def _wrap_forward(trainer: Any) -> None:
    forward = trainer.model.forward
    trainer.model.forward = wraps(forward)(lambda **inputs: forward(**inputs))


def _add_hook(trainer: Any) -> None:
    trainer.model.register_forward_hook(lambda _model, _inputs, output: output)


def _compile(trainer: Any) -> None:
    trainer.model = torch.compile(trainer.model, backend="eager")


def _dispatch(trainer: Any) -> None:
    """Wrap `forward` as `device_map` does."""
    add_hook_to_module(trainer.model, ModelHook())


def _autocast(trainer: Any) -> None:
    """Wrap `forward` as `bf16=True` does, without changing accelerate's global state."""
    trainer.model.forward = convert_outputs_to_fp32(torch.autocast("cpu")(trainer.model.forward))


@pytest.mark.filterwarnings("ignore")  # torch's
@pytest.mark.parametrize("wrap", [_compile, _dispatch, _autocast])
@pytest.mark.parametrize("change", [None, _wrap_forward, _add_hook])
def test_only_the_frameworks_may_wrap_a_model_that_is_split(
    change: Callable[[Any], None] | None, wrap: Callable[[Any], None], tmp_path: Path
) -> None:
    trainer = trainers.causal(output_dir=str(tmp_path))
    if change is not None:
        change(trainer)
    wrap(trainer)
    batch = trainer.data_collator(list(trainer.train_dataset)[:4])
    is_split = TrainerPasses(trainer).split([batch]) is not None
    assert is_split == (change is None)


def _write_script(folder: Path, habit: str) -> Path:
    path = folder / "train.py"
    path.write_text(
        f"from tests.support.launch.habits import play, scripts\nplay.train(scripts.{habit})"
    )
    return path


@pytest.mark.nightly
def test_only_the_host_publishes(tmp_path: Path) -> None:
    script = _write_script(tmp_path, "hub")
    with open_machines(tmp_path) as machines:
        host = machines.launch("host", "--machines", 2, script)
        worker = machines.launch("worker", "--join", host.code, script)
        host.finish()
        worker.finish()
    host.read(r"Work: .*worker \d+%")
    for pattern in ("*tfevents*", "checkpoint-*"):
        assert list(host.folder.rglob(pattern))
        assert not list(worker.folder.rglob(pattern))
    assert (worker.folder / "copy" / "model.safetensors").exists()


@pytest.mark.nightly
def test_training_in_a_child_process_gets_a_warning(tmp_path: Path) -> None:
    with open_machines(tmp_path) as machines:
        host = machines.launch("host", _write_script(tmp_path, "child"))
        host.finish()
    host.read("warning: the script did not run a Trainer in its own process")
