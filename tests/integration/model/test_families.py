"""Current families, and some that nothing here names, in every use of a model."""

import json
import re
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
import transformers
from lab.trainer.audited_run import AuditedRun
from lab.trainer.commands import make_train
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

import psyche_p2p
from psyche_p2p.annotators.sampler import CachedSampler, Decoding, Noise, Prompt
from psyche_p2p.common.errors import ConfigError, ModelError
from psyche_p2p.common.ids import RunId
from psyche_p2p.config import LoRAConfig, Quantization
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.checkpoint.base_model import merge_adapter, write_merged
from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.offload import load_on_base
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.hf.build import without_remote_code
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.quantized import dequantize_rows, quantize
from psyche_p2p.model.nn.transformer import Transformer, initial_state
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.packing import BEGINS
from tests.support.cli import shell
from tests.support.model.chat_model import make_pairs, turn, write_rows
from tests.support.model.families import (
    CHATS,
    FAMILIES,
    GUIDE,
    KINDS,
    TOKENS_1T,
    Family,
    assert_equal_exports,
    render_table,
    write_family,
)
from tests.support.model.gradients import compute_loss
from tests.support.paths import ROOT
from tests.support.training.grpo import ROWS, count_vowels
from tests.support.training.teams import compare_rounds, trainer_on

CPU = torch.device("cpu")
FREE_BYTES = 4 << 30
RESIDENT = BaseForm(BasePrecision.FLOAT32, recomputes=False)


def adapt(folder: Path, form: BaseForm = RESIDENT) -> Transformer:
    """Load a model with adapters that change it."""
    base = open_checkpoint(folder)
    config = base.config.model_copy(update={"lora": LoRAConfig(rank=4)})
    chance = torch.manual_seed(0)
    initial = initial_state(config, 0)
    adapters = {name: 0.02 * torch.randn(initial[name].shape, generator=chance) for name in initial}
    return load_on_base(config, adapters, base, form, CPU)[0]


def assert_works(folder: Path) -> None:
    """Check a model's logits, packing, gradients in NF4, generation and export."""
    base = open_checkpoint(folder)
    assert require_same_logits(base, FREE_BYTES) is None
    model = adapt(folder)
    documents = torch.split(TOKENS_1T, [13, 3, 12, 9], dim=1)
    packed_1t = TOKENS_1T.clone()
    packed_1t[0, [0, 13, 16, 28]] |= BEGINS
    with torch.no_grad():
        separate_1tv = torch.cat([model(document) for document in documents], dim=1)
        assert (model(packed_1t) - separate_1tv).abs().max() < 1e-4
        prompt = documents[0][0].tolist()
        reply = generate_tokens(model, prompt, Sampling(temperature=0), 5)
        assert model(torch.tensor([prompt + reply]))[0, 12:-1].argmax(dim=1).tolist() == reply
        decoding = Decoding(Noise(RunId(bytes(32)), 0, model.config.vocab_size, CPU))
        prompts = [Prompt(at, row_1t[0].numpy(), 4, 2) for at, row_1t in enumerate(documents[:2])]
        *_, rollout = CachedSampler(model).sample(prompts, decoding)  # that of the padded prompt
        logits_tv = model(torch.tensor([[*prompts[1].tokens, *rollout]]))[0, 2:-1]
        scores_tv = decoding.score(logits_tv, torch.tensor(decoding.noise.locate(1, 1, 4)))
        assert scores_tv.argmax(dim=1).tolist() == rollout.tolist()

    gradients = []
    for resident_layers in (None, 1):
        nf4 = adapt(folder, BaseForm(BasePrecision.NF4, bool(resident_layers), resident_layers))
        gradients.append(torch.autograd.grad(compute_loss(nf4, TOKENS_1T), [*nf4.parameters()]))
    assert all(map(torch.equal, *gradients, strict=True))

    adapter = folder.with_name("adapter")
    write_adapter(adapter, model.config, dict(model.named_parameters()), str(folder), {})
    write_merged(folder.with_name("merged"), *merge_adapter(adapter, base), base, replace=False)
    assert_equal_exports(folder, adapter, folder.with_name("merged"))
    assert psyche_p2p.load_model(adapter)[0].can_generate()


@pytest.mark.ci_cases(*KINDS, "Llama 4", "Nemotron 3")
@pytest.mark.parametrize("name", FAMILIES)
def test_family_computes_what_transformers_does(tmp_path: Path, name: str) -> None:
    folder = write_family(tmp_path / "base", FAMILIES[name])
    assert open_checkpoint(folder).config.pretrained.probes.has_cache
    assert_works(folder)


@pytest.mark.parametrize(
    ("model_type", "settings"),
    [
        ("phi", {}),  # a bias in the LM head
        ("mbart", {"decoder_layers": 2, "decoder_ffn_dim": 64}),  # it ignores a prompt's padding
        ("olmo_hybrid", {}),  # three convolutions that are fused as they are loaded
    ],
)
def test_unusual_model_works_too(tmp_path: Path, model_type: str, settings: dict[str, Any]) -> None:
    assert_works(write_family(tmp_path / "base", Family(model_type, "qwen2_5", settings)))


def test_guides_table_is_that_of_the_tested_families(tmp_path: Path) -> None:
    assert render_table(tmp_path) in GUIDE.read_text(), "python -m tests.support.model.families"


def test_five_families_that_nothing_names(tmp_path: Path) -> None:
    """They are drawn from the types that transformers itself runs with a tiny Llama's settings."""
    sources = [*(ROOT / "psyche_p2p").rglob("*.py"), *(ROOT / "tests").rglob("*.py")]
    words = {word for path in sources for word in re.findall(r"[\w-]+", path.read_text().lower())}
    unnamed = sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.keys() - words)
    candidates = filter(is_tiny_decoder, Random(0).sample(unnamed, len(unnamed)))
    accepted = []
    for model_type in islice(candidates, 7):
        folder = write_family(tmp_path / model_type / "base", make_family(model_type))
        with suppress(ModelError):  # a probe may refuse it
            open_checkpoint(folder)
            accepted.append(folder)
    print([folder.parent.name for folder in accepted])  # noqa: T201
    assert len(accepted) >= 5
    for folder in accepted:
        assert_works(folder)


def make_family(model_type: str) -> Family:
    return Family(model_type, "qwen2_5", {"head_dim": 16})


def is_tiny_decoder(model_type: str) -> bool:
    build: Any = transformers.AutoModelForCausalLM.from_config
    try:
        config = make_family(model_type).make_config()
        with torch.device("meta"):
            if build(config).num_parameters() > 5_000_000 or not config.rope_parameters:
                return False
        build(config)(TOKENS_1T)
    except Exception:  # noqa: BLE001 - these settings do not suit it
        return False
    return True


def test_run_cannot_change_its_pretrained_model(tmp_path: Path) -> None:
    folder = write_family(tmp_path / "base", FAMILIES["Qwen3"])
    data = write_rows(tmp_path / "chats.jsonl", CHATS)
    settings = {"model.max_seq_len": 8192}
    with pytest.raises(ConfigError, match=r"not the pretrained model: config\.max_seq_len is 8192"):
        psyche_p2p.create_run(tmp_path / "run", model=folder, data=data, settings=settings)


def test_dropped_key_that_changes_the_model_is_noticed(tmp_path: Path) -> None:
    """Our own decoder ignores what it does not know, and transformers may not."""
    folder = write_family(tmp_path / "base", Family("llama", "llama3_2", end_of_turn="<|eot_id|>"))
    values = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(values | {"is_causal": False}))
    with pytest.raises(ModelError, match="would differ from those in transformers"):
        psyche_p2p.create_run(
            tmp_path / "run", model=folder, data=write_rows(tmp_path / "d.jsonl", CHATS)
        )


@pytest.mark.parametrize("is_nested", [False, True])
def test_bnb_4bit_release_is_an_nf4_base_with_its_own_values(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], is_nested: bool
) -> None:
    original = write_family(tmp_path / "original", FAMILIES["Qwen3"], torch.bfloat16)
    settings: Any = transformers.BitsAndBytesConfig
    four_bits = settings(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=is_nested
    )
    load: Any = transformers.AutoModelForCausalLM.from_pretrained
    with without_remote_code():
        theirs = load(original, quantization_config=four_bits, device_map="cpu")
    theirs.save_pretrained(tmp_path / "release")
    transformers.AutoTokenizer.from_pretrained(original).save_pretrained(tmp_path / "release")
    data = write_rows(tmp_path / "chats.jsonl", CHATS)
    run = psyche_p2p.create_run(tmp_path / "run", model=tmp_path / "release", data=data)
    assert run.created.config.model.lora.quantization is Quantization.NF4
    options = ("--from", tmp_path / "release", "--data", data, "--out", tmp_path / "unquantized")
    assert "offloading has to keep them in RAM" not in capsys.readouterr().err
    assert shell.run("run", "create", *options, "--quantization", "none") == 0
    assert "offloading has to keep them in RAM" in capsys.readouterr().err

    from bitsandbytes.functional import dequantize_4bit

    weight = theirs.model.layers[1].mlp.up_proj.weight
    weight.quant_state.dtype = torch.float32
    expected = dequantize_4bit(weight.data, weight.quant_state)
    stored = open_checkpoint(tmp_path / "release").read_tensor("model.layers.1.mlp.up_proj.weight")
    held = dequantize_rows(quantize(stored, BasePrecision.NF4), range(len(stored)), stored)
    torch.testing.assert_close(held, expected, rtol=1e-6, atol=0)


def audit_a_round(tmp_path: Path, rows: list[Any], **options: Any) -> None:
    """Create a run of the model in `tmp_path / "base"`, and audit a trainer's second round."""
    data = write_rows(tmp_path / "rows.jsonl", rows)
    run = tmp_path / "run"
    config = psyche_p2p.create_run(
        run, model=tmp_path / "base", data=data, **options
    ).created.config
    places: dict[str, Any] = {
        "data_dir": run / "tokens",
        "teacher": str(options.get("teacher", "")),
    }
    if config.model.lora.rank:
        places["base"] = str(tmp_path / "base")
    else:
        places["checkpoint"] = run / "checkpoint"
    if config.objective.reward_hash:
        places["reward"] = run / "reward.py"
    audited = AuditedRun(tmp_path, config, samples=2, **places)
    audited.play(2)
    assert audited.audit().outcome == "pass"


@pytest.mark.ci_cases(
    "Granite 4 H-distillation",
    "Qwen3-VL-distillation",
    "gpt-oss-dpo",
    "LFM2-grpo",
    "Gemma 3n-grpo",
    "Gemma 4 E-full",
)
@pytest.mark.parametrize("use", ["dpo", "grpo", "distillation", "full"])
@pytest.mark.parametrize("name", FAMILIES)
def test_family_in_every_objective(tmp_path: Path, name: str, use: str) -> None:
    base = write_family(tmp_path / "base", FAMILIES[name])
    rollouts = {"max_completion_length": 6}
    if use == "dpo":
        audit_a_round(tmp_path, list(make_pairs(40, "Which", "this", "that")), quantization="nf4")
    elif use == "grpo":
        audit_a_round(tmp_path, ROWS, reward=count_vowels, num_generations=4, **rollouts)
    elif use == "distillation":
        louder = replace(FAMILIES[name], text=FAMILIES[name].text | {"initializer_range": 0.12})
        audit_a_round(
            tmp_path, ROWS, teacher=write_family(tmp_path / "teacher", louder), **rollouts
        )
    elif open_checkpoint(base).config.pretrained.probes.experts_per_token:
        with pytest.raises(ModelError, match="mixture of experts is not supported"):
            audit_a_round(tmp_path, CHATS, full=True)
    else:
        audit_a_round(tmp_path, CHATS, full=True)
        assert shell.run("eval", tmp_path / "run", "--data", tmp_path / "rows.jsonl") == 0
        assert shell.run("generate", tmp_path / "run", "--chat", "--prompt", "Hi") == 0


def test_ranks_with_unequal_documents_train_like_one_process(
    tmp_path: Path,
) -> None:
    base = write_family(tmp_path / "base", FAMILIES["LFM2"])
    rows = [
        {"messages": turn("user", "Go") + turn("assistant", "on " * 2 ** (n % 6))}
        for n in range(90)
    ]
    data = write_rows(tmp_path / "rows.jsonl", rows)
    run = tmp_path / "run"
    config = psyche_p2p.create_run(
        run, model=base, data=data, full=True, sequence_length=128
    ).created.config
    options: dict[str, Any] = {"tier": 0, "micro_batch": 1, "data_dir": run / "tokens"}
    with (
        trainer_on("cpu,cpu", tmp_path, config, **options) as team,
        trainer_on("cpu", tmp_path, config, **options) as single,
    ):
        compare_rounds(team, single, [make_train(0, 0, 7, learning_rate_to_bits(1e-3), bits=8)])
