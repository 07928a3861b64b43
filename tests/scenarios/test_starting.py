"""How long machines on home connections wait for their first round, at `fineweb-124m`'s size."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scaled import scale_up
from lab.virtual.scenes import continue_on, pin_checkpoint, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire import decode, encode
from psyche_p2p.wire.requests import HaveReply, Holding

PRESET = load_run_config(Path("fineweb-124m"))
PARAMETERS = count_parameters(PRESET.model)
WEIGHTS_BYTES = 4 * PARAMETERS
COPY_S = 8 * WEIGHTS_BYTES / 20e6
"""The time in which an uplink sends the weights once."""
TOKENIZER = {"merges.txt": bytes(1_355_256)}
"""As large as GPT-2's tokenizer.json. The built-in data allows no file of that name."""
SHARE_TOKENS = 4 * 32
TRAINING_S = PRESET.round_tokens / 8 / 85_000
"""The compute of the preset's first rounds on eight RTX 4090s, before its batch has grown."""


@contextmanager
def start(world: World, count: int, *, is_pretrained: bool = False) -> Iterator[list[Machine]]:
    """Start all machines at once, with the preset's rules for members and its timeouts."""
    changes = {
        "members": PRESET.members.model_dump(),
        "rounds": PRESET.rounds.model_dump(),
        "rounds.global_batch_size": 4 * count,
        "rounds.max_batch_growth": 1,
        "optimizer.bits": 2,
    }
    initial = world.folder / "initial"
    template = with_changes(tiny_run("model.max_tier=0"), changes)
    config = pin_checkpoint(template, initial, TOKENIZER, seed=1 if is_pretrained else None)
    with scale_up(world, config, PARAMETERS) as scaled:
        world.patience_s = 1500.0
        for checkpoint in (initial, *[None] * (count - 1)):
            machine = scaled.add(tokens_per_s=SHARE_TOKENS / TRAINING_S, checkpoint=checkpoint)
            machine.device.evaluation_share = 0.0  # the held-out set does not shrink with the batch
        world.start_run(config)
        yield list(world.machines)


def time_first_round(world: World, machines: list[Machine]) -> float:
    """Return the seconds from the moment at which the last model has loaded until round 0 opens."""
    founder = machines[0]
    world.until(lambda: founder.seen(events.PhaseEntered, phase="TRAIN"))
    return world.now_s - founder.device.start_s


def test_seeded_run_of_eight_opens_within_a_minute(world: World) -> None:
    with start(world, 8) as machines:
        assert time_first_round(world, machines) < 60
        assert sum(machine.link.sent_bytes for machine in machines) < WEIGHTS_BYTES / 20
        world.until(lambda: all(machine.seen(events.Trained, round=0) for machine in machines))


def claim_chunks(answer: Callable[[bytes], bytes | None]) -> Callable[[str, bytes], bytes | None]:
    """Return a link's tampering that claims most chunks of a download, and falsifies each."""

    def tamper(method: str, data: bytes) -> bytes | None:
        if method == "Have":
            holdings = decode(HaveReply, data).holdings
            claims = (Holding(held.chunk_count, b"\x7f" * len(held.chunks)) for held in holdings)
            return encode(HaveReply(tuple(claims)))
        return answer(data) if method == "Fetch" else data

    return tamper


LIES: dict[str, Callable[[bytes], bytes | None]] = {
    "withholds": lambda _: None,
    "corrupts": lambda data: bytes(len(data)),
}


@pytest.mark.ci_cases("4-withholds")
@pytest.mark.parametrize("lie", ["honest", *LIES])
@pytest.mark.parametrize("count", [4, 8])
def test_joiners_share_pretrained_weights(world: World, count: int, lie: str) -> None:
    """Without sharing, the founder would send a copy to each joiner."""
    with start(world, count, is_pretrained=True) as machines:
        liars = machines[-((count - 1) // 3) :] if lie in LIES else []
        for liar in liars:
            liar.is_honest = False
            liar.link.tamper = claim_chunks(LIES[lie])
        # A liar gives nothing back for what it takes from the founder's uplink.
        assert time_first_round(world, machines) < (1.5 + len(liars) / 2) * COPY_S
        assert all(joiner.seen(events.Resynced) for joiner in machines[1:])


@pytest.mark.ci_cases("2-2")
@pytest.mark.parametrize(("awake", "asleep"), [(2, 2), (5, 3)])
def test_members_of_a_successor_train_within_three_minutes(
    world: World, awake: int, asleep: int
) -> None:
    """Too many machines are suspended for a quorum, and the owner continues the run."""
    with start(world, awake + asleep) as machines:
        world.until_round(1)
        owner, *members = machines[:awake]
        for sleeper in machines[awake:]:
            sleeper.close_lid()
        world.until(lambda: owner.has_logged("no quorum"))
        owner.interrupt()
        world.until_exit(owner)
        began_s = world.now_s
        sent_bytes = owner.link.sent_bytes
        first = continue_on(world, owner, key_path=world.folder / OWNER_KEY).resume.round
        known = [len(member.seen(events.Trained, round=first)) for member in members]
        world.until(
            lambda: all(
                len(member.seen(events.Trained, round=first)) > count
                for member, count in zip(members, known, strict=True)
            )
        )
        assert world.now_s - began_s < 180
        assert owner.link.sent_bytes - sent_bytes < WEIGHTS_BYTES / 10
        assert not any(member.seen(events.Resynced) for member in members)
