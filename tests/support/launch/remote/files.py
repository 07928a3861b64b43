"""Projects with dummy secrets. These are built from pieces, so that scanners do not report them."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from psyche_p2p.launch.remote.arguments import read_arguments
from psyche_p2p.launch.remote.selection import Selection, select_files

HUB_TOKEN = "hf_" + "x" * 34
KEY_HEADER = "-----BEGIN " + "PRIVATE KEY-----"
PRIVATE_KEY = f"{KEY_HEADER}\ndummy"
_API_TOKEN = "sk-proj-" + "x" * 40
SECRETS = {
    ".env": HUB_TOKEN,
    ".env.local": HUB_TOKEN,
    "prod.env": HUB_TOKEN,
    ".netrc": "password x",
    "hf_token.txt": HUB_TOKEN,
    "id_ed25519": PRIVATE_KEY,
    "kaggle.json": "{}",
    "credentials.json": PRIVATE_KEY,
    "env.sh": f"export HF_TOKEN={HUB_TOKEN}",
    "hf_key.txt": HUB_TOKEN,
    "openai_key.txt": _API_TOKEN,
    "keys.json": _API_TOKEN,
    "wandb_key.txt": "0" * 40,
    "me_accessKeys.csv": "AKIA" + "X" * 16,
    "my-project-4711-0a1b2c3d4e5f.json": '{"private_key": "' + PRIVATE_KEY,
    "id_rsa.bak": PRIVATE_KEY,
    "runpod_key.txt": PRIVATE_KEY,
    "cookies.txt": "dummy",
    "scratch.ipynb": f"login('{HUB_TOKEN}')",
    "wg0.conf": "PrivateKey = dummy",
}
"""Twenty secrets under the names that people give them."""


def write_texts(folder: Path, texts: Mapping[str, str]) -> None:
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def write(folder: Path, names: str) -> None:
    """Write files that hold their own names."""
    write_texts(folder, {name: name for name in names.split()})


def write_dated(path: Path, text: str, millisecond: int = 0) -> None:
    """Write a file whose time is always within the same second, as in a fresh checkout."""
    path.write_text(text)
    os.utime(path, ns=(0, 10**18 + millisecond * 10**6))


def select(root: Path, line: str = "") -> Selection:
    return select_files(root, read_arguments(line.split(), root), root / "new-home")


def list_copied(root: Path, line: str = "") -> set[str]:
    return set(select(root, line).listing.files) - {"train.py"}
