"""Log lines: events with fields."""

import io
import logging

from psyche_p2p.common.log import configure_logging, get_logger

log = get_logger("psyche_p2p.test")


def test_a_library_that_renames_levels_does_not_rename_ours() -> None:
    stream = io.StringIO()
    configure_logging(stream=stream)
    before = logging.getLevelName(logging.WARNING)
    logging.addLevelName(logging.WARNING, "OH DEAR")
    try:
        log.warning("peer left")
    finally:
        logging.addLevelName(logging.WARNING, before)
    assert "WARNING peer left" in stream.getvalue()


def test_lines_for_people_are_one_line_each() -> None:
    stream = io.StringIO()
    configure_logging(stream=stream)
    log.warning("peer left", reason="two\nlines", peer="12D3")
    (line,) = stream.getvalue().splitlines()
    assert line.endswith('WARNING peer left reason="two\\nlines" peer=12D3')


def test_records_below_the_level_are_dropped() -> None:
    stream = io.StringIO()
    configure_logging(level=logging.WARNING, stream=stream)
    log.debug("no")
    log.info("no")
    log.error("yes")
    assert stream.getvalue().count("\n") == 1


def test_an_exception_brings_its_traceback() -> None:
    stream = io.StringIO()
    configure_logging(stream=stream)
    try:
        int("the cause")
    except ValueError:
        log.exception("task failed", task="gossip")
    line, *traceback = stream.getvalue().splitlines()
    assert line.endswith("task failed task=gossip")
    assert traceback[-1].startswith("ValueError: invalid literal")
