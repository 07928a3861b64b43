"""A metric is named only where it is measured, and no name or value can harm a sink."""

import io
import json
import math
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from psyche_p2p.common.events import Metrics, encode_event
from psyche_p2p.common.log import configure_logging
from psyche_p2p.node.status.reporting import log_event
from psyche_p2p.objectives.distillation import DistillationStats
from psyche_p2p.observe.dashboard import Dashboard
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.observe.telemetry import export_telemetry
from psyche_p2p.observe.tracking import Tracking, find_tracker
from psyche_p2p.training.ipc.pipe import decode_message, encode_message
from tests.support.node import scheduler
from tests.support.observe.otlp_sink import read_points, receiving
from tests.support.observe.run_events import ME, resume
from tests.unit.observe import test_telemetry
from tests.unit.observe.test_dashboard import request, write
from tests.unit.observe.test_run_history import history_of
from tests.unit.observe.test_tracking import Library
from tests.unit.training.test_distillation import config_with, train, trainer_in

events = test_telemetry.events


@pytest.mark.slow
def test_unknown_metric_of_the_trainer_reaches_every_sink(
    tmp_path: Path, events: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, trainer = "novelty_ratio/layer=3", trainer_in(tmp_path, 0, config_with())
    measure = trainer.measure_steps
    monkeypatch.setattr(trainer, "measure_steps", lambda: measure() | {key: 0.25, "bad": math.nan})
    node = scheduler.Harness(tmp_path)
    node.seen = {"metrics": decode_message(encode_message(trainer.train(train()))).metrics}
    node.work(scheduler.train(node))
    (event,) = (event for event in node.dispatched if isinstance(event, Metrics))

    monkeypatch.setitem(sys.modules, "wandb", wandb := Library())
    with Tracking(find_tracker("wandb", tmp_path)) as tracking:
        tracking.on_event(event)
    assert [values[key] for _, values in wandb.written] == [0.25]

    with receiving() as collector:
        monkeypatch.setenv(test_telemetry.ENDPOINT, collector.url)
        with export_telemetry(events, lambda: ME):
            write(events, event)  # only now, so that the exporter cannot know the name
    labels = {"peer": ME, "layer": "3"}
    assert read_points(collector.metrics["psyche_novelty_ratio"]) == [(labels, 0.25)]

    with Dashboard([events]) as page:
        scrape = request(page, "/metrics")[2].decode()
        rows = json.loads(request(page, "/status.json")[2])["metrics"]
    assert f'psyche_novelty_ratio{{peer="{ME}",layer="3"}} 0.25' in scrape.splitlines()
    assert "# HELP psyche_free_memory_bytes " in scrape
    assert "# HELP psyche_device_utilization_ratio " in scrape
    assert ["anna", key, "0.25"] in [[text for text, *_ in row.values()] for row in rows]


@pytest.mark.parametrize(
    ("key", "name", "labels"),
    [
        ("reward/mean", "psyche_reward_mean", {}),
        ("a 1\nb{é", "psyche_a_1_b__", {}),
        ('a/task=x/y"\n\\/tier=1', "psyche_a", {"task": 'x/y"\n\\', "tier": "1"}),
    ],
)
def test_any_key_gives_a_valid_scrape(key: str, name: str, labels: dict[str, str]) -> None:
    scrape = render_metrics([history_of(*resume(), Metrics(0, {key: 2.0}))])
    *_, family = text_string_to_metric_families(scrape)
    assert [sample[:3] for sample in family.samples] == [(name, {"peer": ME, **labels}, 2.0)]


def test_report_of_a_metric_replaces_its_old_labels_and_values() -> None:
    old = Metrics(0, {"rollouts/mode=low": 5, "gap": 1, "other": 2})
    new = Metrics(1, {"rollouts/mode=high": 3, "gap": math.nan})
    assert json.loads(encode_event(0, new))["values"]["gap"] is None
    assert history_of(old, new).run_history.metrics == {"other": 2, "rollouts/mode=high": 3}


def test_ever_new_names_evict_the_oldest() -> None:
    flood = (Metrics(n, {f"name_{n}_{k}": 1 for k in range(100)}) for n in range(30))
    kept = history_of(*flood).run_history.metrics
    assert len(kept) == 1000
    assert "name_29_99" in kept


def test_only_the_terms_of_distillation_get_a_log_line() -> None:
    configure_logging(stream=(stream := io.StringIO()))
    terms = DistillationStats(3.0, 0.25, 1.0, 0.25, 1.0, 1.0, 0.9, 0.8).as_metrics()
    for values in ({"free_memory_bytes": 1.0}, terms):
        log_event(Metrics(7, values), RunHistory())
    (line,) = stream.getvalue().splitlines()
    assert " kd_raw=0.25 " in line
