"""The closing summary of `tools/localnet`: what was trained, and what was verified."""

import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

import torch
from tokenizers import Tokenizer

from lab.localnet.cheater import describe_conviction
from lab.localnet.network import LocalNetwork
from lab.localnet.outcome import Outcome
from lab.localnet.peer import Peer
from psyche_p2p.common.events import (
    AuditOutcome,
    Metrics,
)
from psyche_p2p.common.ids import Tier
from psyche_p2p.common.text import make_printable
from psyche_p2p.config import DistillationConfig, ModelConfig
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import TOKENIZER_FILE
from psyche_p2p.observe.summary import name_samples
from psyche_p2p.observe.verification import show_rounds
from psyche_p2p.training.sampling import continue_tokens

_HASH_DIGITS = 16
_SAMPLE_LINES = 8
_SAMPLE_WIDTH = 76


def describe_training(outcome: Outcome) -> Iterator[str]:
    """Describe the run's rounds, losses, traffic and peers."""
    rounds = show_rounds(outcome.rounds, outcome.rounds_kept)
    yield f"trained         {rounds} in {outcome.seconds:.1f} s"
    yield f"tokens          {outcome.tokens:,}"
    if outcome.loss_first is not None and outcome.loss_last is not None:
        yield f"training loss   {outcome.loss_first:.4f} -> {outcome.loss_last:.4f}"
    for tier, loss in outcome.heldout.items():
        yield f"held-out loss   {loss:.4f} at tier {tier}"
    if outcome.bytes_per_peer_round is not None:
        yield f"sent            {outcome.bytes_per_peer_round / 1e3:.1f} kB per peer per round"
    if outcome.training_share is not None:
        yield f"utilization     {outcome.training_share:.1%} of the training phase"
    for number, peer in enumerate(outcome.peers):
        where = f"tier {peer['tier']}" if peer["role"] == "trainer" else "witness"
        if peer["cheater"]:
            where += ", cheater"
        end = f"exit code {peer['exit_code']}"
        end = "still restarting when the others finished" if peer["stranded"] else end
        yield f"peer {number:<11}{where}, {peer['rounds_trained']} batches trained, {end}"
    for name, events in outcome.events.items():
        if events and name != "audits":  # `describe_verification` has their results
            yield f"{name:15} {sum(event.get('count', 1) for event in events)}"


def describe_distillation(peers: Sequence[Peer], config: DistillationConfig) -> Iterator[str]:
    """Say how many batches had a teacher's targets, if the run distills."""
    if not config.enabled:
        return
    metrics = (event for peer in peers for event in peer.tally.noted if isinstance(event, Metrics))
    batches = sum("teacher_divergence" in event.values for event in metrics)
    yield f"distillation    on; {batches} batches were trained with a teacher's targets"


def describe_learning(peers: Sequence[Peer], model: ModelConfig) -> list[str]:
    """Describe what the sub-models contributed, and the largest model's held-out loss."""
    tallies = [peer.tally for peer in peers if peer.tally.role == "trainer"]
    largest = min(tallies, key=lambda tally: tally.tier)
    total, lines = sum(tally.accepted_tokens for tally in tallies), []
    for tier in sorted({tally.tier for tally in tallies} - {largest.tier}) if total else ():
        share = sum(tally.accepted_tokens for tally in tallies if tally.tier == tier) / total
        size = count_parameters(model, Tier(tier)) / count_parameters(model)
        lines.append(
            f"small peers     tier {tier} has {size:.0%} of the weights, "
            f"and trained {share:.0%} of the tokens"
        )
    curve = largest.history.run_history.stated_heldout.get(largest.tier)
    if curve is not None and curve.first is not None and not curve.first.tokens:
        lines.append(f"before training held-out loss {curve.first.loss:.4f}{name_samples(curve)}")
    return lines


def describe_sample(checkpoint: Path, prompt: str) -> list[str]:
    """Let a small model continue a prompt, here and not in a peer."""
    torch.set_num_threads(1)  # on a busy machine, more threads mostly wait for each other
    model = load_model(plan_load(open_checkpoint(checkpoint)))
    tokenizer = Tokenizer.from_file(str(checkpoint / TOKENIZER_FILE))
    tokens = tokenizer.encode(prompt).ids
    text = tokenizer.decode(tokens + continue_tokens(model, tokens))
    lines = (f"  | {part}" for part in islice(_wrap(text), _SAMPLE_LINES))
    return ["", f"the trained model continues {prompt!r}:", *lines, ""]


def _wrap(text: str) -> Iterator[str]:
    """Yield the non-empty lines of generated text, which may hold any character, wrapped."""
    for line in text.expandtabs(4).split("\n"):
        yield from textwrap.wrap(make_printable(line), _SAMPLE_WIDTH)


def describe_verification(outcome: Outcome, network: LocalNetwork) -> Iterator[str]:
    """Describe what the honest peers verified, and the checks that failed."""
    if network.cheater is not None:
        yield from describe_conviction(network.cheater, network.honest)
    if (run := outcome.verified) is not None:
        rounds = f"{run.rounds_attested} rounds"
        if run.rounds_observed < run.rounds_attested:  # every peer has missed some
            rounds = f"{run.rounds_observed} of {rounds}"
        yield f"schema hash     {run.schema_hash[:_HASH_DIGITS]}"
        yield f"attested        {run.updates_accepted} updates in {rounds}, each by a quorum"
        yield from _describe_checks(network.honest)
    if outcome.param_root:
        same = "the same" if outcome.roots_equal else "NOT the same"
        whom = "every peer" if network.cheater is None else "every honest peer"
        line = f"parameters      {same} on {whom}, root {outcome.param_root[:_HASH_DIGITS]}"
        if run is not None:
            line += ", confirmed" if run.unconfirmed is None else ", not confirmed"
        yield line
    for problem in outcome.problems:
        yield f"FAILED          {problem}"


def _describe_checks(peers: Sequence[Peer]) -> Iterator[str]:
    """Describe each witness's validation of updates, and all trainers' audits."""
    audits: Counter[AuditOutcome] = Counter()
    for peer in peers:
        counts = peer.tally.verification.count_peer()
        audits.update(counts.audits)
        if peer.tally.role == "witness":
            yield (
                f"witness         {peer.name} validated {counts.updates_validated} updates, "
                f"and rejected {counts.updates_rejected}"
            )
    results = f"{audits['pass']} passed, {audits['fail']} failed, {audits['abstain']} abstained"
    if audits["differ"]:
        results += f", {audits['differ']} differed slightly"
    yield f"audits          {results}, summed over the peers"
