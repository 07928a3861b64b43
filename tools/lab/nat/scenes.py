"""Real peers in homes behind NAT. Joiners get an invite code and nothing else."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path
from typing import Self

from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import PSYCHE_PEER, Plan, identity_of, make_run_config, write_run_file
from lab.nat.routers import Internet, Nat
from lab.trainer.options import TrainerOptions
from psyche_p2p.common import events
from psyche_p2p.common.errors import LocalError
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.crypto.identity import save_key

_NANO = Path(__file__).parents[3] / "configs" / "nano.toml"
_CHANGES = ("model.num_layers=1", "rounds.equal_batches=true", "committee.audit_fraction=0")
_PACE = TrainerOptions(step_s=1.0)
_BOOTSTRAP_PORT = 4001
_GIVE_UP_S = 300.0
_POLL_S = 0.1


class Homes:
    """One trainer in each of the first sites. The peers are killed at the end of `with`."""

    def __init__(
        self,
        internet: Internet,
        trainers: int,
        folder: Path,
        seed: int,
        config: RunConfig,
        pace: TrainerOptions,
        program: Sequence[str] = PSYCHE_PEER,
    ) -> None:
        self.internet = internet
        self._folder = folder
        self._pace = pace
        self._program = program
        self._commands: dict[int, list[str]] = {}
        write_run_file(config, folder / "run.toml")
        self.peers = [self._make_peer(site, seed) for site in range(len(internet.addresses))]
        self.trainers = self.peers[:trainers]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for peer in self.peers:
            peer.kill()
            peer.close()

    def start_bootstrap(self) -> str:
        """Start a bootstrap peer at the last site, and return its multiaddr."""
        peer, port = self.peers[-1], _BOOTSTRAP_PORT
        key = str(peer.home / "peer.key")
        self._start(peer, ["bootstrap", "--identity", key, "--listen", f"/ip4/0.0.0.0/tcp/{port}"])
        self.wait("the bootstrap peer is up", lambda: "ready" in peer.log_path.read_text())
        return f"/ip4/{self.internet.addresses[-1]}/tcp/{port}/p2p/{peer.tally.peer}"

    def found(self, *options: str) -> str:
        """Start the founder, and return its invite code."""
        founder, run_file = self.peers[0], str(self._folder / "run.toml")
        self._start_trainer(founder, ["start", "--run-file", run_file, *options])
        self.wait("there is an invite code", lambda: bool(list_events(founder, events.Invited)))
        return list_events(founder, events.Invited)[-1].invitation

    def join(self, code: str) -> float:
        """Start all other trainers, and return the seconds until three rounds count them all."""
        self.start_joiners(code)
        return self.wait_for_rounds(3)

    def start_joiners(self, code: str) -> None:
        for peer in self.trainers[1:]:
            self._start_trainer(peer, ["join", code])

    def restart(self, peer: Peer) -> None:
        peer.kill()
        peer.start(self._commands[peer.number])

    def wait_for_rounds(self, count: int, trainers: Sequence[Peer] = ()) -> float:
        """Return the seconds until `count` more rounds have accepted all of these trainers."""
        wanted = {peer.tally.peer for peer in trainers or self.trainers}
        tally = (trainers or self.trainers)[0].tally
        first = max((peer.tally.last_round or 0 for peer in self.trainers), default=0) + 1

        def is_reached() -> bool:
            rounds = (held for index, held in tally.accepted.items() if index >= first)
            return sum(wanted <= set(held) for held in rounds) >= count

        return self.wait(f"{count} rounds count every trainer", is_reached)

    def is_direct(self) -> bool:
        """Return True if every two trainers are connected without a hub."""
        paths = {peer: list_events(peer, events.PathsChanged)[-1:] for peer in self.trainers}
        return all(
            any(second.tally.peer in path.direct for path in paths[first])
            for first, second in combinations(self.trainers, 2)
        )

    def count_forks(self) -> int:
        """Return the number of rounds after which two trainers had different roots."""
        rounds = {index for peer in self.trainers for index in peer.tally.roots}
        return sum(
            len({peer.tally.roots.get(index) for peer in self.trainers} - {None}) > 1
            for index in rounds
        )

    def wait(self, goal: str, is_reached: Callable[[], bool], limit_s: float = _GIVE_UP_S) -> float:
        """Return the seconds until a goal is reached; raise if a peer exits, or at a timeout."""
        began_s = time.monotonic()
        while not is_reached():
            for peer in self.peers:
                if peer.update():
                    raise LocalError(f"peer {peer.number} exited: {peer.last_log_line()}")
            if time.monotonic() > began_s + limit_s:
                raise LocalError(f"gave up waiting until {goal}", f"see the logs in {self._folder}")
            time.sleep(_POLL_S)
        return round(time.monotonic() - began_s, 1)

    def _make_peer(self, site: int, seed: int) -> Peer:
        home, identity = self._folder / f"peer{site}", identity_of(seed, site)
        home.mkdir(exist_ok=True)
        save_key(identity, home / "peer.key")
        return Peer(site, Tally(identity.peer_id, 0, "trainer"), home)

    def _start_trainer(self, peer: Peer, arguments: Sequence[str]) -> None:
        unattended = ["--home", str(peer.home), "--yes", "--dashboard-port", "off"]
        self._start(peer, [*arguments, *unattended, *self._pace.peer_arguments()])

    def _start(self, peer: Peer, arguments: Sequence[str]) -> None:
        command = ["env", "PSYCHE_UPNP=true", "OMP_NUM_THREADS=1", *self._program, *arguments]
        self._commands[peer.number] = self.internet.command(peer.number, command)
        peer.start(self._commands[peer.number])


def list_events[EventT: events.Event](peer: Peer, kind: type[EventT]) -> list[EventT]:
    return [event for event in peer.tally.noted if isinstance(event, kind)]


@contextmanager
def open_homes(
    kinds: Sequence[Nat],
    trainers: int,
    folder: Path,
    seed: int,
    changes: Sequence[str] = _CHANGES,
    pace: TrainerOptions = _PACE,
) -> Iterator[Homes]:
    """Yield the homes of a tiny run, by default with rounds of about a second."""
    plan = Plan((0,) * trainers, seed=seed)
    config = make_run_config(load_run_config(_NANO), plan, 100_000, changes)
    with (
        Internet(kinds, seed=seed) as internet,
        Homes(internet, trainers, folder, seed, config, pace) as homes,
    ):
        yield homes
