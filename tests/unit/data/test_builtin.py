"""The built-in corpus: the same on every machine, of known origin, and large enough."""

from pathlib import Path

import pytest
from lab.text import read_speeches

from psyche_p2p.common.errors import DataError
from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.data.builtin import load_builtin_samples, read_builtin_text
from psyche_p2p.data.load import load_samples

MANIFEST = "1dab1a7867764ff63aa528410c2a44f4dd3bcafd44b684a0d71c6dd598ad79a9"


@pytest.mark.parametrize("preset", ["nano", "nano-mixture", "small"])
def test_preset_has_the_same_data_everywhere_and_repeats_no_sample(preset: str) -> None:
    config = load_run_config(Path(preset))
    assert load_samples(config, None).manifest.digest.hex() == MANIFEST
    samples = load_builtin_samples(config.data)
    assert samples.train_count * config.data.sequence_length >= config.run.total_tokens


def test_corpus_can_be_rebuilt_from_its_source() -> None:
    text = read_speeches(range(1945, 1975)).decode()
    rebuilt = text.replace("\N{EM DASH}", "--").encode("ascii", errors="ignore")
    assert read_builtin_text().splitlines() == rebuilt.splitlines()


def test_another_manifest_is_refused_with_both_hashes() -> None:
    pinned = DataConfig(sequence_length=128, manifest="ab" * 32)
    with pytest.raises(DataError, match=f"manifest is {MANIFEST}, but the run expects {'ab' * 32}"):
        load_builtin_samples(pinned)
