"""A stand-in for the Hugging Face Hub that serves llm.c's token files and GPT-2's tokenizer.

Like the Hub, it lists files in pages, redirects each download to a signed URL on another host, and
limits the rate of requests in fixed windows (https://huggingface.co/docs/hub/rate-limits).
"""

import hashlib
import json
import lzma
import math
import secrets
import shutil
import ssl
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import parse_qs

import numpy as np
import numpy.typing as npt
from tokenizers import Tokenizer

from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.hub import limit_files
from psyche_p2p.model.checkpoint.pretrained import find_files
from tests.support.data.web_server import Request, WebServer
from tests.support.paths import ROOT

COMMIT = "f1e2" * 10
VALIDATION = "fineweb_val_000000.bin"
DATASET = "datasets/kjj0/fineweb10B-gpt2"
_GPT2 = "openai-community/gpt2"
_REAL_BYTES = 1024 + 2 * 100_000_000
FIRST_TOKENS = 300_000  # the first file holds all that trainers count frequencies in


def name_file(number: int) -> str:
    return f"fineweb_train_{number:06d}.bin" if number else VALIDATION


def write_tokens(path: Path, tokens: npt.ArrayLike, header: tuple[int, ...] = ()) -> None:
    body = np.asarray(tokens, "<u2")
    head = np.array(header or (20240520, 1, len(body)), "<i4")
    path.write_bytes(head.tobytes().ljust(1024, b"\0") + body.tobytes())


def pin_like_fineweb(config: RunConfig) -> RunConfig:
    """Return the run with the pins that `run create` takes from 1,030 files of 100M tokens."""
    pins = [f"{name_file(number)} {_REAL_BYTES} {'0' * 64}" for number in (*range(1, 1031), 0)]
    config = limit_files(with_changes(config, {"data.hub.files": pins}), config.run.total_tokens)
    size_bytes = sum(config.data.hub.list_sizes())
    return with_changes(config, {"data.manifest": "0" * 64, "data.size_bytes": size_bytes})


def write_speeches(folder: Path, file_tokens: int, files: int = 9) -> None:
    """Write GPT-2's tokenizer, and the built-in text as token files."""
    path = shutil.copy(find_files(_GPT2, ["tokenizer.json"]) / "tokenizer.json", folder)
    text = lzma.decompress((ROOT / "psyche_p2p/data/speeches.txt.xz").read_bytes()).decode()
    tokens = Tokenizer.from_file(str(path)).encode(text[:400_000]).ids
    for number, part in enumerate(np.resize(tokens, (files, file_tokens))):
        write_tokens(folder / name_file(number), part)
    write_tokens(folder / name_file(1), np.resize(tokens[10_000:], FIRST_TOKENS))


class FineWebHub:
    """Serves the `.bin` files of a directory as the dataset, and its tokenizer.json as GPT-2's."""

    def __init__(
        self, folder: Path, ip: str = "127.0.0.1", tls: ssl.SSLContext | None = None
    ) -> None:
        folder.mkdir()
        self.folder = folder
        self.dataset = DATASET
        self.page_files = 1000
        self.link_base = "https://huggingface.co/"
        """The address in the links to further pages. A proxy of the Hub leaves it unchanged."""
        self.quota = 3000
        self.window_s = 300
        self.now_s: Callable[[], float] = time.monotonic
        self.throttled = 0
        self.downloads: list[str] = []
        """The file of each request that the CDN has served."""
        self._used = 0
        self._reset_s = -math.inf
        self._signed: set[str] = set()
        self.site = WebServer(folder, self._route, tls, ip)
        self.cdn = WebServer(folder, self._serve_signed, tls, ip)
        self.cdn_address = self.cdn.address
        """The address to which downloads are redirected."""

    def close(self) -> None:
        self.site.close()
        self.cdn.close()

    def _route(self, request: Request) -> None:
        path = request.name.partition("?")[0]
        directory, _, name = path.rpartition("/")
        if directory == f"{_GPT2}/resolve/{COMMIT}":
            data = (self.folder / name).read_bytes()
            request.answer(data, X_Repo_Commit=COMMIT, ETag=hashlib.sha1(data).hexdigest())
        elif path.startswith(f"api/models/{_GPT2}"):
            self._list(request, "tokenizer.json")
        elif wait_s := self._count_request():
            self.throttled += 1
            request.answer(b"{}", 429, RateLimit=f'"resolvers";r=0;t={math.floor(wait_s)}')
        elif directory in (f"api/{self.dataset}/revision", f"api/{self.dataset}/tree"):
            self._list(request, "*.bin")
        elif directory == f"{self.dataset}/resolve/{COMMIT}":
            signed = f"{name}?Signature={secrets.token_hex()}"
            self._signed.add(signed)
            request.answer(b"Found", 302, Location=self.cdn_address + signed)
        else:
            request.answer(b"{}", 401)  # the Hub does not tell a missing from a private repository

    def _count_request(self) -> float:
        """Return the seconds until the window ends if its quota is used up, and otherwise 0."""
        now_s = self.now_s()
        if now_s >= self._reset_s:
            self._reset_s = now_s + self.window_s
            self._used = 0
        self._used += 1
        return self._reset_s - now_s if self._used > self.quota else 0.0

    def _list(self, request: Request, pattern: str) -> None:
        paths = sorted(self.folder.glob(pattern))
        siblings = [{"rfilename": path.name} for path in paths]
        about = {"id": "a/b", "sha": COMMIT, "siblings": siblings}
        if "/tree/" not in request.name:
            request.answer(json.dumps(about).encode())
            return
        path, _, query = request.name.partition("?")
        start = int(parse_qs(query).get("cursor", ["0"])[0].rstrip("="))
        end = start + self.page_files
        headers = {}
        if end < len(paths):
            headers["Link"] = f'<{self.link_base}{path}?expand=false&cursor={end}%3D>; rel="next"'
        page = json.dumps(list(map(_describe, paths[start:end])))
        request.answer(page.encode(), 200, length=len(page), **headers)

    def _serve_signed(self, request: Request) -> None:
        if request.name not in self._signed:
            request.answer(b"", 403)
            return
        self._signed.remove(request.name)  # a signature expires
        name = request.name.partition("?")[0]
        self.downloads.append(name)
        request.data = (self.folder / name).read_bytes()
        request.answer_honestly()


def _describe(path: Path) -> dict[str, object]:
    data = path.read_bytes()
    oid = hashlib.sha1(data).hexdigest()
    entry: dict[str, object] = {"type": "file", "oid": oid, "size": len(data), "path": path.name}
    if path.suffix == ".bin":
        digest = hashlib.sha256(data).hexdigest()
        entry["lfs"] = {"oid": digest, "size": len(data), "pointerSize": 134}
    return entry
