"""The organizer's guide from the wheel, on an emulated internet, with unattended accidents.

Eight homes start the run, and a ninth joins late. Each peer runs in a terminal window, and the
volunteers have the least disk limit. One cheats grossly, and another hides a backdoor.
This keeps two cores busy for about a quarter of an hour.
"""

import ctypes
import json
import re
import shlex
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import psutil
import pytest
from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Peer
from lab.nat.routers import Internet, Nat, why_unavailable
from lab.wan.switch import DEVICE_NAME

from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.observe.event_log import read_events
from psyche_p2p.runs.verification.history import read_lineage
from tests.networks.test_readme import watch
from tests.support.data.fineweb_hub import COMMIT, DATASET, FineWebHub, name_file, write_speeches
from tests.support.data.web_server import Request, WebServer
from tests.support.observe.chat_server import HANG, Chat, find_secret, serve_chat
from tests.support.paths import ROOT
from tests.support.readme import Machine, Window
from tests.support.real_peers import TIMEOUT_S, wait_until
from tests.support.wheel import copy_source, install_wheel

_GUIDE = (ROOT / "docs/how-to/community.md").read_text()
_HOMES = {
    "organizer": Nat.PUBLIC,
    "anna": Nat.UPNP,
    "ben": Nat.PRESERVING,
    "relayed": Nat.SYMMETRIC,
    "closing": Nat.PRESERVING,
    "mirrored": Nat.PRESERVING,
    "crashing": Nat.UPNP,
    "cheating": Nat.PUBLIC,
    "late": Nat.SYMMETRIC,
}
_SLEEPERS = ("anna", "ben")
_FORGER = "mirrored"
_ATTACKERS = ("cheating", _FORGER)
_SMALL = (
    "--sequence-length 32 --batch-size 320 --tokens 409600 "
    "--set model.num_layers=1 --set model.hidden_size=24 --set model.intermediate_size=256"
)
_FILE_TOKENS = 4096
_OUTAGE_FILE = name_file(8)
"""The first file that no peer prefetches at the start. The last fifth of the run needs it."""


def _read_command(pattern: str) -> str:
    return str(re.findall(rf"^ *(psyche-peer {pattern}.*)$", _GUIDE, re.MULTILINE)[0])


def _read_join(name: str, code: str) -> str:
    return _read_command("join .* --name").replace("anna", name).replace("psyche:...", code)


def _install(folder: Path) -> Path:
    """Build the wheel as the organizer does, and return where a volunteer has its commands."""
    source = copy_source(folder)
    (build,) = re.findall(r"^pip wheel .*$", _GUIDE, re.MULTILINE)
    subprocess.run([sys.executable, "-m", *shlex.split(build)], cwd=source, check=True)
    (pattern,) = re.findall(r"^ *pip install (\S+)$", _GUIDE, re.MULTILINE)
    (wheel,) = source.glob(pattern)
    return install_wheel(folder, wheel)


def _serve(
    internet: Internet, folder: Path, stack: ExitStack
) -> tuple[FineWebHub, WebServer, Chat]:
    """Start the Hub, a mirror and a chat on the last site.

    The calling thread stays in that site's namespace. The chat never answers its first request.
    """
    _, option, _ = internet.command(len(_HOMES), ())
    with Path(option.removeprefix("--net=")).open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    ip = internet.addresses[-1]
    hub = stack.enter_context(closing(FineWebHub(folder / "hub", ip)))
    mirror = stack.enter_context(closing(WebServer(folder / "mirror", ip=ip)))
    return hub, mirror, stack.enter_context(serve_chat(HANG, ip=ip))


class Community:
    """The machines of the members and of an outsider.

    The commands are the guide's, with two additions. Only the real Hub's CDN needs no --allow-host,
    and the machines share this one's cores.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._enter = stack.enter_context
        programs = _install(folder)
        self._internet = self._enter(Internet([*_HOMES.values(), Nat.PUBLIC]))
        with ThreadPoolExecutor(1) as thread:
            servers = thread.submit(_serve, self._internet, folder, stack).result()
        self.hub, self.mirror, self.chat = servers
        write_speeches(self.hub.folder, _FILE_TOKENS, files=48)
        shutil.copytree(self.hub.folder, folder / "mirror" / DATASET / "resolve" / COMMIT)
        self.allow = f"--allow-host {self.hub.cdn.host}"
        self.machines: dict[str, Machine] = {}
        for site, name in enumerate([*_HOMES, "outsider"]):
            machine = Machine(self._internet.command(site, ()), folder / name, programs)
            del machine.environment["HF_HUB_OFFLINE"]
            server = self.mirror if name == "mirrored" else self.hub.site
            machine.environment["HF_ENDPOINT"] = server.address[:-1]
            self.machines[name] = machine
        for name in _ATTACKERS:
            self.machines[name].environment["PYTHONPATH"] = str(ROOT / "tools")
        self.machines["relayed"].environment["PSYCHE_NOTIFY"] = self.chat.url
        self.organizer = self.machines["organizer"]
        self.windows: dict[str, Window] = {}
        self.peers: dict[str, Peer] = {}
        self._lines: dict[str, str] = {}

    def found(self) -> None:
        # As in the guide's trial of a group's network.
        create = _read_command("run create .* --out commons").replace("600m", "124m")
        self.organizer.do(f"{create} {_SMALL} {self.allow}")
        start = _read_command("start commons").replace("203.0.113.7", self._internet.addresses[0])
        self._start("organizer", f"{start} --notify {self.chat.url}")
        self.wait("the code is shown", lambda: self.windows["organizer"].has_shown("join psyche:"))

    def invite(self) -> str:
        output = self.organizer.do(_read_command("run invite --days"))
        return str(re.findall(r"psyche:\S{20,}", output)[0])

    def ask_least_limit(self, name: str, code: str) -> str:
        """Try to join with too small a disk limit, and return the option that the peer advises."""
        machine = self.machines[name]
        with machine.doing(f"{_read_join(name, code)} {self.allow} --max-disk 0.001") as refused:
            assert refused.wait(TIMEOUT_S) != ExitCode.OK
        return str(re.findall(r"pass (--max-disk \S+) or more", machine.output.read_text())[0])

    def join(self, name: str, code: str, options: str) -> None:
        line = _read_join(name, code)
        if name in _ATTACKERS:
            line = line.replace("psyche-peer", "python -m lab.attacks.byzantine_peer")
            line += " --home .psyche-p2p"
        self._start(name, f"{line} {options}")

    def open_window(self, name: str) -> None:
        """Run a member's command, which is the same after a crash."""
        self.windows[name] = self._enter(closing(Window(self.machines[name], self._lines[name])))

    @contextmanager
    def suspending(self, name: str) -> Iterator[None]:
        """Suspend a machine: no process runs, and its kernel answers no packet."""
        site = list(_HOMES).index(name)
        peer = psutil.Process(self.windows[name].process.pid)
        processes = [peer, *peer.children(recursive=True)]
        route = self._internet.run(site, "ip route show default", f"ip link set {DEVICE_NAME} down")
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
        try:
            yield
        finally:
            # As on a laptop, the programs wake before the network does.
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.resume()
            self._internet.run(site, f"ip link set {DEVICE_NAME} up", f"ip route add {route}")

    @contextmanager
    def playing_a_game(self, name: str) -> Iterator[None]:
        """Leave a machine's trainer a third of its speed, while its peer answers as before."""
        children = psutil.Process(self.windows[name].process.pid).children()
        (trainer,) = (child for child in children if "psyche_p2p.training" in child.cmdline())
        is_over = threading.Event()

        def play() -> None:
            while not is_over.wait(0.1):
                trainer.suspend()
                is_over.wait(0.2)
                trainer.resume()

        with ThreadPoolExecutor(1) as thread:
            game = thread.submit(play)
            try:
                yield
            finally:
                is_over.set()
        game.result()

    @contextmanager
    def failing_hub(self) -> Iterator[None]:
        """Take the Hub down from the first request for `_OUTAGE_FILE` to the end of the block."""
        site = self.hub.site
        serve = site.behaviour

        def fail_from_then_on(request: Request) -> None:
            if any(_OUTAGE_FILE in path for path in site.asked):
                request.answer(b"", 503)
            else:
                serve(request)

        site.behaviour = fail_from_then_on
        yield
        site.behaviour = serve

    def list_events(self, name: str) -> list[events.Event]:
        return [line.event for line in read_events(self.peers[name].events_path)]

    def wait(self, goal: str, is_reached: Callable[[], object]) -> None:
        """Wait for a goal, for as long as rounds keep closing."""
        accepted = self.peers["organizer"].tally.accepted

        def wait_for_round() -> None:
            rounds = len(accepted)
            peers = list(self.peers.values())
            wait_until(peers, goal, lambda: is_reached() or len(accepted) > rounds)

        while not is_reached():
            wait_for_round()

    def wait_for_update(self, name: str) -> None:
        accepted = self.peers["organizer"].tally.accepted
        first = len(accepted)
        peer = self.peers[name].tally.peer
        self.wait(
            f"{name} trains", lambda: any(peer in accepted[i] for i in accepted if i >= first)
        )

    def list_voters(self) -> set[str]:
        output = self.organizer.do(f"{_read_command('run status')} --json")
        members = json.loads(output[output.index("{") :])["members"]
        return {member["name"] for member in members if member["has_voting_rights"]}

    def wait_for_exit(self, name: str) -> int:
        process = self.windows.pop(name).process
        self.wait(f"{name} exits", lambda: process.poll() is not None)
        return process.returncode

    def _start(self, name: str, line: str) -> None:
        self._lines[name] = f"{line} {self.allow} --threads 1"
        self.open_window(name)
        self.windows[name].say_yes()
        self.peers[name] = self._enter(closing(watch(len(self.peers), self.machines[name])))
        self.peers[name].log_path = self.windows[name].screen


@pytest.fixture
def community(tmp_path: Path) -> Iterator[Community]:
    with ExitStack() as stack:
        yield Community(tmp_path, stack)


def gather(community: Community) -> None:
    community.found()
    codes = {name: community.invite() for name in list(_HOMES)[1:]}
    late_code = codes.pop("late")
    doctor = _read_command("doctor").replace("psyche:...", late_code)
    assert "serves the run's data" in community.machines["late"].do(f"{doctor} {community.allow}")
    least_limit = community.ask_least_limit("anna", codes["anna"])
    for name, code in codes.items():
        community.join(name, code, least_limit)
    set_attack(community.peers[_FORGER].home, Attack.HIDDEN_BACKDOOR)
    community.wait_for_update("mirrored")
    assert community.mirror.asked
    community.join("late", late_code, "--helper-fraction 0.5")
    community.wait_for_update("late")


def play_a_game(community: Community) -> None:
    with community.playing_a_game("ben"):
        for _ in range(2):
            community.wait_for_update("ben")


def crash_and_cheat(community: Community) -> None:
    community.windows["crashing"].process.kill()
    set_attack(community.peers["cheating"].home, Attack.NEGATED)
    community.wait_for_update("anna")
    community.open_window("crashing")
    assert community.wait_for_exit("cheating") != ExitCode.OK
    community.wait_for_update("crashing")


def suspend_and_close(community: Community) -> None:
    """Two of the eight voters are suspended, and a third leaves before they return."""
    assert community.list_voters() >= {*_SLEEPERS, "closing"}
    with ExitStack() as asleep:
        for name in _SLEEPERS:
            asleep.enter_context(community.suspending(name))
        while community.list_voters().intersection(_SLEEPERS):
            community.wait_for_update("relayed")
        community.windows["closing"].hang_up()
        assert community.wait_for_exit("closing") == ExitCode.OK
    assert "closing" not in community.list_voters()


def wait_for_the_hub(community: Community) -> None:
    for name in ("organizer", "relayed"):
        says_why = partial(community.windows[name].has_shown, "waiting for the training data")
        community.wait(f"{name} waits for the Hub", says_why)
    status = community.organizer.do(_read_command("run status"))
    assert "status 503" in status
    assert "helper" in status
    assert status.startswith("run fineweb-124m:"), "no log line comes first"


def read_the_chat(community: Community) -> None:
    """Both peers with the webhook have posted the ejection and the result, and kept its URL."""
    texts = set(community.chat.read_texts())  # the request that hung was sent again
    for news in ("cheating was ejected", "The run has finished"):
        posted = [text for text in texts if news in text]
        assert sorted("as seen by relayed:" in text for text in posted) == [False, True], texts
    for name in ("organizer", "relayed"):
        assert find_secret(community.machines[name].home) == []


def verify_as_outsider(community: Community) -> None:
    """The model passes, and is tainted if any of the cheater's updates stayed, which are named."""
    outsider = community.machines["outsider"]
    shutil.copytree(community.organizer.home / "commons/model", outsider.home / "commons")
    shutil.copytree(community.organizer.home / "archive", outsider.home / "commons-archive")
    line = _read_command("verify").replace("--allow-host huggingface.co", community.allow)
    with outsider.doing(line) as verifying:
        exit_code = verifying.wait(TIMEOUT_S)
    report = outsider.output.read_text()
    assert "every accepted update is well-formed, and every sum is correct" in report, report
    assert "the weights, the configuration and the tokenizer are the run's" in report, report
    assert not re.findall("^not checked", report, re.MULTILINE), report

    # The cheater began in the middle of the run, so its earlier updates are honest.
    cheater = community.peers["cheating"].tally.peer
    run = community.peers["organizer"].tally
    stayed = [i for i in run.accepted if cheater in run.accepted[i] and i not in run.undone_rounds]
    listed = re.findall(rf"^convicted +{cheater}, whose work of rounds (.*) stayed", report, re.M)
    assert re.findall(r"\d+", " ".join(listed)) == list(map(str, stayed)), report
    assert stayed or run.undone_rounds, "only a rollback removes a forged update"
    assert exit_code == (ExitCode.TAINTED if stayed else ExitCode.OK), report
    assert report.split()[-1] != "verified", report

    forger = community.peers[_FORGER].tally.peer
    start = outsider.count_output()
    with outsider.doing(f"{line} --trainer {forger}") as verifying:
        assert verifying.wait(TIMEOUT_S) == ExitCode.INCOMPLETE  # no other trainer was checked
    (named,) = re.findall("^DIFFERS.*", outsider.output.read_text()[start:], re.MULTILINE)
    assert str(forger) in named


@pytest.mark.nightly
@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
def test_an_unattended_community_finishes_and_an_outsider_verifies_its_model(
    community: Community,
) -> None:
    with community.failing_hub():
        gather(community)
        play_a_game(community)
        crash_and_cheat(community)
        suspend_and_close(community)
        wait_for_the_hub(community)
    for name in _SLEEPERS:
        community.wait_for_update(name)
    assert community.list_voters().issuperset(_SLEEPERS)

    remaining = list(community.windows)
    for name in remaining:
        assert community.wait_for_exit(name) == ExitCode.OK, name
    tallies = [community.peers[name].tally for name in remaining]
    community.wait("all have finished", lambda: all(tally.finished_at for tally in tallies))
    assert find_differences(tallies) == []
    counts = tallies[0].verification.count_run()
    assert counts is not None
    assert list(counts.ejected) == [community.peers["cheating"].tally.peer]
    seen = community.list_events("organizer")
    assert any(isinstance(event, events.RoundClosed) and event.shards > 1 for event in seen)
    named = {event.peer for event in seen if isinstance(event, events.DifferenceReported)}
    attackers = {community.peers[name].tally.peer for name in _ATTACKERS}
    assert community.peers[_FORGER].tally.peer in named
    assert named <= attackers
    assert "published work that differs" in (community.organizer.home / "screen").read_text()
    seen = community.list_events("relayed")
    assert any(isinstance(event, events.PathsChanged) and event.relayed for event in seen)

    log = community.machines["late"].do(_read_command("inspect log"))
    assert set(re.findall(r"(\w+) \(\w+\) FAILED", log)) == {"cheating"}
    assert "Release closing" in log
    score = community.organizer.do(f"{_read_command('eval commons')} {community.allow}")
    assert float(re.findall(r": +loss (\S+),", score)[0]) < 10.7
    verify_as_outsider(community)
    read_the_chat(community)
    (run,) = read_lineage(community.organizer.home / "archive", None)
    assert any(logged.closed.lookahead for logged in run.list_rounds()), "no rounds overlapped"
