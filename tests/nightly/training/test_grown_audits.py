"""Audits in bf16 of the presets' largest offer: 48 local steps, with 16 times the batch size."""

import math
from pathlib import Path

from lab.trainer.audited_run import SMALLEST_BF16, AuditedRun, Participant, make_config

from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator.state.rules import MACHINE_TOLERANCE, MAX_AUDITED_STEPS
from psyche_p2p.model.nn.precision import Precision

SURPLUS_STEPS = MAX_AUDITED_STEPS // 2
SAMPLES = 16 * (MAX_AUDITED_STEPS + SURPLUS_STEPS)
# nano's width, which its learning rate is chosen for.
MODEL = {"hidden_size": 128, "intermediate_size": 512, "num_layers": 2}


def test_honest_bf16_work_passes_and_work_on_other_samples_fails(tmp_path: Path) -> None:
    config = make_config("muloco", MAX_AUDITED_STEPS, model=MODEL)
    trainer = Participant(Precision.BFLOAT16, noise=2e-4)
    run = AuditedRun(
        tmp_path, config, (trainer,), bits=2, samples=SAMPLES, surplus_steps=SURPLUS_STEPS
    )
    run.play(2)
    honest = [run.audit(precision=precision) for precision in Precision]
    cheat = run.audit(0, run.train_on_other_samples(0, SAMPLES), tolerance=MACHINE_TOLERANCE)
    assert [audit.outcome for audit in honest] == ["pass", "pass"]
    assert cheat.outcome == "fail"


def scale_down(preset_name: str) -> RunConfig:
    """Return a preset's recipe for 4.3M parameters, with the same relative size of a step."""
    preset = load_run_config(Path(preset_name))
    scale = math.sqrt(preset.model.hidden_size / SMALLEST_BF16["hidden_size"])
    model = {
        **SMALLEST_BF16,
        "architecture": preset.model.architecture,
        "tie_word_embeddings": preset.model.tie_word_embeddings,
        "init_std": preset.model.init_std * scale,
    }
    return make_config(
        "muloco",
        MAX_AUDITED_STEPS,
        model=model,
        optimizer={"weight_decay": preset.optimizer.weight_decay / scale},
        schedule={"learning_rate": preset.schedule.learning_rate * scale},
    )


def test_audits_tell_honest_from_false_work_at_the_fineweb_rates(tmp_path: Path) -> None:
    """Local steps amplify rounding errors more at a higher rate, until audits prove nothing."""
    configs = map(scale_down, ("fineweb-124m", "fineweb-600m"))
    config = max(configs, key=lambda each: each.schedule.learning_rate)
    trainer = Participant(Precision.BFLOAT16, noise=2e-4)
    run = AuditedRun(
        tmp_path, config, (trainer,), bits=2, samples=SAMPLES, surplus_steps=SURPLUS_STEPS
    )
    run.play(2)
    honest = [run.audit(precision=precision) for precision in Precision]
    assert [audit.outcome for audit in honest] == ["pass", "pass"], honest
    forged = (run.train_negated(0), run.train_on_other_samples(0, SAMPLES))
    cheats = [run.audit(0, update, tolerance=MACHINE_TOLERANCE) for update in forged]
    assert [audit.outcome for audit in cheats] == ["fail", "fail"], cheats
