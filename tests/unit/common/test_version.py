"""Input of another protocol version is refused in one line, before the rest of it is parsed."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode, Rejected, VersionError
from psyche_p2p.common.ids import Height, RunId
from psyche_p2p.common.version import PROTOCOL_VERSION, RELEASES, require_protocol_version
from psyche_p2p.config import canonical_bytes, decode_run_config, load_run_config
from psyche_p2p.config.load import SHIPPED, parse_run_config, toml_lines
from psyche_p2p.config.rules import InvalidConfigError
from psyche_p2p.coordinator.log_format import LOG_MAGIC
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.checkpoint.manifest import MANIFEST_FILE
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.net.bulk import services
from psyche_p2p.net.bulk.protocol import Misbehaviour
from psyche_p2p.node.joining.find_run import describe
from psyche_p2p.node.joining.invite_code import choose_run, parse_invite_code
from psyche_p2p.node.storage.home import Home
from psyche_p2p.wire import encode, encode_frame
from psyche_p2p.wire.requests import RunDescription
from tests.integration.net.test_description import ask
from tests.integration.node.test_find_run import ALICE, LONG_LIMITS, LONG_TIMEOUTS, PEOPLE, silent
from tests.support.cli import shell
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_config,
    make_join,
    make_listed_config,
)
from tests.support.net.builders import FixedDescription, member_client, serve_members
from tests.unit.node.test_invite_code import HOME, RUN, invited

NEXT = PROTOCOL_VERSION + 1
MUST_UPDATE = (
    f"is for protocol version {NEXT}, this software speaks {PROTOCOL_VERSION} "
    f"(psyche-p2p {RELEASES[PROTOCOL_VERSION]}); update psyche-p2p on this machine"
)
NEWER_CONFIG = f"psyche-p2p run config {NEXT}\nnot even JSON".encode()
NEWER_RUN = RunId(hash_bytes(NEWER_CONFIG))
NEWER_DESCRIPTION = RunDescription(NEWER_CONFIG, None, None, Height(0), ())
NEWER_CODE = f"psyche:{NEXT}:another/alphabet+{'z' * 5000}"
NANO = (SHIPPED / "nano.toml").read_text()


def assert_refused(capsys: pytest.CaptureFixture[str], *arguments: object) -> None:
    assert shell.run(*arguments) == ExitCode.CONFIG
    said = capsys.readouterr().err
    assert said.count("error: ") == 1
    assert said.endswith(f"{MUST_UPDATE}\n")


def test_error_names_the_side_that_must_update() -> None:
    require_protocol_version(PROTOCOL_VERSION, "a run")
    with pytest.raises(VersionError, match=f"^a run {re.escape(MUST_UPDATE)}$"):
        require_protocol_version(NEXT, "a run")
    with pytest.raises(VersionError, match="have the run's owner update"):
        require_protocol_version(PROTOCOL_VERSION - 1, "a run")


def test_version_option_shows_the_protocol_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert shell.run("--version") == ExitCode.OK
    assert f"(protocol version {PROTOCOL_VERSION})" in capsys.readouterr().out


# Run files


@pytest.mark.parametrize("command", ["inspect run", "start --run-file"])
def test_run_file_with_unknown_and_missing_keys_is_no_schema_error(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "run.toml"
    path.write_text(f"[run]\nprotocol_version = {NEXT}\ntitle = 1\n[new_section]\nkey = true\n")
    home = ["--home", tmp_path / "home"] if command.startswith("start") else []
    assert_refused(capsys, *command.split(), path, *home)
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize("value", ["0", "-1", "true", '"2"', "2.0", "[2]", "1" + "0" * 30])
def test_value_that_is_no_version_is_a_schema_error(value: str) -> None:
    text = NANO.replace("[run]", f"[run]\nprotocol_version = {value}")
    with pytest.raises(InvalidConfigError, match=r"run\.protocol_version"):
        parse_run_config(text.encode(), "run.toml")


def test_template_takes_this_version_and_is_written_with_it() -> None:
    assert "protocol_version" not in NANO
    config = load_run_config(Path("nano"))
    assert f"protocol_version = {PROTOCOL_VERSION}" in toml_lines(config)
    assert canonical_bytes(config).startswith(b"psyche-p2p run config %d\n" % PROTOCOL_VERSION)


def test_canonical_configuration_is_refused_by_its_first_line() -> None:
    with pytest.raises(VersionError, match=re.escape(MUST_UPDATE)):
        decode_run_config(NEWER_CONFIG, "a peer's")


# Invite codes and mDNS


@pytest.mark.parametrize("command", ["join", "witness --bootstrap", "run status --bootstrap"])
def test_invite_code_is_refused_by_its_prefix(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert_refused(capsys, *command.split(), NEWER_CODE, "--home", tmp_path / "home")
    assert not (tmp_path / "home").exists()


def test_lan_run_of_another_version_is_reported_but_hides_no_other() -> None:
    with pytest.raises(VersionError, match=re.escape(MUST_UPDATE)):
        choose_run(["nonsense", NEWER_CODE])
    assert choose_run([NEWER_CODE, invited(HOME)]).run_id == parse_invite_code(invited(HOME)).run_id


# Descriptions from peers


async def test_description_with_unknown_fields_is_refused_by_its_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed_fields = b"\x2a\x01\xff" + b"\xa0\x06\x01"  # 5 is no offer any more, and 100 is new
    monkeypatch.setattr(services, "encode", lambda message: encode(message) + changed_fields)
    with pytest.raises(VersionError, match=re.escape(MUST_UPDATE)):
        await ask(tmp_path, FixedDescription(NEWER_RUN, NEWER_DESCRIPTION), NEWER_RUN)


async def test_peer_cannot_fake_a_mismatch(tmp_path: Path) -> None:
    with pytest.raises(Misbehaviour, match="a config whose hash differs"):
        await ask(tmp_path, FixedDescription(RUN, NEWER_DESCRIPTION), RUN)


async def test_mismatch_does_not_wait_for_a_hanging_peer(tmp_path: Path) -> None:
    told = FixedDescription(NEWER_RUN, NEWER_DESCRIPTION)
    async with (
        serve_members(
            PEOPLE[0], tmp_path / "0", [ALICE], limits=LONG_LIMITS, make_service=silent
        ) as hanging,
        serve_members(PEOPLE[1], tmp_path / "1", [ALICE], described=told) as newer,
        member_client(ALICE, LONG_TIMEOUTS) as client,
    ):
        asking = describe(client, [hanging.contact(), newer.contact()], NEWER_RUN)
        with pytest.raises(VersionError, match=re.escape(MUST_UPDATE)):
            await asking


# Homes and checkpoints


def test_log_of_another_version_is_refused_and_left_as_it_is(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = Home(tmp_path).run_folder(NEWER_RUN).log
    log.parent.mkdir(parents=True, exist_ok=True)
    content = b"".join(map(encode_frame, (LOG_MAGIC, NEWER_CONFIG, b"genesis", b""))) + b"\xff"
    log.write_bytes(content)
    bootstrap = f"/ip4/127.0.0.1/tcp/9/p2p/{identity(1).peer_id}"
    place = ("--run", NEWER_RUN.hex(), "--bootstrap", bootstrap, "--listen", "127.0.0.1")
    assert_refused(capsys, "witness", "--home", tmp_path, "--dashboard-port", "off", *place)
    assert_refused(capsys, "inspect", "log", "--verify", log)
    assert log.read_bytes() == content


def test_checkpoint_of_another_version_keeps_its_weights(tmp_path: Path) -> None:
    folder, model = tmp_path / "checkpoint", make_config().model
    write_checkpoint(folder, model, initial_state(model, 0))
    values = json.loads((folder / MANIFEST_FILE).read_text())
    values["origin"] = {"config": NEWER_CONFIG.decode()}
    (folder / MANIFEST_FILE).write_text(json.dumps(values))
    assert open_checkpoint(folder).tensors


# Joins


@pytest.mark.parametrize(
    ("version", "who_updates"), [(PROTOCOL_VERSION - 1, "that peer"), (NEXT, "the run's owner")]
)
def test_log_admits_no_join_of_another_version(version: int, who_updates: str) -> None:
    world = World.start(make_listed_config(), {1: make_join()})
    join = make_join(nonce=world.clock_ms)
    with pytest.raises(
        Rejected, match=f"protocol version {version}, .*; {who_updates} must update"
    ):
        world.decide(admit(identity(2), replace(join, protocol_version=version), world.run_id))
    world.decide(admit(identity(2), join, world.run_id))
