"""A real peer exports to a real OpenTelemetry collector, Rotel, which forwards to the test."""

import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.extras import install_apart
from tests.support.observe.otlp_sink import read_points, receiving
from tests.support.real_peers import expect_progress, found_network, wait_until


def test_collector_gets_the_metrics_and_logs_of_a_peer_which_outlives_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Later releases need glibc 2.38, or the library of Python 3.13 or older.
    program = install_apart(tmp_path / "extra", "rotel==0.0.1a8") / "rotel" / "rotel-agent"
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with receiving() as sink:
        command = [str(program), "start", "--otlp-exporter-endpoint", sink.url]
        command += ["--otlp-exporter-protocol", "http", "--otlp-grpc-endpoint", "127.0.0.1:0"]
        command += ["--otlp-http-endpoint", f"127.0.0.1:{port}"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as collector:
            try:
                monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{port}")
                monkeypatch.setenv("OTEL_METRIC_EXPORT_INTERVAL", "500")
                with found_network(tmp_path, (0,)) as network:
                    (peer,) = network.peers
                    wait_until(
                        [peer],
                        "the collector has a loss and a line",
                        lambda: "psyche_loss" in sink.metrics and bool(sink.logs),
                    )
                    collector.kill()
                    wait_until(
                        [peer], "a warning", lambda: "telemetry" in peer.log_path.read_text()
                    )
                    expect_progress([peer])
            finally:
                collector.kill()
    assert sink.resource["service.instance.id"] == peer.tally.peer
    ((_, rounds),) = read_points(sink.metrics["psyche_rounds_total"])
    assert rounds > 0
    assert peer.log_path.read_text().count("telemetry") == 1
