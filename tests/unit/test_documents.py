"""The links, sections, files, commands and limits that the documentation names match the code."""

from __future__ import annotations

import ast
import re
import shlex
from pathlib import Path

import click
import pytest

from psyche_p2p.cli.main import cli
from psyche_p2p.consensus import height
from psyche_p2p.coordinator.membership import MAX_ACCOUNTS, MAX_APPLICANTS
from psyche_p2p.coordinator.state.rules import JOIN_LIFE_MS
from psyche_p2p.net.bulk.server import ServerLimits
from psyche_p2p.net.dht.storage import MAX_ENTRIES, MAX_KEYS
from psyche_p2p.net.gossip import statement_pool
from psyche_p2p.net.gossip.pubsub import GossipLimits
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.net.streams.hub import PUNCH_LIMITS, SPLICE_LIMITS
from psyche_p2p.net.transport.protocol import MAX_DESCRIPTION_PIECES, MIB
from psyche_p2p.node.network import bulk_endpoint
from psyche_p2p.node.network.peer_directory import MAX_NON_MEMBERS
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


def test_sections_that_the_code_names_exist() -> None:
    missing = []
    for source in SOURCES:
        text = re.sub(r"\n\s*(?:#|//)?\s*", " ", source.read_text())
        for name, section in re.findall(r'docs/([\w/-]+\.md)(?:, "([^"]+)")?', text):
            page = DOCS / name
            if not page.exists() or (section and section.rstrip(",.") not in _headings(page)):
                missing.append(f"{source.relative_to(ROOT)}: {name} {section}")
    assert missing == []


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


def _find_definition(path: Path, name: str) -> str:
    """Return the source of a class, a function or a method in a module."""
    text = path.read_text()
    nodes: list[ast.AST] = [ast.parse(text)]
    for part in name.split("."):
        nodes = [
            child
            for node in nodes
            for child in ast.iter_child_nodes(node)
            if getattr(child, "name", None) == part
        ]
    assert nodes, f"{path.name} has no {name}"
    return ast.get_source_segment(text, nodes[0]) or ""


@pytest.mark.slow
def test_code_tour_follows_the_path_of_an_update() -> None:
    """Each row's "reached by" name occurs in its definition, and in a file further up."""
    text = (DOCS / "internals" / "code-tour.md").read_text()
    section = text.split("## The path of an update")[1].split("\n#")[0]
    rows = re.findall(
        r"^\| `([\w/]+\.py)` \| `([\w.]+)`.*\| (?:`(\w+)` )?\|$", section, re.MULTILINE
    )
    assert 20 < len(rows) <= 30
    first, *others = rows
    above = (ROOT / "psyche_p2p" / first[0]).read_text()
    for file, name, word in others:
        path = ROOT / "psyche_p2p" / file
        assert re.search(rf"\b{word}\b", above), f"nothing above {file} has {word}"
        assert word in _find_definition(path, name), f"{file}: {name} does not have {word}"
        assert path.read_text() not in above, f"{file} is there twice"
        above += path.read_text()


def test_threat_model_states_the_resource_bounds_of_the_code() -> None:
    gossip, calls, guests = GossipLimits(), CallLimits(), bulk_endpoint.JOINER_LIMITS
    members, joiners = ServerLimits(), bulk_endpoint.JOINER_STREAMS
    views = height.MAX_VIEWS_AHEAD + height.MAX_VIEWS_BEHIND
    proposals = height.MAX_PROPOSAL_VIEWS_AHEAD + height.MAX_PROPOSAL_VIEWS_BEHIND
    bounds = [
        f"{gossip.messages_per_s:.0f} messages and {gossip.bytes_per_s / MIB:.0f} MiB a second",
        f"{MAX_APPLICANTS}; {MAX_ACCOUNTS:,}, closed {JOIN_LIFE_MS // 60_000} minutes after",
        f"{MAX_KEYS} keys with {MAX_ENTRIES} entries of 4 KiB: {MAX_KEYS * MAX_ENTRIES >> 8} MiB",
        f"{MAX_NON_MEMBERS} at a time, of {MAX_DESCRIPTION_PIECES} MiB",
        f"with {guests.total_calls} calls of 4 MiB: {4 * guests.total_calls} MiB",
        *(
            f"{limits.total_calls // 2:,}, and {limits.concurrent_calls} from one address"
            for limits in (members.streams, joiners, SPLICE_LIMITS, PUNCH_LIMITS)
        ),
        f"closed after {members.handshake_s:.0f} s without a member's certificate",
        f"{SPLICE_LIMITS.bytes_per_s / 1e6:.0f} MB/s for one address",
        f"{PUNCH_LIMITS.calls_per_s:.0f} a second from one address",
        f"{statement_pool.MAX_BYTES_PER_SENDER >> 10} KiB for others",
        f"{views} views of votes, and {proposals} proposals of 62 KiB",
        f"{calls.concurrent_calls} at a time and {calls.calls_per_s:.0f} a second; "
        f"half of all {calls.total_calls}",
    ]
    text = (DOCS / "concepts" / "threat-model.md").read_text()
    assert [bound for bound in bounds if bound not in text] == []


def test_every_guarantee_of_the_threat_model_has_a_test_in_ci() -> None:
    lines = (DOCS / "concepts" / "threat-model.md").read_text().splitlines()
    rows = [re.findall(r"[\w/]*\btest_\w+\.py", line) for line in lines if line.startswith("|")]
    places = [ROOT / "tests" / name for name in ("unit", "integration")]
    nightly_only = [
        names
        for names in rows
        if names
        and not any(name.startswith(("networks/", "scenarios/")) for name in names)
        and not any((place / name).exists() for place in places for name in names)
    ]
    assert sum(map(bool, rows)) > 50
    assert nightly_only == []
