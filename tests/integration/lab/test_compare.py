"""`tools/compare`: the default hooks are the shipped code, and a researcher's mistakes show."""

import re
import runpy
import subprocess
import textwrap
import xml.etree.ElementTree as ET
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from lab.compare.entry import Entry
from lab.compare.rule import HOOKS, replaces
from lab.compare.trial import Trial
from lab.simulate_training import Setting, Simulation, make_config
from lab.text import make_samples

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config.load import with_changes
from tests.support.lab.compare import EXAMPLES, GUESSING_LOSS, compare_briefly, invoke_briefly
from tests.support.model.configs import tiny_config
from tests.support.paths import ROOT

RULES = ROOT / "examples" / "rules"
ADAMW = {"optimizer.name": "adamw", "schedule.learning_rate": 1e-3}


def write_rule(folder: Path, body: str, name: str = "mine") -> str:
    """Write a file whose class has this body, which begins in line 6."""
    head = (
        "import torch\nfrom lab.compare import Rule\nMEMORY = {}\nRATE = 0.02\nclass Mine(Rule):\n"
    )
    path = folder / f"{name}.py"
    path.write_text(head + textwrap.indent(textwrap.dedent(body).strip(), "    "))
    return str(path)


def make_setting(changes: dict[str, Any], **fields: Any) -> Setting:
    changes = {"optimizer.local_steps": 4, "optimizer.weight_decay": 0.1} | changes
    config = make_config(tiny_config(vocab_size=64), 8, 3 * 18, 0, changes)
    tokens = torch.randint(64, (2000,), generator=torch.Generator().manual_seed(0))
    return Setting(config, make_samples(tokens, config.data), (8, 6, 4), (0, 1, 1), **fields)


@pytest.mark.parametrize(
    ("changes", "fields"),
    [
        ({}, {}),
        ({}, {"groups": 2}),
        ({}, {"early_steps": 2}),
        ({}, {"groups": 2, "early_steps": 3}),
        (ADAMW, {"groups": 2}),
    ],
)
def test_empty_rule_gives_the_weights_of_the_simulation_bit_for_bit(
    changes: dict[str, Any], fields: dict[str, int], tmp_path: Path
) -> None:
    trial = Trial(make_setting(changes, **fields), Entry(write_rule(tmp_path, "pass")))
    simulation = Simulation(make_setting(changes, **fields))
    torch.testing.assert_close(
        trial.run().state_dict(), simulation.run().state_dict(), rtol=0, atol=0
    )
    assert trial.sent_bytes == simulation.sent_bytes
    assert trial.verdicts == ["yes", "yes"]


@pytest.mark.parametrize(
    ("body", "changes"),
    [
        ("def decode(self, message): return super().decode(message)", {}),
        # Gradients are not clipped to their median, so the shipped mean is the plain one.
        (
            "def aggregate(self, updates, tokens): return tokens @ updates / tokens.sum()",
            ADAMW | {"optimizer.adam_epsilon": 1.0, "schedule.learning_rate": 1.0},
        ),
    ],
)
def test_hook_that_restates_the_shipped_one_takes_the_same_step(
    body: str, changes: dict[str, Any], tmp_path: Path
) -> None:
    setting = make_setting(changes | {"optimizer.overlap": False})
    both = Trial(setting, Entry(write_rule(tmp_path, body))), Simulation(setting)
    for each in both:
        next(each.train_rounds())
    ours, shipped = (each.load_full_model().state_dict() for each in both)
    torch.testing.assert_close(ours, shipped, rtol=0, atol=1e-6)


_REMEMBERS = """
def __init__(self):
    self.memory = {{}}
def {hook}(self, given):
    update = super().local(given) if "{hook}" == "local" else given
    update = {{name: t + {share} * {place}.get(name, 0) for name, t in update.items()}}
    {place}.update(update)
    return update if "{hook}" == "local" else super().encode(update)
"""


@pytest.mark.parametrize("place", ["self.memory", "MEMORY"])
@pytest.mark.parametrize("hook", ["local", "encode"])
@pytest.mark.parametrize(("share", "verdict"), [(0.01, "no: private state"), (0, "yes")])
def test_even_a_faint_private_state_is_not_auditable(
    place: str, hook: str, share: float, verdict: str, tmp_path: Path
) -> None:
    path = write_rule(tmp_path, _REMEMBERS.format(hook=hook, place=place, share=share))
    trial = Trial(make_setting({}), Entry(path))
    trial.run()
    assert trial.verdicts == [verdict, verdict]


@pytest.mark.parametrize(
    ("value", "verdict"),
    [
        ("g + 1e-3 * torch.randn_like(g)", "yes"),
        ("torch.ones_like(g)", "unclear: false work passes"),
        ("(1e6 * g).sin()", "unclear: bf16 differs"),
    ],
)
def test_audit_must_tell_rounding_from_other_samples(
    value: str, verdict: str, tmp_path: Path
) -> None:
    body = f"def local(self, w): return {{n: {value} for n, g in next(w.gradients()).items()}}"
    trial = Trial(make_setting({}), Entry(write_rule(tmp_path, body)))
    trial.run()
    assert set(trial.verdicts) == {verdict}


def test_every_example_learns_on_the_same_samples(tmp_path: Path) -> None:
    variants = (
        f"{RULES}/top_k.py:ERROR_FEEDBACK=True",
        f"{RULES}/local_adamw.py:KEEP_MOMENTS=false",
        f"{RULES}/geometric_median.py+{RULES}/sign_flip.py",
    )
    runs = compare_briefly(tmp_path, *map(str, EXAMPLES), *variants)
    assert [name for name, run in runs.items() if not run["tier_losses"][0] < GUESSING_LOSS] == []
    assert {list(run["losses"])[-1] for run in runs.values()} == {"1536"}
    private = {name for name, run in runs.items() if run["auditable"] == "no: private state"}
    assert private == {"demo", "local_adamw", "top_k:ERROR_FEEDBACK=True"}
    assert runs["sign_flip"]["tier_losses"] > runs["geometric_median+sign_flip"]["tier_losses"]
    assert runs["geometric_median+sign_flip"]["tier_losses"] > runs["shipped"]["tier_losses"]
    assert all(any(replaces(Entry(str(p)).rule, hook) for p in EXAMPLES) for hook in HOOKS)


def test_rounds_with_teachers_and_a_gate_take_no_early_steps(tmp_path: Path) -> None:
    keys = (
        "enabled=true",
        "suffix_gate.enabled=true",
        "synergy.phase_a_rounds=1",
        "synergy.ramp_rounds=2",
    )
    taught = [f"--set=distillation.{key}" for key in keys]
    runs = compare_briefly(tmp_path, str(RULES / "demo.py"), *taught)
    assert [run["divergence"] for run in runs.values()] == [None] * 3
    assert (runs["shipped"]["early_steps"], runs["shipped"]["auditable"]) == (0, "yes")


def test_demo_sends_the_largest_cosines_of_each_chunk() -> None:
    demo = runpy.run_path(str(RULES / "demo.py"))
    centres = (np.arange(64) + 0.5) * np.pi / 64
    tensor = torch.zeros(128, 192)
    tensor[64:, 128:] = torch.tensor(np.outer(np.cos(3 * centres), np.cos(5 * centres)))
    indices, values = demo["compress"](tensor)
    assert indices.shape == (2, 3, 32)
    assert (indices[1, 2, 0], values[1, 2, 0]) == (3 * 64 + 5, 32)
    restored = demo["decompress"](indices, values, tensor.shape)
    torch.testing.assert_close(restored, tensor, rtol=0, atol=1e-5)


def test_early_steps_hide_the_exchange_in_the_estimated_time(tmp_path: Path) -> None:
    runs = compare_briefly(tmp_path, "shipped:early_steps=0", "--step-s=10", "--parameters=1e8")
    waiting = runs["shipped:early_steps=0"]
    assert (waiting["early_steps"], runs["shipped"]["early_steps"]) == (0, 1)
    # Two uploads of 2 bits for each of 100M parameters take 4 s at 100 Mbit/s.
    assert waiting["round_s"] == pytest.approx(20 + 4.25, abs=0.5)
    assert runs["shipped"]["round_s"] == 20
    assert runs["single"]["round_s"] == 30
    assert waiting["tier_losses"] != runs["shipped"]["tier_losses"]


@pytest.mark.parametrize(
    "body",
    [
        "def outer(self, weights, mean, step): weights['model.norm.weight'].fill_(torch.nan)",
        "def outer(self, weights, mean, step): weights['model.norm.weight'].mul_(100)",
        "def aggregate(self, updates, tokens): return updates[0] / 0",
        "def encode(self, update): return super().encode({n: t / 0 for n, t in update.items()})",
    ],
)
def test_rule_that_diverges_is_reported_and_the_others_finish(body: str, tmp_path: Path) -> None:
    result = invoke_briefly(tmp_path, write_rule(tmp_path, body), "--seeds=2")
    assert result.exit_code == 0
    assert re.search(r"seed 2, mine: diverged after \d of 4 rounds", result.stderr)
    _, mine, shipped, single = map(str.split, result.stdout.splitlines())
    assert mine[:3] == ["mine", "diverged", "-"]
    assert float(single[1]) - float(shipped[1]) == pytest.approx(float(single[2]), abs=0.002)
    for name in ("tokens.svg", "time.svg"):
        lines = [each for each in ET.parse(tmp_path / name).iter() if each.get("fill") == "none"]
        assert [len(line.attrib["points"].split()) for line in lines[1:]] == [4, 8]


@pytest.mark.parametrize(
    ("body", "suffix", "message"),
    [
        ("def encode(self, update):\n  return update['x']", "", r"line 7, .*update\['x'\].*KeyE"),
        ("def encode(self, update:", "", r"line 6.*SyntaxError"),
        ("settings = {'a': undefined}", "", r"line 6, .*NameError"),
        ("def __init__(self): 1 / 0", "", r"line 6, .*ZeroDivisionError"),
        ("def local(self): pass", "", r"line 6: local must take the arguments \(self, work\)"),
        ("def local(self, work): pass", "", "line 6: local returns no update"),
        ("def encode(self, update): return update", "", "line 6: encode .* define decode too"),
        ("def encode(self, update): pass", "", "line 6: encode returns a NoneType"),
        ("def attack(self, u, h): return h[0]", "", r"line 6: attack returns \(\d+, \d+\) for"),
        ("def aggregate(self, u, t): return u", "", r"line 6: aggregate returns \(1, \d+\)"),
        ("def aggregate(self, u, t): return u.median(0)", "", "line 6: aggregate returns median"),
        ("def outer(self, weights, mean, step): return weights", "", "line 6: outer .* in place"),
        ("def agregate(self, u, t): pass", "", "no hook agregate; use one of .*aggregate"),
        ("pass", ":RAET=1", "no constant RAET; change .*RATE"),
        ("pass", ":RATE", "'RATE' is not NAME=VALUE"),
        ("pass", ":optimizer.bit=2", "mine.*did you mean optimizer.bits"),
        ("pass", ":early_steps=-1", "early_steps is -1"),
        ("pass", ":optimizer.local_steps=64", "too short.*--set run.total_tokens=24576"),
        ("pass", ":model.max_tier=0", "tier 1 is not allowed"),
        ("pass", "+missing.py", "missing.py: No such file"),
        ("pass", ":attackers=1", "has attackers, but no hook attack"),
        ("def attack(self, u, h): return u", ":attackers=3", "leaves no honest trainer"),
    ],
)
def test_mistake_is_named_with_its_line(
    body: str, suffix: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=f"(?s){message}") as caught:
        invoke_briefly(tmp_path, write_rule(tmp_path, body) + suffix)
    assert "trial.py" not in str(caught.value)


def test_changed_constant_reaches_the_values_that_derive_from_it(tmp_path: Path) -> None:
    path = write_rule(tmp_path, "settings = {'schedule.learning_rate': RATE / 2}")
    assert Entry(f"{path}:RATE=1e-3").rule.settings == {"schedule.learning_rate": 5e-4}


def test_rule_of_the_tutorial_runs(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "tutorials" / "compare.md").read_text()
    (source,) = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (path := tmp_path / "mine.py").write_text(source)
    assert compare_briefly(tmp_path, str(path))["mine"]["tier_losses"][0] < GUESSING_LOSS


@pytest.mark.nightly
def test_comparisons_for_the_first_gpu_run_at_a_small_size(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "how-to" / "check-gpu.md").read_text()
    script = "".join(re.findall(r"```sh\n((?:train preset|compare).*?)```", page, re.DOTALL))
    script = script.replace("train preset", "true").replace("tools/compare", "echo")
    script = re.sub(r"--(config|device|batch-size|heldout-samples|out) \S+", "", script)
    commands = subprocess.check_output(["bash", "-c", script], text=True).splitlines()
    keys = ("optimizer.local_steps=8", "optimizer.weight_decay=0.15", "run.total_tokens=8192")
    larger = [f"--set={key}" for key in keys]
    recipe, staleness = (compare_briefly(tmp_path, *line.split(), *larger) for line in commands)
    assert len({run["tier_losses"][0] for run in recipe.values()}) == 8
    assert [run["early_steps"] for run in staleness.values()] == [2, 4, 6, 4, 0, 0]


def test_run_of_real_peers_cannot_name_a_rule() -> None:
    with pytest.raises(ConfigError, match="must be 'adamw' or 'muloco'"):
        with_changes(make_setting({}).config, {"optimizer.name": str(RULES / "demo.py")})
