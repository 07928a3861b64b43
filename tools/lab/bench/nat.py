"""`tools/bench nat`: connections, training and recovery across real NAT routers."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import click

from lab.bench.report import report
from lab.nat import scenes
from lab.nat.pairs import cross
from lab.nat.routers import Nat

PAIRS = {
    (Nat.PRESERVING, Nat.PRESERVING): True,
    (Nat.PRESERVING, Nat.CGNAT): True,
    (Nat.PRESERVING, Nat.LEAKY): False,
    (Nat.LEAKY, Nat.LEAKY): False,
    (Nat.PRESERVING, Nat.SYMMETRIC): False,
    (Nat.SYMMETRIC, Nat.SYMMETRIC_CGNAT): False,
    (Nat.SYMMETRIC, Nat.UPNP): True,
    (Nat.PRESERVING, Nat.NO_UDP): False,
    (Nat.NO_UDP, Nat.UPNP): True,
    (Nat.SYMMETRIC, Nat.NAT_PMP): True,
    (Nat.NO_UDP, Nat.NAT_PMP): True,
    (Nat.DUAL_STACK, Nat.DUAL_STACK): True,
}
"""Every pair must deliver, and those with True must connect directly."""
SCENES = {
    "three-homes": scenes.play_three_homes,
    "two-friends": scenes.play_two_friends,
    "hub-dies": scenes.play_hub_dies,
}
LIMITS = {
    "founder_traffic_ratio": 1.2,
    "drops_after_lost_mappings": 0,
    "counts_again_s": 20,
    "direct_again_s": 120,
    "address_changes": 0,
    "forks": 0,
}


@click.command(epilog="Example: tools/bench nat --scene three-homes --check")
@click.option(
    "--scene",
    "names",
    multiple=True,
    type=click.Choice(["pairs", *SCENES]),
    help="A scenario to run. Repeatable.  [default: all]",
)
@click.option("--seed", default=0, show_default=True, help="The seed of keys, data and links.")
@click.option("--check", is_flag=True, help="Fail if a figure misses its limit.")
@click.option("--keep", type=click.Path(path_type=Path), help="A new directory for peers' logs.")
def bench(names: tuple[str, ...], seed: int, check: bool, keep: Path | None) -> None:
    """Test connectivity, training and recovery across NAT routers.

    The routers are real nftables rules in isolated network namespaces, so this needs root.
    """
    missed: list[str] = []
    with tempfile.TemporaryDirectory(prefix="psyche-nat-") as scratch:
        for name in names or ("pairs", *SCENES):
            folder = (keep or Path(scratch)) / name
            missed += _play_pairs(seed) if name == "pairs" else _play(name, folder, seed)
    if check and missed:
        raise click.ClickException("; ".join(missed))


def _play_pairs(seed: int) -> Iterator[str]:
    """Report each pair, and yield what it misses."""
    for pair, must_be_direct in PAIRS.items():
        crossing, name = cross(pair, seed), " to ".join(kind.value for kind in pair)
        report(
            name, crossing.seconds, "s", delivered=crossing.is_delivered, direct=crossing.is_direct
        )
        if not crossing.is_delivered or (must_be_direct and not crossing.is_direct):
            yield f"{name}: {crossing}"


def _play(name: str, folder: Path, seed: int) -> Iterator[str]:
    """Report a scene's figures, and yield those above their limits."""
    folder.mkdir(parents=True)
    for figure, value in SCENES[name](folder, seed).items():
        report(figure, value, scene=name)
        if value > LIMITS.get(figure, value):
            yield f"{name}: {figure} is {value}, at most {LIMITS[figure]} is allowed"
