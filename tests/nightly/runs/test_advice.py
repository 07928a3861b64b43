"""What `run create` advises works in the state that it advises it in."""

import shutil
from pathlib import Path

import pytest

from tests.support.cli.advice import Advice, follow, write_inputs

_CHATS = "run create --from chat --data chats.jsonl --out run"
_TEXT = "run create --from chat --data a.txt --out run"
_PAIRS = "run create --from chat --data pairs.jsonl --out run"
_FILE = "run create tiny.toml --out run"
_TOKENS = (
    "data prepare a.txt --bytes --out tokens && run create tokens.toml --data-dir tokens --out run"
)
_INTERRUPTED = f"data prepare b.txt --bytes --out run/tokens && {_TEXT}"
_ANOTHER = r"!! --out other \1"
_TABLE = {
    "no template": Advice(f"{_CHATS} --from base", "create (--chat-template)", r"!! \1 chat"),
    "template for text": Advice(f"{_TEXT} --chat-template chat", "omit --chat-template", _TEXT),
    "objective": Advice(f"{_CHATS} --objective dpo", r"create (--objective \w+)"),
    "column of pairs": Advice(
        f"{_PAIRS} --objective cross_entropy", "with (--field)", r"!! \1 chosen"
    ),
    "full DPO": Advice(f"{_PAIRS} --full", "without --full", _PAIRS),
    "full LoRA": Advice(f"{_TEXT} --full --lora-rank 2", "omit --full", f"{_TEXT} --lora-rank 2"),
    "rank 0": Advice(f"{_TEXT} --set model.lora.rank=0", "pass (--full)", rf"{_TEXT} \1"),
    "total": Advice(f"{_TEXT} --set run.total_tokens=9000", "use (--tokens)", rf"{_TEXT} \1 9000"),
    "few tokens": Advice(f"{_TEXT} --tokens 1", r"pass (--tokens \d+) or more"),
    "few minutes": Advice(f"{_TEXT} --minutes 0.001", r"pass (--minutes \d+) or more"),
    "few steps": Advice(f"{_CHATS} --epochs 1", r"steps, pass (--epochs [\d.]+)", _ANOTHER),
    "low rate": Advice(f"{_TEXT} --learning-rate 1e-6", r"try (--learning-rate \S+)", _ANOTHER),
    "long run": Advice(
        f"{_TEXT} --tokens 10000000000",
        r"the time, pass (--minutes \d+)",
        rf"{_TEXT} --out other \1",
    ),
    "one speed": Advice(f"{_FILE} --predict-for 1", "such as (.*)", r"!! --predict-for \1"),
    "no reward": Advice(
        f"{_TEXT} --data prompts.jsonl --objective grpo --max-completion-length 4",
        r"\((--reward)\)",
        r"!! \1 length",
    ),
    "long completion": Advice(
        f"{_TEXT} --data prompts.jsonl --reward length --max-completion-length 254",
        r"lower (--\S+)",
        r"!! \1 4",
    ),
    "interrupted": Advice(_INTERRUPTED, "delete the --out", "$ rm -r run && !!"),
    "blind audits": Advice(
        f"{_FILE} --batch-size 64 --set optimizer.local_steps=64", "(--set .*) keeps", _ANOTHER
    ),
    "file without a base": Advice(f"{_TOKENS} --lora-rank 2", "give (--from)", r"!! \1 chat"),
    "file without a rank": Advice(
        f"{_TOKENS} --from chat --quantization nf4", "give (--lora-rank)", r"!! \1 2"
    ),
    "file of fine-tuning": Advice(
        f"{_TEXT} --full && run create run/run.toml --data-dir run/tokens --out other",
        "with (--from)",
        r"!! \1 chat",
    ),
    "file of LoRA": Advice(
        f"{_TEXT} && run create run/run.toml --data-dir run/tokens --out other --full",
        "with (--from)",
        r"!! \1 chat",
    ),
    "nothing to continue": Advice(
        "$ echo mine > log && run continue chat",
        "(psyche-peer .*)",
        r"\1",
        "MODEL=chat SOURCE=a.txt RUN=run",
    ),
    "other data": Advice(
        f"{_TOKENS} && data prepare b.txt --bytes --out b && eval run --data-dir b",
        "(psyche-peer .*)",
        r"\1 | grep shard-00000.bin",
        "RUN=run DIR=b",
    ),
    "perplexity of pairs": Advice(
        f"{_PAIRS} && eval run --data pairs.jsonl", "without --data", "eval run"
    ),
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
