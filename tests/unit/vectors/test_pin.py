"""The golden vectors cannot change while the protocol version stays."""

import json
import re
from pathlib import Path

from psyche_p2p import __version__
from psyche_p2p.common.version import PROTOCOL_VERSION, RELEASES
from tests.support.paths import ROOT
from tests.support.vectors.pin import (
    COMMAND,
    PIN_FILE,
    RELEASED_VERSION,
    compute_pin,
    find_violation,
)


def test_vectors_are_those_of_the_protocol_version() -> None:
    stored, current = json.loads(PIN_FILE.read_text()), compute_pin()
    assert stored == current, find_violation(stored, current) or f"run: {COMMAND}"


def test_changed_vectors_are_pinned_only_to_a_higher_version(tmp_path: Path) -> None:
    path = tmp_path / "optim" / "vectors.json"
    path.parent.mkdir()
    path.write_text('{"root": "aa", "run_ids": 1}')
    stored = compute_pin(tmp_path)
    path.write_text('{"run_ids": 2,\n "root": "aa"}')
    assert find_violation(stored, compute_pin(tmp_path)) is None

    path.write_text('{"root": "bb"}')
    changed, version = compute_pin(tmp_path), stored["protocol_version"]
    assert str(find_violation(stored, changed)).startswith("optim/vectors.json: not as in version")
    assert find_violation(stored, changed | {"protocol_version": version - 1}) is not None
    assert find_violation(stored, changed | {"protocol_version": version + 1}) is None


def test_a_released_version_cannot_be_amended() -> None:
    for version in (RELEASED_VERSION, RELEASED_VERSION + 1):
        stored, changed = ({"protocol_version": version, "digests": {"a": d}} for d in "xy")
        is_refused = find_violation(stored, changed, may_amend=True) is not None
        assert is_refused == (version == RELEASED_VERSION)


def test_the_changelog_has_this_release_and_its_protocol_version() -> None:
    release, is_in_development, _ = __version__.partition(".dev")
    assert is_in_development or PROTOCOL_VERSION == RELEASED_VERSION
    status = "unreleased" if is_in_development else f"protocol version {PROTOCOL_VERSION}"
    assert f"## {release} ({status})" in (ROOT / "CHANGELOG.md").read_text()


def test_errors_know_the_release_of_every_protocol_version() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text()
    released = re.findall(r"(?m)^## (\d+\.\d+)\.\d+ \(protocol version (\d+)\)", changelog)
    expected = {int(version): release for release, version in released}
    expected.setdefault(PROTOCOL_VERSION, ".".join(__version__.split(".")[:2]))
    assert expected == RELEASES
