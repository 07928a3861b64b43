"""The secret draw of the updates that `verify` re-executes.

Three draws serve three purposes. The one by samples finds a trainer that has forged much work. But
a round of one sample takes a whole step, at any learning rate that the owner chooses, and a few
such rounds can replace a model. The draw by step length finds those.

An owner controls both of these weights, and can make those of a decisive update tiny. So the last
third of the draws is uniform, which leaves every update a chance.
"""

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from random import Random

from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.runs.verification.history import LoggedRound
from psyche_p2p.training.ipc.rounds import find_step

LEAST_COUNT = 3
"""The fewest draws that include one of each kind."""
_STEP_SHARE = 0.2
"""The share of the weighted draws that go by step length. The first goes by samples."""
_CONFIDENCE = 0.95


@dataclass(frozen=True, slots=True)
class Update:
    """An accepted update, and how much it has contributed to the weights."""

    blob_hash: BlobHash
    round: int
    authors: frozenset[PeerId]
    """Its trainer, and its teacher if it had one."""
    samples: int
    local_steps: int
    step_length: float
    """Its share of the round's step, times that step's learning rate and its own local steps.

    That of an update which may have looked ahead by this one is added. The prediction is neither
    averaged nor clipped, so even a forgery of one sample can steer that update's early steps.
    """


def list_updates(logged: LoggedRound, following: LoggedRound | None = None) -> list[Update]:
    """List a round's updates. `following` is the next round in the weights, if there is one."""
    updates = _list_alone(logged)
    if following is None or following.closed.lookahead is None:
        return updates
    # By payload, since the update that a trainer has looked ahead by may count as a copy.
    payloads = {blob.trainer: blob.payload_hash for blob in logged.closed.work}
    steered = defaultdict[BlobHash | None, float](float)
    for blob, later in zip(following.closed.accepted, _list_alone(following), strict=True):
        steered[payloads.get(blob.trainer)] += later.step_length
    return [
        replace(update, step_length=update.step_length + steered[blob.payload_hash])
        for blob, update in zip(logged.closed.accepted, updates, strict=True)
    ]


def _list_alone(logged: LoggedRound) -> list[Update]:
    """List a round's updates with their own step lengths, which are 0 if it takes no step."""
    closed = logged.closed
    step = find_step(closed)
    rate = 0.0 if step is None else step.effective_rate
    round_samples = sum(blob.samples for blob in closed.accepted)
    updates = []
    for blob, slot in logged.list_updates():
        authors = frozenset({slot.trainer, slot.teacher or slot.trainer})
        samples = blob.samples
        offer = blob.batch.size
        steps = math.ceil(min(closed.offered_steps, offer) * samples / offer)
        length = rate * steps * samples / round_samples
        updates.append(Update(blob.blob_hash, closed.round, authors, samples, steps, length))
    return updates


def split_count(count: int) -> tuple[int, int, int]:
    """Divide some draws into those by samples, those by step length, and the uniform ones."""
    uniform = count // 3
    weighted = count - uniform
    by_step = math.ceil((weighted - 1) * _STEP_SHARE)
    return weighted - by_step, by_step, uniform


def draw(updates: Sequence[Update], count: int, rng: Random) -> list[Update]:
    """Draw `count` different updates: by their samples, by their step length, and uniformly."""
    weighings: tuple[Callable[[Update], float], ...] = (
        lambda update: update.samples,
        lambda update: update.step_length,
        lambda _: 1,
    )
    drawn: list[Update] = []
    for size, weigh in zip(split_count(count), weighings, strict=True):
        taken = set(drawn)
        others = (update for update in updates if update not in taken)
        drawn += _draw_weighted(others, size, weigh, rng)
    return drawn


def count_affordable(
    updates: Sequence[Update], seconds: float, estimate_s: Callable[[Update], float]
) -> int:
    """Return the largest `count` whose draw is expected to take at most `seconds`."""
    if sum(map(estimate_s, updates)) <= seconds:
        return len(updates)
    return int(seconds / estimate_drawn_s(updates, estimate_s))


def estimate_drawn_s(updates: Sequence[Update], estimate_s: Callable[[Update], float]) -> float:
    """Return the mean time of a replay, if updates are drawn by their samples.

    The count must follow from this mean. If it followed from the updates that were drawn, large
    updates would be re-executed less often than their share.
    """
    weighted_s = sum(update.samples * estimate_s(update) for update in updates)
    return weighted_s / sum(update.samples for update in updates)


def compute_share(part: Sequence[Update], updates: Sequence[Update]) -> float:
    """Return some updates' share of the samples or of the step lengths, whichever is larger."""
    if not part:
        return 0.0
    of_samples = sum(each.samples for each in part) / sum(each.samples for each in updates)
    length = sum(each.step_length for each in updates)
    of_length = sum(each.step_length for each in part) / length if length else 0.0
    return max(of_samples, of_length)


def compute_detectable_share(count: int) -> float:
    """Return the share of forged samples that `count` draws find with 95% probability."""
    by_samples, _, _ = split_count(count)
    return float(1 - (1 - _CONFIDENCE) ** (1 / by_samples))


def compute_least_chance(count: int, total: int) -> float:
    """Return the probability that `count` draws of `total` updates include any given one."""
    _, _, uniform = split_count(count)
    return uniform / (total - count + uniform)


def _draw_weighted(
    updates: Iterable[Update], count: int, weigh: Callable[[Update], float], rng: Random
) -> list[Update]:
    """Draw without replacement, in proportion to the weights (Efraimidis and Spirakis)."""

    def draw_key(update: Update) -> float:
        weight = weigh(update)
        return rng.expovariate(weight) if weight else math.inf

    return heapq.nsmallest(count, updates, key=draw_key)
