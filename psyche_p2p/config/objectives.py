"""The traits of each objective, which other packages ask in place of its name."""

from dataclasses import dataclass
from typing import Literal

from psyche_p2p.common.errors import ConfigError

ObjectiveName = Literal["cross_entropy", "dpo", "grpo", "opd"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ObjectiveTraits:
    """What sets one objective apart. The losses themselves are in `objectives/`."""

    has_rollouts: bool = False
    """The data is prompts. Trainers sample completions, train on them, and publish them."""
    needs_rewards: bool = False
    """Training maximizes the run's rewards."""
    has_teacher: bool = False
    """A teacher scores the rollouts, and the update carries its scores. Rewards only measure."""
    has_pairs: bool = False
    """The data is preference pairs, and the frozen base model of a LoRA run is the reference."""
    suits_local_steps: bool = False
    """`run create` may choose local steps by itself, since they were tuned for this loss."""
    rate_divisor: int
    """The factor by which the default learning rate for fine-tuning is below cross-entropy's."""


TRAITS: dict[ObjectiveName, ObjectiveTraits] = {
    "cross_entropy": ObjectiveTraits(suits_local_steps=True, rate_divisor=1),
    "dpo": ObjectiveTraits(has_pairs=True, rate_divisor=5),
    "grpo": ObjectiveTraits(has_rollouts=True, needs_rewards=True, rate_divisor=10),
    "opd": ObjectiveTraits(has_rollouts=True, has_teacher=True, rate_divisor=3),
}


def find_traits(name: object) -> ObjectiveTraits:
    """Return the traits of an objective that a user has named; raise ConfigError if unknown."""
    for known, traits in TRAITS.items():
        if name == known:
            return traits
    raise ConfigError(f"there is no objective {name!r}", f"choose from {', '.join(TRAITS)}")
