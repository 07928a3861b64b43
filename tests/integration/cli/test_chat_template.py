"""`run create --chat-template`: a base model learns a template, and every result has it."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from lab.virtual.world import open_world
from tokenizers import Tokenizer
from transformers import AutoTokenizer, GenerationConfig

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.config import load_run_config
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.node.run_directory import add_files_beside
from psyche_p2p.runs import infer
from psyche_p2p.runs.creation.chat_template import describe_frozen_tokens, find_chat_template
from psyche_p2p.runs.result import export_result
from tests.integration.cli.test_run_from_data import create
from tests.support.cli import shell
from tests.support.model.chat_model import END, turn, write_chat_model
from tests.unit.data.test_encoders import CHAT, write_chats

END_OF_TURN = "<|end|>"
END_OF_TURN_ID = 300
TEMPLATE = (
    "{% if messages[0].role != 'system' %}system: Be brief.<|end|>{% endif %}\n"
    "{% for m in messages %}{{ m.role }}: {{ m.content }}<|end|>{% endfor %}\n"
    "{% if add_generation_prompt %}assistant:{% endif %}\n"
)
ASKED = "system: Be brief.<|end|>user: Who?<|end|>assistant:"


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model without a template, whose tokenizer has a reserved token."""
    folder = write_chat_model(tmp_path_factory.mktemp("base"))
    (folder / "chat_template.jinja").unlink()
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens([END_OF_TURN])
    assert tokenizer.token_to_id(END_OF_TURN) == END_OF_TURN_ID
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def write_template(folder: Path, source: str = TEMPLATE) -> str:
    (folder / "own.jinja").write_text(source)
    return str(folder / "own.jinja")


def require_template(model: Path) -> None:
    """Check that transformers finds the template, and the token at which to stop."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    question = turn("user", "Who?")
    assert (
        tokenizer.apply_chat_template(question, tokenize=False, add_generation_prompt=True) == ASKED
    )
    assert GenerationConfig.from_pretrained(model).eos_token_id == [2, END_OF_TURN_ID]


@pytest.mark.nightly
@pytest.mark.parametrize("rank", [(), ("--lora-rank", "2")], ids=["full", "lora"])
def test_results_of_a_joiner_and_a_successor_have_the_template(
    tmp_path: Path, base: Path, rank: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40)
    run = tmp_path / "run"
    options = ("--chat-template", write_template(tmp_path), "--epochs", "2", "--machines", "2")
    result = create(base, chats, run, *options, *rank)
    assert result.exit_code == 0, result.output + repr(result.exception)
    assert "trained |  The fox.<|end|>" in result.stderr
    assert ("never been trained on <|end|>" in result.stderr) == bool(rank)
    (tmp_path / "own.jinja").unlink()

    friend = tmp_path / "friend"
    friend.mkdir()
    with open_world(0) as world:
        founder = world.add()
        founder.options = add_files_beside(founder.options, run / "run.toml")
        joiner = world.add(base=str(base) if rank else "", data_dir=run / "tokens")
        for machine in (founder, joiner):
            machine.device.tokens_per_s = 10_000
        founder.start(run_file=run / "run.toml", result_dir=run)
        world.until(lambda: not load_run_config(run / "run.toml").is_template)
        world.owner = founder.open_home().owner_key(world.rng)
        world.point_code_at(load_run_config(run / "run.toml"), founder)
        world.join(joiner)
        list(export_result(world.until_exit(joiner), friend))
        list(export_result(world.until_exit(founder), run))
        words = ("--home", founder.options.home, "--data", chats, "--no-start")
        assert shell.run("run", "continue", run, *words) == 0
    for name in ("model", "adapter") if rank else ("model",):
        require_template(friend / name)
    assert 'SYSTEM """Be brief."""' in (friend / "Modelfile").read_text()
    first, second = (load_run_config(tmp_path / name / "run.toml") for name in ("run", "run-2"))
    assert (second.model, second.data.manifest) == (first.model, first.data.manifest)

    calls = []

    def record(
        _model: Any, prompt: list[int], _sampling: Any, _limit: int, *rest: Any
    ) -> list[int]:
        tokenizer = Tokenizer.from_file(str(base / "tokenizer.json"))
        calls.append((tokenizer.decode(prompt, skip_special_tokens=False), rest[0]))
        return []

    monkeypatch.setattr(infer, "generate_tokens", record)
    for model in (run, run / "adapter") if rank else (run,):
        calls.clear()
        assert shell.run("generate", model, "--chat", "--compare", "--prompt", "Who?") == 0
        assert calls == [(ASKED, {2, END_OF_TURN_ID})] * 2
    assert shell.run("eval", run, "--data", chats, "--samples", 1) == 0

    if rank:  # a peer that only applies updates has no tokenizer to put beside its adapter
        bare = tmp_path / "bare"
        write_adapter(bare, first.model, initial_state(first.model, 0), str(base), {})
        require_template(infer.FoundModel(bare).merge_into(tmp_path / "merged"))


def test_template_comes_from_a_file_or_a_model(tmp_path: Path, base: Path) -> None:
    assert find_chat_template(write_template(tmp_path, TEMPLATE.replace("\n", "\r\n"))) == TEMPLATE
    settings = tmp_path / "tokenizer_config.json"
    settings.write_text(json.dumps({"chat_template": [{"name": "default", "template": TEMPLATE}]}))
    assert find_chat_template(str(settings)) == find_chat_template(str(tmp_path)) == TEMPLATE
    for source, message in ((base, "has no chat template"), (base / "a.jinja", "cannot read")):
        with pytest.raises(PsycheError, match=message):
            find_chat_template(str(source))


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (
            TEMPLATE.replace(END_OF_TURN, "<|im_end|>"),
            f"'<|im_end|>', which is not a special token of this model, "
            "so replies would never end; "
            f"in a copy of the template, end each turn with {END}",
        ),
        ("{{ 'a' * 10**9 }}", "MiB of memory"),
        ("{{ cycler.__init__.__globals__.os.getpid() }}", "unsafe"),
        (TEMPLATE + "{# \x1b[2J #}", "must have no control or invisible characters"),
        ("a" * 70_000, "more than 65536 characters"),
    ],
    ids=["missing token", "memory", "escape", "control", "long"],
)
def test_unusable_template_is_refused(
    tmp_path: Path, base: Path, source: str, message: str
) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40)
    options = ("--chat-template", write_template(tmp_path, source), "--lora-rank", "2")
    result = create(base, chats, tmp_path / "run", *options)
    assert message in str(result.exception)
    assert not (tmp_path / "run").exists()


def test_chats_need_a_template_and_a_template_needs_chats(tmp_path: Path, base: Path) -> None:
    chats = write_chats(tmp_path / "chats.jsonl", [CHAT] * 40)
    assert "`run create --chat-template`" in str(create(base, chats, tmp_path / "run").exception)
    (tmp_path / "a.txt").write_text("Some text.")
    options = ("--chat-template", write_template(tmp_path))
    result = create(base, tmp_path / "a.txt", tmp_path / "run", *options)
    assert "omit --chat-template" in str(result.exception)


def test_lora_warns_only_of_tokens_that_may_be_untrained(tmp_path: Path, base: Path) -> None:
    assert describe_frozen_tokens(base, TEMPLATE.replace(END_OF_TURN, " {{ eos_token }}")) is None
    model = Path(shutil.copytree(base, tmp_path / "model"))
    (model / "chat_template.jinja").write_text(TEMPLATE)
    assert END_OF_TURN in str(describe_frozen_tokens(model, None)), "a base with a template"
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": END_OF_TURN_ID}))
    assert describe_frozen_tokens(model, None) is None, "an instruction-tuned model"
