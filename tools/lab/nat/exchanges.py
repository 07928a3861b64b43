"""Eight real peers on home connections exchange updates of the size of `fineweb-124m`.

The founder is the only hub, and the seven others are behind NAT. Nodes, daemons, consensus and the
arithmetic of reducers are the shipped ones, but a group computes its sum only once. The trainers
sleep, and publish noise.
"""

import random
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from lab.localnet.plan import Plan, make_run_config
from lab.nat import summing_peer
from lab.nat.routers import HOME_LINK, Internet, Nat
from lab.nat.scenes import Homes, list_events
from lab.trainer.options import TrainerOptions
from lab.wan.links import PathProfile
from psyche_p2p.common import events
from psyche_p2p.common.child import module_command
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.tokenizer_files import describe_tokenizer_files
from psyche_p2p.node.storage.home import Home

PEERS = 8
_DELAYS_MS = (26, 20, 42, 22, 38, 20, 34, 46)
"""By site. A packet takes the mean of both ends, so round trips take 40 to 88 ms."""
_LINK = replace(HOME_LINK, loss=0.0005, queue_ms=300)
_SLOW_DOWNLINK_MBIT = 12
_TOKENS_PER_S = 77_000
"""The speed of a simulated RTX 4090 with this model."""
_PROGRAM = module_command(summing_peer.__name__)
_ROUND_LIMIT_S = 900.0
_TOKENIZER = {"merges.txt": bytes(3_500_000)}
"""As large as all of GPT-2's tokenizer files together. No trainer reads it."""


@dataclass(frozen=True, slots=True)
class Troubles:
    """The sites that are worse connected than the others."""

    relayed: tuple[int, ...] = ()
    """These are behind symmetric NAT, so only the founder has a direct connection to them."""
    slow: tuple[int, ...] = ()
    """These have a downlink of 12 Mbit/s."""

    def choose_nat(self, site: int) -> Nat:
        if site == 0:
            return Nat.PUBLIC
        return Nat.SYMMETRIC if site in self.relayed else Nat.PRESERVING

    def choose_link(self, site: int) -> PathProfile:
        link = replace(_LINK, delay_ms=_DELAYS_MS[site])
        return replace(link, down_mbit=_SLOW_DOWNLINK_MBIT) if site in self.slow else link


@dataclass(frozen=True, slots=True)
class Exchange:
    """The outcome of one round. Peers are named by their sites."""

    accepted: int
    suspected: list[int]
    """The peers that any other has declared gone so far, although all are alive."""
    reducers: list[int]
    excused: list[int]
    """The peers that have given up reducing so far, because of a bad connection."""


class HomeRun:
    """The run of the eight peers."""

    def __init__(self, homes: Homes, checkpoint: Path) -> None:
        self._homes = homes
        self._checkpoint = checkpoint

    def start(self) -> float:
        """Start the founder, then all others at once; return their seconds until round 0 opens."""
        homes = self._homes
        homes.start_joiners(homes.found("--checkpoint", str(self._checkpoint)))
        return homes.wait(
            "round 0 opens", lambda: all(peer.tally.has_trained for peer in homes.peers)
        )

    def wait_for_round(self, index: int) -> Exchange:
        """Wait until every peer has applied a round, and return its outcome."""
        peers = self._homes.peers
        tallies = [peer.tally for peer in peers]
        self._homes.wait(
            f"every peer has applied round {index}",
            lambda: all((tally.param_round or 0) > index for tally in tallies),
            _ROUND_LIMIT_S,
        )
        suspected = {
            suspect
            for peer in peers
            for event in list_events(peer, events.Suspected)
            for suspect in event.peers
        }
        return Exchange(
            accepted=len(tallies[0].accepted[index]),
            suspected=[peer.number for peer in peers if peer.tally.peer in suspected],
            reducers=[
                peer.number
                for peer in peers
                if any(event.round == index for event in list_events(peer, events.Reduced))
            ],
            excused=[peer.number for peer in peers if list_events(peer, events.ReducingStopped)],
        )

    def count_forks(self) -> int:
        return self._homes.count_forks()


@contextmanager
def open_home_run(troubles: Troubles, size: float, folder: Path, seed: int) -> Iterator[HomeRun]:
    """Yield the run, whose model has the fraction `size` of the preset's parameters.

    Only the peers' logs and small files stay in `folder`.
    """
    config = _make_config(size, folder, seed)
    pace = TrainerOptions(sample_s=config.data.sequence_length / _TOKENS_PER_S, stand_in=True)
    checkpoint = folder / "checkpoint"
    checkpoint.mkdir()
    for name, content in _TOKENIZER.items():
        (checkpoint / name).write_bytes(content)
    kinds = [troubles.choose_nat(site) for site in range(PEERS)]
    links = [troubles.choose_link(site) for site in range(PEERS)]
    try:
        with (
            Internet(kinds, links, seed) as internet,
            Homes(internet, PEERS, folder, seed, config, pace, _PROGRAM) as homes,
        ):
            yield HomeRun(homes, checkpoint)
    finally:
        for large in [*folder.glob("peer*/runs/*/store"), *folder.glob(summing_peer.SUMS_FOLDER)]:
            shutil.rmtree(large)


def _make_config(size: float, folder: Path, seed: int) -> RunConfig:
    """Return the preset as a run that the founder owns."""
    preset = load_run_config(Path("fineweb-124m"))
    founder_home = folder / "peer0"
    founder_home.mkdir()
    # The trainers read no tokens, and the built-in text needs no download.
    data = load_run_config(Path("nano")).data.model_copy(
        update={"sequence_length": preset.data.sequence_length}
    )
    config = make_run_config(
        preset.model_copy(update={"data": data}), Plan((0,) * PEERS, seed=seed), None, ()
    )
    changes = {
        "run.owner": Home(founder_home).owner_key(random.SystemRandom()).peer_id,
        # An exchange does not depend on the batch, so the rounds stay short.
        "rounds.max_batch_growth": 1,
        "committee.audit_fraction": 0.0,  # noise cannot be replayed
        "model.pretrained.files": describe_tokenizer_files(_TOKENIZER),
        "model.num_layers": max(1, round(size * preset.model.num_layers)),
        "model.vocab_size": round(size * preset.model.vocab_size),
    }
    return with_changes(config, changes)
