"""tools/test --changed: which files count as changed, and which tests they select."""

import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
from _changed import GitError, Selection, Selector, list_changed_files

from tests.support.paths import ROOT

TREE = {
    "psyche_p2p/optim/__init__.py": "from psyche_p2p.optim.muon import Muon",
    "psyche_p2p/optim/muon.py": "from psyche_p2p.optim.inner import step",
    "psyche_p2p/optim/inner.py": "from psyche_p2p.blobs.bits import pack",
    "psyche_p2p/blobs/bits.py": "import psyche_p2p.optim.inner",
    "psyche_p2p/data/hub.py": "import psyche_p2p.data.hosts\nimport psyche_p2p.data.tokens",
    "psyche_p2p/cli/prepare.py": "import psyche_p2p.data.tokens",
    "tests/unit/cli/test_detail.py": "import psyche_p2p.data.hosts\nimport psyche_p2p.data.tokens",
    "tests/support/builders.py": "from tests.support.deeper import build",
    "tests/support/deeper.py": "import psyche_p2p.data.hub\nRUN = ROOT / 'configs/nano.toml'",
    "tests/unit/optim/test_direct.py": "def test():\n    from psyche_p2p.optim.adamw import AdamW",
    "tests/unit/optim/test_large_clipping.py": "",
    "tests/unit/cli/test_export.py": "from psyche_p2p.optim import Muon",
    "tests/unit/cli/test_package.py": "from psyche_p2p import optim",
    "tests/unit/cli/test_helper.py": "from tests.support import builders",
    "tests/unit/cli/test_program.py": "COMMAND = ['python', '-m', 'lab.sim.main']",
    "tests/unit/wire/test_codec.py": "",
    "tests/unit/test_documents.py": "PAGES = (ROOT / 'docs').rglob('*')",
    "tests/scenarios/conftest.py": "from lab.scenes import World",
    "tests/scenarios/test_story.py": "",
    "tests/integration/test_long.py": "import psyche_p2p.runs.infer\npytest.mark.nightly",
    "tests/nightly/test_real.py": "import psyche_p2p.runs.infer",
}


def write_files(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture(scope="module")
def selector(tmp_path_factory: pytest.TempPathFactory) -> Selector:
    root = tmp_path_factory.mktemp("tree")
    write_files(root, TREE)
    return Selector(root)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        pytest.param("psyche_p2p/optim/adamw.py", "direct", id="imported, and deleted"),
        pytest.param("psyche_p2p/optim/muon.py", "export package", id="re-exported"),
        pytest.param("psyche_p2p/optim/__init__.py", "export package", id="a package"),
        pytest.param("psyche_p2p/optim/clipping.py", "large_clipping", id="in a test's name"),
        pytest.param("psyche_p2p/optim/unused.py", "direct large_clipping", id="only its area"),
        pytest.param("psyche_p2p/blobs/bits.py", "export package", id="through two importers"),
        pytest.param("psyche_p2p/data/hosts.py", "detail helper", id="internal to a directory"),
        pytest.param("psyche_p2p/data/tokens.py", "detail helper", id="also used elsewhere"),
        pytest.param("psyche_p2p/data/hub.py", "helper", id="through two helpers"),
        pytest.param("psyche_p2p/member/rounds.py", "story", id="the protocol"),
        pytest.param("proto/psyche/v1/blob.proto", "codec story", id="the schema"),
        pytest.param("tools/lab/sim/main.py", "program", id="a program of the lab"),
        pytest.param("tools/lab/scenes.py", "story", id="through a conftest"),
        pytest.param("tests/scenarios/conftest.py", "story", id="a conftest"),
        pytest.param("tests/support/deeper.py", "helper", id="a helper"),
        pytest.param("tests/unit/wire/test_codec.py", "codec", id="a test"),
        pytest.param("tests/unit/wire/test_gone.py", "", id="a deleted test"),
        pytest.param("configs/nano.toml", "helper", id="a named file"),
        pytest.param("docs/figure.svg", "documents", id="in a named directory"),
        pytest.param("SECURITY.md", "documents", id="a page"),
    ],
)
def test_change_selects(selector: Selector, changed: str, expected: str) -> None:
    names = [Path(test).stem.removeprefix("test_") for test in selector.select([changed]).tests]
    assert sorted(names) == expected.split()


def test_nightly_tests_and_untested_files_are_listed(selector: Selector) -> None:
    assert selector.select(["psyche_p2p/runs/infer.py", "notes.txt"]) == Selection(
        tests=["tests/integration/test_long.py"],
        nightly=["tests/integration/test_long.py", "tests/nightly/test_real.py"],
        untested=["notes.txt"],
    )


@pytest.mark.slow
def test_modules_select_the_tests_that_caught_bugs_planted_in_them() -> None:
    selector = Selector(ROOT)
    for module, test in (
        ("optim/aggregation.py", "optim/test_clipping.py"),
        ("coordinator/audits.py", "coordinator/test_bounded_rewinds.py"),
        ("coordinator/rewinds.py", "coordinator/test_bounded_rewinds.py"),
        ("optim/muloco.py", "optim/test_replica.py"),
        ("optim/working.py", "optim/test_working.py"),
        ("optim/working.py", "optim/test_helper.py"),
        ("data/hub.py", "data/test_hub.py"),
        ("observe/summary.py", "observe/test_dashboard.py"),
    ):
        assert f"tests/unit/{test}" in selector.select([f"psyche_p2p/{module}"]).tests

    modules = sorted(ROOT.glob("psyche_p2p/runs/verification/[a-z]*.py"))
    assert modules
    for path in modules:
        selected = selector.select([path.relative_to(ROOT).as_posix()]).tests
        assert "tests/scenarios/test_verify.py" in selected, path


def git(root: Path, *words: str) -> None:
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    subprocess.run(["git", *settings, *words], cwd=root, capture_output=True, check=True)


def commit(root: Path, files: Mapping[str, str]) -> None:
    write_files(root, files)
    git(root, "add", "--all")
    git(root, "commit", "--no-gpg-sign", "--message=change")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    git(tmp_path, "init", "--initial-branch=main")
    commit(tmp_path, {".gitignore": "ignored", "edited": "1", "deleted": "2", "moved": "3"})
    return tmp_path


def test_changes_of_the_branch_count_whether_committed_or_not(checkout: Path) -> None:
    assert list_changed_files(checkout, "main") == []
    git(checkout, "branch", "topic")
    commit(checkout, {"later on main": ""})
    git(checkout, "checkout", "topic")
    commit(checkout, {"committed": ""})
    git(checkout, "mv", "moved", "renamed")
    (checkout / "deleted").unlink()
    write_files(checkout, {"edited": "4", "new/café": "", "ignored": ""})

    uncommitted = ["deleted", "edited", "moved", "new/café", "renamed"]
    assert list_changed_files(checkout, "HEAD") == uncommitted
    assert list_changed_files(checkout, "main") == ["committed", *uncommitted]


def test_unknown_base_is_refused(checkout: Path) -> None:
    with pytest.raises(GitError, match=r"cannot compare with trunk .*--changed HEAD"):
        list_changed_files(checkout, "trunk")


def test_directory_that_is_no_checkout_is_refused(tmp_path: Path) -> None:
    with pytest.raises(GitError, match="is not a git checkout; run tools/test without --changed"):
        list_changed_files(tmp_path, "main")
