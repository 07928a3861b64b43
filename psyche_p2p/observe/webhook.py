"""Post plain text to an incoming webhook of Discord or Slack, from a thread of its own.

Anyone who has a webhook's URL can write to its channel, so no log line may quote the URL.
"""

import html
import json
import re
import threading
from collections.abc import Sequence
from http import HTTPStatus
from http.client import HTTPException
from queue import SimpleQueue
from typing import Self
from urllib.error import HTTPError, URLError
from urllib.request import HTTPRedirectHandler, Request, build_opener

from psyche_p2p import __version__
from psyche_p2p.common.log import get_logger
from psyche_p2p.common.text import make_printable

_TIMEOUT_S = 10.0
_MAX_CHARACTERS = 950
"""Discord refuses more than 2,000 characters, and escaping can double a text."""
_DISCORD_MARKUP = re.compile(r"[\\*_~`|<\[\]]|:(?=/)")
"""Markdown, the start of a mention, and the colon that makes a URL a link."""
# Discord refuses urllib's own user agent.
_HEADERS = {"Content-Type": "application/json", "User-Agent": f"psyche-p2p/{__version__}"}
_log = get_logger(__name__)


def encode_message(text: str) -> bytes:
    """Return a request body that shows untrusted text on one line, without markup or mentions.

    Discord reads `content` and `allowed_mentions`, and Slack reads the other keys.
    """
    if len(text) > _MAX_CHARACTERS:
        text = f"{text[:_MAX_CHARACTERS]}..."
    # Other chats accept Slack's format too, and some of them mention on a plain @channel.
    text = make_printable(text).replace("@", "\N{FULLWIDTH COMMERCIAL AT}")
    body = {
        "content": _DISCORD_MARKUP.sub(r"\\\g<0>", text),
        "allowed_mentions": {"parse": []},
        "text": html.escape(text, quote=False),
        "mrkdwn": False,
        "unfurl_links": False,
    }
    return json.dumps(body).encode()


class _RefuseRedirects(HTTPRedirectHandler):
    """urllib follows a redirect with a GET, so a lost message would look like a success."""

    def redirect_request(self, *_: object, **__: object) -> None:
        return None


class Webhook:
    """A context manager that posts messages in order. Its exit waits for `closing_s` at most."""

    def __init__(
        self, url: str, *, retry_pauses_s: Sequence[float] = (5.0, 60.0), closing_s: float = 5.0
    ) -> None:
        self._url = url
        self._retry_pauses_s = retry_pauses_s
        self._closing_s = closing_s
        self._messages: SimpleQueue[str | None] = SimpleQueue()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._work, name="webhook", daemon=True)

    def post(self, text: str) -> None:
        """Queue a message without blocking."""
        self._messages.put(text)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._messages.put(None)
        self._thread.join(self._closing_s)
        if self._thread.is_alive():
            _log.warning("a notification may be lost", cause="the webhook has not answered")

    def _work(self) -> None:
        while (text := self._messages.get()) is not None:
            failure = self._send(text)
            for pause_s in self._retry_pauses_s:
                if failure is None or _is_permanent(failure) or self._closing.wait(pause_s):
                    break
                failure = self._send(text)
            if failure is not None:
                remedy = "check the URL of --notify, and this machine's connection"
                _log.warning("a notification was not sent", cause=_describe(failure), remedy=remedy)

    def _send(self, text: str) -> Exception | None:
        """Post one message, and return the error if that fails."""
        try:
            request = Request(self._url, encode_message(text), _HEADERS)
            build_opener(_RefuseRedirects).open(request, timeout=_TIMEOUT_S).close()
        except HTTPError as error:
            error.close()
            return error
        except (OSError, HTTPException, ValueError) as error:
            return error
        return None


def _is_permanent(failure: Exception) -> bool:
    """Return True if the server has refused the request itself, as for a deleted webhook."""
    if not isinstance(failure, HTTPError) or failure.code == HTTPStatus.TOO_MANY_REQUESTS:
        return False
    return failure.code < HTTPStatus.INTERNAL_SERVER_ERROR


def _describe(failure: Exception) -> str:
    """Name a failure without its message, which can quote the URL."""
    if isinstance(failure, HTTPError):
        return f"HTTP status {failure.code}"
    cause = failure.reason if isinstance(failure, URLError) else failure
    return type(cause).__name__
