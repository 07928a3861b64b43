"""Metrics and log lines over OTLP."""

import io
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.log import configure_logging, get_logger
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.node.joining.invite_code import SCHEME
from psyche_p2p.observe import telemetry
from psyche_p2p.observe.dashboard import Watcher
from psyche_p2p.observe.metrics import render_metrics
from tests.support.observe.otlp_sink import read_attributes, read_points, receiving
from tests.support.observe.run_events import ME, run_events, to_lines

ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"
EXPORTING = """
import pathlib, sys
from psyche_p2p.common import log
from psyche_p2p.observe import telemetry
log.configure_logging()
telemetry._FLUSH_S = float(sys.argv[2])
with telemetry.export_telemetry(pathlib.Path(sys.argv[1]), lambda: "me"):
    log.get_logger("psyche_p2p").info("training")
"""


@pytest.fixture
def events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(telemetry, "_FLUSH_S", 120.0)
    (path := tmp_path / "events.jsonl").write_bytes(to_lines(run_events(5)))
    return path


def export(events: Path) -> list[str]:
    """Export an event log and a line with a secret, and return the warnings."""
    configure_logging(stream=(stream := io.StringIO()))
    with telemetry.export_telemetry(events, lambda: ME):
        code = f"{SCHEME}{PROTOCOL_VERSION}:Secret"
        get_logger("psyche_p2p.test").info(f"join {code}", round=3, code=code, root=b"\xab")
    return [line for line in stream.getvalue().splitlines() if "WARNING" in line]


@pytest.mark.slow
def test_export_has_the_samples_of_a_scrape_and_lines_without_invite_codes(
    events: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with receiving() as sink:
        monkeypatch.setenv(ENDPOINT, sink.url)
        monkeypatch.setenv("OTEL_SERVICE_NAME", "attic")
        assert export(events) == []
    watcher = Watcher([events], SystemClock())
    families = list(text_string_to_metric_families(watcher.read(render_metrics)))
    watcher.close()
    assert len(families) == len(sink.metrics) > 8
    for family in families:
        metric = sink.metrics[family.samples[0].name]
        assert read_points(metric) == [(sample.labels, sample.value) for sample in family.samples]
        assert metric.sum.is_monotonic == (family.type == "counter")
    assert (sink.resource["service.name"], sink.resource["service.instance.id"]) == ("attic", ME)
    (line,) = sink.logs
    assert (line.body.string_value, line.severity_number) == ("join psyche:...", 9)
    assert read_attributes(line) == {"round": 3, "code": "psyche:...", "root": "ab"}


@pytest.mark.parametrize(
    ("name", "value", "has_metrics", "warning"),
    [
        (ENDPOINT, "", False, ""),
        ("OTEL_SDK_DISABLED", "True", False, ""),
        ("OTEL_LOGS_EXPORTER", "none", True, ""),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", False, "use the collector's HTTP port"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "-1", False, "interval"),
    ],
)
def test_variables_select_the_signals(
    events: Path,
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    value: str,
    has_metrics: bool,
    warning: str,
) -> None:
    with receiving() as sink:
        monkeypatch.setenv(ENDPOINT, sink.url)
        monkeypatch.setenv(name, value)
        assert [warning in line for line in export(events)] == ([True] if warning else [])
    assert (bool(sink.metrics), sink.logs) == (has_metrics, [])


def test_missing_extra_is_a_warning(events: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENDPOINT, "http://127.0.0.1:1")
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.metrics.export", None)
    (line,) = export(events)
    assert "pip install '.[otel]'" in line


@pytest.mark.slow
@pytest.mark.parametrize("collector", ["refuses", "hangs"])
def test_dead_collector_is_at_most_one_line_and_the_exit_does_not_wait(
    events: Path, collector: str
) -> None:
    """An export may take a day here, so a process that waits for one never ends."""
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if collector == "hangs":
            port.listen()
        url = f"http://127.0.0.1:{port.getsockname()[1]}"
        settings = {ENDPOINT: url, "OTEL_EXPORTER_OTLP_TIMEOUT": "86400"}
        settings |= {"OTEL_METRIC_EXPORT_INTERVAL": "10", "OTEL_BLRP_SCHEDULE_DELAY": "10"}
        flush_s = "86400" if collector == "refuses" else "0.1"
        done = subprocess.run(
            [sys.executable, "-c", EXPORTING, str(events), flush_s],
            env=os.environ | settings,
            capture_output=True,
            text=True,
            timeout=200,
            check=True,
        )
    warnings = [line for line in done.stderr.splitlines() if not line.endswith("training")]
    assert [ENDPOINT in line for line in warnings] == ([True] if collector == "refuses" else [])
