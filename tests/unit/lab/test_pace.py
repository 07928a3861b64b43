"""The arithmetic of `tools/bench pace`, what its check refuses, and the sizes of its stand-ins."""

from __future__ import annotations

from dataclasses import replace

import pytest
from lab.bench.pace.narrow_run import RANK, Plan, describe_base
from lab.bench.pace.peers import Steady
from lab.bench.pace.report import Cell, format_tables
from lab.bench.pace.rounds import PeerRecord, list_bits, measure_whole_rate, time_rounds
from lab.bench.pace.trace import Span
from lab.bench.pace.workloads import WORKLOADS
from lab.processes import Usage

from psyche_p2p.common.events import Recorded, RoundClosed, RoundResized, Trained
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import LoRAConfig, ModelConfig
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes

PEERS = (PeerId("founder"), PeerId("friend"))
STARTS_S = (0.0, 1.0, 2.0, 5.0, 6.0)
"""When the passes of each round begin. They take 0.75 s, and round 2 waits for an audit."""


def make_records(missed_round: int | None = None) -> list[PeerRecord]:
    events, spans = [], []
    for index, began_s in enumerate(STARTS_S):
        trainers = PEERS[:1] if index == missed_round else PEERS
        closed = RoundClosed(index, index, len(trainers), 2, trainers, (), 0, 0.0)
        events.append(Recorded(round(1000 * began_s) + 800, Trained(index, 0, 8, 1.0, 8, 0.8)))
        events.append(Recorded(round(1000 * began_s) + 900, closed))
        spans.append(Span("passes", began_s, began_s + 0.75, 0.0, index))
    replay = [Span("passes", 3.1, 4.9, 0.0, round=0), Span("audit", 3.0, 5.0, 0.0)]
    return [PeerRecord(PEERS[0], events, spans), PeerRecord(PEERS[1], events, spans + replay)]


def make_cell(link: str, alone_s: float, ddp_s: float = 1.0) -> Cell:
    """Return a cell whose peers take 1 s a round, or 1.5 s with audits."""
    steady = Steady(time_rounds(make_records(), range(4)), Usage(0, 0, 0, 0), (4,), 4, 1.0)
    return Cell(WORKLOADS["1b-1.3"], link, steady, alone_s, ddp_s, None, None)


def is_met(cell: Cell) -> bool:
    return all(figure.is_met for figure in cell.list_bounded())


def test_a_round_with_either_peers_audit_counts_only_with_audits() -> None:
    timing = time_rounds(make_records(), range(4))
    assert (timing.samples_per_s, timing.round_s, timing.passes_s) == (16, 1, 0.75)
    assert timing.audited_samples_per_s == pytest.approx(64 / 6)
    assert timing.publish_s == pytest.approx(0.05)


def test_samples_that_the_run_did_not_accept_do_not_count() -> None:
    records = make_records(missed_round=1)
    assert time_rounds(records, range(2)).samples_per_s == 12
    assert measure_whole_rate(records, 4) == pytest.approx(56 / 6)


def test_check_holds_peers_to_the_bound_of_their_link() -> None:
    assert is_met(make_cell("loopback", alone_s=1.40))
    assert not is_met(make_cell("loopback", alone_s=1.39))
    assert not is_met(make_cell("20", alone_s=0.89))
    assert is_met(make_cell("1000", alone_s=1.38))
    assert not is_met(make_cell("1000", alone_s=1.37))


def test_check_holds_the_plan_to_the_speedup_with_audits() -> None:
    cell = make_cell("100", alone_s=1.5)
    verdicts = [is_met(replace(cell, plan=Plan(each, 0))) for each in (0.84, 0.86, 1.14, 1.16)]
    assert verdicts == [False, True, True, False]


def test_a_speedup_names_the_bits_of_all_its_rounds() -> None:
    resizes = [RoundResized(round=8, bits=2, samples=16, local_steps=1, reason="")]
    found = [list_bits(resizes, range(first, first + 8)) for first in (0, 4, 8)]
    assert found == [(4,), (2, 4), (2,)]
    (figure,) = make_cell("20", alone_s=1.5).list_bounded()
    assert figure.name.endswith("speedup at 4 bits")


def test_tables_are_markdown() -> None:
    row = "| 1B, 1.3 s | 100 | **1.50** | 0.75 | 1.00 |  |  | 4 |"
    assert row in format_tables([make_cell("100", alone_s=1.5, ddp_s=2.0)]).splitlines()


@pytest.mark.parametrize(("name", "parameters"), [("1b-1.3", 5_636_096), ("8b-8.2", 20_971_520)])
def test_adapters_have_the_size_that_peft_reports_for_llama(name: str, parameters: int) -> None:
    adapter = WORKLOADS[name].adapter
    assert adapter.layers * adapter.count_layer_parameters() == parameters
    base = describe_base(adapter)
    narrow = ModelConfig(
        vocab_size=base["vocab_size"],
        hidden_size=base["hidden_size"],
        intermediate_size=base["intermediate_size"],
        num_layers=base["num_hidden_layers"],
        num_attention_heads=1,
        num_key_value_heads=1,
        max_seq_len=16,
        max_tier=0,
        lora=LoRAConfig(rank=RANK),
    )
    assert len(parameter_shapes(narrow)) == adapter.layers * len(adapter.list_layer_shapes())
    assert count_parameters(narrow) == pytest.approx(parameters, rel=0.001)
