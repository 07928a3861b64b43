"""Models on the hub: refusals that cost no download, and the revision of an adapter's base."""

import json
import shlex
import shutil
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file, save_file

from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ModelError, PsycheError, ResourceError
from psyche_p2p.config import load_run_config
from psyche_p2p.model.checkpoint.base_model import find_base_of
from psyche_p2p.model.checkpoint.peft import ADAPTER_CONFIG
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.runs.creation.chat_template import find_chat_template
from psyche_p2p.training.lora_base import save_adapters
from tests.support.config.published import PUBLISHED
from tests.support.model.model_hub import NAME, ModelHub
from tests.support.model.pretrained_models import store_pretrained_model
from tests.unit.data.test_encoders import CHAT, PLAIN, write_chat_model, write_chats

CREATE = f"run create --from {NAME} --data chats.jsonl --out run"
WEIGHTS = "model.safetensors"
CARD = "---\nbase_model:\n- acme/original\n---\n"
GPTQ = {"quantization_config": {"quant_method": "gptq", "bits": 4}}
UNKNOWN = {"model_type": "acme"}
SUPPORTED = PUBLISHED["Ministral-3-3B"]
ORIGINAL = "made from acme/original; .*give the unquantized original"


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModelHub]:
    monkeypatch.chdir(tmp_path)
    write_chats(Path("chats.jsonl"), [CHAT] * 80)
    with ModelHub(tmp_path / "hub") as server:
        download_url = server.url + "/{repo_id}/resolve/{revision}/{filename}"
        settings = {
            "ENDPOINT": server.url,
            "HUGGINGFACE_CO_URL_TEMPLATE": download_url,
            "HF_HUB_CACHE": str(tmp_path / "cache"),
            "HF_HUB_OFFLINE": False,
        }
        for key, value in settings.items():
            monkeypatch.setattr(f"huggingface_hub.constants.{key}", value)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def run(command: str) -> None:
    result = CliRunner().invoke(cli, shlex.split(command), catch_exceptions=False)
    assert result.exit_code == 0, result.output


def publish(hub: ModelHub, config: dict[str, Any] | None, weights: str = WEIGHTS) -> Path:
    folder = hub.add_commit()
    (folder / weights).write_text("gigabytes")
    (folder / "README.md").write_text(CARD)
    if config is not None:
        (folder / "config.json").write_text(json.dumps(config))
    return folder


@pytest.mark.parametrize(
    ("config", "weights", "message"),
    [
        (UNKNOWN, WEIGHTS, "has no model of type 'acme'"),
        ({"model_type": "bert"} | GPTQ, WEIGHTS, "it has no decoder"),
        (SUPPORTED | GPTQ, WEIGHTS, f"is a quantized release.*{ORIGINAL}"),
        (SUPPORTED, "model-Q4_K_M.gguf", f"has no weights in safetensors format.*{ORIGINAL}"),
        (None, "model-Q4_K_M.gguf", f"has no config.json.*{ORIGINAL}"),
    ],
)
def test_model_is_refused_before_its_weights_are_downloaded(
    hub: ModelHub, config: dict[str, Any] | None, weights: str, message: str
) -> None:
    publish(hub, config, weights)
    with pytest.raises(ModelError, match=f"^'{NAME}'.*{message}"):
        run(CREATE)
    assert weights not in hub.requested
    assert not Path("run").exists()


def test_all_weights_of_a_large_model_are_refused_before_the_download(
    hub: ModelHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.runs.creation.create.available_bytes", lambda _: 8 * 10**9)
    publish(hub, SUPPORTED)
    with pytest.raises(ResourceError, match="without --full"):
        run(f"{CREATE} --full")
    assert WEIGHTS not in hub.requested


@pytest.mark.parametrize(
    ("family", "has_template", "options", "message"),
    [
        ("gpt2", True, "--full", "full fine-tuning needs"),
        ("mixtral", True, "--full", "full fine-tuning of a mixture of experts"),
        ("llama", False, "", "has no chat template"),
        ("llama", False, "--data prompts.jsonl --reward length", "has no chat template"),
    ],
)
def test_model_that_does_not_suit_the_run_is_refused_before_the_download(
    hub: ModelHub,
    monkeypatch: pytest.MonkeyPatch,
    family: str,
    has_template: bool,
    options: str,
    message: str,
) -> None:
    monkeypatch.setattr("psyche_p2p.runs.creation.create.available_bytes", lambda _: 1)
    Path("prompts.jsonl").write_text(json.dumps({"question": "Who jumps?"}))
    folder = hub.add_commit()
    store_pretrained_model(folder, family)
    (folder / "chat_template.jinja").unlink()
    write_chat_model(folder, PLAIN)
    if not has_template:
        (folder / "tokenizer_config.json").unlink()
    with pytest.raises(PsycheError, match=message):
        run(f"{CREATE} {options}")
    assert WEIGHTS not in hub.requested


@pytest.mark.parametrize("card", ["", "---\n[: x\n---\n", '---\nbase_model: "a/\\e[2J"\n---\n'])
def test_broken_or_hostile_model_card_is_not_quoted(hub: ModelHub, card: str) -> None:
    (publish(hub, SUPPORTED | GPTQ) / "README.md").write_text(card)
    with pytest.raises(ModelError, match=r"other than bnb-4bit; give the unquantized"):
        find_model(NAME)


def test_unsupported_model_lends_its_chat_template(hub: ModelHub) -> None:
    write_chat_model(publish(hub, UNKNOWN), PLAIN)
    assert find_chat_template(NAME) == PLAIN


@pytest.mark.nightly
def test_lone_adapter_keeps_its_base_when_the_hub_has_newer_weights(hub: ModelHub) -> None:
    from peft import AutoPeftModelForCausalLM

    old = hub.add_commit()
    store_pretrained_model(old, "llama", vocab_size=300)
    (old / "chat_template.jinja").unlink()
    write_chat_model(old, PLAIN)
    run(f"{CREATE} --lora-rank 1")
    model = load_run_config(Path("run/run.toml")).model
    adapter = Path("adapter")
    save_adapters(adapter, model, initial_state(model, 0), base=None, tokenizer_files={})

    weights = load_file(old / WEIGHTS)
    new = shutil.copytree(old, hub.add_commit(), dirs_exist_ok=True)
    save_file({name: tensor + 1 for name, tensor in weights.items()}, new / WEIGHTS)
    shutil.rmtree("cache")
    assert find_model(NAME).name == new.name
    with pytest.raises(ModelError, match=f"hf download {NAME} --revision {old.name}"):
        find_base_of(adapter)

    run(f"checkpoint merge adapter {NAME} merged")
    norm = "model.norm.weight"
    assert torch.equal(open_checkpoint(Path("merged")).read_tensor(norm), weights[norm])
    assert find_base_of(adapter).name == old.name
    in_peft = AutoPeftModelForCausalLM.from_pretrained(adapter, local_files_only=True)
    assert torch.equal(in_peft.get_base_model().get_parameter(norm), weights[norm])

    (adapter / ADAPTER_CONFIG).write_text(json.dumps({"base_model_name_or_path": NAME}))
    assert find_base_of(adapter).name == new.name, "an older adapter records no revision"


@pytest.mark.parametrize("revision", ["../../token", "/etc/passwd", "a; reboot", 7])
def test_hostile_revision_is_refused(tmp_path: Path, revision: object) -> None:
    settings = {"base_model_name_or_path": NAME, "revision": revision}
    (tmp_path / ADAPTER_CONFIG).write_text(json.dumps(settings))
    with pytest.raises(ModelError, match="revision is not a commit, branch or tag"):
        find_base_of(tmp_path)
