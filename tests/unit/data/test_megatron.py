"""Megatron's indexed datasets are what Megatron itself would have written."""

from pathlib import Path

import pytest

from psyche_p2p.data.prepare.megatron import write_megatron, write_megatron_scores
from tests.support.data.megatron_files import digests_of, make_conversations, make_scores

MEGATRON_CORE = {
    "conversations_scores.bin": "adc560d4ddbf2c4653f155f26adcbf84847c621395c98e709bee286e25411cf2",
    "conversations_scores.idx": "c4ebabfa8501cd7c0bde5d10b3e5a3ee7c88424dbeee0a15f1790367accbd88e",
    "conversations_spans.bin": "1714d548f76dd8087737e7cd19bcab68644ace090495430b5fef4924f63e9947",
    "conversations_spans.idx": "b61e0ef1fc017d87ccd6345afabb3a847a52182b9c85939252abca6251afd089",
    "conversations_tokens.bin": "9e9967c31d34604c96e808c97d2c9567613c9e523c9e79b094f6bc520318e3f2",
    "conversations_tokens.idx": "e6b2bc66050c9f785a8f3065a91b5562894ae1ca21cf2d6fc96e522f081bac5d",
}
"""The digests from megatron-core 0.16.1: `python -m tests.support.data.megatron_files`."""


@pytest.mark.slow
def test_every_byte_is_that_of_megatrons_own_builder(tmp_path: Path) -> None:
    conversations = make_conversations(tmp_path)
    write_megatron(conversations, tmp_path / "megatron", lambda _: None)
    write_megatron_scores(make_scores(conversations), tmp_path / "scores", lambda _: None)
    digests = digests_of(tmp_path / "megatron") | digests_of(tmp_path / "scores")
    assert digests == MEGATRON_CORE
