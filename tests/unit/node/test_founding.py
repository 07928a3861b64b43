"""From a template to a run: its id, the permit, and the run that a file stands for later."""

import random
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, Rejected
from psyche_p2p.config import RunConfig, load_run_config, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.crypto.identity import save_key
from psyche_p2p.node.blocks.stopped_run import resolve_run_file
from psyche_p2p.node.founding import (
    find_founding,
    found_run,
    get_number,
    is_announced,
    is_successor,
    record_founding,
    require_can_found,
)
from psyche_p2p.node.joining.admission import require_may_found
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.home import Home
from tests.support.coordinator.world import identity, make_config, make_head, make_join
from tests.support.node.builders import options_of, write_run_file

ME, OTHER = identity(1).peer_id, identity(2).peer_id
NOW_MS = 1_800_000_000_000
TEMPLATE = make_config(run={"owner": ""}).as_template()


@pytest.fixture
def home(tmp_path: Path) -> Home:
    save_key(identity(1), Home(tmp_path).key_path)
    return Home(tmp_path)


def begin(home: Home) -> RunConfig:
    """Found a run, and use its permit."""
    config = found_run(TEMPLATE, None, home, random.Random(0), NOW_MS)
    folder = home.locate_run(run_id(config))
    BlockLog.create(folder.log, make_head(config, {1: make_join()})).close()
    folder.delete_permit()
    return config


def test_one_key_and_one_template_make_a_new_id_each_time(home: Home) -> None:
    first = run_id(begin(home))
    assert run_id(found_run(TEMPLATE, None, home, random.Random(1), NOW_MS)) != first
    assert not home.locate_run(first).read_permit()


def test_interrupted_founding_keeps_its_id_unless_the_template_changed(home: Home) -> None:
    entropy = random.Random(0)
    first = found_run(TEMPLATE, None, home, entropy, NOW_MS)
    assert found_run(TEMPLATE, None, home, entropy, NOW_MS) == first
    edited = with_changes(TEMPLATE, {"run.seed": 7})
    assert found_run(edited, None, home, entropy, NOW_MS).run.nonce != first.run.nonce


def test_run_that_is_being_founded_is_found_by_its_template_alone(home: Home) -> None:
    begin(home)
    assert find_founding(TEMPLATE, None, home) is None
    second = found_run(TEMPLATE, None, home, random.Random(1), NOW_MS)
    assert find_founding(TEMPLATE, None, home) == second
    assert find_founding(with_changes(TEMPLATE, {"run.seed": 7}), None, home) is None


def test_template_resumes_its_run_but_a_new_run_directory_does_not(
    home: Home, tmp_path: Path
) -> None:
    config = begin(home)
    assert resolve_run_file(TEMPLATE, tmp_path / "nano.toml", home) == config
    assert resolve_run_file(TEMPLATE, tmp_path / "run.toml", home).is_template
    successor = with_changes(TEMPLATE, {"resume.param_root": "1" * 64, "resume.run": "2" * 64})
    assert resolve_run_file(successor, tmp_path / "nano.toml", home) == successor


@pytest.mark.parametrize("name", ["run.toml", "nano.toml"])
def test_only_a_run_directory_records_its_founding(home: Home, tmp_path: Path, name: str) -> None:
    path = write_run_file(TEMPLATE, tmp_path / name)
    config = found_run(TEMPLATE, path, home, random.Random(0), NOW_MS)
    path.write_text(f"# mine\n{path.read_text()}")
    record_founding(path, config)
    assert load_run_config(path) == (config if name == "run.toml" else TEMPLATE)
    assert path.read_text().startswith("# mine\n")


@pytest.mark.parametrize(
    ("changes", "owner"),
    [
        ({}, "the home's"),
        ({"run.owner": OTHER}, OTHER),
        ({"members.allowlist": [ME, OTHER], "members.init_min_members": 2}, ""),
        ({"members.allowlist": [ME, OTHER], "members.init_min_members": 3}, "the home's"),
    ],
)
def test_home_owns_and_signs_a_run_that_does_not_name_its_voters(
    home: Home, changes: dict[str, Any], owner: str
) -> None:
    config = found_run(with_changes(TEMPLATE, changes), None, home, random.Random(0), NOW_MS)
    is_homes = owner == "the home's"
    assert config.run.owner == (home.owner_key(random.Random(1)).peer_id if is_homes else owner)
    assert is_announced(config) == is_homes


def test_one_key_announces_a_homes_runs_with_rising_numbers(home: Home) -> None:
    first = begin(home)
    second = found_run(TEMPLATE, None, home, random.Random(1), NOW_MS + 1)
    assert first.run.owner == second.run.owner != ME
    assert (get_number(first), get_number(second)) == (NOW_MS, NOW_MS + 1)
    for change in ({"run.nonce": second.run.nonce}, {"run.seed": 7}, {"run.founder": OTHER}):
        assert not is_announced(with_changes(first, change))


@pytest.mark.parametrize(
    ("sections", "options", "cause"),
    [
        ({}, {"tier": None}, "a witness cannot be a run's first peer"),
        ({"resume": {"param_root": "1" * 64}}, {}, "give it with --checkpoint"),
    ],
)
def test_peer_that_cannot_found_is_told_why(
    tmp_path: Path, sections: dict[str, Any], options: dict[str, Any], cause: str
) -> None:
    with pytest.raises(ConfigError, match=cause):
        require_can_found(make_config(**sections), options_of(tmp_path, **options))


def test_founder_of_an_owned_run_needs_the_owners_key() -> None:
    rules = rules_of(make_config(run={"owner": OTHER}))
    with pytest.raises(Rejected, match=r"copy the run's owner\.key into the state directory"):
        require_may_found(rules, ME, None, 0)


def test_founder_without_a_nonce_is_invalid() -> None:
    with pytest.raises(ConfigError, match=r"run\.nonce"):
        make_config(run={"nonce": ""})


def test_number_rises_although_the_clock_went_back(home: Home) -> None:
    first = begin(home)
    second = found_run(TEMPLATE, None, home, random.Random(1), NOW_MS - 86_400_000)
    assert get_number(second) > get_number(first)


def test_successor_outranks_all_before_it_whatever_the_clocks(home: Home) -> None:
    entropy = random.Random(0)
    line = [found_run(TEMPLATE, None, home, entropy, NOW_MS)]
    for now_ms in (NOW_MS - 1, 2 * NOW_MS, NOW_MS, 0):
        changes = {
            "resume.param_root": "1" * 64,
            "resume.run": run_id(line[-1]).hex(),
            "resume.first_run": run_id(line[0]).hex(),
            "resume.number": get_number(line[-1]),
        }
        newest = found_run(with_changes(TEMPLATE, changes), None, home, entropy, now_ms)
        assert all(is_successor(newest, earlier) for earlier in line)
        line.append(newest)
        assert not any(is_successor(earlier, newest) for earlier in line)
