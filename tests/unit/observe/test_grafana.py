"""The Grafana dashboard queries only metrics that a peer exports."""

import json
import re
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from psyche_p2p.common.events import Evaluated
from psyche_p2p.observe.dashboard import Dashboard
from psyche_p2p.observe.event_log import EventLog
from tests.support.observe.run_events import round_events, run_events, to_lines
from tests.support.paths import ROOT

DASHBOARD = ROOT / "docs" / "grafana-dashboard.json"
PANELS = json.loads(DASHBOARD.read_text())["panels"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]


@pytest.fixture
def page(tmp_path: Path) -> Iterator[Dashboard]:
    path = tmp_path / "events.jsonl"
    path.write_bytes(to_lines(run_events(20)))
    with EventLog.open(path) as log, Dashboard([path]) as served:
        for event in (Evaluated(20, 0, 4.8), Evaluated(20, 1, 4.9), *round_events(20)):
            log.write(event)
        yield served


def test_every_name_in_its_queries_is_a_metric(page: Dashboard) -> None:
    with urllib.request.urlopen(f"{page.address}metrics") as answer:
        families = text_string_to_metric_families(answer.read().decode())
    labels = {sample.name: set(sample.labels) for family in families for sample in family.samples}
    assert len(QUERIES) > 8
    for query in QUERIES:
        names = re.findall(r"psyche_\w+", query)
        assert names
        wanted = {label for by in re.findall(r"by \((.*?)\)", query) for label in by.split(", ")}
        for name in names:
            assert wanted <= labels[name], query
