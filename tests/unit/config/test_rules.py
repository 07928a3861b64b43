"""Cross-key validation: each rule is violated once."""

import time
from math import inf, nan
from typing import Any

import pytest

from psyche_p2p.config import OptimizerConfig, load_run_config
from psyche_p2p.config.load import check_run_config
from psyche_p2p.config.rules import InvalidConfigError, find_contradictions
from tests.support.paths import ROOT

CONFIGS = ROOT / "configs"
ALICE = "12D3KooWBtg3aaRMjxwedh83aGiUkwSxDwUZkzuJcfaqUmo7R3pq"

PART = {"name": "a", "weight": 1, "provider": "builtin"}

SYNERGY = {"distillation__synergy__phase_a_rounds": 5, "distillation__synergy__ramp_rounds": 5}
OPD = {
    "objective__name": "opd",
    "objective__num_generations": 1,
    "objective__max_completion_length": 2,
    "optimizer__name": "adamw",
    "model__max_tier": 0,
}
EFFORTS = {**OPD, "objective__reasoning_effort_tokens": (1, 2, 3)}
LOW_EFFORT = {"until_tokens": 5, "low": 1.0}


def broken_by(**changes: Any) -> list[str]:
    """Keys found wrong when nano's values are changed: `members__min_members=3` and so on."""
    values: dict[str, Any] = load_run_config(CONFIGS / "nano.toml").model_dump()
    for path, value in changes.items():
        *sections, key = path.split("__")
        target = values
        for section in sections:
            target = target[section]
        target[key] = value
    try:
        check_run_config(values, "test")
    except InvalidConfigError as error:
        return [problem.key for problem in error.problems]
    return []


@pytest.mark.parametrize(
    ("path", "allowed", "refused"),
    [
        ("optimizer__name", ("adamw", "muloco"), ("adam", "AdamW", "")),
        ("optimizer__bits", (0, 1, 1.2, 8), (-1, 1.5, 9, nan)),
        ("optimizer__max_bits", (2, 4), (0, 3)),
        ("optimizer__max_grad_norm", (0.0, 1e6), (-1.0, 2e6, inf, nan)),
        ("optimizer__weight_decay", (0.0, 0.99), (-0.1, 1.0, nan)),
        ("optimizer__adam_beta1", (0.0, 0.99), (-0.1, 1.0, nan)),
        ("optimizer__adam_beta2", (0.0, 0.9999), (-0.1, 1.0, nan)),
        ("optimizer__adam_epsilon", (1e-12, 1.0), (0.0, 1e-13, 2.0, nan)),
        ("optimizer__overlap", (False, True), (1, "no")),
        ("optimizer__local_steps", (1,), (0, 10_001)),
        ("rounds__max_batch_growth", (0, 1 << 20), (-1, (1 << 20) + 1)),
        ("committee__audit_fraction", (0.0, 0.5), (-0.1, 0.51, nan)),
        ("committee__audit_action", ("eject", "strict", "report"), ("ban",)),
    ],
)
def test_optimizer_key_is_refused_outside_its_range(
    path: str, allowed: tuple[object, ...], refused: tuple[object, ...]
) -> None:
    for value in allowed:
        assert broken_by(**{path: value}) == [], value
    for value in refused:
        assert broken_by(**{path: value}) == [path.replace("__", ".")], value


@pytest.mark.parametrize(("name", "steps"), [("adamw", 1), ("muloco", 8)])
def test_only_muloco_takes_local_steps(name: str, steps: int) -> None:
    optimizer = OptimizerConfig.model_validate({"name": name, "local_steps": 8})
    assert optimizer.steps_per_round == steps


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"resume__tokens": 460_800, "resume__param_root": "00" * 32}, "resume.tokens"),
        ({"resume__tokens": 1}, "resume.tokens"),
        ({"resume__round": 1}, "resume.round"),
        ({"resume__sample": 1}, "resume.sample"),
        ({"members__min_members": 3}, "members.init_min_members"),
        ({"members__init_min_members": 5, "members__max_members": 4}, "members.max_members"),
        ({"members__allowlist": (ALICE,), "members__denylist": (ALICE,)}, "members.denylist"),
        ({"members__allowlist": (ALICE, ALICE)}, "members.allowlist"),
        ({"rounds__warmup_s": 600.0}, "rounds.warmup_s"),
        ({"rounds__max_round_train_s": 601.0}, "rounds.max_round_train_s"),
        ({"committee__witness_nodes": 2}, "committee.witness_nodes"),
        ({"model__hidden_size": 130}, "model.hidden_size"),
        ({"model__hidden_size": 132}, "model.num_attention_heads"),
        ({"model__num_key_value_heads": 3}, "model.num_key_value_heads"),
        ({"model__activation": "relu_squared"}, "model.activation"),
        ({"model__bias": True}, "model.bias"),
        ({"model__bias": True, "model__architecture": "nanogpt"}, "model.bias"),
        ({"model__intermediate_size": 512 + 2}, "model.intermediate_size"),
        ({"model__max_tier": 3, "model__intermediate_size": 500}, "model.intermediate_size"),
        ({"data__sequence_length": 129}, "data.sequence_length"),
        ({"data__provider": "tokens"}, "data.files"),
        ({"data__files": ("a.bin",)}, "data.files"),
        ({"model__vocab_size": 255}, "model.vocab_size"),
        ({"model__pretrained__files": (f"config.json 3 {'ab' * 32}",)}, "model.pretrained.files.0"),
        ({"model__architecture": "qwen3", "model__activation": "relu_squared"}, "model.activation"),
        ({"model__architecture": "qwen3", "model__max_tier": 0, "model__bias": True}, "model.bias"),
        ({"model__architecture": "transformers"}, "model.architecture"),
        ({"model__pretrained__files": (f"tokenizer.json 3 {'ab' * 32}",)}, "data.provider"),
        ({"data__provider": "parquet"}, "data.files"),
        ({"data__provider": "http"}, "data.mirrors"),
        ({"data__provider": "mixture"}, "data.parts"),
        ({"data__mirrors": ("http://a/",)}, "data.mirrors"),
        ({"data__parts": ({**PART},)}, "data.parts"),
        ({"data__provider": "mixture", "data__parts": ({**PART}, {**PART})}, "data.parts"),
        ({"data__provider": "mixture", "data__parts": ({**PART, "provider": "http"},)},
         "data.parts.0.mirrors"),
        ({"data__provider": "mixture", "data__parts": ({**PART, "files": ("a",)},)},
         "data.parts.0.files"),
        ({"data__provider": "mixture", "data__parts": ({**PART, "weight": 0},)},
         "data.parts.0.weight"),
        ({"schedule__warmup_tokens": 460_801}, "schedule.warmup_tokens"),
        ({"schedule__decay_tokens": 5}, "schedule.decay_tokens"),
        ({"schedule__kind": "warmup_stable_decay", "schedule__decay_tokens": 445_441},
         "schedule.warmup_tokens"),
        ({"distillation__synergy__ramp_rounds": 5}, "distillation.synergy.phase_a_rounds"),
        ({"distillation__synergy__phase_a_rounds": 5}, "distillation.synergy.ramp_rounds"),
        (SYNERGY, "distillation.synergy.ramp_rounds"),
        ({"distillation__start_round": 5}, "distillation.enabled"),
        ({"distillation__enabled": True, "distillation__suffix_gate__warmup_rounds": 5},
         "distillation.suffix_gate.enabled"),
        ({"model__lora__files": (f"config.json 1 {'0' * 64}",) * 2}, "model.lora.files"),
        ({"distillation__top_k": 257}, "distillation.top_k"),
        ({"distillation__enabled": True, "model__max_tier": 0}, "distillation.enabled"),
        ({"distillation__suffix_gate__enabled": True, "model__max_tier": 0},
         "distillation.suffix_gate.enabled"),
        ({"distillation__suffix_gate__enabled": True, "distillation__suffix_gate__prefix_tier": 3},
         "distillation.suffix_gate.prefix_tier"),
        ({"objective__anchor_every": 7}, "objective.anchor_every"),
        ({"objective__rewards": ["json"]}, "objective.rewards"),
        ({**OPD, "objective__name": "grpo", "objective__rewards": ["json"]},
         "objective.num_generations"),
        ({**OPD, "objective__num_generations": 2}, "objective.num_generations"),
        ({**OPD, "objective__temperature": 0.5}, "objective.temperature"),
        ({**OPD, "objective__anchor_every": 1}, "objective.anchor_every"),
        ({**OPD, "objective__anchor_every": 7, "data__row_bytes": 9}, "objective.anchor_every"),
        ({**OPD, "objective__reasoning_effort": (LOW_EFFORT,)},
         "objective.reasoning_effort_tokens"),
        ({**EFFORTS, "objective__reasoning_effort": ({"until_tokens": 5},)},
         "objective.reasoning_effort[0].low"),
        ({**EFFORTS, "objective__reasoning_effort": (LOW_EFFORT,) * 2},
         "objective.reasoning_effort[1].until_tokens"),
    ],
)  # fmt: skip
def test_a_broken_rule_names_its_key(changes: dict[str, Any], expected: str) -> None:
    assert expected in broken_by(**changes)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"members__init_min_members": 3, "members__min_members": 3, "committee__witness_nodes": 3},
        {"resume__round": 299, "resume__param_root": "00" * 32, "resume__sample": 7},
        {"model__max_tier": 7},
        {"model__max_tier": 0, "model__intermediate_size": 500},
        {"model__architecture": "nanogpt", "model__max_tier": 0, "model__bias": True},
        {"schedule__kind": "warmup_stable_decay", "schedule__decay_tokens": 445_440},
        {**SYNERGY, "distillation__enabled": True},
        {**SYNERGY, "distillation__suffix_gate__enabled": True},
        {"distillation__enabled": True},
        {"data__provider": "tokens", "data__files": ("a",), "model__vocab_size": 1 << 17},
        OPD,
        {**EFFORTS, "objective__anchor_every": 7, "objective__reasoning_effort": (LOW_EFFORT,)},
    ],
)
def test_valid_combination_has_no_problems(changes: dict[str, Any]) -> None:
    assert broken_by(**changes) == []


def test_duplicate_among_thousands_of_peers_is_found_quickly() -> None:
    """A quadratic check took seconds, which stalled a joining peer."""
    peers = tuple(f"{ALICE[:-5]}{number:05}" for number in range(15_000))
    config = load_run_config(CONFIGS / "nano.toml")
    members = config.members.model_copy(update={"denylist": (*peers, peers[-1])})
    began = time.process_time()
    problems = find_contradictions(config.model_copy(update={"members": members}))
    assert [problem.key for problem in problems] == ["members.denylist"]
    assert time.process_time() - began < 1


def test_all_violations_are_reported_together() -> None:
    assert len(broken_by(model__vocab_size=255, schedule__decay_tokens=5)) == 2


@pytest.mark.parametrize(
    "address",
    ["file:///etc/", "ftp://a/", "http://", "http://u:p@a/", "http://a/?q", "http://a/#f",
     "http://a b/", "http://a/\n", "http://[::1", "a/b", "http://ä/", ""],
)  # fmt: skip
def test_mirror_must_be_an_http_url(address: str) -> None:
    changes = {"data__provider": "http", "data__mirrors": (address,)}
    assert broken_by(**changes) == ["data.mirrors.0"]


@pytest.mark.parametrize("address", ["http://a/", "https://a.example:8443/x/y", "http://[::1]:80/"])
def test_valid_mirror_is_accepted(address: str) -> None:
    assert broken_by(data__provider="http", data__mirrors=(address,)) == []


def test_only_grpo_has_rows_and_its_samples_fit_the_model_too() -> None:
    grpo = {
        "objective__name": "grpo",
        "objective__rewards": ["json"],
        "objective__max_completion_length": 2,
        "optimizer__name": "adamw",
        "model__max_tier": 0,
    }
    assert broken_by(data__row_bytes=10_000) == ["data.row_bytes"]
    assert broken_by(data__row_bytes=10_000, **grpo) == []
    assert broken_by(data__sequence_length=10_000, **grpo) == ["data.sequence_length"]
