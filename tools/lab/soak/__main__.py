"""`tools/bench soak`: run a real local network under continuous fault injection."""

import time
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path

import click

from lab.attacks.catalogue import BYZANTINE_PEER
from lab.localnet.display import Display, laggards, make_display
from lab.localnet.network import LocalNetwork
from lab.localnet.options import (
    SECONDS,
    conclude,
    config_option,
    emulated_links,
    network_options,
    parse_tiers,
    stop_on_signals,
    work_folder,
)
from lab.localnet.peer import LEAVE_S, Peer, end_all
from lab.localnet.plan import Plan, make_run_config, require_tiers
from lab.nat.routers import Internet, Nat
from lab.report import check_bounds, check_option
from lab.soak.attacks import AttackRotation
from lab.soak.faults import FaultInjector, most_away
from lab.soak.report import Gauge, Report, make_report, report_lines
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.common.ids import short_id
from psyche_p2p.config import load_run_config

_TICK_S = 0.1
_INTERRUPTED = 130
_ENDLESS = 10**12
_LEAST_START_S = 60.0
"""The least time for the peers to start and close their first rounds."""
_SITES = (Nat.PUBLIC, Nat.PRESERVING, Nat.PUBLIC, Nat.SYMMETRIC, Nat.PUBLIC, Nat.CGNAT)
# Epochs of seconds: a dropped peer rejoins soon, and faults also hit epoch boundaries.
_CHANGES = (
    f"run.total_tokens={_ENDLESS}",
    "schedule.warmup_tokens=6144",
    "rounds.epoch_s=30",
    "rounds.warmup_s=15",
    "rounds.max_round_train_s=10",
    "rounds.cooldown_s=0.5",
    "members.waiting_for_members_extra_s=1.0",
)


@dataclass(frozen=True, slots=True)
class Limits:
    """The durations and size limit of a soak test."""

    seconds: float
    """Duration of fault injection, excluding start-up and recovery."""
    every_s: float
    stall_s: float
    """Timeout for the next closed round; a peer has twice as long to recover."""
    most_peers: int


class Soak:
    """The supervisor of one soak test."""

    def __init__(
        self,
        network: LocalNetwork,
        limits: Limits,
        display: Display,
        rotation: AttackRotation | None,
    ) -> None:
        self._network = network
        self._limits = limits
        self._display = display
        self._rotation = rotation
        self._faults = FaultInjector(network, limits.every_s, limits.most_peers, rotation)
        self._gauge = Gauge()
        self._problems: list[str] = []
        self._closed = 0
        self._round_s = self._began_s = 0.0

    def run(self) -> Report:
        """Start the peers, inject faults, wait for recovery, shut down and report."""
        peers = self._network.assemble()
        self._began_s = self._round_s = time.monotonic()
        is_interrupted = False
        try:
            self._start_all(peers)
            self._gauge.samples.clear()  # the start connects to every peer, which is no leak
            self._follow(self._limits.seconds, is_calm=False)
            if self._rotation is not None:
                self._rotation.stop()
            self._follow(2 * self._limits.stall_s, is_calm=True)
        except KeyboardInterrupt:
            is_interrupted = True
        finally:
            self._display.close()
            self._faults.wake_all()
            self._problems += end_all(peers, LEAVE_S)
            for peer in peers:
                peer.close()
        return make_report(
            [
                peer
                for peer in peers
                if self._rotation is None or peer.number != self._rotation.number
            ],
            self._faults,
            self._rotation,
            self._gauge.growth(),
            self._problems,
            time.monotonic() - self._began_s,
            is_interrupted=is_interrupted,
        )

    def _start_all(self, peers: list[Peer]) -> None:
        """Start the first peer, then the others, and wait until all have seen a round close."""
        first, *others = peers
        self._network.start(first)
        while not first.tally.addresses and not self._problems:
            self._tick()
        for peer in others:
            self._network.start(peer)
        while not all(peer.tally.is_in_step for peer in peers) and not self._problems:
            self._tick()

    def _follow(self, seconds: float, *, is_calm: bool) -> None:
        """Supervise until the time is up, a problem occurs or, if calm, all peers are back."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s and not self._problems:
            if self._rotation is not None and not is_calm:
                self._attack(self._rotation)
            fault = self._faults.turn(time.monotonic(), is_calm)
            if fault is not None:
                name = short_id(fault.peer.tally.peer)
                self._display.print_line(f"peer {fault.peer.number} ({name}): {fault.kind.value}")
            self._tick()
            if is_calm and not self._faults.open:
                return
            self._check_recovery()

    def _attack(self, rotation: AttackRotation) -> None:
        attack = rotation.turn(time.monotonic(), has_room=self._faults.has_room)
        if attack is not None:
            self._display.print_line(f"peer {rotation.number} attacks: {attack.value}")

    def _tick(self) -> None:
        time.sleep(_TICK_S)
        peers = self._network.peers
        for peer in peers:
            if peer.update():
                self._on_end(peer)
        now_s = time.monotonic()
        spared = self._faults.spared
        if spared.is_up:
            self._gauge.read(spared.pid, now_s)
        self._check_progress(now_s)
        self._display.show(peers, now_s - self._began_s)

    def _on_end(self, peer: Peer) -> None:
        if peer.number in self._faults.leaving and peer.exit_code in (0, _INTERRUPTED):
            return
        self._problems.append(
            f"peer {peer.number} ended with exit code {peer.exit_code}: {peer.last_log_line()}"
        )

    def _check_progress(self, now_s: float) -> None:
        last_rounds = (peer.tally.last_round for peer in self._network.peers)
        closed = max(0 if last is None else last + 1 for last in last_rounds)
        limit_s = max(self._limits.stall_s, 0.0 if closed else _LEAST_START_S)
        if closed > self._closed:
            self._closed, self._round_s = closed, now_s
        elif now_s - self._round_s >= limit_s:
            where = laggards(self._network.peers)
            self._problems.append(f"no round closed for {limit_s:g} s: {where}")

    def _check_recovery(self) -> None:
        now_s, limit_s = time.monotonic(), 2 * self._limits.stall_s
        for fault in self._faults.open:
            if now_s - fault.began_s >= limit_s:
                self._problems.append(
                    f"peer {fault.peer.number}, {fault.kind.value}, was not back within "
                    f"{limit_s:g} s: {laggards([fault.peer])}"
                )


@click.command(
    epilog="Example: tools/bench soak --minutes 3 --kill-every 10 --peers 5 --wan 25ms,0.5%,100mbit"
)
@click.option("--minutes", type=SECONDS, default=3.0, show_default=True, help="Fault duration.")
@click.option(
    "--kill-every", "every_s", type=SECONDS, default=10.0, show_default=True, help="Seconds."
)
@click.option("--peers", type=click.IntRange(2, 32), default=5, show_default=True)
@click.option(
    "--tiers",
    default="",
    callback=parse_tiers,
    help="One trainer a tier, instead of --peers.  [default: 0,0,1,0,0,1...]",
)
@click.option(
    "--joins", type=click.IntRange(0, 64), default=8, show_default=True, help="Join limit."
)
@click.option(
    "--stall-s",
    type=SECONDS,
    default=90.0,
    show_default=True,
    help="Fail when no round closes for so long, or a peer is not back within twice that.",
)
@config_option("nano")
@network_options
@click.option(
    "--byzantine",
    "has_byzantine",
    is_flag=True,
    help="Make the last peer Byzantine; it cycles through attacks.",
)
@click.option("--nat", is_flag=True, help="Put every second peer behind a NAT router. Needs root.")
@check_option
def soak(
    minutes: float,
    every_s: float,
    peers: int,
    tiers: tuple[int, ...],
    joins: int,
    stall_s: float,
    path: Path,
    changes: tuple[str, ...],
    wan: str | None,
    seed: int,
    headless: bool,
    json_path: Path | None,
    keep: Path | None,
    program: tuple[str, ...],
    has_byzantine: bool,
    nat: bool,
    check: bool,
) -> int:
    """Train with real peers on this machine while injecting faults.

    At each interval, a random peer's node, trainer or daemon is killed, or the peer is suspended,
    or it leaves and rejoins, or a new peer joins. The number of absent peers never exceeds the
    fault bound of consensus: a third of the peers, at least one. With --check, a run also fails if
    it has tested nothing: it must have injected faults, and compared parameter roots.

    \b
    Exit codes:
      0    rounds closed throughout, everyone came back, all roots were equal, nothing leaked
      2    wrong options
      3    the configuration is wrong
      5    storage error
      10   --wan or --nat, and this machine cannot; or no psyche-peer
      11   something failed: the lines FAILED say what
      130  interrupted
    """
    stop_on_signals()
    if nat and wan:
        raise click.UsageError("--nat has home links of its own; leave out --wan")
    tiers = tiers or tuple(int(number % 3 == 2) for number in range(peers))
    plan = Plan(tiers, joiners=joins, seed=seed, program=program)
    base = load_run_config(path)
    require_tiers(plan.tiers, base)
    # an epoch has to open without those who are away
    fewest = f"members.init_min_members={plan.peers - most_away(plan.peers)}"
    # a failed audit would eject the attacker before it has run all attacks
    unaudited = ("committee.audit_fraction=0",) if has_byzantine else ()
    config = make_run_config(base, plan, None, (*_CHANGES, fewest, *unaudited, *changes))
    limits = Limits(60 * minutes, every_s, stall_s, plan.peers + joins)
    programs = {plan.peers - 1: BYZANTINE_PEER} if has_byzantine else {}
    sites = list(islice(cycle(_SITES), limits.most_peers))
    setup = Internet(sites, seed=seed) if nat else emulated_links(wan, limits.most_peers, seed)
    with setup as links, work_folder(keep) as work:
        click.echo(f"{plan.peers} peers, seed {seed}; in {work.path}")
        network = LocalNetwork(plan, config, work.path, links, programs)
        rotation = AttackRotation(network, limits.seconds) if has_byzantine else None
        report = Soak(network, limits, make_display(headless, _ENDLESS), rotation).run()
        work.is_kept = keep is not None or bool(report.problems)
    is_met = {
        "faults": any(stats["count"] for stats in report.faults.values()),
        "compared roots": report.compared > 0,
    }
    return conclude(report, report_lines(report), json_path) or check_bounds(is_met, check)


if __name__ == "__main__":
    run_command(soak)
