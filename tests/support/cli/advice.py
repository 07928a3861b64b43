"""Commands that need no peer: type one, read its advice, and follow that."""

import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from lab.virtual.scenes import tiny_run
from safetensors.torch import save_file

from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.cli import shell
from tests.support.model.chat_model import as_chats, make_pairs, write_chat_model, write_rows
from tests.support.node.builders import write_run_file
from tests.support.observe.run_events import run_events, to_lines


class Advice(NamedTuple):
    """A row of a table. Commands are joined by ` && `; one that begins with `$ ` is the shell's."""

    commands: str
    """Those that lead to the message, which the last one prints."""
    pattern: str
    remedy: str = r"!! \1"
    """The commands that must then succeed. `!!` is the last one, and `\\1` the pattern's group."""
    placeholders: str = ""
    """What the user fills in, such as `FILE=my.key`."""


def write_inputs(folder: Path) -> Path:
    """Write the models, data and run files that the tables' commands name."""
    shutil.copytree(write_chat_model(folder / "chat"), folder / "base")
    (folder / "base" / "chat_template.jinja").unlink()
    pairs = list(make_pairs(60, "sum", "yes", "no"))
    write_rows(folder / "pairs.jsonl", pairs)
    write_rows(folder / "chats.jsonl", as_chats(pairs))
    write_rows(folder / "prompts.jsonl", [{"prompt": f"{n} and 1?"} for n in range(60)])
    write_rows(folder / "odd.jsonl", [{"body": "Some text. " * 20}] * 60)
    (folder / "a.txt").write_text("".join(f"Line {number}.\n" for number in range(900)))
    (folder / "b.txt").write_text("Other words.\n" * 900)
    (folder / "home").mkdir()
    (folder / "home" / "events.jsonl").write_bytes(to_lines(run_events(3)))
    write_run_file(tiny_run(), folder / "tiny.toml")
    tokens = tiny_run('data.provider="tokens"', 'data.files=["*.bin"]')
    write_run_file(tokens, folder / "tokens.toml")
    for name, layers in (("tiny", 1), ("a deep one", 2)):
        model = tiny_run(f"model.num_layers={layers}").model
        write_checkpoint(folder / name, model, initial_state(model, 0))
    _write_peft_adapter(folder / "adapter", folder / "chat")
    return folder


def _write_peft_adapter(folder: Path, base: Path) -> None:
    """Write an adapter's files as peft does, whose import takes seconds."""
    module = "model.layers.0.self_attn.q_proj"
    rows, columns = open_checkpoint(base).tensors[f"{module}.weight"].shape
    tensors = {
        f"base_model.model.{module}.lora_A.weight": torch.ones(1, columns),
        f"base_model.model.{module}.lora_B.weight": torch.ones(rows, 1),
    }
    config = {"peft_type": "LORA", "r": 1, "lora_alpha": 1, "target_modules": [module]}
    folder.mkdir()
    save_file(tensors, folder / "adapter_model.safetensors")
    (folder / "adapter_config.json").write_text(json.dumps(config))


def follow(advice: Advice, capsys: pytest.CaptureFixture[str]) -> None:
    """Assert that a remedy succeeds, and does not print the same advice again."""

    def enter(line: str) -> tuple[int, str]:
        if line.startswith("$ "):
            return subprocess.call(["sh", "-c", line[2:]]), ""
        code = shell.run(*shlex.split(line.removeprefix("psyche-peer ")))
        return code, "".join(capsys.readouterr())

    *before, last = advice.commands.split(" && ")
    for line in before:
        code, output = enter(line)
        assert code == 0, output
    _, message = enter(last)
    found = re.search(advice.pattern, message)
    assert found is not None, message
    remedy = found.expand(advice.remedy).replace("!!", last)
    for placeholder in advice.placeholders.split():
        name, value = placeholder.split("=")
        remedy = re.sub(rf"\b{name}\b", value, remedy)
    for line in remedy.split(" && "):
        # A diagnosis fails if it finds something, so `| grep` says what it must find.
        command, _, finding = line.partition(" | grep ")
        code, output = enter(command)
        assert finding in output if finding else code == 0, f"{command}\n{output}"
        assert found[0] not in output
