"""A local network's home directories and command lines, and the supervisor that runs it."""

import random
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from lab.attacks.catalogue import BYZANTINE_PEER, set_attack
from lab.localnet.cheater import describe_conviction
from lab.localnet.display import Display, laggards
from lab.localnet.outcome import Outcome, check_confirmation, evaluate_run
from lab.localnet.peer import HURRIED_LEAVE_S, LEAVE_S, Peer, Tally, end_all
from lab.localnet.plan import (
    CHEATER_TIER,
    PSYCHE_PEER,
    Plan,
    identity_of,
    list_mirror_hosts,
    write_run_file,
)
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.crypto.identity import save_key
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.node.founding import found_run
from psyche_p2p.node.storage.home import Home

KEY_FILE = "peer.key"
RUN_FILE = "run.toml"
_LOOPBACK = "127.0.0.1"
_TICK_S = 0.1
_STRANDED_S = 5.0
"""The time that a restarted peer gets to finish alone, after all others have."""


class Namespaces(Protocol):
    """An emulated network with a network namespace for each peer."""

    def get_host(self, peer: int, /) -> str:
        """Return the address of a peer's own interface."""

    def command(self, peer: int, arguments: Sequence[str], /) -> list[str]:
        """Return the command that runs `arguments` in a peer's namespace."""


class LocalNetwork:
    """The peers of one local network.

    The first peer gets the run file. The others get only a bootstrap address and the run id, as a
    peer on another machine would.
    """

    def __init__(
        self,
        plan: Plan,
        config: RunConfig,
        folder: Path,
        wan: Namespaces | None,
        programs: Mapping[int, Sequence[str]] | None = None,
        arguments: Mapping[int, Sequence[str]] | None = None,
    ) -> None:
        """By peer number, `programs` replaces the executable and `arguments` adds options."""
        self.plan = plan
        self.config = config
        self.folder = folder
        self._wan = wan
        self._programs = programs or {}
        self._arguments = arguments or {}
        self.peers: list[Peer] = []

    @property
    def honest(self) -> list[Peer]:
        return [peer for peer in self.peers if not peer.is_cheater]

    @property
    def cheater(self) -> Peer | None:
        return next((peer for peer in self.peers if peer.is_cheater), None)

    def assemble(self) -> list[Peer]:
        """Create every peer's home directory and key, and found the run; no peer is started."""
        self.peers = [self._make_peer(number) for number in range(self.plan.peers)]
        home = Home(self.peers[0].home)
        entropy = random.SystemRandom()
        # As in users' runs, the first peer is the owner's. Founding adds no owner by itself, since
        # the allowlist has all peers. Nobody could then vouch for a tier that one peer holds.
        owner = self.config.run.owner or home.owner_key(entropy).peer_id
        owned = with_changes(self.config, {"run.owner": owner})
        self.config = found_run(owned, None, home, entropy, SystemClock().time_ms())
        write_run_file(self.config, self.folder / RUN_FILE)
        return self.peers

    def add(self, tier: int) -> Peer:
        """Create an additional trainer with a new identity."""
        peer = self._make_trainer(len(self.peers), tier)
        self.peers.append(peer)
        return peer

    def start(self, peer: Peer) -> None:
        """Start or restart a peer."""
        command = self._command(peer)
        if self._wan is not None:
            command = self._wan.command(peer.number, command)
        peer.start(command)

    def _make_peer(self, number: int) -> Peer:
        tiers = self.plan.tiers
        if number < len(tiers):
            return self._make_trainer(number, tiers[number])
        home, peer = self._make_home(number)
        if self.plan.cheater is not None and number == len(tiers):
            set_attack(home, self.plan.cheater)
            return Peer(number, Tally(peer, CHEATER_TIER, "trainer"), home, is_cheater=True)
        return Peer(number, Tally(peer, 0, "witness"), home)

    def _make_trainer(self, number: int, tier: int) -> Peer:
        home, peer = self._make_home(number)
        return Peer(number, Tally(peer, tier, "trainer"), home)

    def _make_home(self, number: int) -> tuple[Path, PeerId]:
        home = self.folder / f"peer{number}"
        home.mkdir()
        identity = identity_of(self.plan.seed, number)
        save_key(identity, home / KEY_FILE)
        return home, identity.peer_id

    def _command(self, peer: Peer) -> list[str]:
        host = _LOOPBACK if self._wan is None else self._wan.get_host(peer.number)
        argv = ["--home", str(peer.home), "--listen", f"{host}:0"]
        argv += ["--dashboard-port", "off", "--yes", "--name", peer.name]
        others = [other for other in self.honest if other is not peer and other.is_up]
        known = [address for other in others for address in other.tally.addresses]
        if peer.number > 0:
            known += self.peers[0].tally.addresses  # its last address, if no peer is up
            argv += ["--run", run_id(self.config).hex()]
        else:
            argv += ["--run-file", str(self.folder / RUN_FILE)]
        known.sort(key=lambda address: not parse_multiaddr(address).is_public)  # hubs first
        argv += ["--bootstrap", known[0]] if known else []
        program = self._programs.get(peer.number, self.plan.program)
        if peer.is_cheater and program == PSYCHE_PEER:  # --program replaces the cheater too
            program = BYZANTINE_PEER
        own = self._arguments.get(peer.number, ())
        if peer.tally.role == "witness":
            return [*program, "witness", *argv, *own]
        argv += ["--tier", str(peer.tally.tier), "--threads", str(self.plan.threads)]
        argv += ["--device", self.plan.device]
        if self.plan.helper_fractions and not peer.is_cheater:
            argv += ["--helper-fraction", str(self.plan.helper_fractions[peer.number])]
        if self.plan.data_dir is not None:
            argv += ["--data-dir", str(self.plan.data_dir)]
        for host in list_mirror_hosts(self.config):
            argv += ["--allow-host", host]
        if self.plan.checkpoint is not None:
            argv += ["--checkpoint", str(self.plan.checkpoint)]
        if self.plan.base:
            argv += ["--base", self.plan.base]
        return [*program, "start", *argv, *own]


class Supervisor:
    """The supervisor of an assembled network, from the first start to the last exit."""

    def __init__(self, network: LocalNetwork, display: Display) -> None:
        self._network = network
        self._plan = network.plan
        self._display = display
        self._random = random.Random(network.plan.seed)
        self._problems: list[str] = []
        self._began_s = self._progressed_s = self._next_kill_s = 0.0
        self._training_since_s: float | None = None
        self._progress: tuple[int, ...] = ()
        self._victim: Peer | None = None
        """The peer that was killed last."""
        self._killed_s = self._others_ended_s = 0.0
        self._shown: set[str] = set()
        """The lines about the cheater that were printed already."""

    def run(self, tokens_wanted: int) -> Outcome:
        """Run the network until it finishes or is interrupted, and evaluate it."""
        self._began_s = self._progressed_s = time.monotonic()
        is_interrupted = False
        leave_s = HURRIED_LEAVE_S
        peers = self._network.peers
        try:
            self._network.start(peers[0])
            while not self._is_over():
                self._poll()
                time.sleep(_TICK_S)
            if not self._problems:
                leave_s = LEAVE_S
        except KeyboardInterrupt:
            is_interrupted, tokens_wanted = True, 0
        finally:
            self._display.close()
            if cheater := self._network.cheater:
                cheater.kill()  # it may have been cut off before it learned of its ejection
            self._problems += end_all(peers, leave_s)
            for peer in peers:
                peer.close()
        if not self._problems and not is_interrupted:
            self._problems += check_confirmation(self._plan, peers)
        seconds = time.monotonic() - self._began_s
        return evaluate_run(peers, self._problems, tokens_wanted, seconds, is_interrupted)

    def _is_over(self) -> bool:
        if self._problems:
            return True
        if self._is_time_up():
            return True
        return all(peer.exit_code == 0 or peer.is_stranded for peer in self._network.honest)

    def _is_time_up(self) -> bool:
        """Apply the time limit, which spares the start and the first round.

        `_check_progress` ends a network that hangs in either.
        """
        limit_s = self._plan.exit_after_s
        if limit_s is None or self._training_since_s is None:
            return False
        trainers = [peer.tally for peer in self._network.honest if peer.tally.role == "trainer"]
        is_late = time.monotonic() >= self._training_since_s + limit_s
        return is_late and all(tally.roots for tally in trainers)

    def _poll(self) -> None:
        ended = [peer for peer in self._network.peers if peer.update()]
        for peer in ended:  # once the others' events are read too
            self._on_end(peer)
        if self._network.peers[0].tally.addresses:
            for peer in self._network.peers:
                if not peer.is_up and peer.exit_code is None:
                    self._network.start(peer)
        has_begun = any(peer.tally.has_trained for peer in self._network.honest)
        if has_begun and self._training_since_s is None:
            self._training_since_s = time.monotonic()
        self._check_progress()
        self._kill_one_if_due()
        self._release_victim()
        self._show_conviction()
        self._display.show(self._network.peers, time.monotonic() - self._began_s)

    def _show_conviction(self) -> None:
        """Print each step of the cheater's conviction once, as it happens."""
        if (cheater := self._network.cheater) is None:
            return
        for line in describe_conviction(cheater, self._network.honest):
            if line not in self._shown:
                self._shown.add(line)
                self._display.print_line(line)

    def _on_end(self, peer: Peer) -> None:
        if peer.is_cheater and peer.exit_code == ExitCode.REJECTED:
            return  # the outcome checks the ejection against the honest peers' events
        if peer.exit_code == ExitCode.NETWORK and self._has_missed_the_end(peer):
            peer.is_stranded = True
        elif peer.exit_code != 0:
            last_line = peer.last_log_line()
            self._problems.append(
                f"peer {peer.number} ended with exit code {peer.exit_code}: {last_line}"
            )
        elif peer.tally.finished_at is None:
            self._problems.append(f"peer {peer.number} ended before the run was finished")

    def _has_missed_the_end(self, peer: Peer) -> bool:
        """Return whether all others have finished, within the time that a killed peer may need."""
        others = (other for other in self._network.peers if other is not peer)
        ends = {other.tally.finished_at for other in others}
        is_recent = time.monotonic() - self._killed_s < self._plan.give_up_after_s
        is_late = peer is self._victim and peer.tally.finished_at is None
        return is_late and is_recent and bool(ends) and None not in ends

    def _release_victim(self) -> None:
        """End a restarted peer that has no other peer left to catch up from."""
        victim, now_s = self._victim, time.monotonic()
        if [peer for peer in self._network.peers if peer.is_up] != [victim]:
            self._others_ended_s = now_s
        elif victim and now_s - self._others_ended_s >= _STRANDED_S:
            victim.is_stranded = self._has_missed_the_end(victim)
            if victim.is_stranded:
                victim.kill()

    def _check_progress(self) -> None:
        """Record a problem if the run has stalled for `give_up_after_s`."""
        tallies = [peer.tally for peer in self._network.honest]
        progress = (
            sum(tally.history.started is not None for tally in tallies),
            sum(tally.history.run_history.run is not None for tally in tallies),
            sum(tally.has_trained for tally in tallies),
            # rounds without updates could go on for ever
            max(tally.history.run_history.tokens for tally in tallies),
            sum(peer.exit_code == 0 for peer in self._network.peers),
        )
        now_s = time.monotonic()
        if progress != self._progress:
            self._progress, self._progressed_s = progress, now_s
        elif now_s - self._progressed_s >= self._plan.give_up_after_s:
            self._problems.append(
                f"no progress for {self._plan.give_up_after_s:g} s: {laggards(self._network.peers)}"
            )

    def _kill_one_if_due(self) -> None:
        """Kill and restart a random peer, once all have recovered from the previous kill."""
        every_s, now_s = self._plan.kill_every_s, time.monotonic()
        if every_s is None or not all(p.is_up and p.tally.is_in_step for p in self._network.peers):
            return
        if any(peer.tally.finished_at is not None for peer in self._network.peers):
            return
        if self._next_kill_s == 0.0:
            self._next_kill_s = now_s + every_s
        if now_s < self._next_kill_s:
            return
        self._next_kill_s = now_s + every_s
        peer = self._random.choice(self._network.peers)
        self._display.print_line(f"killing {peer.name}")
        self._victim, self._killed_s = peer, now_s
        peer.kill()
        peer.kills += 1
        self._network.start(peer)
