"""`tools` and `chat_template_kwargs` give TRL's tokens, and a trained model keeps the option."""

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet
from transformers import AutoTokenizer
from trl import apply_chat_template

from psyche_p2p.api.create import create_run
from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare.encoders import ChatTemplate, load_tokenizer
from psyche_p2p.data.prepare.records import read_template_kwargs
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.runs import infer
from tests.integration.cli.test_run_from_data import create
from tests.integration.data.test_loss_masks import TOOLS, read_template
from tests.support.cli import shell
from tests.support.model.chat_model import turn, write_chat_model, write_rows
from tests.unit.data.test_encoders import read_whole
from tests.unit.data.test_records import ASKED, NO, YES, show

NO_THINKING = {"enable_thinking": False}
OPTION = ("--chat-template-kwargs", json.dumps(NO_THINKING))
THINKING = {"chat_template_kwargs": {"enable_thinking": True}}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model whose template differs with `enable_thinking` in prompts and in whole chats."""
    folder = write_chat_model(tmp_path_factory.mktemp("model"))
    mode = "{{ 'Mode ' ~ enable_thinking | default('unset') }}"
    (folder / "chat_template.jinja").write_text(mode + read_template("qwen3"))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 2048}))
    return folder


def encode_as_trl(model: Path, row: dict[str, Any]) -> list[int]:
    """Return the tokens of a row's prompt, and then again with each of its replies."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    example = {"chat_template_kwargs": NO_THINKING} | row
    texts = apply_chat_template(example, tokenizer, tools=row.get("tools"))
    prompt = texts.pop("prompt")
    chats = [prompt + reply for reply in texts.values()] or [prompt]
    return [token for chat in chats for token in tokenizer.encode(chat, add_special_tokens=False)]


def as_text(tokens: list[int]) -> str:
    """Return tokens in a form in which `in` finds a sequence."""
    return "".join(chr(to_ids(token)) for token in tokens)


@pytest.mark.parametrize(
    ("replies", "options"),
    [
        ({"completion": YES}, ()),
        ({"chosen": YES, "rejected": NO}, ()),
        ({}, ("--reward", "length", "--max-completion-length", "4")),
        ({}, ("--teacher", "MODEL", "--max-completion-length", "4")),
    ],
    ids=["sft", "dpo", "grpo", "opd"],
)
def test_each_objective_gets_the_tokens_of_trl(
    tmp_path: Path, model: Path, replies: dict[str, Any], options: tuple[str, ...]
) -> None:
    rows = [
        {"prompt": turn("user", "Plain?"), **replies},
        {"prompt": turn("user", "Column?"), **replies, **THINKING},
        {"prompt": turn("user", "Tools?"), **replies, "tools": TOOLS[:1]},
    ]
    data = write_rows(tmp_path / "rows.jsonl", rows * 12)
    words = [word.replace("MODEL", str(model)) for word in options]
    result = create(model, data, tmp_path / "run", *OPTION, *words)
    assert result.exit_code == 0, result.output + repr(result.exception)
    config = load_run_config(tmp_path / "run" / "run.toml")
    samples: Any = load_samples(config, tmp_path / "run" / "tokens")
    stored = as_text(samples.train_samples(BatchInterval(0, samples.train_count)).ravel().tolist())
    for row in rows:
        assert as_text(encode_as_trl(model, row)) in stored


def test_data_prepare_takes_the_option_and_the_column_of_parquet(
    tmp_path: Path, model: Path
) -> None:
    columns = ({"chat_template_kwargs": {"other": 1}}, THINKING)
    rows = [{"prompt": ASKED, "completion": YES, **column} for column in columns]
    parquet.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    words = ("data", "prepare", tmp_path / "rows.parquet", "--tokenizer", model)
    assert shell.run(*words, *OPTION, "--out", tmp_path / "out") == 0
    expected = encode_as_trl(model, {"prompt": ASKED, "completion": YES})
    expected += encode_as_trl(model, rows[1])
    assert as_text(read_whole(tmp_path / "out")) == as_text(expected)
    assert shell.run(*words, "--out", tmp_path / "out") != 0, "the tokens of another option"


@pytest.mark.parametrize("full", [False, True])
def test_trained_model_defaults_to_the_option(
    tmp_path: Path, model: Path, full: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [{"messages": ASKED + YES}] * 40)
    run = create_run(
        tmp_path / "run", model=model, data=data, chat_template_kwargs=NO_THINKING, full=full
    )
    trained = tmp_path / "run" / "checkpoint"
    if not full:
        config = run.created.config.model
        write_adapter(trained, config, initial_state(config, 0), str(model), {})
    prompts = []

    def record(_model: Any, prompt: list[int], *_: Any) -> list[int]:
        prompts.append(load_tokenizer(model / "tokenizer.json").decode(prompt))
        return []

    monkeypatch.setattr(infer, "generate_tokens", record)
    words = ("--chat", "--prompt", ASKED[0]["content"])
    assert shell.run("generate", trained, *words) == 0
    assert shell.run("generate", model, *words, *OPTION) == 0
    assert shell.run("generate", trained, *words, OPTION[0], '{"enable_thinking": true}') == 0
    theirs = AutoTokenizer.from_pretrained(model)
    assert prompts == [
        apply_chat_template({"prompt": ASKED}, theirs, enable_thinking=thinks)["prompt"]
        for thinks in (False, False, True)
    ]


@pytest.mark.parametrize(
    "value", ["%} {{ 1 }} '\"\\\n ü\N{GRINNING FACE}", [1e-9, None, {"a": -1}]]
)
def test_defaults_keep_their_values(tmp_path: Path, value: Any) -> None:
    source = ChatTemplate(tmp_path, "{{ documents | tojson }}").with_defaults({"documents": value})
    assert json.loads(ChatTemplate(tmp_path, source).ask(ASKED)) == value


@pytest.mark.parametrize("key", ["messages", "add_generation_prompt", "chat_template", "a %}"])
def test_kwargs_cannot_replace_what_is_rendered(tmp_path: Path, key: str) -> None:
    with pytest.raises(DataError, match="--chat-template-kwargs cannot set"):
        read_template_kwargs(json.dumps({key: "a"}))
    with pytest.raises(DataError, match=r"a\.jsonl .*: `chat_template_kwargs` cannot set"):
        show(tmp_path, [{"messages": ASKED + YES, "chat_template_kwargs": {key: "a"}}])


@pytest.mark.parametrize("given", ["enable_thinking=false", "[1]", '{"a": NaN}', {"a": Path()}])
def test_kwargs_must_be_a_json_object(given: Any) -> None:
    with pytest.raises(DataError, match="is not a JSON object"):
        read_template_kwargs(given)
