"""A stand-in for psyche-peer: writes the events of a run that goes well, or fails on request.

It has no network and trains nothing: it is for the supervisor's own logic. STAND_IN in the
environment maps a peer's number to its faults, as JSON: {"1": {"crash_at": 3}}.
"""

import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, Literal

from psyche_p2p.common.events import (
    Applied,
    Event,
    Finished,
    MemberChanged,
    PhaseEntered,
    Restarted,
    RootAgreed,
    RoundClosed,
    RunFound,
    Started,
    Stopped,
    Traffic,
    Trained,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.crypto.identity import load_key
from psyche_p2p.observe.event_log import EventLog, read_events

_ROUND_S = 0.01
_BYTES_A_ROUND = 1000


def main() -> int:
    role: Literal["trainer", "witness"] = "witness" if sys.argv[1] == "witness" else "trainer"
    words = [word for word in sys.argv[2:] if word != "--yes"]
    options = dict(zip(words[::2], words[1::2], strict=True))
    home = Path(options["--home"])
    if "--archive" in options:
        Path(options["--archive"]).mkdir(exist_ok=True)
    number = home.name.removeprefix("peer")
    misfortunes: dict[str, Any] = json.loads(os.environ.get("STAND_IN", "{}")).get(number, {})
    if "child" in misfortunes:
        child = subprocess.Popen(["sleep", "600"])
        (home / "child").write_text(str(child.pid))
    if "deaf" in misfortunes:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
    with (home / "launches").open("a") as file:
        file.write(json.dumps({"argv": sys.argv[1:], "pid": os.getpid()}) + "\n")
    is_restart = (home / "events.jsonl").exists()
    if "never_start" in misfortunes or (is_restart and "restart_hangs" in misfortunes):
        signal.pause()
    if is_restart and "restart_finds_no_peer" in misfortunes:
        others = [path for path in home.parent.glob("peer*/events.jsonl") if path.parent != home]
        while not all(b'"stopped"' in path.read_bytes() for path in others):
            threading.Event().wait(_ROUND_S)
        sys.stderr.write("error: no bootstrap peer answers; check the address\n")
        return 6
    with EventLog.open(home / "events.jsonl") as log:
        peer = StandIn(home, log, int(options.get("--tier", "0")), misfortunes)
        try:
            code = peer.run(role, options["--listen"])
        except KeyboardInterrupt:
            code = 0
        log.write(Stopped("over", code))
    return code


class StandIn:
    """A peer that believes whatever round it is in."""

    def __init__(self, home: Path, log: EventLog, tier: int, misfortunes: dict[str, Any]) -> None:
        self.home = home
        self.log = log
        self.tier = tier
        self.misfortunes = misfortunes
        self.peer = PeerId(load_key(home / "peer.key").peer_id)
        run = dict(re.findall(r"^(\w+) = (\d+)", (home.parent / "run.toml").read_text(), re.M))
        self.round_tokens = int(run["global_batch_size"]) * int(run["sequence_length"])
        self.rounds = int(run["total_tokens"]) // self.round_tokens

    def run(self, role: Literal["trainer", "witness"], host: str) -> int:
        earlier = [each.event for each in read_events(self.log.path)]
        rounds = [event.round for event in earlier if isinstance(event, RoundClosed)]
        if earlier:
            self.log.write(Restarted("node", "found its own events"))
        address = f"/ip4/{host.partition(':')[0]}/tcp/4001/p2p/{self.peer}"
        self._tell(
            Started(self.peer, self.tier, role, (address,)),
            RunFound("ab" * 32, "a run", self.rounds * self.round_tokens),
            MemberChanged(self.peer, "admitted", ""),
            PhaseEntered("WARMUP", 0, 1),
            PhaseEntered("TRAIN", 0, 2),
        )
        self._wait_for(self.misfortunes.get("first_round_after_launches", 0))
        for number in range(max(rounds, default=-1) + 1, self.rounds):
            self._round(number, role)
            if number == self.misfortunes.get("crash_at"):
                sys.stderr.write("error: out of luck; buy some\n")
                return 5
            if number == self.misfortunes.get("leave_at"):
                return 0
        self._tell(PhaseEntered("FINISHED", 0, 9), Finished(self.rounds - 1))
        return 0

    def _round(self, number: int, role: str) -> None:
        if number == self.misfortunes.get("hold_at"):
            self._wait_for(self.misfortunes.get("until_launches", 1 << 30))
        threading.Event().wait(_ROUND_S)
        if number == self.misfortunes.get("error_at"):
            sys.stderr.write("12:00:00 ERROR gpu on fire\n")
        roots = [self._root(number, level) for level in range(3 - self.tier)]
        if role == "trainer":
            self._tell(Trained(number, 0, 4, 5.0 - number * 0.1, 512, _ROUND_S))
            checkpoint = self.home / "runs" / "ab" / "checkpoints" / f"round-{number + 1:08}"
            checkpoint.mkdir(parents=True, exist_ok=True)
            (checkpoint / "made").write_text(f"by {self.home.name} in {number + 1} rounds")
        self._tell(
            RoundClosed(
                number, number + 2, 1, 1, (self.peer,), (), (number + 1) * self.round_tokens
            ),
            Applied(number, tuple(roots), 0.001),
            RootAgreed(number, tuple(self._root(number, level, False) for level in range(3))),
            Traffic(_BYTES_A_ROUND * (number + 1), 2 * _BYTES_A_ROUND),
        )

    def _root(self, number: int, level: int, may_err: bool = True) -> str:
        is_wrong = may_err and number == self.misfortunes.get("wrong_root_at")
        return hashlib.sha256(f"{number} {level} {is_wrong}".encode()).hexdigest()

    def _wait_for(self, launches: int) -> None:
        """Until the peers of this network have been so many processes, all together."""
        while self._launches() < launches:
            threading.Event().wait(_ROUND_S)

    def _launches(self) -> int:
        files = self.home.parent.glob("peer*/launches")
        return sum(len(file.read_text().splitlines()) for file in files)

    def _tell(self, *events: Event) -> None:
        for event in events:
            self.log.write(event)


if __name__ == "__main__":
    sys.exit(main())
