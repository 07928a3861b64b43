"""Agreement on per-tier param roots, when members hold different tiers of the model."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import ParamRoot, PeerId, RoundIndex, Tier
from psyche_p2p.coordinator import (
    UNHELD,
    Signed,
    State,
    Statements,
    closing_voters,
    decode_state,
    due_commands,
    encode_state,
    genesis_state,
    list_closers,
    recount_statement,
)
from psyche_p2p.coordinator.final_roots import make_close_epoch
from psyche_p2p.coordinator.full_model import drop_full_model
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.coordinator.transition import apply_command
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import verify
from psyche_p2p.wire import Attestation, Join, Phase, Role, Withdraw
from psyche_p2p.wire.commands import CloseEpoch, OpenEpoch, PeerSignature, Release
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.closing import close, head
from tests.support.coordinator.world import (
    LISTED,
    START_MS,
    World,
    admit,
    identity,
    make_config,
    make_genesis,
    make_join,
    param_roots,
)

ROOTS = 3  # of a run with max_tier 2
FALSE_ROOT = ParamRoot(b"\xee" * 32)


def join_of(tier: int | None, nonce: int = START_MS) -> Join:
    """Return a trainer's join, or a witness's if `tier` is None."""
    roles = (Role.WITNESS,) if tier is None else (Role.TRAINER, Role.WITNESS)
    return make_join(roles, tier or 0, nonce)


def mixed(*tiers: int | None, **sections: object) -> World:
    """A run whose members 1, 2, ... train at these tiers."""
    joins = {index: join_of(tier) for index, tier in enumerate(tiers, start=1)}
    return World.start(make_config(**sections), joins)  # type: ignore[arg-type]


def training(*tiers: int | None, rounds: int = 0) -> World:
    world = mixed(*tiers)
    world.run_until(Phase.TRAIN, rounds=rounds)
    return world


def peer(index: int) -> PeerId:
    return identity(index).peer_id


def with_roots(world: World, changed: dict[PeerId, tuple[ParamRoot, ...]]) -> Statements:
    """Return the honest statements, with these members attesting other param roots."""
    statements = world.statements()

    def resign(signed: Signed) -> Signed:
        if signed.sender not in changed:
            return signed
        return world.sign(
            signed.sender, replace(signed.message, param_roots=changed[signed.sender])
        )

    return replace(statements, attestations=tuple(map(resign, statements.attestations)))


def leave(world: World, leaver: PeerId) -> None:
    withdrawal = world.sign(leaver, Withdraw(world.state.epoch, "bye", START_MS + 1))
    world.decide(Release(leaver, withdrawal.message, withdrawal.signature))
    world.dead.add(leaver)


def give_up(world: World, holder: PeerId) -> None:
    """Let the last holder of the full model leave, and do not wait for it."""
    leave(world, holder)
    world.state = drop_full_model(world.state)


def settle(world: World, pool: Statements) -> State:
    world.wait(1)
    return world.decide(make_close_round(world.state, head(world), pool))


def test_members_of_all_tiers_settle_every_tiers_root() -> None:
    world = training(0, 1, 1, 2, None, rounds=2)
    state = settle(world, world.statements())
    assert (state.param_round, state.param_roots) == (2, param_roots(2))
    assert state.param_root == param_roots(2)[2] == state.param_root_of(Tier(0))
    assert [state.param_root_of(Tier(tier)) for tier in (2, 1, 0)] == list(param_roots(2))
    assert [state.root_count_of(peer(index)) for index in range(1, 6)] == [3, 2, 2, 1, 0]


def test_the_full_model_is_settled_by_its_only_holder() -> None:
    world = training(0, 1, 1, rounds=1)
    false_roots = (*param_roots(1)[:2], FALSE_ROOT)
    state = settle(world, with_roots(world, {peer(1): false_roots}))
    assert (state.param_round, state.param_roots) == (1, false_roots)
    without = [signed for signed in world.statements().attestations if signed.sender != peer(1)]
    assert settle(world, replace(world.statements(), attestations=tuple(without))).param_round == 1


def test_its_only_holder_alone_moves_no_smaller_tier() -> None:
    """Its full-model root is ignored too, since it covers roots that the others contradict."""
    world = training(0, 1, 1, rounds=1)
    settled = world.state.param_round
    state = settle(world, with_roots(world, {peer(1): (FALSE_ROOT, FALSE_ROOT, FALSE_ROOT)}))
    assert (state.param_round, state.param_roots) == (settled, param_roots(settled))


@pytest.mark.parametrize(
    "false_roots", [(FALSE_ROOT, FALSE_ROOT, FALSE_ROOT), (*param_roots(1)[:2], FALSE_ROOT)]
)
def test_one_byzantine_tier_0_holder_of_three_changes_no_root(
    false_roots: tuple[ParamRoot, ...],
) -> None:
    world = training(0, 0, 0, 1, rounds=1)
    state = settle(world, with_roots(world, {peer(2): false_roots}))
    assert (state.param_round, state.param_roots) == (1, param_roots(1))


def test_byzantine_tier_1_holder_changes_no_root() -> None:
    world = training(0, 0, 1, 1, rounds=1)
    state = settle(world, with_roots(world, {peer(3): (FALSE_ROOT, FALSE_ROOT)}))
    assert (state.param_round, state.param_roots) == (1, param_roots(1))


@pytest.mark.slow
def test_without_a_quorum_of_the_full_models_holders_nothing_is_settled() -> None:
    """Two holders must agree; the six others have a quorum for the smaller tiers only."""
    world = training(0, 0, 1, 1, 1, 1, 1, 1, rounds=1)
    settled = world.state.param_round
    state = settle(world, with_roots(world, {peer(1): (*param_roots(1)[:2], FALSE_ROOT)}))
    assert state.param_round == settled
    assert settle(world, world.statements()).param_roots == param_roots(2)


def test_roots_of_different_rounds_do_not_add_up() -> None:
    world = training(0, 0, 0, 1, rounds=2)
    early = [
        world.sign(signed.sender, replace(signed.message, param_round=RoundIndex(1)))
        if signed.sender in (peer(1), peer(2))
        else signed
        for signed in world.statements().attestations
    ]
    settled = world.state.param_round
    assert (
        settle(world, replace(world.statements(), attestations=tuple(early))).param_round == settled
    )


@pytest.mark.slow
def test_witnesses_without_a_model_count_for_blobs_and_for_no_root() -> None:
    world = training(0, None, None, None, rounds=1)
    slots = head(world).slots
    assert {slot.trainer for slot in slots} == {peer(1)}
    assert {member.peer for member in world.state.active_members} == set(map(peer, range(1, 5)))
    attestations: list[Attestation] = [signed.message for signed in world.statements().attestations]
    assert sorted(len(attestation.param_roots) for attestation in attestations) == [0, 0, 0, ROOTS]
    settled = world.state.param_round
    witnesses = [signed for signed in world.statements().attestations if signed.sender != peer(1)]
    state = settle(world, replace(world.statements(), attestations=tuple(witnesses)))
    assert len(state.closed_rounds[-1].accepted) == 1
    assert state.param_round == settled
    world.run_until(Phase.FINISHED)
    assert world.state.param_roots == param_roots(world.state.closed_count)
    points = {account.peer: account.points for account in world.state.accounts}
    assert all(points[peer(index)] >= 19 for index in (2, 3, 4))


@pytest.mark.slow
def test_witnesses_without_a_model_are_seated_first() -> None:
    members = {"min_members": 4, "init_min_members": 4}
    config = make_config(members=members, committee={"witness_nodes": 4})
    joins = {index: make_join((Role.TRAINER,)) for index in range(1, 6)}
    joins |= {index: make_join((Role.WITNESS,)) for index in (6, 7, 8)}
    world = World.start(config, joins)
    world.run_until(Phase.TRAIN, rounds=2)
    for opened in world.state.open_rounds:
        # The only trainer's seat is the founder's, so its roots need no recount.
        assert set(opened.committee) == {peer(1), peer(6), peer(7), peer(8)}
    world.run_until(Phase.FINISHED)
    assert not world.state.unconfirmed
    assert world.state.param_roots == param_roots(world.state.closed_count)


@pytest.mark.slow
@pytest.mark.parametrize("count", [0, 1, 3, 4])
def test_a_vector_of_the_wrong_length_is_rejected_and_never_proposed(count: int) -> None:
    world = training(0, 0, 1, 0, rounds=1)
    odd = param_roots(1, count)
    pool = with_roots(world, {peer(3): odd})
    command = make_close_round(world.state, head(world), pool)
    names = [head(world).committee[witnessing.witness] for witnessing in command.witnessings]
    assert sorted(names) == sorted([peer(1), peer(2), peer(4)])
    world.wait(1)
    good = close(world)
    index = head(world).committee.index(peer(3))
    (attestation,) = (signed for signed in pool.attestations if signed.sender == peer(3))
    crooked = tuple(
        replace(witnessing, param_roots=odd, signature=attestation.signature)
        if witnessing.witness == index
        else witnessing
        for witnessing in good.witnessings
    )
    with pytest.raises(Rejected, match=f"{count} param roots of .*, its tier has 2"):
        apply_command(world.state, replace(good, witnessings=crooked), verify)
    world.decide(*due_commands(world.state, pool, world.clock_ms + 60_000))


def test_a_genesis_and_a_state_have_a_root_for_every_tier() -> None:
    config, joins = make_config(), {1: make_join()}
    genesis = make_genesis(config, joins)
    for count in (0, 2, 4):
        short = replace(genesis, param_roots=param_roots(0, count))
        with pytest.raises(Rejected, match=f"{count} param roots, this run has 3 tiers"):
            genesis_state(config, short)
    state = genesis_state(config, genesis)
    with pytest.raises(Rejected, match="2 param roots, this run has 3 tiers"):
        decode_state(encode_state(replace(state, param_roots=param_roots(0, 2))), config)


def cooling(*tiers: int | None) -> World:
    world = mixed(*tiers, run={"total_rounds": 2})
    world.run_until(Phase.COOLDOWN)
    world.wait(5)
    return world


def test_an_epochs_end_needs_a_quorum_of_every_tiers_holders() -> None:
    world = cooling(0, 0, 1, 1, 1, 1, 1)
    world.dead.add(peer(1))
    assert not world.step()
    assert make_close_epoch(world.state, world.statements().attestations, ()) is None
    world.dead.clear()
    good = make_close_epoch(world.state, world.statements().attestations, ())
    assert good is not None
    without = tuple(signer for signer in good.signatures if signer.peer != peer(1))
    at_now = replace(world.state, time_ms=world.clock_ms)
    with pytest.raises(Rejected, match="1 of 2 holders of tier 0 reached its root"):
        apply_command(at_now, replace(good, signatures=without), verify)
    false_roots = (*good.param_roots[:2], FALSE_ROOT)
    with pytest.raises(Rejected, match="did not sign this Attestation"):
        apply_command(at_now, replace(good, param_roots=false_roots), verify)
    with pytest.raises(Rejected, match="2 param roots, this run has 3 tiers"):
        apply_command(at_now, replace(good, param_roots=good.param_roots[:2]), verify)
    world.decide(good)
    assert (world.state.phase, world.state.param_roots) == (Phase.FINISHED, param_roots(2))


def test_one_byzantine_holder_does_not_block_closing_the_epoch() -> None:
    """Its attestation contradicts the agreed roots, and is omitted from the command."""
    world = cooling(0, 0, 0, 1)
    pool = with_roots(world, {peer(2): (*param_roots(2)[:2], FALSE_ROOT)})
    doubled = (*pool.attestations, *with_roots(world, {peer(3): param_roots(2)[:1]}).attestations)
    (command,) = due_commands(world.state, replace(pool, attestations=doubled), world.clock_ms)
    world.decide(command)
    assert world.state.param_roots == param_roots(2)


@pytest.mark.slow
@pytest.mark.parametrize("root", [FALSE_ROOT, UNHELD], ids=["forged", "erased"])
def test_f_holders_settle_no_root_by_leaving_out_an_invited_one(root: ParamRoot) -> None:
    def collude(world: World) -> Statements:
        false = (*param_roots(world.state.closed_count)[:2], root)
        world.dead.add(peer(1))
        return with_roots(world, {peer(2): false, peer(3): false})

    world = training(0, 0, 0, 1, 1, 1, 1, rounds=1)
    world.wait(100)
    assert settle(world, collude(world)).param_root != root
    world = cooling(0, 0, 0, 1, 1, 1, 1)
    attestations = sorted(collude(world).attestations, key=lambda signed: signed.sender)
    assert make_close_epoch(world.state, attestations, ()) is None
    signatures = tuple(PeerSignature(signed.sender, signed.signature) for signed in attestations)
    with pytest.raises(Rejected, match="tier 0 may all be faulty"):
        world.decide(CloseEpoch(world.state.epoch, (*param_roots(2)[:2], root), signatures))


@pytest.mark.slow
def test_silent_voter_does_not_let_f_others_recount_alone() -> None:
    world = cooling(0, 0, 0, 1, 1, 1, 1)
    world.state = replace(world.state, closing_committee=tuple(map(peer, range(1, 7))))
    statement = recount_statement(world.state, param_roots(2))
    recounts = [world.sign(peer(index), statement) for index in (4, 5, 6)]
    assert make_close_epoch(world.state, (), recounts[:2]) is None
    command = make_close_epoch(world.state, (), recounts)
    assert command is not None
    assert not world.decide(command).unconfirmed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tiers", "places"),
    [
        ((0,), []),
        ((0, 1, 2, 2, 2, 2, 2), []),
        ((None, 0, 0, 1), []),
        ((None, 0, 1, 1), [2]),
        ((2, 0, 1, 2, 2, 2, 2), [1]),
    ],
)
def test_root_is_confirmed_by_the_founder_or_by_two_and_more_than_f_voters(
    tiers: tuple[int | None, ...], places: list[int]
) -> None:
    world = cooling(*tiers)
    assert [root.place for root in world.state.unconfirmed] == places
    world.run_until(Phase.FINISHED)
    assert [root.place for root in world.state.unconfirmed] == places


def test_holders_outside_the_closing_committee_attest_tiers_that_it_lacks() -> None:
    world = cooling(0, 0, 1, None, None)
    world.state = replace(world.state, closing_committee=(peer(3), peer(4), peer(5)))
    assert closing_voters(world.state) == frozenset(map(peer, range(1, 6)))
    assert world.step()
    assert world.state.param_roots == param_roots(2)


@pytest.mark.parametrize("liars", [(3,), (2, 3)])
def test_holders_that_vouch_restore_a_lost_tier_in_spite_of_liars(liars: tuple[int, ...]) -> None:
    world = cooling(0, 0, 0, 1, 1, 1, 1)
    lost = (*world.state.param_roots[:2], UNHELD)
    world.state = replace(world.state, param_roots=lost)
    false_roots = (*param_roots(2)[:2], FALSE_ROOT)
    statements = with_roots(world, {peer(liar): false_roots for liar in liars})
    without_owner = [signed for signed in statements.attestations if signed.sender != peer(1)]
    assert make_close_epoch(world.state, without_owner, ()) is None
    command = make_close_epoch(world.state, statements.attestations, ())
    assert command is not None
    closed = apply_command(replace(world.state, time_ms=world.clock_ms + 60_000), command, verify)
    assert closed.param_roots == param_roots(2)


def test_voters_recount_a_root_that_two_holders_dispute() -> None:
    """Of f + 1 matching recounts one is honest, and the result is deterministic."""
    world = cooling(0, 0, 1, None)
    false_roots = (*param_roots(2)[:2], FALSE_ROOT)
    attestations = with_roots(world, {peer(2): false_roots}).attestations
    good, bad = (recount_statement(world.state, roots) for roots in (param_roots(2), false_roots))

    def propose(*recounts: Signed) -> CloseEpoch | None:
        return make_close_epoch(world.state, attestations, recounts)

    assert list_closers(world.state) == {peer(1), peer(2), peer(3), peer(4)}
    lost = recount_statement(world.state, param_roots(2, 2))
    assert lost.param_roots == (*param_roots(2, 2), UNHELD)
    false_recount = world.sign(peer(2), bad)
    assert propose() is None
    assert (
        propose(false_recount, world.sign(peer(3), good), world.sign(identity(5).peer_id, good))
        is None
    )
    command = propose(false_recount, *(world.sign(peer(index), good) for index in (1, 3, 4)))
    assert command is not None
    assert [signer.peer for signer in command.signatures] == sorted(map(peer, (1, 3, 4)))
    at_now = replace(world.state, time_ms=world.clock_ms)
    few = replace(command, signatures=command.signatures[:1])
    with pytest.raises(Rejected, match="1 of 2 voters recounted these roots"):
        apply_command(at_now, few, verify)
    with pytest.raises(Rejected, match="did not sign this Recount"):
        apply_command(at_now, replace(command, param_roots=false_roots), verify)
    stranger = PeerSignature(peer(5), world.sign(peer(5), good).signature)
    with pytest.raises(Rejected, match="has no part in this epoch's recount"):
        apply_command(at_now, replace(command, signatures=(stranger,)), verify)
    world.decide(command)
    assert world.state.param_roots == param_roots(2)


@pytest.mark.slow
def test_an_epoch_ends_soon_after_its_roots_are_disputed() -> None:
    """Otherwise the updates that a recount needs would be pruned."""
    world = mixed(0, 0, 1, 1, run={"total_rounds": 200})
    world.run_until(Phase.TRAIN, rounds=3)
    settled = world.state.param_round
    while world.state.phase is Phase.TRAIN:
        settle(world, with_roots(world, {peer(2): (*param_roots(0)[:2], FALSE_ROOT)}))
    assert world.state.param_round == settled
    unsettled = world.state.closed_count - settled
    assert LONGEST.kept_rounds // 2 <= unsettled <= LONGEST.kept_rounds // 2 + 2


@pytest.mark.slow
def test_tier_without_holders_becomes_unheld_at_the_epochs_end() -> None:
    world = training(0, 1, 1, rounds=2)
    give_up(world, peer(1))
    world.run_until(Phase.COOLDOWN)
    world.wait(5)
    command = make_close_epoch(world.state, world.statements().attestations, ())
    assert command is not None
    kept = replace(command, param_roots=param_roots(world.state.closed_count))
    with pytest.raises(Rejected, match="a root of tier 0, which no member holds any more"):
        apply_command(replace(world.state, time_ms=world.clock_ms), kept, verify)
    assert world.step()
    state = world.state
    assert state.param_roots == (*param_roots(state.param_round, 2), UNHELD)
    assert state.param_root == UNHELD
    world.run_until(Phase.TRAIN, rounds=state.closed_count + 3)
    rounds = world.state.param_round
    assert rounds > state.param_round
    assert world.state.param_roots == (*param_roots(rounds, 2), UNHELD)


@pytest.mark.slow
def test_last_holder_is_dropped_for_silence_but_not_for_late_updates() -> None:
    world = training(0, 1, 1, 1, 1, 1, 1, rounds=1)
    world.busy.update((peer(1), peer(2)))
    world.run_until(Phase.TRAIN, rounds=6)
    active = {member.peer for member in world.state.active_members}
    assert peer(1) in active
    assert peer(2) not in active
    world.dead.add(peer(1))
    world.run_until(Phase.COOLDOWN)
    world.wait(100)
    assert not world.step()
    world.dead.clear()
    world.decide(admit(identity(1), join_of(0, nonce=world.clock_ms), world.run_id))
    world.run_until(Phase.WAITING_FOR_MEMBERS)
    assert world.state.param_roots == param_roots(world.state.closed_count)


@pytest.mark.slow
def test_of_two_holders_of_the_full_model_the_dead_one_is_dropped() -> None:
    world = training(0, 0, 1, 1, 1, rounds=1)
    world.dead.add(peer(2))
    world.run_until(Phase.TRAIN, rounds=8)
    member = world.state.find_member(peer(2))
    assert member is not None
    assert member.status is MemberStatus.DROPPED
    assert world.state.param_roots == param_roots(7)


@pytest.mark.slow
def test_a_forgotten_tier_is_known_again_once_its_holders_agree() -> None:
    world = training(0, 1, 1, rounds=2)
    give_up(world, peer(1))
    world.run_until(Phase.WAITING_FOR_MEMBERS)
    world.dead.clear()
    world.decide(admit(identity(1), join_of(0, nonce=world.clock_ms), world.run_id))
    world.run_until(Phase.FINISHED)
    assert world.state.param_roots == param_roots(world.state.closed_count)


def test_an_epoch_opens_only_with_all_of_the_model_that_is_known() -> None:
    world = mixed(1, 1, 2, members=LISTED)
    world.wait(100)
    assert not world.step()
    with pytest.raises(Rejected, match="needed, including a trainer of tier 0"):
        world.decide(OpenEpoch(world.state.epoch))
    world.decide(admit(identity(4), join_of(0, nonce=world.clock_ms), world.run_id))
    world.run_until(Phase.TRAIN, rounds=1)


def test_an_epoch_begins_only_if_the_full_models_holder_is_warm() -> None:
    world = mixed(0, 1, 1, 1)
    world.dead.add(peer(1))
    world.run_until(Phase.WARMUP)
    world.wait(10)
    assert world.step()
    assert world.state.phase is Phase.WAITING_FOR_MEMBERS
    world.dead.clear()
    world.run_until(Phase.TRAIN)


def test_a_full_run_has_room_for_the_only_holder_of_the_full_model() -> None:
    """It enters in addition to the voters, which keep their places."""
    members = LISTED | {"max_members": 3, "init_min_members": 3, "min_members": 2}
    world = mixed(1, 1, 1, members=members)
    world.decide(admit(identity(9), join_of(0), world.run_id))
    world.run_until(Phase.TRAIN)
    entered = {member.peer for member in world.state.members}
    assert entered == {peer(index) for index in (1, 2, 3, 9)}


def test_stub_roots_of_unlike_rounds_differ() -> None:
    """Otherwise the tests above would prove nothing."""
    roots = [*param_roots(0), *param_roots(1), UNHELD, FALSE_ROOT]
    assert len(set(roots)) == len(roots)
    assert hash_bytes(b"") != UNHELD
