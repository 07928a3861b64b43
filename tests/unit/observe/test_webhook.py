"""A webhook gets text that can mention nobody, holds nothing up, and keeps its URL secret."""

import io
import json
import logging
import socket
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.ids import RunId
from psyche_p2p.common.log import configure_logging
from psyche_p2p.node.options import PeerOptions, read_options, write_options
from psyche_p2p.node.storage.home import Home
from psyche_p2p.observe.webhook import Webhook, encode_message
from tests.support.observe.chat_server import HANG, SECRET, serve_chat


@pytest.fixture
def log() -> io.StringIO:
    stream = io.StringIO()
    configure_logging(level=logging.DEBUG, stream=stream)
    return stream


def test_messages_arrive_in_order_with_the_keys_of_both_chats() -> None:
    with serve_chat() as chat:
        with Webhook(chat.url) as hook:
            hook.post("first")
            hook.post("second")
        headers, body = chat.requests.get_nowait()  # the exit has waited for both
        assert chat.requests.get_nowait()[1]["text"] == "second"
    assert (body["content"], body["text"]) == ("first", "first")
    assert (body["allowed_mentions"], body["mrkdwn"]) == ({"parse": []}, False)
    assert headers["Content-Type"] == "application/json"
    assert headers["User-Agent"].startswith("psyche-p2p/")


@pytest.mark.parametrize(
    ("name", "discord", "slack"),
    [
        ("@everyone", "\uff20everyone", "\uff20everyone"),
        ("<!channel>", r"\<!channel>", "&lt;!channel&gt;"),
        ("<@&123>", "\\<\uff20&123>", "&lt;\uff20&amp;123&gt;"),
        ("[a](https://b.c)", r"\[a\](https\://b.c)", "[a](https://b.c)"),
        (r"\*a_`||", r"\\\*a\_\`\|\|", r"\*a_`||"),
        ("a\n# b\u202e", "a\ufffd# b\ufffd", "a\ufffd# b\ufffd"),
    ],
)
def test_name_can_neither_mention_nor_format(name: str, discord: str, slack: str) -> None:
    body = json.loads(encode_message(name))
    assert (body["content"], body["text"]) == (discord, slack)


def test_long_text_stays_within_discords_limit() -> None:
    assert len(json.loads(encode_message("*" * 5000))["content"]) <= 2000


@pytest.mark.parametrize(
    ("statuses", "warning"),
    [
        ((429, 503, 204), None),
        ((500, 500, 500), "HTTP status 500"),
        ((404,), "HTTP status 404"),
        ((302,), "HTTP status 302"),
    ],
)
def test_only_a_temporary_failure_is_retried(
    statuses: tuple[int, ...], warning: str | None, log: io.StringIO
) -> None:
    with serve_chat(*statuses) as chat, Webhook(chat.url, retry_pauses_s=(0, 0)) as hook:
        hook.post("first")
        hook.post("second")
        texts = [chat.read()["text"] for _ in range(len(statuses) + 1)]
    assert texts == [*["first"] * len(statuses), "second"]
    assert warning in log.getvalue() if warning else not log.getvalue()
    assert SECRET not in log.getvalue()


def test_webhook_that_hangs_holds_up_neither_a_post_nor_the_exit(log: io.StringIO) -> None:
    with serve_chat(HANG) as chat:
        with Webhook(chat.url, closing_s=0) as hook:
            hook.post("first")
            chat.read()
        assert "may be lost" in log.getvalue()


def test_exit_does_not_wait_for_a_retry(log: io.StringIO) -> None:
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{deaf.getsockname()[1]}/{SECRET}"
        with Webhook(url, retry_pauses_s=(3600,)) as hook:
            hook.post("first")
    assert "cause=ConnectionRefusedError" in log.getvalue()
    assert SECRET not in log.getvalue()


@pytest.mark.parametrize(
    "form",
    ["{}", "file:///{}", "https://a:{}/", "https://[{}/", "https://a/ {}", "https://u:{}@a/"],
)
def test_invalid_url_is_refused_without_being_quoted(form: str) -> None:
    with pytest.raises(ConfigError, match="not a webhook's URL") as raised:
        PeerOptions(notify_url=form.format(SECRET))
    assert SECRET not in str(raised.value)
    assert raised.value.__context__ is None


def test_options_neither_show_nor_save_the_url(tmp_path: Path) -> None:
    options = PeerOptions(home=tmp_path, notify_url=f"https://chat.example/{SECRET}")
    folder = Home(tmp_path).locate_run(RunId(bytes(32)))
    write_options(folder, options)
    assert SECRET not in repr(options) + folder.options.read_text()
    assert read_options(folder) == PeerOptions(home=tmp_path)
