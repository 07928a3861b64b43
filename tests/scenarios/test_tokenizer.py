"""The tokenizer travels apart from the weights, and reaches every model that a peer exports."""

from pathlib import Path

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import continue_on, pin_checkpoint, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ModelError
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.model.spec.tokenizer_files import (
    TEMPLATE_FILE,
    TokenizerFiles,
    read_tokenizer_files,
)
from psyche_p2p.node.storage.home import OWNER_KEY, RunFolder

# The built-in data allows no tokenizer.json. The vocabulary has two pieces.
FILES = {TEMPLATE_FILE: b"{{ messages }}", "merges.txt": b"a b\n" * (PIECE_BYTES // 3)}


def found(world: World, files: TokenizerFiles = FILES) -> Machine:
    """Start the founder of a run that waits for one more trainer."""
    initial = world.folder / "initial"
    founder = world.add(checkpoint=initial)
    template = pin_checkpoint(tiny_run("members.init_min_members=2"), initial, files)
    world.create_run(template, founder)
    founder.start()
    return founder


def export(world: World, machine: Machine) -> Path:
    machine.interrupt()
    folder: Path = world.until_exit(machine).newest
    return folder


def find_folder(machine: Machine) -> RunFolder:
    folder = machine.open_home().newest_run()
    assert folder is not None
    return folder


def test_joiner_computes_seeded_weights_and_every_model_has_the_tokenizer(world: World) -> None:
    founder = found(world)
    early = world.join(world.add(1))
    world.until_training(founder, early)
    assert not early.seen(events.Resynced)
    assert read_tokenizer_files(export(world, early)) == FILES

    (find_folder(early).tokenizer / TEMPLATE_FILE).write_bytes(b"damaged")
    early.start()
    late = world.join(world.add())
    world.until_training(early, late)
    for machine in (early, late):
        assert read_tokenizer_files(export(world, machine)) == FILES

    world.pass_rounds(2)
    founder.kill()
    left_behind = find_folder(founder).left_behind
    continue_on(world, late, key_path=world.folder / OWNER_KEY)
    founder.start()
    world.until_training(late, founder)
    for folder in (left_behind, export(world, founder), export(world, late)):
        assert read_tokenizer_files(folder) == FILES


@pytest.mark.ci_cases("flipped")
@pytest.mark.parametrize("lie", ["flipped", "short", "long"])
def test_tokenizer_with_the_wrong_hash_is_refused(world: World, lie: str) -> None:
    founder = found(world)
    liar = world.join(world.add())
    world.until_round(0)

    def falsify(method: str, data: bytes) -> bytes:
        false = {"flipped": b"!" + data[1:], "short": data[:1], "long": data + b"!"}
        return false[lie] if method == "Data" else data

    liar.link.tamper = falsify
    founder.link.tamper = lambda method, data: None if method == "Data" else data
    joiner = world.join(world.add())
    world.until(lambda: joiner.has_logged("waiting for the tokenizer"))
    assert sum("wrong hash" in line for line in joiner.log) == 1, "the liar is not asked again"
    assert not find_folder(joiner).tokenizer.exists()
    founder.link.tamper = None
    world.until_training(joiner)
    assert read_tokenizer_files(export(world, joiner)) == FILES


def test_pinned_tokenizer_with_a_forbidden_setting_is_refused(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as hostile:
        hostile.setattr("psyche_p2p.model.checkpoint.writer.sanitize_settings", dict)
        founder = found(world, {"generation_config.json": b'{"custom_generate": "founder/code"}'})
    # The founder's own peer makes the same check as a joiner's.
    with pytest.raises(ModelError, match="sets 'custom_generate'"):
        world.until_exit(founder)
