"""The commands of the organizer's guide on real peers, against a stand-in for the Hub."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pytest
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Tally

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config
from psyche_p2p.model.spec.schema import count_parameters
from tests.networks.test_readme import watch
from tests.support.data.fineweb_hub import (
    FIRST_TOKENS,
    VALIDATION,
    FineWebHub,
    name_file,
    write_speeches,
    write_tokens,
)
from tests.support.paths import ROOT
from tests.support.readme import Machine, read_command, wait_for_line

_GUIDE = "docs/how-to/community.md"
_LENGTH = 128  # as in the trial run
_ROWS = 72  # in a file: more than `eval` scores of other data


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[FineWebHub]:
    """Serve the built-in text in GPT-2's tokens, with a rate limit that every command exceeds."""
    with closing(FineWebHub(tmp_path / "hub")) as served:
        served.quota = 1
        served.window_s = 1
        write_speeches(served.folder, _ROWS * _LENGTH + 1)
        yield served


class Community:
    """An organizer and a volunteer. Only the real Hub's CDN needs no --allow-host."""

    def __init__(self, hub: FineWebHub) -> None:
        programs = Path(sys.executable).parent
        self.organizer = Machine((), hub.folder.with_name("first"), programs)
        self.volunteer = Machine((), hub.folder.with_name("second"), programs)
        self._allow = f"--allow-host {hub.cdn.host}"
        for machine in (self.organizer, self.volunteer):
            del machine.environment["HF_HUB_OFFLINE"]
            machine.environment |= {"HF_ENDPOINT": hub.site.address[:-1], "PYTHONPATH": str(ROOT)}

    def do(self, line: str) -> str:
        return self.organizer.do(f"{line} {self._allow}")

    def train(self, *, spoils_file: bool = False) -> list[Tally]:
        """Run both peers until they exit, and compare their roots."""
        options = f"{self._allow} --yes --threads 1"
        with ExitStack() as stack:
            enter = stack.enter_context
            founder = enter(self.organizer.doing(f"{read_command('start', _GUIDE)} {options}"))
            code = wait_for_line(self.organizer, founder, r"psyche-peer join (psyche:\S{20,})")
            join = read_command("join", _GUIDE).replace("psyche:...", code)
            joiner = enter(self.volunteer.doing(f"{join} {options}"))
            if spoils_file:
                self._spoil_file(joiner)
                joiner = enter(self.volunteer.doing(f"{join} {options}"))
            assert joiner.wait() == 0, self.volunteer.output.read_text()
            assert founder.wait() == 0, self.organizer.output.read_text()
            peers = [watch(0, self.organizer, "organizer"), watch(1, self.volunteer, "volunteer")]
            for peer in peers:
                enter(closing(peer)).update()
        tallies = [peer.tally for peer in peers]
        assert tallies[0].roots.keys() & tallies[1].roots.keys()
        assert find_differences(tallies) == []
        return tallies

    def _spoil_file(self, joiner: subprocess.Popen[bytes]) -> None:
        """Change the volunteer's token file in the middle of the run, which must stop its peer."""
        wait_for_line(self.volunteer, joiner, "(trained) rounds=1")
        (path,) = self.volunteer.home.rglob(name_file(1))
        write_tokens(path, np.zeros(FIRST_TOKENS))
        assert joiner.wait() == ExitCode.DATA
        assert re.search(f"error: .*{path.name}' was changed", self.volunteer.output.read_text())

    def count_volunteers_vocabulary(self) -> int:
        (saved,) = self.volunteer.home.glob("volunteer/runs/*/model/tokenizer.json")
        return len(json.loads(saved.read_bytes())["model"]["vocab"])

    def evaluate(self, options: str = "") -> tuple[float, int]:
        """Return the result's loss, and the number of tokens that were scored."""
        output = self.do(f"psyche-peer eval trial {options}")
        ((loss, tokens),) = re.findall(r": +loss (\S+), .*\((\d+) tokens\)", output)
        return float(loss), int(tokens)


def test_the_trial_run_ends_with_a_model_in_spite_of_a_changed_file(hub: FineWebHub) -> None:
    community = Community(hub)
    community.do(f"{read_command('run create', _GUIDE)} --tokens {4 * 16 * _LENGTH}")
    organizer, _ = community.train(spoils_file=True)
    summary = community.organizer.output.read_text()
    assert " 0 convicted" in summary
    loss, tokens = community.evaluate()
    assert loss < 10.7
    assert tokens == _ROWS * _LENGTH
    assert hub.throttled
    rounds = max(organizer.accepted) + 1  # the volunteer's stop may cost an update
    (stated,) = re.findall(rf"-> (\S+) \(round {rounds}\), on 64 samples", summary)
    assert float(stated) == pytest.approx(community.evaluate("--samples 64")[0], abs=1e-3)
    assert community.count_volunteers_vocabulary() == 50257


def test_the_preset_at_its_real_size_trains_two_rounds_on_two_peers(hub: FineWebHub) -> None:
    """Each peer takes one local step per round, on one short sample."""
    community = Community(hub)
    community.do(
        "psyche-peer run create fineweb-124m --out trial --machines 2 "
        f"--sequence-length {_LENGTH} --batch-size 2 "
        f"--set optimizer.local_steps=1 --tokens {4 * _LENGTH} --set checkpoint.eval_samples=2 "
        "--set checkpoint.final_eval_samples=2"
    )
    assert hub.downloads == [name_file(1), VALIDATION]
    config = load_run_config(community.organizer.home / "trial" / "run.toml")
    assert round(count_parameters(config.model) / 1e6) == 124
    first, second = community.train()
    assert [len(first.accepted[index]) for index in range(2)] == [2, 2]
    assert first.roots[2] == second.roots[2] != first.roots[1]
    assert set(hub.downloads) == {name_file(1), VALIDATION}, "the budget needs no other file"
    assert community.count_volunteers_vocabulary() == 50257
    assert community.evaluate("--samples 4")[0] < 10.7
