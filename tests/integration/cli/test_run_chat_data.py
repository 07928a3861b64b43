"""`run create` on chats with long prompts, several turns or several files."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer

from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.samples import Samples, SlotSamples
from psyche_p2p.data.tokens import TOO_LONG
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.runs.creation import create as run_create
from psyche_p2p.runs.creation import datasets, sample_length
from tests.integration.cli.test_run_defaults import SHORT, Plan
from tests.integration.cli.test_run_from_data import create
from tests.support.model.chat_model import TEMPLATE, turn, write_chat_model, write_rows
from tests.unit.runs.test_plan import MEASURED

CONTEXT = 2048


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model whose template keeps only the reasoning of the last turn."""
    folder = write_chat_model(tmp_path_factory.mktemp("model"))
    values = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(values | {"max_position_embeddings": CONTEXT}))
    content = "{% if loop.last %}{{ m.reasoning }}{% endif %}{{ m.content }}"
    (folder / "chat_template.jinja").write_text(TEMPLATE.replace("{{ m.content }}", content))
    return folder


@pytest.fixture(autouse=True)
def _known_speed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_create, "measure_model", lambda *_: MEASURED)


def make_row(prompt_tokens: int, reply_tokens: int = 1) -> dict[str, Any]:
    """Return a row of exactly these tokens, and an end token."""
    return {"prompt": "7" * prompt_tokens, "completion": "7" * reply_tokens}


@pytest.mark.parametrize(
    ("rows", "options", "length", "skipped"),
    [
        ([make_row(740)] * 100, "", 768, 0),
        ([make_row(400)] * 200, "", 832, 0),
        ([make_row(1100)] * 100, "", 1120, 0),
        ([make_row(1100)] * 100, "--full", 1120, 0),
        ([make_row(1100)] * 100, "--sequence-length 1500", 1500, 0),
        ([make_row(1000)] * 90 + [make_row(1100)] * 10, "", 1024, 10),
        ([make_row(1000)] * 89 + [make_row(1100)] * 11, "", 1120, 0),
        ([make_row(1100)] * 99 + [make_row(2000)], "", 1120, 1),
        ([make_row(1000, 2000)] * 20, "", CONTEXT, 0),
        ([{"prompt": "7" * 600, "chosen": "7", "rejected": "8"}] * 20, "", 1216, 0),
    ],
)
def test_length_is_fitted_to_the_rows(
    tmp_path: Path, model: Path, rows: list[Any], options: str, length: int, skipped: int
) -> None:
    plan = Plan(tmp_path, model, rows, options)
    assert (plan.length, plan.lost_rows.get(TOO_LONG, [0])[0]) == (length, skipped)


@pytest.mark.parametrize("budget", ["", "--tokens 20000", "--minutes 20"])
def test_large_dataset_gets_longer_samples_too(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch, budget: str
) -> None:
    monkeypatch.setattr(datasets, "LARGE_BYTES", 0)
    assert Plan(tmp_path, model, [make_row(1100)] * 50, budget).length == 1120


def test_length_stops_at_the_memory_and_the_advised_one_keeps_all_rows(
    tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        sample_length, "fits_common_card", lambda config: config.data.sequence_length <= 1300
    )
    rows = [make_row(1000, 500)] * 20
    plan = Plan(tmp_path, model, rows)
    assert plan.length == 1280
    (advice,) = re.findall("truncated 20 rows .*\n.* needs 1,501 .* run create (.*)", plan.output)
    assert not Plan(tmp_path / "again", model, rows, advice).lost_rows


@pytest.mark.parametrize(
    ("tokens", "options", "remedy"),
    [
        (1100, "--sequence-length 512", "use run create --sequence-length 1102"),
        (3000, "", "needs 3,002 tokens, but the model's context limits --sequence-length to 2048"),
    ],
)
def test_error_names_the_length_if_no_row_fits(
    tmp_path: Path, model: Path, tokens: int, options: str, remedy: str
) -> None:
    data = write_rows(tmp_path / "rows.jsonl", [make_row(tokens)] * 5)
    result = create(model, data, tmp_path / "run", *options.split())
    assert result.exit_code
    assert re.search(f"skipped 5 rows .*{remedy}", f"{result.output} {result.exception}")


@pytest.mark.parametrize(("fraction", "heldout_rows"), [(None, 6), (0.25, 15), (0.0, 0)])
def test_all_turns_of_a_row_are_on_one_side_of_the_split(
    tmp_path: Path, model: Path, fraction: float | None, heldout_rows: int
) -> None:
    reply = {"role": "assistant", "content": "Yes.", "reasoning": "Hm."}
    rows = [{"messages": [*turn("user", f"#{number}?"), reply] * 4} for number in range(60)]
    options = "" if fraction is None else f"--set data.heldout_fraction={fraction}"
    # A row must span several samples, or holding out random samples would pass too.
    config = Plan(tmp_path, model, rows, f"--sequence-length 160 {options}").config
    samples = load_samples(config, tmp_path / "run" / "tokens")
    assert isinstance(samples, SlotSamples)
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))

    def find_rows(tokens_bt: Samples) -> set[str]:
        text = tokenizer.decode(to_ids(tokens_bt).ravel().tolist())
        found = set(re.findall(r"#\d+", text))
        assert text.count("Hm.") == 4 * len(found), "a row has all of its turns here"
        return found

    trained = find_rows(samples.train_samples(BatchInterval(0, samples.train_count)))
    heldout = find_rows(samples.heldout_samples(0, samples.heldout_count))
    assert not trained & heldout
    assert (len(trained), len(heldout)) == (60 - heldout_rows, heldout_rows)
    epoch_tokens = samples.train_count * config.data.sequence_length
    assert config.data.epoch_tokens == pytest.approx(epoch_tokens, abs=1)


def test_plan_shows_the_loss_tokens_of_each_file(tmp_path: Path, model: Path) -> None:
    write_rows(tmp_path / "data" / "labels" / "rows.jsonl", [make_row(20)] * 50)
    write_rows(tmp_path / "data" / "stories" / "rows.jsonl", [make_row(20, 89)] * 10)
    output = create(model, tmp_path / "data", tmp_path / "run").output
    assert re.search("1,000 tokens .* count in the loss", output)
    assert "10.0% of them from labels/rows.jsonl" in output
    assert "90.0% of them from stories/rows.jsonl" in output
    assert "of them from" not in Plan(tmp_path / "one", model, [SHORT] * 40).output
