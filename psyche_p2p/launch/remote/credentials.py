"""Recognizing private keys and access tokens in a file's content.

This is best effort. A false match withholds a file that a script needs, so each pattern requires a
provider's prefix or the name of its setting. Nothing is judged by how random it looks.
"""

from __future__ import annotations

import re
from enum import Enum, auto

# Every pattern begins with a literal, for which `re` searches much faster.
_PRIVATE_KEYS = (
    # PEM, OpenSSH and PGP, also inside JSON or code. A parser's code has the header without a body.
    rb"BEGIN [A-Z\d ]{0,20}PRIVATE KEY(?: BLOCK)? ?-{4,5}"
    rb"(?:\s*\Z|(?:\s|\\+[nr])+[\w+/]{4}|\W.{0,80}?[A-Za-z\d+/]{60})",
    rb"PuTTY-User-Key-File-\d: \w",
    rb"AGE-SECRET-KEY-1[A-Z\d]{58}",
    rb"client-key-data\W{1,4}LS0t",  # kubeconfig
    # WireGuard, as wg-quick, NetworkManager and containers spell it.
    rb"rivate[-_]?[Kk]ey\W{1,5}[A-Za-z\d+/]{43}=",
    rb"PRIVATE_KEY\W{1,5}[A-Za-z\d+/]{43}=",
)
_KEY_SETTING = re.compile(rb"PrivateKey[ \t]*=[ \t]*[\w+/=]+[ \t\r]*$", re.MULTILINE)
"""A key of any length in an INI file. In Python, the same line is a type alias."""
_PEER_KEY = re.compile(rb"\x08\x01\x12\x40.{64}", re.DOTALL)
"""libp2p's encoding of an Ed25519 key, as in `peer.key` and `owner.key`."""
_TOKENS = (
    rb"hf_[A-Za-z\d]{34}\b",  # Hugging Face
    rb"gh[pousr]_[A-Za-z\d]{36}\b",  # GitHub
    rb"github_pat_\w{60}",
    rb"glpat-[\w-]{20}",  # GitLab
    rb"sk-(?<![\w-]sk-)(?:(?:proj|svcacct|admin|ant|or)-[\w-]{40}|[A-Za-z\d]{32})",  # LLM APIs
    rb"A[KS]IA(?<![\w+/]A.IA)[A-Z\d]{16}(?![\w+/])",  # AWS
    rb"AIza(?<![\w+/]AIza)[\w-]{35}(?![\w+/])",  # Google
    rb"GOCSPX-[\w-]{28}",
    rb"AccountKey=[A-Za-z\d+/]{86}==",  # Azure
    rb"xox[abprs]-\d[\w-]{20}",  # Slack
    rb"pypi-AgE[\w-]{50}",
    rb"rpa_[A-Za-z\d]{40}",  # RunPod
    rb"wandb_v1_\w{40}",
    rb"wandb\.login\((?:key=)?\W{1,2}[a-f\d]{40}",
    rb"psyche:(?:launch)?\d+:\w{60}",  # our invite codes
)
_TOKEN_SETTING = re.compile(
    rb"key(?:(?<=api[-_]key)|(?<=apikey)|(?<=access_key))[\\\"'\] ]{0,4}[:=][\\\"' ]{0,4}"
    rb"(?=[a-z+/]{0,31}\d)[a-z\d+/]{32}"
)
"""In lowercase text, a setting like `WANDB_API_KEY` or `aws_secret_access_key` with its value."""


class Credential(Enum):
    """A kind of secret. The user may choose to copy a token, but never a private key."""

    PRIVATE_KEY = auto()
    TOKEN = auto()


def find_credential(content: bytes, *, is_python: bool) -> Credential | None:
    """Return the most sensitive kind of secret in a file's content, or None."""
    if _PEER_KEY.fullmatch(content):
        return Credential.PRIVATE_KEY
    if content.startswith(b"\xff\xfe"):  # PowerShell's `>` writes UTF-16
        content = content.decode("utf-16", errors="replace").encode()
    if b"\0" in content:
        return None
    if any(re.search(pattern, content, re.DOTALL) for pattern in _PRIVATE_KEYS):
        return Credential.PRIVATE_KEY
    if not is_python and _KEY_SETTING.search(content):
        return Credential.PRIVATE_KEY
    if any(re.search(pattern, content) for pattern in _TOKENS):
        return Credential.TOKEN
    return Credential.TOKEN if _TOKEN_SETTING.search(content.lower()) else None
