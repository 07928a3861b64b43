"""The credentials in a dataset's URL serve the download, and appear nowhere else."""

import gzip
import threading
import traceback
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest.mock import Mock

import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.text import redact_url
from psyche_p2p.data.parquet import parquet_errors
from psyche_p2p.data.prepare.documents import Cursor, find_sources, read_pieces
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import plan_preparation
from psyche_p2p.data.prepare.splits import Selection
from psyche_p2p.runs.creation import origins
from psyche_p2p.runs.creation.request import Dataset, Request
from psyche_p2p.runs.progress import Progress
from tests.support.node.builders import make_config

LOGIN = "SECRET-user:SECRET-password"
QUERY = "token=SECRET/SECRET.zip"
ROW = b'{"text": "a note"}\n'
FILES = {"/notes.jsonl": ROW, "/notes.jsonl.gz": gzip.compress(ROW), "/bad.jsonl": b"{\n"}


class Handler(BaseHTTPRequestHandler):
    """Serves `FILES` only to requests with both the login and the query."""

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        has_login = self.headers["Authorization"] == f"Basic {b64encode(LOGIN.encode()).decode()}"
        body = b""
        if path == "/moved.jsonl":
            self.send_response(302)
            self.send_header("Location", "/notes.jsonl?signature=SECRET")
        elif has_login and query.startswith(QUERY):
            body = FILES.get(path, b"")
            self.send_response(200 if body else 404)
        else:
            self.send_response(403)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log nothing."""


@pytest.fixture(scope="module")
def host() -> Iterator[str]:
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def read(url: str, selection: Selection | None = None) -> list[bytes]:
    sources = find_sources([url], selection=selection).sources
    return [piece.data for piece in read_pieces(sources, Cursor(0, 0), "text")]


def require_no_secret(error: BaseException) -> None:
    assert "secret" not in "".join(traceback.format_exception(type(error), error, None)).lower()


def test_redaction_leaves_the_scheme_host_and_path() -> None:
    for login in ("", "token@", "me:pass@", "me@home:p@ss@", "me:p/a?s#s@", "me:123@"):
        for rest in ("", "?key=a b&by=me@home", "#key", "?next=https://me:pass@b/c"):
            for place in ("a.example/x.csv", "a.example:81/x@1.csv", "[::1]:81/x.csv"):
                assert redact_url(f"https://{login}{place}{rest}") == f"https://{place}"
    assert redact_url("zip://x.csv::https://me:pass@a/b.zip?key") == "zip://x.csv::https://a/b.zip"
    for place in ("me@home/why?#1.txt", "owner/name", "hf://datasets/owner/name@main/x.csv"):
        assert redact_url(place) == place


@pytest.mark.slow
@pytest.mark.parametrize("name", ["notes.jsonl", "notes.jsonl.gz"])
def test_query_changes_neither_format_nor_fingerprint(host: str, name: str) -> None:
    url = f"http://{LOGIN}@{host}/{name}?{QUERY}"
    assert read(url) == [b"a note"]
    renewed = plan_preparation([f"{url}&expires=2"], ByteEncoder())
    assert renewed.fingerprint == plan_preparation([url], ByteEncoder()).fingerprint


@pytest.mark.parametrize(
    ("url", "subset", "cause"),
    [
        ("{login}@{host}/notes.jsonl?expired=SECRET", "", "notes.jsonl': HTTP status 403"),
        ("{login}@{host}/missing.jsonl?{query}", "", "missing.jsonl' contains no supported files"),
        ("{login}@{host}/bad.jsonl?{query}", "", "bad.jsonl before byte 2"),
        ("{login}@{host}/notes.jsonl?{query}", "en", "notes.jsonl' is a single file"),
        ("{login}/SECRET@{host}/notes.jsonl", "", "cannot read 'http://127.0.0.1"),
        ("{host}/moved.jsonl", "", "moved.jsonl': 403"),
    ],
)
def test_errors_show_no_credentials(host: str, url: str, subset: str, cause: str) -> None:
    address = url.format(login=LOGIN, host=host, query=QUERY)
    with pytest.raises(DataError, match=cause) as failure:
        read(f"http://{address}", Selection(subset=subset))
    require_no_secret(failure.value)


@pytest.mark.slow
def test_errors_of_splits_and_parquet_show_no_credentials(host: str) -> None:
    url = f"http://{LOGIN}@{host}/missing?{QUERY}"
    with pytest.raises(DataError, match="the splits of") as failure:
        read(url, Selection(split="test"))
    require_no_secret(failure.value)
    with pytest.raises(DataError) as failure, parquet_errors("x.parquet"):
        raise FileNotFoundError(url)  # as fsspec does if the file vanishes between two reads
    require_no_secret(failure.value)


def test_new_run_names_its_data_without_credentials(
    host: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origins, "load_encoder", Mock(return_value=ByteEncoder()))
    dataset = Dataset(f"http://{LOGIN}@{host}/notes.jsonl?{QUERY}")
    request = Request(source=dataset, out=tmp_path, pretrained="model")
    lines: list[str] = []
    source = origins.open_source(request, Progress(lines.append, on_step=lines.append))
    values = source.add_model(Mock(config=make_config().model, folder=tmp_path)).describe()
    assert values["data"]["title"] == f"http://{host}/notes.jsonl"
    assert lines == [f"opening http://{host}/notes.jsonl"]
    assert "SECRET" not in str(values)
