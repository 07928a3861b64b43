"""The dashboard: content, metrics, and access from the local machine only."""

import http.client
import json
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
from click.testing import CliRunner
from lab import browser
from lab.browser import Browser
from prometheus_client.parser import text_string_to_metric_families

from psyche_p2p.cli.inspection.dashboard import dashboard
from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.events import (
    Audited,
    CheckpointWritten,
    Evaluated,
    Event,
    Invited,
    MemberChanged,
    Metrics,
    PeerFaulted,
    Recorded,
    Replied,
    Rewound,
    RunFound,
    Sampled,
    Started,
    Stopped,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.objectives.distillation import DistillationStats
from psyche_p2p.observe.dashboard import Dashboard, write_report
from psyche_p2p.observe.event_log import EventLog
from tests.support.observe.run_events import (
    ALONE,
    GENESIS,
    ME,
    OTHER,
    grpo_events,
    resume,
    round_events,
    run_events,
    to_lines,
)

EVIL = "<img src=x onerror=alert(1)>"


@pytest.fixture
def events(tmp_path: Path) -> Path:
    path = tmp_path / "events.jsonl"
    path.write_bytes(to_lines(run_events(20)))
    return path


@pytest.fixture
def page(events: Path) -> Iterator[Dashboard]:
    with Dashboard([events]) as served:
        yield served


def request(
    page: Dashboard, path: str, method: str = "GET", **headers: str
) -> tuple[int, http.client.HTTPMessage, bytes]:
    place = urlsplit(page.address)
    connection = http.client.HTTPConnection(str(place.hostname), place.port, timeout=10)
    try:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, headers=named)
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read()
    finally:
        connection.close()


def write(path: Path, *events: Event) -> None:
    """Append events to a peer's log."""
    with EventLog.open(path) as log:
        for event in events:
            log.write(event)


def test_status_includes_old_and_new_events(page: Dashboard, events: Path) -> None:
    status, headers, body = request(page, "/status.json")
    assert (status, headers["Content-Type"]) == (200, "application/json")
    assert json.loads(body)["progress"].startswith("round 20,")
    write(events, *round_events(20))
    assert json.loads(request(page, "/status.json")[2])["progress"].startswith("round 21,")


def test_only_the_page_itself_requests_a_sample_and_only_rarely(events: Path) -> None:
    requests: list[None] = []
    with Dashboard([events], on_sample=lambda: requests.append(None)) as page:

        def post(**headers: str) -> int:
            return request(page, "/sample", "POST", **headers)[0]

        assert json.loads(request(page, "/status.json")[2])["can_sample"]
        assert request(page, "/sample")[0] == 404
        assert post(Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="navigate") == 403, "a form"
        assert request(page, "/sample", "OPTIONS")[0] == 501, "a preflight"
        assert post(X_Psyche_Request="1", Host="rebound.example") == 403
        assert not requests
        assert [post(X_Psyche_Request="1") for _ in range(2)] == [202, 429]
        assert len(requests) == 1


def test_status_spans_a_log_rotation(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.with_name("events.jsonl.1").write_bytes(to_lines(run_events(20)))
    with EventLog.open(path) as log, Dashboard([path]) as page:
        for event in round_events(20):
            log.write(event)
        assert len(json.loads(request(page, "/status.json")[2])["training"][1]) == 21
        assert len(json.loads(request(page, "/status.json")[2])["training"][1]) == 21


def test_dashboard_is_served_before_the_first_event(tmp_path: Path) -> None:
    with Dashboard([tmp_path / "events.jsonl"]) as page:
        status, _, body = request(page, "/status.json")
        assert status == 200
        assert json.loads(body)["name"] == ""
        assert request(page, "/metrics")[0] == 200


@pytest.mark.parametrize("path", ["/", "/page.js", "/chart.js", "/page.css", "/icon.svg"])
def test_only_own_scripts_may_run(page: Dashboard, path: str) -> None:
    status, headers, body = request(page, path)
    assert status == 200
    assert len(body) > 100
    policy = headers["Content-Security-Policy"]
    assert "default-src 'none'; script-src 'self';" in policy
    assert "unsafe" not in policy
    assert headers["X-Content-Type-Options"] == "nosniff"
    assert headers["Cross-Origin-Resource-Policy"] == "same-origin"
    assert "Access-Control-Allow-Origin" not in headers


@pytest.mark.slow
@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "evil.example"},
        {"Host": "evil.example:80"},
        {"Host": "127.0.0.1.evil.example"},
        {"Host": "[::1"},
        {"Host": ""},
        {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "cors"},
        {"Sec_Fetch_Site": "same-site", "Sec_Fetch_Mode": "no-cors"},
    ],
)
@pytest.mark.parametrize("path", ["/", "/status.json", "/metrics"])
def test_foreign_host_and_cross_site_requests_are_refused(
    page: Dashboard, headers: dict[str, str], path: str
) -> None:
    status, _, body = request(page, path, **headers)
    assert status == 403
    assert b"a-run" not in body


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "localhost:8080"},  # through a tunnel of ssh
        {"Host": "[::1]:8080"},
        {"Sec_Fetch_Site": "same-origin", "Sec_Fetch_Mode": "cors"},
        {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "navigate"},  # a link in a chat
    ],
)
def test_local_requests_are_served(page: Dashboard, headers: dict[str, str]) -> None:
    assert request(page, "/", **headers)[0] == 200


@pytest.mark.parametrize("path", ["/../page.py", "//etc/passwd", "/%2e%2e/page.py", "/nothing"])
def test_no_other_file_is_served(page: Dashboard, path: str) -> None:
    assert request(page, path)[0] == 404


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS"])
def test_nothing_can_be_written(page: Dashboard, method: str) -> None:
    assert request(page, "/", method)[0] == (403 if method == "POST" else 501)


def test_server_binds_to_loopback_only(page: Dashboard) -> None:
    port = urlsplit(page.address).port
    bound = [each.laddr for each in psutil.Process().net_connections("tcp")]
    assert {address.ip for address in bound if address.port == port} == {"127.0.0.1"}


def test_port_is_reused_after_a_restart(tmp_path: Path) -> None:
    path, port_file = tmp_path / "events.jsonl", tmp_path / "page-port"
    with Dashboard([path], port_file=port_file) as page:
        first = page.address
    with Dashboard([path], port_file=port_file) as page:
        assert page.address == first
        with Dashboard([path], port_file=port_file) as second:
            assert second.address != first
    port_file.write_text("nonsense")
    with Dashboard([path], port_file=port_file) as page:
        assert page.address


def test_busy_port_raises_with_a_hint(page: Dashboard, events: Path) -> None:
    port = urlsplit(page.address).port
    with pytest.raises(ResourceError, match=rf"port {port}: .*in use.*--dashboard-port 0"):
        Dashboard([events], port or 0).__enter__()


def test_prometheus_reads_the_metrics(page: Dashboard) -> None:
    status, headers, body = request(page, "/metrics")
    assert (status, headers["Content-Type"][:10]) == (200, "text/plain")
    found = {
        (sample.name, sample.labels.get("peer")): sample.value
        for family in text_string_to_metric_families(body.decode())
        for sample in family.samples
    }
    assert found["psyche_rounds_total", None] == 20
    assert found["psyche_loss", None] == pytest.approx(4.81)
    assert found["psyche_member_points", ME] == 7
    assert found["psyche_sent_bytes_total", ME] == 20_000


def test_metrics_include_distillation(page: Dashboard, events: Path) -> None:
    student = DistillationStats(3.0, 0.25, 1.0, 0.25, 1.0, 1.0, 0.9, 0.8).as_metrics()
    teacher = {"rollouts_valid_ratio": 0.75}
    for mode, count, tokens in (("low", 5, 40), ("medium", 1, 90), ("high", 2, 300.5)):
        teacher |= {f"rollouts/mode={mode}": count, f"rollout_tokens/mode={mode}": tokens}
    write(events, Metrics(20, student), Metrics(20, teacher))
    families = text_string_to_metric_families(request(page, "/metrics")[2].decode())
    found = {
        (sample.name, sample.labels.get("mode")): sample.value
        for family in families
        for sample in family.samples
        if sample.labels.get("peer") == ME
    }
    assert found["psyche_teacher_divergence", None] == 0.25
    assert found["psyche_rollouts_valid_ratio", None] == 0.75
    assert found["psyche_rollouts", "low"] == 5
    assert found["psyche_rollout_tokens", "high"] == 300.5


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_browser_renders_without_errors(tmp_path: Path, events: Path) -> None:
    """Check the loss curve, escaping of peer-supplied text, and peers that stop and return."""
    port_file, shown = tmp_path / "page-port", "document.body?.textContent"
    states = "[...document.querySelectorAll('#peers td:nth-child(2)')].map((td) => td.innerText)"
    other = tmp_path / "other.jsonl"
    other.write_bytes(to_lines(Recorded(0, event) for event in resume(OTHER)))
    with Browser(tmp_path / "profile") as chromium:
        phone = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}
        chromium.ask("Emulation.setDeviceMetricsOverride", **phone)
        with Dashboard([events, other], port_file=port_file) as page:
            chromium.ask("Page.navigate", url=page.address)
            chromium.wait_for(f"{shown}.includes('4.810')")
            assert chromium.evaluate(states) == ["not responding"] * 2
            write(other, Stopped("in order", 0))
            write(events, ALONE, Metrics(19, {EVIL: 0.125}), PeerFaulted(OTHER, EVIL + 90 * "x"))
            chromium.wait_for(f"{shown}.includes('{EVIL}')")
            assert chromium.evaluate(states) == ["running", "stopped"]
            metrics = chromium.evaluate("document.getElementById('metrics').textContent")
            assert metrics.endswith(f"anna{EVIL}0.125")
            former = chromium.evaluate("document.getElementById('former').innerText")
            assert (
                former == "Former contributors: SecondP2 (29% of all work), <b> (18% of all work)"
            )
            assert chromium.evaluate("document.images.length") == 0
            assert chromium.evaluate("document.querySelectorAll('#chart polyline').length") == 1
            assert chromium.evaluate("document.documentElement.scrollWidth") == phone["width"]
            assert chromium.complaints == []
        chromium.wait_for("!document.getElementById('silence').hidden")
        write(other, Started(OTHER, 0, "trainer", ()))
        write(events, *round_events(20))
        with Dashboard([events, other], port_file=port_file):
            chromium.wait_for(f"{shown}.includes('4.800')")
            assert chromium.evaluate("document.getElementById('silence').hidden")
            assert chromium.evaluate(states) == ["running"] * 2
        assert all("ERR_CONNECTION" in complaint for complaint in chromium.complaints)


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_report_is_one_file_without_secrets_or_injection(tmp_path: Path, events: Path) -> None:
    breakout = f"</script><!--<script>{EVIL}"
    write(events, Evaluated(0, 0, 100.0, 0, 3.0), Evaluated(20, 0, 0.01, 30720, 3.5))
    for index in range(4):
        terms = {"suffix_gate_ratio": index / 3, "distillation/term=kd_raw": 1 / (1 + index)}
        terms["expert_load/quantile=1.0"] = 1 + index
        write(events, Metrics(index, terms))
    write(events, Invited("psyche:secret"))
    write(events, Replied((f"{EVIL} ",), (breakout,), ("main():",)))
    write(events, Sampled(20, 30720, "private", "text"), Sampled(20, 30720, "private", "text", 1.0))
    write(events, MemberChanged(ME, "admitted", "epoch 1"), CheckpointWritten(20, "/home/anna"))
    write(events, Stopped("cannot write /home/anna", 5))
    report = tmp_path / "report.html"
    run_dashboard = CliRunner().invoke(dashboard, [f"--home={tmp_path}", f"--report={report}"])
    assert run_dashboard.exit_code == 0, run_dashboard.output
    assert not re.search("psyche:secret|/home/anna|private", report.read_text())

    def texts(selector: str) -> list[str]:
        nodes = f"[...document.querySelectorAll('{selector}')]"
        return list(chromium.evaluate(f"{nodes}.map((node) => node.textContent)"))

    with Browser(tmp_path / "profile") as chromium:
        chromium.ask("Page.navigate", url=report.as_uri())
        chromium.wait_for("document.querySelector('#chart svg')")
        assert texts("#figures dd")[:3] == [
            "0.010at round 20, 100.000 before training",
            "4.810at round 19",
            "3.500at round 20, 3.000 before training",
        ]
        assert texts("blockquote") == [f"{EVIL} {breakout}", f"{EVIL} main():"]
        assert texts("#contributors li") == ["anna 47%", "SecondP2 33%", "<b> 20%"]
        assert texts("#rounds bdi") == ["<b>", "anna", "SecondP2"]
        assert texts("#notices bdi") == ["anna"]
        assert texts("#charts .key span") == ["suffix_gate_ratio", "kd_raw", "1.0"]
        lines = "[...document.querySelectorAll('#charts polyline')]"
        rises = chromium.evaluate(f"{lines}.map(({{points}}) => points[3].y < points[0].y)")
        assert rises == [True, False, True]
        assert texts("#chart text")[:6] == ["0", "50", "100", "0 ", "5 k", "10 k"], "the first loss"
        chromium.evaluate("document.getElementById('log').click()")
        assert texts("#chart text")[:5] == ["0.01", "0.1", "1", "10", "100"]
        assert chromium.evaluate("performance.getEntriesByType('resource').length") == 0
        assert chromium.evaluate("document.images.length") == 0
        assert chromium.complaints == []


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_page_of_a_grpo_run_draws_a_rising_reward_against_prompts(tmp_path: Path) -> None:
    events = tmp_path / "events.jsonl"
    events.write_bytes(to_lines(grpo_events(20)))
    with Browser(tmp_path / "profile") as chromium, Dashboard([events]) as page:
        chromium.ask("Page.navigate", url=page.address)
        chromium.wait_for("document.querySelector('#chart svg')")
        chart = chromium.evaluate("document.getElementById('curves').innerText")
        assert chart.split()[:2] == ["Reward", "prompts"]
        assert "loss" not in chromium.evaluate("document.body.innerText").lower()
        points = "[...document.querySelector('#chart .training polyline').points]"
        from_top = chromium.evaluate(f"{points}.map((point) => point.y)")
        assert from_top[0] > from_top[-1]
        assert chromium.complaints == []


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_report_shows_a_rollback_and_a_failed_audit_within_a_phones_width(
    tmp_path: Path, events: Path
) -> None:
    write(events, Audited(PeerId(52 * "W"), 3, "update", 2.0, 0.1, "fail", 1.0), Rewound(20, 16, 9))
    write(events, replace(GENESIS, rounds=21, rewound_in=(20,), rewound_to=(16,)))
    report = tmp_path / "report.html"
    write_report([events], report)
    with Browser(tmp_path / "profile") as chromium:
        phone = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}
        chromium.ask("Emulation.setDeviceMetricsOverride", **phone)
        chromium.ask("Page.navigate", url=report.as_uri())
        chromium.wait_for("document.querySelector('#chart svg')")
        text = chromium.evaluate("document.body.innerText")
        assert "21 rounds attested, 60 updates accepted" in text
        assert "The run was rolled back: from round 20 to round 16" in text
        assert chromium.evaluate("document.querySelectorAll('#rounds i.undone').length") == 4 * 3
        assert "run ban" in chromium.evaluate("document.querySelector('#figures .bad').innerText")
        assert chromium.evaluate("document.documentElement.scrollWidth") == phone["width"]
        assert chromium.complaints == []


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_first_screen_of_a_report_shows_replies_and_contributors(
    tmp_path: Path, events: Path
) -> None:
    found, *_ = resume()
    assert isinstance(found, RunFound)
    model = "HuggingFaceTB/SmolLM2-135M-Instruct, 135 million parameters, LoRA of rank 8"
    command = f"psyche-peer verify MODEL --archive ARCHIVE --base {60 * 'x'}"
    write(events, replace(found, model=model, verify_command=command))
    # A reply has at most 48 tokens, or 150 bytes. The first of each kind is of the usual sort.
    before = (40 * "noise ", 60 * "noise ", 48 * "\n.")
    after = (40 * "words ", 300 * "W", 48 * "\n.")
    write(events, Replied(3 * (EVIL,), before, after, is_chat=True))
    write(events, Evaluated(20, 0, 3.0, 30720, samples=64, is_extended=True))
    report = tmp_path / "report.html"
    write_report([events], report)
    with Browser(tmp_path / "profile") as chromium:
        for width, height in ((1280, 720), (375, 667)):
            screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": True}
            chromium.ask("Emulation.setDeviceMetricsOverride", **screen)
            chromium.ask("Page.navigate", url=report.as_uri())
            chromium.wait_for("document.querySelector('#chart .extended circle')")
            for part in ("#model", "#story", "#contributors", ".before", ".after blockquote"):
                box = f"document.querySelector('{part}').getBoundingClientRect()"
                assert 0 < chromium.evaluate(f"{box}.top") < chromium.evaluate(f"{box}.bottom")
                assert chromium.evaluate(f"{box}.bottom") <= height, (part, width)
            assert chromium.evaluate("document.documentElement.scrollWidth") == width
            quotes = "[...document.querySelectorAll('blockquote')]"
            hidden = f"{quotes}.map((quote) => quote.scrollHeight - quote.clientHeight)"
            assert chromium.evaluate(hidden) == 6 * [0], "no reply is cut off"
        assert chromium.evaluate("document.querySelector('#replies h3').innerText") == EVIL
        assert command in chromium.evaluate(
            "document.querySelector('main > :last-child').innerText"
        )
        assert chromium.complaints == []


@pytest.mark.slow
@pytest.mark.skipif(browser.PROGRAM is None, reason="there is no Chromium on this machine")
def test_page_draws_a_curve_whose_only_point_is_an_absurd_claim(tmp_path: Path) -> None:
    events = tmp_path / "events.jsonl"
    write(events, *resume(), *round_events(0, loss=1e20))
    report = tmp_path / "report.html"
    write_report([events], report)
    with Browser(tmp_path / "profile") as chromium:
        chromium.ask("Page.navigate", url=report.as_uri())
        chromium.wait_for("document.querySelector('#chart circle')")
        assert chromium.complaints == []


def test_link_preview_is_escaped_and_quotes_no_member_or_reply(
    tmp_path: Path, events: Path
) -> None:
    write(events, RunFound("ab" * 32, "</title>", 1, model=f'">{EVIL}'))
    write(events, replace(ALONE, names=("@everyone",)), Replied(("Hi",), (), ("@everyone",)))
    write_report([events], tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    preview = page[page.index("<title>") : page.index("<style>")]
    assert preview.startswith("<title>&lt;/title&gt;</title>")
    assert '"og:description" content="&quot;&gt;&lt;img src=x' in preview
    assert "@everyone" not in preview
    assert "<img" not in page


def test_dashboard_command_needs_an_event_log(tmp_path: Path) -> None:
    error = CliRunner().invoke(dashboard, [str(tmp_path)]).exception
    assert re.search(r"there is no events.jsonl in .*; name the state directory", str(error))
