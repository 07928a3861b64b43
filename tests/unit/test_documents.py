"""The links, sections, files and commands that the documentation names match the code."""

import ast
import re
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from psyche_p2p.cli.main import cli
from psyche_p2p.common.events import Sampled
from psyche_p2p.net.dht.records import CLOCK_TOLERANCE_S
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
PAGES = [
    *(ROOT / name for name in ("README.md", "SECURITY.md", "CONTRIBUTING.md")),
    *sorted(DOCS.rglob("*.md")),
]
SOURCES = [
    path
    for folder, ending in (
        ("psyche_p2p", "py"),
        ("tests", "py"),
        ("tools", "py"),
        ("proto", "proto"),
        ("configs", "toml"),
    )
    for path in (ROOT / folder).rglob(f"*.{ending}")
]


def _headings(page: Path) -> list[str]:
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    return re.findall(r"^#+ (.*)$", prose, re.MULTILINE)


def _anchor(heading: str) -> str:
    """Return the anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
def test_relative_links_resolve(page: Path) -> None:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if target.startswith(("https://", "http://", "mailto:")):
            continue
        name, _, anchor = target.partition("#")
        linked = page.parent / name if name else page
        if not linked.exists() or (anchor and anchor not in map(_anchor, _headings(linked))):
            broken.append(target)
    assert broken == []


def test_index_links_to_every_page() -> None:
    linked = re.findall(r"\]\(([\w/-]+\.md)", (DOCS / "index.md").read_text())
    pages = {page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")}
    assert pages - {"index.md", *linked} == set()


@pytest.mark.parametrize(
    ("term", "page"),
    [
        ("DiLoCo", "concepts/optimizer.md"),
        ("DDP", "faq.md"),
        ("MatFormer", "concepts/tiers.md"),
        ("fault tolerance", "how-to/continue.md"),
        ("bandwidth", "how-to/choose.md"),
        ("overhead", "benchmarks.md"),
        ("gradient compression", "concepts/optimizer.md"),
    ],
)
def test_standard_term_is_in_a_heading_of_its_page(term: str, page: str) -> None:
    """The site's search ranks titles and headings above body text."""
    assert any(term.lower() in heading.lower() for heading in _headings(DOCS / page))


@pytest.mark.parametrize(
    ("pattern", "budget"),
    [("README.md", 780), ("docs/tutorials/*.md", 2500), ("docs/how-to/*.md", 16_000)],
)
def test_pages_for_users_stay_within_their_word_budget(pattern: str, budget: int) -> None:
    assert 0 < sum(len(page.read_text().split()) for page in ROOT.glob(pattern)) <= budget


def test_hand_written_pages_stay_within_their_word_budget() -> None:
    texts = [page.read_text() for page in DOCS.rglob("*.md")]
    hand_written = [text for text in texts if not text.startswith("<!-- Generated")]
    assert sum(len(text.split()) for text in hand_written) <= 54_000


@pytest.mark.parametrize(("name", "budget"), [("protocol.md", 13_000), ("peer-policy.md", 2000)])
def test_specification_stays_within_its_word_budget(name: str, budget: int) -> None:
    assert len((DOCS / "reference" / name).read_text().split()) <= budget


def test_glossary_stays_short() -> None:
    lines = (DOCS / "concepts" / "glossary.md").read_text().splitlines()
    _header, *terms = [line for line in lines if line.startswith("| ")]
    assert 0 < len(terms) <= 85


def test_modules_that_the_peer_policy_names_exist() -> None:
    """The page leaves its constants to them."""
    paths = re.findall(r"`([\w/]+\.py)`", (DOCS / "reference" / "peer-policy.md").read_text())
    modules = [path for path in paths if "/test_" not in path]
    assert len(modules) > 20
    assert [path for path in modules if not (ROOT / "psyche_p2p" / path).is_file()] == []


def test_sections_that_the_code_names_exist() -> None:
    missing = []
    for source in SOURCES:
        text = re.sub(r"\n\s*(?:#|//)?\s*", " ", source.read_text())
        for name, section in re.findall(r'docs/([\w/-]+\.md)(?:, "([^"]+)")?', text):
            page = DOCS / name
            if not page.exists() or (section and section.rstrip(",.") not in _headings(page)):
                missing.append(f"{source.relative_to(ROOT)}: {name} {section}")
    assert missing == []


def _list_texts() -> Iterator[tuple[Path, str]]:
    """Yield all that the package and the tools can print: their strings, and the dashboard."""
    launchers = [path for path in (ROOT / "tools").iterdir() if path.is_file() and not path.suffix]
    modules = [path for name in ("psyche_p2p", "tools") for path in (ROOT / name).rglob("*.py")]
    for path in (*launchers, *modules):
        # The parser joins adjacent literals, between which a link may be split.
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                yield path, " ".join(node.value.split())
    for path in (ROOT / "psyche_p2p" / "observe" / "web").iterdir():
        yield path, path.read_text()


@pytest.mark.slow
def test_links_in_messages_and_help_resolve() -> None:
    link = r'\b((?:docs/[\w/-]+|README|SECURITY|CONTRIBUTING)\.md)(?:#([\w-]+)|, "([^"]+)")?'
    found = [(path, parts) for path, text in _list_texts() for parts in re.findall(link, text)]
    broken = []
    for path, (name, anchor, section) in found:
        page = ROOT / name
        wanted = anchor or _anchor(section)
        if not page.exists() or (wanted and wanted not in map(_anchor, _headings(page))):
            broken.append(f"{path.relative_to(ROOT)}: {name} {wanted}")
    assert len(found) > 20
    assert broken == []


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        ("crashed peer's samples", "reassigns"),
        ("Where is my identity", "peer.key"),
        ("two machines share", "needs its own"),
        ("lost my key", "new invite code"),
        ("my clock", f"more than {CLOCK_TOLERANCE_S:g} s"),
        ("Slurm", "how-to/join.md#"),
        ("without sharing my GPU", "psyche-peer witness"),
        ("image model", "causal language models"),
        ("stream a dataset", "held-out"),
        ("when I disconnect", "tmux"),
        ("tool calls", "`tool_calls`"),
        ("same result twice", "`data.shuffle_seed`"),
        ("GRPO's completions", f"`{Sampled.NAME}`"),
        ("Which turns", "Every assistant turn"),
        ("add tokens", "never grows"),
        ("my cores", "--threads"),
        ("WSL2", "mirrored networking"),
        ("Colab", "free tier"),
        ("AMD", "ROCm"),
        ("several peers", "--home"),
    ],
)
def test_faq_answers_what_users_of_other_systems_have_asked(question: str, answer: str) -> None:
    """The index links to every page, so each answer is one click away."""
    sections = [text.partition("\n") for text in (DOCS / "faq.md").read_text().split("\n### ")]
    assert any(question in heading and answer in body for heading, _, body in sections)


def test_tests_that_the_documents_name_exist() -> None:
    existing = [path.as_posix() for path in (ROOT / "tests").rglob("test_*.py")]
    missing = [
        f"{page.name}: {name}"
        for page in PAGES
        for name in re.findall(r"[\w/]*\btest_\w+\.py", page.read_text())
        if not any(path.endswith(f"/{name}") for path in existing)
    ]
    assert missing == []


def test_commands_that_the_documents_write_exist() -> None:
    lines = [
        line.strip().rstrip(".")
        for page in PAGES
        if page.name != "cli.md"  # generated, and its usage lines have placeholders
        for line in page.read_text().replace("\\\n", " ").splitlines()
        if line.startswith(("psyche-peer ", "    psyche-peer "))
    ]
    assert len(lines) > 20
    assert [line for line in lines if not _is_command(line)] == []


def test_systemd_accepts_the_unit_of_the_guide(tmp_path: Path) -> None:
    guide = (DOCS / "how-to" / "join.md").read_text()
    (text,) = re.findall(r"```ini\n(.*?)```", guide, re.DOTALL)
    (command,) = re.findall("ExecStart=(.*)", text)
    assert _is_command(command)
    unit = tmp_path / "psyche-peer.service"
    unit.write_text(textwrap.dedent(text).replace("/path/to/psyche-peer", sys.executable))
    if checker := shutil.which("systemd-analyze"):
        checked = subprocess.run([checker, "verify", unit], capture_output=True, check=True)
        assert unit.name.encode() not in checked.stderr  # an unknown setting is only a warning


def test_nothing_installs_the_project_by_its_name() -> None:
    """It is not on PyPI, where that name could be a stranger's package."""
    by_name = re.compile(r"install \W?psyche-p2p|psyche-p2p\[")
    assert [path for path in PAGES + SOURCES if by_name.search(path.read_text())] == []


def test_source_designs_page_names_commands_tools_and_tests_that_exist() -> None:
    text = (DOCS / "concepts" / "source-designs.md").read_text()
    commands = re.findall(r"`(psyche-peer [^`]+)`", text)
    tools = re.findall(r"`(tools/[\w-]+)", text)
    tests = re.findall(r"`([\w/]+\.py)(?:::(\w+))?`", text)
    assert min(len(commands), len(tests)) > 25
    assert [command for command in commands if not _is_command(command)] == []
    assert [tool for tool in tools if not (ROOT / tool).is_file()] == []
    for file, name in tests:
        assert f"def {name or 'test_'}" in (ROOT / "tests" / file).read_text(), (file, name)


def _is_command(line: str) -> bool:
    """Check that the line's command exists and has the options that the line uses."""
    words = shlex.split(line, comments=True)[1:]
    command: click.Command | None = cli
    context = click.Context(cli)
    while isinstance(command, click.Group) and words and not words[0].startswith(("-", "[")):
        command = command.get_command(context, words.pop(0))
    if command is None:
        return False
    known = {option for parameter in command.params for option in parameter.opts}
    known |= {option for parameter in command.params for option in parameter.secondary_opts}
    return all(word in known | {"--help"} for word in words if word.startswith("--"))


def test_every_guarantee_of_the_threat_model_has_a_test_in_ci() -> None:
    lines = (DOCS / "concepts" / "threat-model.md").read_text().splitlines()
    rows = [re.findall(r"[\w/]*\btest_\w+\.py", line) for line in lines if line.startswith("|")]
    nightly_only = [names for names in rows if names and not any(map(_has_test_in_ci, names))]
    assert sum(map(bool, rows)) > 15
    assert nightly_only == []


def test_threat_model_stays_short() -> None:
    assert len((DOCS / "concepts" / "threat-model.md").read_text().split()) <= 2500


def test_limits_of_the_threat_model_are_numbered_in_order() -> None:
    _, limits = (DOCS / "concepts" / "threat-model.md").read_text().split("\n## Limits\n")
    numbers = [int(number) for number in re.findall(r"^(\d+)\. ", limits, re.MULTILINE)]
    assert len(numbers) > 20
    assert numbers == list(range(1, len(numbers) + 1))


def _has_test_in_ci(name: str) -> bool:
    if name.startswith("nightly/"):
        return False
    paths = (ROOT / "tests" / place / name for place in ("", "unit", "integration"))
    return any(
        text.count("def test_") > text.count("@pytest.mark.nightly")
        and not re.search("pytestmark = .*nightly", text)
        for text in (path.read_text() for path in paths if path.exists())
    )
