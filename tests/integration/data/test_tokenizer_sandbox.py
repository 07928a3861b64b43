"""A run's tokenizer gives the usual results, within limits on memory and output."""

import json
import sys

import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.data.prepare.encoders import parse_tokenizer
from psyche_p2p.data.prepare.tokenizer_sandbox import SafeTokenizer
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE, make_byte_tokenizer_files

HONEST = make_byte_tokenizer_files()[TOKENIZER_FILE]


def doctor(stage: str, *rules: tuple[str, str]) -> bytes:
    """Return a tokenizer whose normalizer or decoder applies these replacements."""
    steps = [{"type": "Replace", "pattern": {"String": old}, "content": new} for old, new in rules]
    return json.dumps(
        json.loads(HONEST) | {stage: {"type": "Sequence", f"{stage}s": steps}}
    ).encode()


def test_results_are_those_of_the_tokenizer() -> None:
    ids = SafeTokenizer(HONEST).encode("Grüße")
    assert ids == parse_tokenizer(HONEST, "").encode("Grüße").ids
    assert SafeTokenizer(HONEST).decode([ids[:2], ids]) == ["Gr", "Grüße"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits a process's memory")
def test_few_kilobytes_of_rules_cannot_take_a_gigabyte() -> None:
    growth = [("Q", "Q" * 300)] * 3
    with pytest.raises(DataError, match="too much memory"):
        SafeTokenizer(doctor("normalizer", *growth, ("Q" * 1000, ""))).encode("Q")
    with pytest.raises(DataError, match="too much memory"):
        SafeTokenizer(doctor("decoder", *growth, *growth)).decode([[ord("Q")]])
    assert SafeTokenizer(doctor("normalizer", growth[0], ("Q" * 300, "a"))).encode("Q") == [
        ord("a")
    ]
