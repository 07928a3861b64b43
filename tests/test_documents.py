"""The documents: the pages, sections, tests and commands that they name exist."""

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
from psyche_p2p.net.relay.registry import RelayLimits
from psyche_p2p.net.transport.protocol import MAX_DESCRIPTION_PIECES, MIB
from psyche_p2p.node.network import bulk_endpoint
from psyche_p2p.node.network.peer_directory import MAX_STRANGERS
from psyche_p2p.node.sync import genesis

ROOT = Path(__file__).parent.parent
PAGES = [ROOT / "README.md", ROOT / "SECURITY.md", *sorted((ROOT / "docs").glob("*.md"))]
SOURCES = [
    path
    for folder, ending in (("psyche_p2p", "py"), ("tests", "py"), ("proto", "proto"))
    for path in (ROOT / folder).rglob(f"*.{ending}")
]


def _headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)


def _anchor(heading: str) -> str:
    """As GitHub makes it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_link_leads_somewhere(page: Path) -> None:
    broken = []
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if target.startswith("https://"):
            continue
        name, _, anchor = target.partition("#")
        found = page.parent / name if name else page
        if not found.exists() or (anchor and anchor not in map(_anchor, _headings(found))):
            broken.append(target)
    assert broken == []


def test_sections_that_the_code_names_exist() -> None:
    missing = []
    for source in SOURCES:
        text = re.sub(r"\n\s*(?:#|//)?\s*", " ", source.read_text())
        for name, section in re.findall(r'docs/(\w+\.md)(?:, "([^"]+)")?', text):
            page = ROOT / "docs" / name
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
        for line in page.read_text().splitlines()
        if line.startswith("    psyche-peer ")
    ]
    assert len(lines) > 20
    assert [line for line in lines if not _is_command(line)] == []


def _is_command(line: str) -> bool:
    """Whether the command exists, and has these options."""
    words = shlex.split(line, comments=True)[1:]
    command: click.Command | None = cli
    context = click.Context(cli)
    while isinstance(command, click.Group):
        command = command.get_command(context, words.pop(0))
    if command is None:
        return False
    known = {option for parameter in command.params for option in parameter.opts}
    return all(word in known for word in words if word.startswith("--"))


def _find_definition(path: Path, name: str) -> str:
    """The text of a class, a function or a method in a module."""
    text = path.read_text()
    nodes: list[ast.AST] = [ast.parse(text)]
    for part in name.split("."):
        nodes = [
            one
            for node in nodes
            for one in ast.iter_child_nodes(node)
            if getattr(one, "name", None) == part
        ]
    assert nodes, f"{path.name} has no {name}"
    return ast.get_source_segment(text, nodes[0]) or ""


def test_the_way_of_an_update_is_as_the_design_says_and_short() -> None:
    """The word by which a row is reached stands there, and in a file further up."""
    text = (ROOT / "docs" / "design.md").read_text()
    section = text.split("### From a gradient to the applied update")[1].split("\n#")[0]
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


def test_what_an_attack_can_cost_is_as_the_documents_say() -> None:
    gossip, calls, guests = GossipLimits(), CallLimits(), bulk_endpoint.JOINER_LIMITS
    members, relay = ServerLimits(), RelayLimits()
    views = height.MAX_VIEWS_AHEAD + height.MAX_VIEWS_BEHIND
    proposals = height.MAX_PROPOSAL_VIEWS_AHEAD + height.MAX_PROPOSAL_VIEWS_BEHIND
    said = [
        f"{gossip.messages_per_s:.0f} messages and {gossip.bytes_per_s / MIB:.0f} MiB a second",
        f"{MAX_APPLICANTS}; {MAX_ACCOUNTS:,}, closed {JOIN_LIFE_MS // 60_000} minutes after",
        f"{genesis.MAX_READY:,}, {genesis.MAX_DOCUMENTS} and {genesis.EARLY_VOTES}",
        f"{MAX_KEYS} keys with {MAX_ENTRIES} entries of 4 KiB: {MAX_KEYS * MAX_ENTRIES >> 8} MiB",
        f"{MAX_STRANGERS} at a time, of {MAX_DESCRIPTION_PIECES} MiB",
        f"with {guests.total_calls} calls of 4 MiB: {4 * guests.total_calls} MiB",
        f"{members.max_connections:,}, closed after {members.handshake_s:.0f} s",
        f"{relay.half_open} connections without a ticket, for {relay.handshake_s:.0f} s; "
        f"{relay.guest_circuits} circuits",
        f"{statement_pool.MAX_BYTES_PER_SENDER >> 10} KiB for others",
        f"{views} views of votes, and {proposals} proposals of 62 KiB",
        f"{calls.concurrent_calls} at a time and {calls.calls_per_s:.0f} a second; "
        f"half of all {calls.total_calls}",
    ]
    text = (ROOT / "docs" / "assumptions.md").read_text()
    assert [one for one in said if one not in text] == []
