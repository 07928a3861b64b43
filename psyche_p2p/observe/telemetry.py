"""Export a peer's metrics and log lines over OTLP/HTTP, as the standard OTEL_* variables ask.

The OpenTelemetry SDK exports from its own threads and drops what it cannot deliver.
"""

import logging
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from psyche_p2p import __version__
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ConfigError, ResourceError, require_library
from psyche_p2p.common.log import ROOT_LOGGER, get_logger
from psyche_p2p.observe.dashboard import Watcher
from psyche_p2p.observe.metrics import HELP, MetricFamily, collect_metrics

_PROTOCOL = "http/protobuf"
_FLUSH_S = 1.0
_OUTAGE_S = 600.0
"""Export failures less than this many seconds apart count as one outage."""
_INVITE_CODE = re.compile(r"psyche:\d\S+")
_log = get_logger(__name__)


@contextmanager
def export_telemetry(events: Path, name_peer: Callable[[], str]) -> Iterator[None]:
    """Export the metrics of an event log, and this process's log lines, during the block.

    The variables may be meant for other programs, so a setting that cannot be met is a warning.
    """
    watcher = Watcher([events], SystemClock())
    outage = _Outage()
    providers = []
    ours = logging.getLogger(ROOT_LOGGER)
    theirs = logging.getLogger("opentelemetry")
    handlers = ours.handlers
    # The SDK's own complaints go to `outage` alone.
    theirs.handlers = [outage]
    theirs.propagate = False
    try:
        if _is_wanted("METRICS"):
            providers.append(_start_metrics(watcher, name_peer()))
        if _is_wanted("LOGS"):
            providers.append(_start_logs(name_peer()))
            ours.handlers = [*handlers, _LogBridge(providers[-1])]
    except (ConfigError, ResourceError, ValueError) as error:
        _log.warning("telemetry is not exported", cause=str(error))
    try:
        yield
    finally:
        ours.handlers = handlers
        # A flush to a collector that is down would delay the peer's exit. So it runs on a thread,
        # which is awaited for `_FLUSH_S` at most.
        flushing = threading.Thread(target=_flush, args=(providers, watcher), daemon=True)
        flushing.start()
        until_s = time.monotonic() + _FLUSH_S
        while flushing.is_alive() and not outage.is_ongoing and time.monotonic() < until_s:
            flushing.join(0.01)


def _flush(providers: list[Any], watcher: Watcher) -> None:
    for provider in providers:
        provider.shutdown()
    watcher.close()


class _Outage(logging.Handler):
    """Reduces the SDK's complaints to one line for each outage."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._failed_s = -math.inf

    @property
    def is_ongoing(self) -> bool:
        return time.monotonic() - self._failed_s < _OUTAGE_S

    def emit(self, record: logging.LogRecord) -> None:
        was_ongoing = self.is_ongoing
        self._failed_s = time.monotonic()
        if not was_ongoing:
            message = (
                "telemetry is dropped until the export works again; check "
                "OTEL_EXPORTER_OTLP_ENDPOINT"
            )
            _log.warning(message, cause=record.getMessage()[:200])


class _MetricProducer:
    """Hands the SDK the metrics that a Prometheus scrape would get.

    The SDK's instruments are not used, because they need the metrics' names in advance.
    """

    def __init__(self, watcher: Watcher) -> None:
        self._watcher = watcher
        self._sdk = _load("sdk.metrics.export")
        self._scope = _load("sdk.util.instrumentation").InstrumentationScope(ROOT_LOGGER)
        self._began_ns = time.time_ns()

    def produce(self, **_options: object) -> list[Any]:
        metrics = [self._convert(family) for family in self._watcher.read(collect_metrics)]
        return [self._sdk.ScopeMetrics(self._scope, metrics, schema_url="")]

    def _convert(self, family: MetricFamily) -> Any:
        sdk = self._sdk
        span_ns = (self._began_ns, time.time_ns())
        points = [sdk.NumberDataPoint(labels, *span_ns, value) for labels, value in family.samples]
        if family.kind == "counter":
            data = sdk.Sum(points, sdk.AggregationTemporality.CUMULATIVE, is_monotonic=True)
        else:
            data = sdk.Gauge(points)
        return sdk.Metric(family.name, HELP.get(family.name, ""), unit="", data=data)


class _LogBridge(logging.Handler):
    """Forwards log lines with their fields, without invite codes, which can admit their holder."""

    def __init__(self, provider: Any) -> None:
        super().__init__()
        self._logger = provider.get_logger(ROOT_LOGGER)
        self._severity = _load("logs").SeverityNumber

    def emit(self, record: logging.LogRecord) -> None:
        fields = getattr(record, "fields", {})
        # Python's levels are 10 apart and OpenTelemetry's 4: DEBUG 10 is 5, and ERROR 40 is 17.
        severity = record.levelno // 10 * 4 + 1
        self._logger.emit(
            severity_number=self._severity(severity),
            body=_redact(record.getMessage()),
            attributes={name: _redact(value) for name, value in fields.items()},
            exception=record.exc_info[1] if record.exc_info else None,
        )


def _is_wanted(signal: str) -> bool:
    """Return True if the OTEL_* variables ask for a signal: METRICS or LOGS."""

    def read(name: str) -> str | None:
        specific = os.environ.get(f"OTEL_EXPORTER_OTLP_{signal}_{name}")
        return specific or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}") or None

    is_disabled = os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true"
    exporters = os.environ.get(f"OTEL_{signal}_EXPORTER") or "otlp"
    if is_disabled or "otlp" not in exporters or not read("ENDPOINT"):
        return False
    if read("PROTOCOL") not in (None, _PROTOCOL):
        remedy = f"use the collector's HTTP port and OTEL_EXPORTER_OTLP_PROTOCOL={_PROTOCOL}"
        raise ConfigError(f"OTLP over {read('PROTOCOL')!r} is not supported", remedy)
    return True


def _start_metrics(watcher: Watcher, peer: str) -> Any:
    producer = _MetricProducer(watcher)
    exporter = _load("exporter.otlp.proto.http.metric_exporter").OTLPMetricExporter()
    reader = _load("sdk.metrics.export").PeriodicExportingMetricReader(
        exporter, metric_producers=[producer]
    )
    return _load("sdk.metrics").MeterProvider([reader], _describe(peer), shutdown_on_exit=False)


def _start_logs(peer: str) -> Any:
    exporter = _load("exporter.otlp.proto.http.log_exporter").OTLPLogExporter()
    provider = _load("sdk.logs").LoggerProvider(_describe(peer), shutdown_on_exit=False)
    provider.add_log_record_processor(_load("sdk.logs.export").BatchLogRecordProcessor(exporter))
    return provider


def _describe(peer: str) -> Any:
    """Return the peer's resource. OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override it."""
    resources = _load("sdk.resources")
    ours = {"name": "psyche-peer", "version": __version__, "instance.id": peer}
    resource = resources.Resource({f"service.{key}": value for key, value in ours.items()})
    return resource.merge(resources.OTELResourceDetector().detect())


def _redact(value: object) -> object:
    if isinstance(value, int | float):
        return value
    return _INVITE_CODE.sub("psyche:...", value.hex() if isinstance(value, bytes) else str(value))


def _load(module: str) -> Any:
    return require_library(f"opentelemetry.{module}", "otel", "OTEL_EXPORTER_OTLP_ENDPOINT")
