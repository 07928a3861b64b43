"""The shortest run to which `run create` gives local steps: eight rounds of a LoRA fine-tuning."""

from dataclasses import replace
from unittest.mock import patch

import pytest
from lab.attacks.catalogue import Attack
from lab.text import read_speeches
from lab.virtual.machine import Machine
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.runs.creation import create
from psyche_p2p.runs.creation.local_steps import MAX_LOCAL_STEPS
from psyche_p2p.runs.creation.plan import count_rounds, count_steps
from psyche_p2p.runs.creation.request import LENGTH_KEY, Choices, Dataset, Request
from psyche_p2p.runs.resume import Continuation, continue_run, find_predecessor
from tests.support.model.chat_model import write_chat_model
from tests.unit.runs.test_local_steps import GPU

LENGTH = 16
STEP_TOKENS = 8 * LENGTH
STEP_S = 0.4
ROUNDS = 256 // MAX_LOCAL_STEPS


def found(world: World) -> tuple[Machine, Machine]:
    """Start the planned run, and return its founder and a friend who has yet to join."""
    base = write_chat_model(world.folder / "base")
    out = world.folder / "run"
    text = world.folder / "text.txt"
    text.write_bytes(read_speeches(range(2020, 2021)))
    choices = Choices(tokens=256 * STEP_TOKENS, changes={LENGTH_KEY: LENGTH})
    request = Request(out=out, source=Dataset(str(text)), pretrained=str(base), choices=choices)
    with patch.object(create, "measure_model", return_value=replace(GPU, sample_s=STEP_S / 8)):
        config = create.make_run(request).config
    assert (count_rounds(config), count_steps(config)) == (ROUNDS, 256)
    founder, friend = (world.add(data_dir=out / "tokens", base=str(base)) for _ in range(2))
    for machine in world.machines:
        machine.device.tokens_per_s = STEP_TOKENS / STEP_S
        machine.device.step_s = GPU.step_s
    world.create_run(config, founder)
    founder.start()
    world.until_round(0)
    return founder, friend


@pytest.mark.nightly
@pytest.mark.parametrize("elapsed", [0.05, 0.95])
def test_friend_who_comes_in_the_second_round_trains_by_the_fourth(
    world: World, elapsed: float
) -> None:
    founder, friend = found(world)
    world.wait(elapsed * MAX_LOCAL_STEPS * STEP_S)
    assert world.last_round == 0
    world.join(friend)
    results = [world.until_exit(machine) for machine in (founder, friend)]
    assert {(result.is_finished, result.rounds) for result in results} == {(True, ROUNDS)}
    assert all(friend.id in world.rounds[index].trainers for index in range(3, ROUNDS))
    for machine in (founder, friend):
        assert {audit.verdict for audit in machine.seen(events.Audited)} == {"pass"}


@pytest.mark.nightly
@pytest.mark.parametrize("attack", [Attack.OTHER_TEXT, Attack.NEGATED])
def test_friend_who_cheats_in_every_round_is_caught(world: World, attack: Attack) -> None:
    founder, cheater = found(world)
    cheater.turn_byzantine()
    cheater.open_home()
    cheater.attack(attack)
    world.join(cheater)
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)
    assert world.until_exit(founder).is_finished
    (rewound,) = founder.seen(events.Rewound)
    forged = [index for index, closed in world.rounds.items() if cheater.id in closed.trainers]
    assert rewound.to_round <= min(forged) <= max(forged) <= rewound.round


def test_ctrl_c_names_the_lost_work_and_a_short_successor_keeps_eight_rounds(world: World) -> None:
    founder, _ = found(world)
    world.wait(6)  # and leaving takes 2 s more
    founder.interrupt()
    assert world.until_exit(founder).rounds == 1
    assert founder.has_logged("this machine's last 8 s of training are lost")

    earlier = find_predecessor(None, founder.options.home)
    wish = Continuation(tokens=32 * STEP_TOKENS, out=world.folder / "next")
    successor = continue_run(earlier, wish)
    config = successor.config
    assert (config.optimizer.local_steps, config.round_tokens) == (4, 4 * STEP_TOKENS)
    founder.options = successor.options
    founder.start()
    assert world.until_exit(founder).rounds == config.resume.round + 8
