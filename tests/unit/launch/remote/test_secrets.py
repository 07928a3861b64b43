"""Secrets are recognized by their content, and the user learns what is withheld."""

from __future__ import annotations

import base64
import json
import subprocess
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from random import Random

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.remote.credentials import find_credential
from tests.support.cli.shell import run
from tests.support.launch.remote.files import (
    HUB_TOKEN,
    KEY_HEADER,
    PRIVATE_KEY,
    SECRETS,
    list_copied,
    select,
    write,
    write_texts,
)
from tests.support.paths import ROOT

_KEYS = {
    "pem": PRIVATE_KEY,
    "service account": json.dumps({"private_key": PRIVATE_KEY}),
    "literals in code": f'KEY = ("{KEY_HEADER}\\n"\n    "{"A" * 64}\\n")',
    "after certificates": "certificate\n" * 9000 + PRIVATE_KEY,
    "pgp": PRIVATE_KEY.replace("KEY", "KEY BLOCK"),
    "wireguard": f"[Interface]\nPrivateKey = {'A' * 43}= # laptop\n",
    "network manager": f"private-key={'A' * 43}=",
    "container": f"WIREGUARD_PRIVATE_KEY: {'A' * 43}=",
    "putty": "PuTTY-User-Key" + "-File-3: ssh-ed25519",
    "age": "AGE-SECRET-KEY-1" + "Q" * 58,
    "peer": "\x08\x01\x12\x40" + "\0" * 64,
}
_TOKENS = {
    "github": "ghp_" + "a" * 36,
    "anthropic": "sk-ant-" + "a" * 90,
    "google": "AIza" + "a" * 35,
    "azure": f"AccountKey={'a' * 86}==",
    "aws": "aws_secret_access_key = " + "a1" * 20,
    "wandb": f'os.environ["WANDB_API_KEY"] = "{"a1" * 20}"',
    "invite code": "psyche:12:" + "a" * 200,
}
_HARMLESS = f"""
if text.startswith("{KEY_HEADER}"):
    PrivateKey = bytes
api_key = os.environ["OPENAI_API_KEY"]
api_key = read_the_key_from_the_environment_or_a_file()
name = "multi-task-or-single-task-learning-with-a-very-long-name-of-a-run"
{KEY_HEADER}
...
{KEY_HEADER.replace("BEGIN", "END")}
protein = "MKAKIA{"L" * 16}"
revision = "{"a1" * 20}"
"""


def test_each_secret_is_withheld_and_named_with_a_remedy_that_works(root: Path) -> None:
    write_texts(root, SECRETS)
    assert list_copied(root) == set()
    keys, secrets, settings = select(root).list_notices()
    assert all(name in keys + secrets for name in SECRETS)
    assert "wg0.conf" in keys
    assert "do not reach workers" in settings
    assert "--env" in settings
    (advised,) = (word for word in secrets.split() if word.startswith("!"))
    (root / ".psycheignore").write_text(f"{advised}\n!env.sh")
    assert list_copied(root) == {advised[1:], "env.sh"}


@pytest.mark.parametrize("kind", _KEYS)
def test_private_key_cannot_be_included(root: Path, kind: str) -> None:
    write_texts(root, {"data/notes.txt": _KEYS[kind]})
    assert list_copied(root) == list_copied(root, "--data data") == set()
    with pytest.raises(ConfigError, match="private key"):
        select(root, "--data data/notes.txt")
    (root / ".psycheignore").write_text("!data/notes.txt")
    with pytest.raises(ConfigError, match="private key"):
        select(root)


@pytest.mark.parametrize("kind", _TOKENS)
def test_token_is_withheld_but_only_warns_below_a_named_input(root: Path, kind: str) -> None:
    write_texts(root, {"data/notes.txt": _TOKENS[kind]})
    (root / "windows.txt").write_text(_TOKENS[kind], encoding="utf-16")
    assert list_copied(root) == set()
    assert list_copied(root, "--data data") == {"data/notes.txt"}
    assert select(root, "--data data").with_tokens == ["data/notes.txt"]


@pytest.mark.slow
def test_secrets_in_notebooks_and_kubeconfigs_do_not_travel(root: Path) -> None:
    def format_notebook(printed: str, plot_bytes: int = 0) -> str:
        plot = base64.b64encode(Random(0).randbytes(plot_bytes)).decode()
        outputs = [{"data": {"image/png": plot}}, {"text": [printed]}]
        return json.dumps({"cells": [{"outputs": outputs}]})

    user = "kind: Config\nusers:\n- user:\n    "
    secrets = {
        "token.ipynb": format_notebook(HUB_TOKEN),
        "variables.ipynb": format_notebook(str({"WANDB_API_KEY": "a1" * 20})),
        "token_and_plot.ipynb": format_notebook(HUB_TOKEN, 1_000_000),
        "key_and_plot.ipynb": format_notebook(PRIVATE_KEY, 1_000_000),
        "k3s.yaml": f"{user}client-key-data: {base64.b64encode(PRIVATE_KEY.encode()).decode()}",
        "kubeconfig": f"{user}token: {'a1' * 40}",
        "cluster-kubeconfig.yaml": f"{user}token: {'a1' * 40}",
    }
    write_texts(root, secrets | {"plot.ipynb": format_notebook("harmless", 1_000_000)})
    assert list_copied(root) == {"plot.ipynb"}


def test_ordinary_code_holds_no_secret() -> None:
    trl = find_spec("trl")
    assert trl is not None
    assert find_credential(_HARMLESS.encode(), is_python=True) is None
    for folder in (ROOT / "examples", Path(trl.origin or "").with_name("scripts")):
        paths = [path for path in folder.rglob("*") if path.is_file()]
        assert paths
        assert [path for path in paths if find_credential(path.read_bytes(), is_python=False)] == []


def test_names_are_not_guessed_below_a_named_input(root: Path) -> None:
    needed = "data/output/1.txt data/hdfs.log data/tapir_and_monkey.jpg data/z/.zarray"
    write(root, needed)
    write(root, "data/.env data/a.zip data/mine/x data/owner.key data/h/peer.key data/h/x")
    write(root, "data/.git/config data/.netrc ../.aws/credentials ../.cache/huggingface/token")
    (root / "data" / "1").symlink_to(root.parent / ".aws/credentials")
    (root / "data" / "2").symlink_to(root.parent / ".cache/huggingface/token")
    (root / ".psycheignore").write_text("*.zip")
    assert list_copied(root, "--data data --output_dir data/mine") == set(needed.split())
    assert list_copied(root, "--output_dir data/mine") == set()


def test_key_is_found_in_a_dataset_that_is_too_large_to_search_whole(root: Path) -> None:
    rows = {f"data/{index}.txt": "x" * 1_000_000 for index in range(17)}
    write_texts(root, rows | {"data/z.txt": PRIVATE_KEY})
    assert list_copied(root, "--data data") == set(rows)


@pytest.mark.parametrize(
    ("word", "script"),
    [("train.py", "train.py"), ("app.train", "app/train.py"), ("app", "app/__main__.py")],
)
def test_script_with_a_token_is_copied_after_a_warning(root: Path, word: str, script: str) -> None:
    write_texts(root, {script: f"login('{HUB_TOKEN}')", "app/secrets.yaml": ""})
    selection = select(root, word)
    assert set(selection.listing.files) == {"train.py", script}
    warning = selection.list_notices()[-1]
    assert warning.startswith(f"warning: an access token seems to be in {script}")
    assert HUB_TOKEN not in warning


def test_dry_run_lists_everything_and_starts_nothing(
    root: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_texts(root, {"env.sh": HUB_TOKEN, "data/\x1bc": HUB_TOKEN, "out/model": ""})
    monkeypatch.chdir(root)
    import_module("psyche_p2p.cli.launch.command")  # ifaddr runs ldconfig when it is imported
    monkeypatch.setattr(subprocess.Popen, "__init__", None)
    assert run("launch", "--on", "pc2", "--dry-run", "train.py", "--data", "data") == 0
    printed = capsys.readouterr()
    assert "not copied: out" in printed.err
    assert "--dry-run" not in printed.err
    assert printed.out.splitlines() == [
        "copy      data/\N{REPLACEMENT CHARACTER}c (37 B, seems to hold a token)",
        "copy      train.py (16 B)",
        "withhold  env.sh (likely secrets)",
        "withhold  out (outputs)",
    ]
    assert list(root.parent.iterdir()) == [root]
