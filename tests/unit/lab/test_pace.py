"""The arithmetic of `tools/bench pace`, what its check refuses, and the sizes of its stand-ins."""

import pytest
from lab.bench.pace.narrow_run import RANK, describe_base
from lab.bench.pace.peers import list_problems
from lab.bench.pace.report import measure_throughput
from lab.bench.pace.workloads import ADAPTER
from lab.localnet.peer import Tally

from psyche_p2p.common.events import Finished, Recorded, RoundClosed, Trained
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import LoRAConfig, ModelConfig
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes


def test_steady_state_has_whole_periods_of_audits_and_the_whole_run_its_end() -> None:
    events = [Recorded(5000, Trained(0, 0, 8, 1.0, 100, seconds=3))]
    for index, second in enumerate((5, 7, 8, 9, 10, 12, 13, 14)):  # round 5 waits for an audit
        closed = RoundClosed(index, index, 2, 2, (), (), tokens=100 * (index + 1))
        events.append(Recorded(1000 * second, closed))
    events.append(Recorded(18_000, Finished(8)))
    assert measure_throughput(events) == (400 / 5, 800 / 16)


def test_two_roots_and_a_lack_of_audits_are_problems() -> None:
    tallies = [Tally(PeerId(root), 0, "trainer", roots={8: (root,)}) for root in "ab"]
    assert len(list(list_problems(tallies))) == 3
    assert not list(list_problems(tallies[:1]))


def test_adapter_has_the_size_that_peft_reports_for_llama() -> None:
    parameters = 5_636_096
    assert ADAPTER.layers * ADAPTER.count_layer_parameters() == parameters
    base = describe_base(ADAPTER)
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
    assert len(parameter_shapes(narrow)) == ADAPTER.layers * len(ADAPTER.list_layer_shapes())
    assert count_parameters(narrow) == pytest.approx(parameters, rel=0.001)
