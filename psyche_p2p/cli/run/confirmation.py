"""Ask the user before a command undoes work."""

import asyncio
from collections.abc import Callable

import click

from psyche_p2p.api.run import Run
from psyche_p2p.cli.terminal import has_terminal, name_peer, prompt
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.rewinds import find_point
from psyche_p2p.node.blocks.orders import DecidedOrder, require_owner, try_order
from psyche_p2p.node.permission.consent import confirm
from psyche_p2p.runs.budget import describe_repeats
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder

yes_option = click.option(
    "--yes", "assume_yes", is_flag=True, help="Confirm without a prompt, for scripts."
)


class _Unconfirmed(Exception):
    """An order must not be signed before the user has confirmed its consequences."""

    def __init__(self, order: OwnerOrder, consequences: list[str]) -> None:
        super().__init__(" ".join(consequences))
        self.order = order


class ConfirmingRun(Run):
    """A run that gets an order with lasting consequences only after the user has confirmed it."""

    def submit(self, make: Callable[[RunConfig, State], OwnerOrder]) -> DecidedOrder:
        def make_if_harmless(config: RunConfig, state: State) -> OwnerOrder:
            order = make(config, state)
            require_owner(config, self.load_key())  # so that nobody confirms in vain
            if consequences := describe_consequences(config, state, order):
                raise _Unconfirmed(order, consequences)
            return order

        try:
            return super().submit(make_if_harmless)
        except _Unconfirmed as unconfirmed:
            order = unconfirmed.order
            text = str(unconfirmed)
        # The user is asked between two connections, since an idle one would time out.
        _require_confirmation(text)
        return super().submit(lambda *_: order)


def confirm_earlier_state(state: State, at_most: int) -> None:
    """Raise ConfigError unless the user confirms a successor that leaves out later rounds."""
    if at_most < state.closed_count:
        text = (
            f"The run has reached round {state.closed_count:,}. Its successor will start from "
            f"round {at_most:,} or before, without the training since then."
        )
        _require_confirmation(text)


def describe_consequences(config: RunConfig, state: State, order: OwnerOrder) -> list[str]:
    """Return a sentence for each loss that an order causes. Raises Rejected if it is invalid."""
    after = try_order(state, order)
    sentences = []
    if order.action is OwnerAction.BAN and order.peer is not None:
        member = state.find_member(order.peer)
        name = name_peer(order.peer, None if member is None else member.join.name)
        sentences.append(f"This bans {name}, which loses its points that have not vested.")
    if order.round is not None and after.rewind_target is not None:
        point = find_point(after, after.rewind_target)
        share = 1 - point.trained_samples / max(1, state.trained_samples)
        sentences.append(
            f"This rolls the run back from round {state.closed_count:,} to round {point.round:,}. "
            f"It undoes {share:.0%} of its training, and deletes later checkpoints."
        )
    if order.action is OwnerAction.DROP_FULL_MODEL:
        sentences.append(
            "The run will stop training the full model, and continue with a slice of it."
        )
    budget = order.amendment.total_tokens if order.amendment else None
    # `Run.amend` has logged how often. A smaller budget can only reduce the repeats.
    if budget and budget > state.rules.total_tokens and describe_repeats(config, budget):
        sentences.append("The run will repeat its samples, because it cannot pin further data.")
    return sentences


def _require_confirmation(consequence: str) -> None:
    if not has_terminal():
        raise ConfigError(
            f"{consequence} There is no terminal to confirm this",
            "run the command in a terminal, or add --yes",
        )
    if not asyncio.run(confirm(prompt, f"{consequence}\nContinue?")):
        raise ConfigError("you declined, and nothing was changed")
