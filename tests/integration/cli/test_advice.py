"""What the commands for keys, data and models advise works in the state that they advise it in."""

import shutil
from pathlib import Path

import pytest

from tests.support.cli.advice import Advice, follow, write_inputs

_COMMAND = "(psyche-peer .*)"
_BYTES = "data prepare --bytes --out tokens"
_PREPARE = "data prepare --tokenizer chat/tokenizer.json --out tokens"
_GENERATE = "generate --max-new-tokens 1"
_RENAME_END = "$ sed -i.old 's/endoftext/stop/' chat/tokenizer.json"
_TABLE = {
    "no key": Advice("inspect key k", _COMMAND, r"\1 && !!", "FILE=k"),
    "damaged key": Advice(
        "$ umask 77; echo x > k && inspect key k",
        f"move it away.*{_COMMAND}",
        r"$ mv k old && \1 && !!",
        "FILE=k",
    ),
    "open key": Advice(
        "inspect key --new 'my key' && $ chmod 644 my* && inspect key 'my key'",
        "(chmod .*)",
        r"$ \1 && !!",
    ),
    "no events": Advice("dashboard --report r.html", _COMMAND, r"\1 --report r.html", "DIR=home"),
    "bad run file": Advice(
        "$ printf '[run]\\nname=1\\nseed=-1' > bad.toml && inspect data bad.toml",
        f"more: see {_COMMAND}",
        r"\1 | grep run.seed",
        "FILE=bad.toml",
    ),
    "no encoder": Advice("data prepare a.txt --out tokens", "or (--bytes)"),
    "chats as bytes": Advice(
        f"{_BYTES} chats.jsonl",
        "`(data prepare .*)`",
        r"\1 chat/tokenizer.json chats.jsonl --out tokens",
    ),
    "pairs": Advice(f"{_PREPARE} pairs.jsonl", r"need (--\S+)", r"!! \1 128"),
    "column": Advice(f"{_BYTES} odd.jsonl", "with (--field)", r"!! \1 body"),
    "other inputs": Advice(f"{_BYTES} a.txt && {_BYTES} b.txt", "data prepare (--again)"),
    "unknown separator": Advice(f"{_PREPARE} a.txt --separator NO", "(--separator '')"),
    "no separator": Advice(
        f"{_RENAME_END} && {_PREPARE} a.txt", "prepare (--separator)", r"!! \1 '<|stop|>'"
    ),
    "no eos": Advice(
        f"{_RENAME_END} && {_PREPARE} a.txt",
        r"as (\w+) in (\S+),",
        r"""$ echo '{"\1": "<|stop|>"}' > chat/\2 && !!""",
    ),
    "subset of a file": Advice(f"{_BYTES} a.txt --subset x", "omit --subset", f"{_BYTES} a.txt"),
    "empty slice": Advice(
        f"{_PREPARE} chats.jsonl --split train[70:]", "correct (--split)", r"!! \1 train[7:]"
    ),
    "slice too far": Advice(
        f"{_PREPARE} chats.jsonl --split train[:200%]", "correct (--split)", r"!! \1 train[:20%]"
    ),
    "raw text": Advice(
        "inspect data a.txt", _COMMAND, r"\1 a.txt --bytes --out t && inspect data t"
    ),
    "no tokens": Advice("$ mkdir t && inspect data t", _COMMAND, r"\1 a.txt --bytes --out t && !!"),
    "no data": Advice(
        f"{_BYTES} a.txt && inspect data tokens.toml", "with (--data-dir)", r"!! \1 tokens"
    ),
    "no such data": Advice(
        f"{_BYTES} a.txt && inspect data tokens.toml --data-dir x",
        "correct (--data-dir)",
        r"!! \1 tokens",
    ),
    "data elsewhere": Advice(
        f"{_BYTES} a.txt && inspect data tokens.toml --data-dir home",
        "correct (--data-dir)",
        r"!! \1 tokens",
    ),
    "no manifest": Advice(
        f"{_BYTES} a.txt && inspect data tokens.toml --data-dir tokens --diff b.txt",
        _COMMAND,
        r"\1 --data-dir tokens && !!",
        "RUN_FILE=tokens.toml FILE=b.txt",
    ),
    "upcycled exists": Advice(
        "checkpoint upcycle --experts 2 tiny base",
        "move the old directory away",
        "$ mv base old && !!",
    ),
    "active experts": Advice(
        "checkpoint upcycle --experts 2 --active-experts 3 tiny moe", r"(--\S+) up to", r"!! \1 2"
    ),
    "slice": Advice("checkpoint export --slice tiny half", "needs (--tier)", r"!! \1 1"),
    "two models": Advice(
        "checkpoint merge tiny 'a deep one' out", _COMMAND, r"\1 | grep num_layers"
    ),
    "foreign adapter": Advice(
        "checkpoint export adapter out",
        _COMMAND,
        r"\1 && checkpoint export merged out",
        "ADAPTERS=adapter MODEL=chat OUT=merged",
    ),
    "not sliced": Advice(
        f"{_GENERATE} tiny --prompt a --matformer-tier 1 --matformer-load-strategy sliced",
        _COMMAND,
        r"\1 && $ rm -r tiny; mv half tiny && !!",
        "MODEL=tiny OUT=half",
    ),
    "no prompt": Advice(f"{_GENERATE} chat", "give a (--prompt)", r"!! \1 a"),
    "no base": Advice(f"{_GENERATE} chat --prompt a --compare", "with (--base)", r"!! \1 base"),
    "no template": Advice(
        f"{_GENERATE} base --chat --prompt a",
        "(--prompt), without --chat",
        rf"{_GENERATE} base \1 a",
    ),
    "no tokenizer": Advice(
        f"$ rm base/tokenizer.json && {_GENERATE} base --prompt a",
        "give (--tokenizer)",
        r"!! \1 chat/tokenizer.json",
    ),
    "quantized tier": Advice(
        f"{_GENERATE} chat --prompt a --base-precision nf4 --tier 1",
        "omit --tier",
        f"{_GENERATE} chat --prompt a --base-precision nf4",
    ),
    "no card": Advice(
        f"{_GENERATE} chat --prompt a --device gpu", "choose auto, (cpu)", r"!! --device \1"
    ),
    "nothing to evaluate": Advice("eval chat --samples 1", "text with (--data)", r"!! \1 a.txt"),
}


@pytest.fixture(scope="module")
def inputs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_inputs(tmp_path_factory.mktemp("inputs"))


@pytest.mark.parametrize("name", _TABLE)
def test_advice_works(
    name: str,
    inputs: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(shutil.copytree(inputs, tmp_path / "work"))
    monkeypatch.setenv("HOME", str(tmp_path))
    follow(_TABLE[name], capsys)
