"""The verdict of `tools/bench endurance` names each kind of growth, and passes a steady run."""

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from lab.bench.endurance.samples import Sample, read_samples
from lab.bench.endurance.verdict import STORE_BYTES, judge
from lab.processes import Holdings

Change = Callable[[Sample], Sample]


def make_sample(rounds: int) -> Sample:
    held = Holdings(pid=1, private_bytes=10**8, files=20, cpu_s=rounds / 50)
    return Sample(
        round=rounds,
        time_s=rounds / 10,
        reference_s=0.002,
        processes=[dict.fromkeys(("node", "trainer", "daemon"), held)] * 2,
        disk_bytes=[{"store": STORE_BYTES, "block log": 10**6}] * 2,
        counts={"one root": rounds, "both trained": rounds, "pass": rounds // 10},
        page_round=rounds - 10,
    )


def change_trainer(change: Callable[[Holdings, int], Holdings]) -> Change:
    def apply(sample: Sample) -> Sample:
        first, second = sample.processes
        changed = second | {"trainer": change(second["trainer"], sample.round)}
        return replace(sample, processes=[first, changed])

    return apply


FAULTS: dict[str, Change] = {
    "memory, MB: trainer 1": change_trainer(
        lambda held, rounds: replace(held, private_bytes=held.private_bytes + 600 * rounds)
    ),
    "open files: trainer 1": change_trainer(
        lambda held, rounds: replace(held, files=held.files + rounds // 5000)
    ),
    "round, CPU ms of both peers": change_trainer(
        lambda held, rounds: replace(held, cpu_s=held.cpu_s + (rounds / 1000) ** 2)
    ),
    "restarts in the second half": change_trainer(
        lambda held, rounds: replace(held, pid=rounds // 15_000)
    ),
    "round, ms": lambda s: replace(s, time_s=s.time_s + (s.round / 1000) ** 2),
    "disk, MB: block log": lambda s: replace(
        s, disk_bytes=[{"store": STORE_BYTES, "block log": 1000 * s.round}] * 2
    ),
    "store before the middle": lambda s: replace(s, disk_bytes=[{"store": 1000 * s.round}] * 2),
    "roots": lambda s: replace(s, counts=s.counts | {"two roots": 1}),
    "audits": lambda s: replace(s, counts=s.counts | {"fail": 1}),
    "both peers trained": lambda s: replace(s, counts=s.counts | {"both trained": 100}),
    "dashboard": lambda s: replace(s, page_round=100),
}
STEADY = [make_sample(rounds) for rounds in range(500, 20_001, 500)]


def list_missed(samples: list[Sample]) -> list[str]:
    return [row.name for row in judge(samples) if not row.is_met]


def test_steady_run_passes() -> None:
    assert list_missed(STEADY) == []


def test_sample_that_lacks_a_process_is_no_restart() -> None:
    first, second = STEADY[-2].processes
    torn = replace(STEADY[-2], processes=[first, {"node": second["node"]}])
    assert list_missed([*STEADY[:-2], torn, STEADY[-1]]) == []


@pytest.mark.parametrize("name", FAULTS)
def test_each_fault_misses_its_own_bound(name: str) -> None:
    assert list_missed([FAULTS[name](sample) for sample in STEADY]) == [name]


def test_samples_of_a_killed_run_can_be_read(tmp_path: Path) -> None:
    lines = "".join(json.dumps(asdict(sample)) + "\n" for sample in STEADY)
    path = tmp_path / "samples.jsonl"
    path.write_text(lines[:-5])
    assert read_samples(path) == STEADY[:-1]
