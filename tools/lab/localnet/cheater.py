"""The peer that `--cheater` adds: when audits can convict it, and whether they did.

All evidence comes from the honest peers' events. See docs/concepts/audits.md for the rules.
"""

from collections.abc import Iterator, Sequence

from lab.attacks.catalogue import Attack
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import CHEATER_TIER, Plan
from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.events import Audited, MemberChanged
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS

ATTACKS = {
    Attack.NEGATED: "negates its updates",
    Attack.CONSTANT_PUSH: "sends the same direction in every round",
    Attack.OTHER_TEXT: "trains on samples that it was not assigned",
}
"""The attacks on offer. Each update passes validation, and is far beyond an audit's tolerance.

So any audit of the cheater fails, at the latest the one that every trainer gets at the run's end.
"""
_FEWEST_WITHOUT_ROLLBACK = 5
"""Among so many trainers, a slow cheater may supply under an eighth, and then only be ejected."""


def require_convictable(plan: Plan, config: RunConfig) -> None:
    """Raise ConfigError if the plan has a cheater that audits might not convict."""
    if plan.cheater is None:
        return
    if obstacle := next(_list_obstacles(plan, config), None):
        cause, remedy = obstacle
        raise ConfigError(f"--cheater: {cause}", remedy)


def _list_obstacles(plan: Plan, config: RunConfig) -> Iterator[tuple[str, str]]:
    """Yield each obstacle to a conviction, with its remedy."""
    rules = rules_of(config)
    if config.model.max_tier < CHEATER_TIER:
        yield f"this run has no tier {CHEATER_TIER} for the cheater", "use --set model.max_tier=1"
    if config.model.num_experts:
        yield "audits of a mixture of experts often abstain", "use --config nano"
    if not rules.audit_permille:
        yield "this run has no audits", "use --set committee.audit_fraction=0.05"
    if not rules.has_ejections:
        yield "this run only reports failed audits", "use --set committee.audit_action=eject"
    if rules.local_steps > MAX_AUDITED_STEPS:
        yield (
            f"audits are unreliable beyond {MAX_AUDITED_STEPS} local steps",
            f"use --set optimizer.local_steps={MAX_AUDITED_STEPS}",
        )
    if plan.cheater is Attack.OTHER_TEXT and not rules.has_local_steps:
        # Their distance is about 0.4, for which a trainer is only reported.
        yield "an untrained model's gradients differ little between texts", "use --cheater negated"
    fractions = plan.helper_fractions or (0.0,) * len(plan.tiers)
    can_judge = [
        tier <= CHEATER_TIER and not 0 < fraction < 0.5**CHEATER_TIER
        for tier, fraction in zip(plan.tiers, fractions, strict=True)
    ]
    judges = sum(can_judge)
    # All peers vote, and all judges are honest. With the owner's peer among them, the judges always
    # convict. Without it, they must vouch by their number (`coordinator.audits.is_convicting`).
    needed = max(2, max_faulty(plan.peers) + 1)
    if not can_judge[0] and judges < needed:
        yield (
            (
                f"convicting a cheater among {plan.peers} peers requires the first trainer, or "
                f"else {needed} honest trainers, to have tier 0 or {CHEATER_TIER}, but --tiers has "
                f"{judges}"
            ),
            "use --tiers 0,1,1 --witnesses 1",
        )
    if plan.kill_every_s is not None:
        yield "a killed trainer may not confirm a failed audit", "leave out --kill-every"
    if plan.exit_after_s is not None:
        yield "a time limit skips the audits at the run's end", "leave out --exit-after-s"


def check_conviction(cheater: Peer, honest: Sequence[Peer]) -> Iterator[str]:
    """Yield what is missing of the failed audit, the ejection and the rollback."""
    if not any(_find_failed_audit(cheater, peer.tally) for peer in honest):
        yield "the cheater did not fail any audit"
    for peer in honest:
        trainers = max(map(len, peer.tally.accepted.values()), default=0)
        run = peer.tally.verification.count_run()
        if run is None or cheater.tally.peer not in run.ejected:
            yield f"{peer.name} did not see the cheater ejected"
        elif cheater.tally.peer in run.kept_work and trainers >= _FEWEST_WITHOUT_ROLLBACK:
            continue
        elif not run.rollbacks:
            yield f"{peer.name} saw no rollback"
        elif kept := _list_accepted(cheater, peer.tally) - peer.tally.undone_rounds:
            yield f"{peer.name} saw no rollback of the cheater's update of round {min(kept)}"


def is_expected_error(line: str, cheater: Peer | None) -> bool:
    """Return True for the log line in which an honest auditor reports the cheater."""
    return cheater is not None and f'failed its audit peer="{cheater.name}"' in line


def describe_conviction(cheater: Peer, honest: Sequence[Peer]) -> Iterator[str]:
    """Describe the failed audits, the ejection and the rollback, as far as they have happened."""
    for peer in honest:
        if audit := _find_failed_audit(cheater, peer.tally):
            yield (
                f"failed audit    {peer.name} replayed round {audit.round} of {cheater.name}: "
                f"relative error {audit.distance:.2f}"
            )
    founder = honest[0].tally
    for event in founder.noted:
        match event:
            case MemberChanged(peer=cheater.tally.peer, what="ejected"):
                yield f"ejected         {cheater.name}: {event.reason}"
    if undone := founder.undone_rounds:
        accepted = _list_accepted(cheater, founder)
        yield (
            f"rollback        rounds {min(undone)} to {max(undone)} undone, including "
            f"{len(accepted & undone)} of the cheater's {len(accepted)} updates"
        )
    run = founder.verification.count_run()
    if run is not None and cheater.tally.peer in run.kept_work:
        yield f"not rolled back {cheater.name} supplied at most an eighth of the samples"


def _find_failed_audit(cheater: Peer, auditor: Tally) -> Audited | None:
    for event in auditor.noted:
        match event:
            case Audited(peer=cheater.tally.peer, verdict="fail"):
                return event
    return None


def _list_accepted(cheater: Peer, observer: Tally) -> set[int]:
    """Return the rounds in which the observer saw an update of the cheater accepted."""
    rounds = observer.accepted.items()
    return {number for number, trainers in rounds if cheater.tally.peer in trainers}
