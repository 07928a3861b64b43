"""The Grafana dashboard's queries against a real Prometheus."""

import json
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError, URLError

import pytest

from psyche_p2p.observe.dashboard import Dashboard
from tests.unit.observe.test_grafana import QUERIES, page

__all__ = ["page"]  # fixtures

PROGRAM = shutil.which("prometheus")
LIMIT_S = 60.0


@contextmanager
def scraping(folder: Path, page: Dashboard) -> Iterator[str]:
    """Run a Prometheus that scrapes this dashboard, and yield its address."""
    target = urllib.parse.urlsplit(page.address).netloc
    config = {
        "global": {"scrape_interval": "1s"},
        "scrape_configs": [{"job_name": "psyche", "static_configs": [{"targets": [target]}]}],
    }
    (folder / "prometheus.yml").write_text(json.dumps(config))  # which is YAML, too
    words = ["--config.file", folder / "prometheus.yml", "--storage.tsdb.path", folder / "data"]
    words += ["--web.listen-address", "127.0.0.1:0"]
    log = folder / "prometheus.log"
    with (
        log.open("wb") as output,
        subprocess.Popen([str(PROGRAM), *map(str, words)], stderr=output) as process,
    ):
        try:
            end_s = time.monotonic() + LIMIT_S
            while not (found := re.search(r"127\.0\.0\.1:([1-9]\d*)", log.read_text())):
                assert process.poll() is None, log.read_text()
                assert time.monotonic() < end_s, log.read_text()
                time.sleep(0.05)
            yield f"http://{found[0]}"
        finally:
            process.terminate()


@pytest.mark.skipif(PROGRAM is None, reason="there is no Prometheus on this machine")
def test_every_query_returns_data_in_prometheus(tmp_path: Path, page: Dashboard) -> None:
    unanswered, end_s = set(QUERIES), time.monotonic() + LIMIT_S
    with scraping(tmp_path, page) as server:
        while unanswered and time.monotonic() < end_s:
            for query in sorted(unanswered):
                asked = urllib.parse.urlencode({"query": query})
                try:
                    with urllib.request.urlopen(f"{server}/api/v1/query?{asked}") as answer:
                        if json.load(answer)["data"]["result"]:
                            unanswered.remove(query)
                except HTTPError as starting:
                    starting.close()  # it holds the response
                except URLError:
                    pass  # the server does not listen yet
            time.sleep(0.2)
    assert not unanswered
