"""Text that peers agree on must be judged alike by every version of Python."""

import pytest

from psyche_p2p.common.text import is_printable
from psyche_p2p.wire import Withdraw, decode, encode
from tests.support.coordinator.world import make_config


def test_what_this_python_prints_is_printable() -> None:
    assert is_printable("".join(filter(str.isprintable, map(chr, range(0x110000)))))


@pytest.mark.parametrize("later", ["\u0870", "\u0cf3", "\u0378", "\U00031350", "\U0003ffff"])
def test_no_peer_refuses_a_character_that_its_python_does_not_know_yet(later: str) -> None:
    """The first came with Unicode 14, the second with 15; the third is unassigned."""
    said = Withdraw(epoch=0, reason=later, nonce=1)  # type: ignore[arg-type]
    assert decode(Withdraw, encode(said)) == said
    assert make_config(run={"description": later}).run.description == later


@pytest.mark.parametrize(
    "hidden",
    [
        "\n",
        "\x1b[2J",
        "\x85",
        "\u2028",
        "\u202e",
        "\u2067",
        "\u061c",
        "\u200b",
        "\ufeff",
        "\ud800",
        "\U000e0041",
    ],
)
def test_invisible_and_bidirectional_controls_are_refused(hidden: str) -> None:
    assert not is_printable(f"a{hidden}b")
