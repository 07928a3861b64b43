"""Ten-minute rounds with 100M parameters on home connections: what does one fault cost?"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial

import pytest
from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack
from lab.virtual.collusions import forge_weights
from lab.virtual.machine import Machine
from lab.virtual.scaled import scale_up
from lab.virtual.scenes import list_dropped, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ResourceError, RootContradicted
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.member.effects import AppendBlock, AuditAtOnce, Effect
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import ShardSum

MOST_LOST_S = 60.0
MISSED_ROUNDS = 4
"""The rounds after which a trainer that delivers nothing is dropped, by default."""
TRAINING_S = 560.0
EXCHANGE_S = 20.0
SHARE_TOKENS = 4 * 32
EXACT_S = SHARE_TOKENS
"""A training time that the run plans exactly, since the log holds whole tokens per second."""
PARAMETERS = 127e6
"""The tiny model's updates compress better than a real one's. This gives them the bytes of 100M."""
PAIRS = "committee.group_size=2"
OWNER_DECIDES = "committee.owner_decides=true"
PRESET_TRAINING_S = 218
"""A round of `fineweb-124m` trains this long on eight RTX 4090s."""


class LongRun:
    """A run of equal trainers, with the timeouts of a large preset."""

    def __init__(self, world: World, stack: ExitStack) -> None:
        self.world = world
        self._stack = stack
        self.states: list[State] = []
        """The state after each block."""
        self.forged: set[ShardSum] = set()
        self.last_audits: list[AuditAtOnce] = []
        """The last audits that all machines have begun."""

    def start(
        self,
        peers: int,
        *changes: str,
        parameters: float = PARAMETERS,
        training_s: float = TRAINING_S,
    ) -> list[Machine]:
        config = tiny_run(
            "model.max_tier=0",
            "optimizer.bits=2",
            f"rounds.global_batch_size={4 * peers}",
            "rounds.max_batch_growth=1",
            "rounds.max_round_train_s=10000",
            "rounds.warmup_s=600",
            "rounds.epoch_s=40000",
            *changes,
        )
        world = self.world
        run = self

        class Observed(ByzantineDriver):
            def with_negated_sum(self, honest: ShardSum, index: RoundIndex) -> ShardSum:
                run.forged.add(false := super().with_negated_sum(honest, index))
                return false

            def _perform(self, effect: Effect) -> None:
                super()._perform(effect)
                if isinstance(effect, AppendBlock) and effect.after.height > len(run.states):
                    run.states.append(effect.after)
                elif isinstance(effect, AuditAtOnce) and effect.last_rounds:
                    run.last_audits.append(effect)

        scaled = self._stack.enter_context(scale_up(world, config, parameters))
        for _ in range(peers):
            machine = scaled.add(tokens_per_s=SHARE_TOKENS / training_s)
            machine.driver_type = Observed
            # A real round has far more samples than the held-out set, and this one has fewer.
            machine.device.evaluation_share = 0.0
            machine.device.pauses_anywhere = True
        world.start_run(config)
        self.until_state(lambda state: state.phase is Phase.TRAIN)
        return list(world.machines)

    def until_state(self, condition: Callable[[State], object]) -> State:
        """Stop at the moment at which the first machine has such a state."""
        known = len(self.states)
        deadline_s = self.world.now_s + self.world.patience_s
        while not any(map(condition, self.states[known:])):
            assert self.world.now_s < deadline_s
            self.world.timeline.step()  # a seal has no event, and the world checks them all later
        return self.states[-1]

    def until_voters(self, count: int, within_s: float | None = None) -> None:
        self.world.until(lambda: len(self.states[-1].voters) == count, within_s)

    def time_round(self, fault: Callable[[], object] = lambda: None) -> float:
        """Return the duration of the round that has just opened."""
        began_s = self.world.now_s
        index = self.world.last_round + 1
        fault()
        self.world.until_round(index)
        return self.world.now_s - began_s

    def until_trained(self, machine: Machine) -> None:
        index = self.world.last_round + 1
        self.world.until(lambda: machine.seen(events.Trained, round=index))

    def crash(self, victim: Machine, moment: str) -> None:
        if moment == "training":  # the later it dies, the less of the detection is hidden
            self.world.wait(TRAINING_S - 1)
        elif moment == "uploading":
            self.until_trained(victim)
            self.world.wait(6)
        else:
            self.until_state(lambda state: state.sealed)
            victim.link.tamper = lambda _method, _data: None
        victim.kill()


@pytest.fixture
def run(world: World) -> Iterator[LongRun]:
    with ExitStack() as stack:
        yield LongRun(world, stack)


@pytest.mark.ci_cases("2-uploading")
@pytest.mark.parametrize(
    ("peers", "moment"),
    [
        *((peers, moment) for peers in (2, 3, 4, 8) for moment in ("training", "uploading")),
        (4, "reducing"),
        (8, "reducing"),
    ],
)
def test_crash_costs_a_minute_at_most(run: LongRun, peers: int, moment: str) -> None:
    *others, victim = run.start(peers, *([PAIRS] if (peers, moment) == (4, "reducing") else []))
    usual_s = run.time_round()
    lost_s = run.time_round(lambda: run.crash(victim, moment)) - usual_s
    assert lost_s <= MOST_LOST_S
    assert run.time_round() - usual_s <= MOST_LOST_S - lost_s, "the next round does not wait again"
    for closed in run.world.rounds.values():
        assert {machine.id for machine in others} <= set(closed.trainers)
        assert not closed.void_shards


@pytest.mark.nightly
@pytest.mark.parametrize("peers", [2, 3, 4])
def test_crash_before_any_round_is_measured(run: LongRun, peers: int) -> None:
    *_, victim = run.start(peers)
    assert run.time_round(lambda: run.crash(victim, "uploading")) <= TRAINING_S + 2 * MOST_LOST_S


@pytest.mark.nightly
@pytest.mark.parametrize(("peers", "parameters"), [(2, 1.2e9), (8, PARAMETERS)])
def test_saturated_links_with_a_queue_of_3_s_get_no_one_dropped(
    run: LongRun, peers: int, parameters: float
) -> None:
    machines = run.start(peers, parameters=parameters)
    for machine in machines:
        machine.link.queue_s = 3.0
    for _ in range(3):
        run.time_round()
    assert {len(closed.trainers) for closed in run.world.rounds.values()} == {peers}
    assert not list_dropped(run.world)
    assert not any(member.strikes for member in run.states[-1].members)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("peers", [2, 4])
def test_peer_that_reconnects_within_seconds_keeps_its_update(run: LongRun, peers: int) -> None:
    """Its streams end like those of a killed peer, so a closed stream must not end the wait."""
    *others, friend = run.start(peers)
    friend.device.tokens_per_s *= 0.8  # the round waits only for it
    run.until_trained(others[0])
    run.world.wait(2 * MOST_LOST_S)
    run.world.reset_connections(friend, down_s=12)
    run.world.until_round(0)
    assert friend.id in run.world.rounds[0].trainers


@pytest.mark.ci_cases("1200")
@pytest.mark.parametrize("training_s", [PRESET_TRAINING_S, 1200])
def test_four_lids_7_5_minutes_apart_leave_four_of_eight_training(
    run: LongRun, training_s: int
) -> None:
    machines = run.start(8, training_s=training_s)
    world = run.world
    for sleeper in machines[4:]:
        sleeper.close_lid()
        world.wait(450)
    assert len(run.states[-1].voters) == 4
    world.pass_rounds(1)
    assert set(world.rounds[world.last_round].trainers) == {awake.id for awake in machines[:4]}
    assert not machines[0].has_logged("run stalled")


@pytest.mark.parametrize("reboots", [False, True], ids=["offline", "reboots"])
def test_peer_that_returns_within_a_round_has_its_vote_back_at_once(
    run: LongRun, reboots: bool
) -> None:
    founder, *_, friend = run.start(3)
    world = run.world
    if reboots:
        friend.kill()
    else:
        world.partition(friend)
    world.until(lambda: founder.seen(events.MemberChanged, what="absent"), 3 * MOST_LOST_S)
    if reboots:
        friend.start()
    else:
        world.partition()
    world.until(lambda: founder.seen(events.MemberChanged, what="back"), 2 * MOST_LOST_S)
    world.until_round(0)
    assert friend.id in world.rounds[0].trainers


@pytest.mark.nightly
def test_peer_trains_and_votes_soon_after_each_of_seven_absences(run: LongRun) -> None:
    """It returns early in a later epoch, and must neither wait for its end nor bring that about."""
    *_, friend = run.start(
        4, "rounds.epoch_s=700", "rounds.max_round_train_s=300", parameters=1e7, training_s=EXACT_S
    )
    world = run.world
    world.until_round(0)
    for night in range(7):
        is_asleep = night % 2 == 0
        if is_asleep:
            friend.close_lid()
        else:
            friend.interrupt()
            world.until_exit(friend)
        run.until_voters(3)
        epoch = run.states[-1].epoch + 1
        world.until(
            partial(world.machines[0].seen, events.PhaseEntered, phase="TRAIN", epoch=epoch), 1000
        )
        if is_asleep:
            friend.open_lid()
        else:
            friend.start()
        world.pass_rounds(3)
        assert friend.id in world.rounds[world.last_round].trainers
        assert run.states[-1].is_voter(friend.id)
        assert run.states[-1].epoch == epoch


def restart(world: World, machine: Machine, after_s: float) -> None:
    world.wait(after_s)
    machine.kill()
    machine.start()


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("peers", [4, 8])
def test_restart_loses_no_update_and_delays_by_a_step_at_most(run: LongRun, peers: int) -> None:
    *_, friend = run.start(
        peers, "optimizer.local_steps=4", "optimizer.overlap=false", training_s=EXACT_S
    )
    world = run.world
    usual_s = run.time_round()
    assert run.time_round(lambda: restart(world, friend, after_s=40)) <= usual_s + EXACT_S / 4
    (trained,) = friend.seen(events.Trained, round=1)
    assert trained.samples < 4
    assert run.time_round() <= usual_s + 10
    assert not any(closed.missed for closed in world.rounds.values())


def test_one_of_two_trainers_is_worth_the_wait_after_its_restart(run: LongRun) -> None:
    _, friend = run.start(2, training_s=EXACT_S)
    run.time_round()
    run.time_round(lambda: restart(run.world, friend, after_s=10))
    assert not run.world.rounds[1].missed


@pytest.mark.ci_cases("sleep")
@pytest.mark.parametrize("fault", ["sleep", "partition"])
def test_halt_beyond_the_deadline_loses_no_update_and_drops_nobody_who_stayed(
    run: LongRun, fault: str
) -> None:
    machines = run.start(4, "rounds.max_round_train_s=300", training_s=EXACT_S)
    *stayers, sleeper, lost = machines
    world = run.world
    run.time_round()
    world.wait(10)
    if fault == "sleep":
        sleeper.close_lid()
        lost.close_lid()
    else:
        world.partition(sleeper, lost)
    world.wait(500)
    if fault == "sleep":
        sleeper.open_lid()
    else:
        world.partition()
        stayers = machines
    world.until_round(3)
    for index in (1, 2, 3):
        assert set(world.rounds[index].trainers) >= {machine.id for machine in stayers}
    assert set(list_dropped(world)).isdisjoint(stayers)


def start_with_slow_replays(run: LongRun) -> list[Machine]:
    machines = run.start(4, "committee.audit_fraction=0.15", training_s=EXACT_S)
    for machine in machines:
        machine.device.replay_factor = 1.6
    return machines


def test_one_member_audits_a_leaver_and_delays_no_round(run: LongRun) -> None:
    *_, leaver = start_with_slow_replays(run)
    run.time_round()
    leaver.interrupt()
    run.world.until_exit(leaver)
    run.world.until_round(2)
    run.world.until(lambda: run.last_audits)
    run.time_round()
    for _ in range(4):
        training_s = run.states[-1].open_rounds[0].planned_ms / 1000
        assert run.time_round() <= training_s + MOST_LOST_S
    assert [request.peer for request in run.last_audits] == [leaver.id]


@pytest.mark.nightly
def test_cheater_that_leaves_is_convicted_although_replays_are_slow(run: LongRun) -> None:
    founder, *_, cheater = start_with_slow_replays(run)
    cheater.attack(Attack.OTHER_TEXT)
    run.world.until_round(2)
    cheater.interrupt()
    run.world.until_exit(cheater)
    run.world.until(lambda: founder.seen(events.MemberChanged, what="ejected"), 20 * 2 * EXACT_S)


@pytest.mark.parametrize("reboots", [False, True], ids=["stays on", "reboots"])
def test_halt_ends_by_itself_when_a_quorum_of_its_last_voters_is_back(
    run: LongRun, reboots: bool
) -> None:
    """A voter that reboots in the halt finds no address of the sleepers."""
    founder, friend, second, third, first = run.start(5)
    world = run.world
    first.close_lid()
    run.until_voters(4)
    second.close_lid()
    third.close_lid()
    world.wait(TRAINING_S + 2 * MOST_LOST_S)
    assert not world.rounds
    if reboots:
        restart(world, friend, after_s=0)
        world.wait(2 * MOST_LOST_S)
    second.open_lid()
    world.until(
        lambda: world.rounds and len(run.states[-1].voters) == 3, TRAINING_S + 2 * MOST_LOST_S
    )
    assert set(world.rounds[0].trainers) >= {founder.id, friend.id}


@pytest.mark.ci_cases("3-1")
@pytest.mark.parametrize(("peers", "apart"), [(3, 1), (4, 2), (7, 2)])
def test_partition_of_a_whole_round_leaves_one_log(run: LongRun, peers: int, apart: int) -> None:
    """The founder is cut off. It would decide alone if it could take the others' votes."""
    machines = run.start(peers)
    world = run.world
    world.partition(*machines[:apart])
    world.wait(TRAINING_S + 2 * MOST_LOST_S)
    assert not machines[0].seen(events.MemberChanged, what="absent")
    assert not machines[0].seen(events.RoundClosed)
    assert bool(world.rounds) == (2 * apart < peers)
    world.partition()
    world.until(lambda: machines[0].seen(events.RoundClosed), 2 * MOST_LOST_S)
    run.until_voters(peers, 2 * MOST_LOST_S)


@pytest.mark.nightly
def test_colluders_that_silence_the_others_get_no_forgery_confirmed(run: LongRun) -> None:
    *honest, first, second = run.start(7)
    founder = honest[0]
    world = run.world
    world.patience_s = 3 * TRAINING_S
    world.may_log_forgery = True
    forge_weights(world, first, second)  # their root of round 2 is the first false one
    for silenced in range(1, len(honest) + 1):
        world.partition(*honest[:silenced])
        run.until_voters(7 - silenced)
    # The two colluders now get the samples of all seven.
    world.until(lambda: run.states[-1].param_round >= 2, 12 * TRAINING_S)
    assert run.states[-1].unconfirmed

    world.partition()
    world.until(lambda: founder.process is not None and founder.process.done())
    assert isinstance(world.until_exit(founder).failure, RootContradicted)
    assert not any(machine.seen(events.Resynced) for machine in honest)
    assert all(state.unconfirmed for state in run.states if state.param_round >= 2)


@pytest.mark.ci_cases("uploading")
@pytest.mark.parametrize("moment", ["training", "uploading", "uploaded", "reducing"])
def test_six_lids_at_once_lengthen_a_deciding_owners_round_by_a_fifth_at_most(
    run: LongRun, moment: str
) -> None:
    owner, *others = run.start(8, OWNER_DECIDES, training_s=PRESET_TRAINING_S)
    world = run.world
    usual_s = run.time_round()
    assert world.rounds[0].shards == 2
    # The worst case: a whole group falls asleep.
    (seats,) = (g.seats for g in run.states[-1].open_rounds[0].groups if owner.id in g.seats)
    friend = next(machine for machine in others if machine.id in seats)
    others.remove(friend)

    def close_lids() -> None:
        if moment == "training":
            world.wait(PRESET_TRAINING_S - 1)
        elif moment == "uploading":
            run.until_trained(owner)
            world.wait(20)
        elif moment == "uploaded":
            world.until(lambda: owner.seen(events.Attested, round=1, held=8))
            assert run.states[-1].sealed is None
        else:
            run.until_state(lambda state: state.sealed)
        for sleeper in others:
            sleeper.close_lid()

    assert run.time_round(close_lids) <= 1.2 * usual_s
    assert {owner.id, friend.id} <= set(world.rounds[1].trainers)
    assert run.time_round() <= usual_s
    assert set(world.rounds[2].trainers) == {owner.id, friend.id}
    assert not world.rounds[2].void_shards


@pytest.mark.nightly
@pytest.mark.parametrize("moment", ["training", "uploading", "reducing"])
def test_reboot_of_a_deciding_owner_loses_two_rounds_at_most(run: LongRun, moment: str) -> None:
    owner, *_ = run.start(8, OWNER_DECIDES, training_s=PRESET_TRAINING_S)
    world = run.world
    usual_s = run.time_round()
    began_s = world.now_s
    if moment == "training":
        world.wait(PRESET_TRAINING_S - 1)
        owner.kill()
    else:
        run.crash(owner, moment)
        owner.link.tamper = None
    world.wait(70)
    owner.start()
    world.until_round(3)
    whole = [closed for closed in world.rounds.values() if not closed.void_shards]
    trained_rounds = sum(closed.accepted for closed in whole) / 8 - 1
    assert (world.now_s - began_s) / usual_s - trained_rounds <= 2
    assert world.rounds[3].accepted == 8
    assert not list_dropped(world)


def test_download_of_minutes_is_neither_aborted_nor_taken_for_silence(run: LongRun) -> None:
    founder, friend = run.start(2)
    friend.link.mbit = 1.0
    run.until_trained(friend)
    friend.link.tamper = lambda method, data: None if method == "Compare" else data
    assert run.time_round() > 3 * MOST_LOST_S
    assert friend.id in run.world.rounds[0].trainers
    assert not founder.has_logged("unavailable")


@pytest.mark.nightly
@pytest.mark.parametrize("peers", [2, 4])
@pytest.mark.parametrize("fault", ["hangs", "trickles"])
def test_peer_that_answers_and_does_not_deliver_costs_two_rounds_at_most(
    run: LongRun, peers: int, fault: str
) -> None:
    # The others pass the chunks on, so even one copy of a trickling update must be too late.
    scale = peers - 1 if fault == "trickles" else 1
    *_, culprit = run.start(peers, parameters=scale * 300e6)
    usual_s = run.time_round()
    if fault == "hangs":
        culprit.device.hangs = True
    else:  # each peer gets a chunk in 20 s, which is just enough not to count as stalled
        culprit.link.mbit = 0.42 * (peers - 1)
    lost_s = sum(run.time_round() - usual_s for _ in range(MISSED_ROUNDS))
    assert list_dropped(run.world) == [culprit]
    assert lost_s <= 2 * usual_s


@pytest.mark.nightly
@pytest.mark.parametrize("peers", [2, 3, 4])
def test_trainer_that_hangs_before_any_round_is_measured(run: LongRun, peers: int) -> None:
    *_, culprit = run.start(peers)
    culprit.device.hangs = True
    usual_s = TRAINING_S + EXCHANGE_S
    lost_s = sum(run.time_round() - usual_s for _ in range(MISSED_ROUNDS))
    assert lost_s <= 2 * TRAINING_S
    assert list_dropped(run.world) == [culprit]


@pytest.mark.nightly
def test_hang_beside_a_crash_costs_two_rounds_at_most(run: LongRun) -> None:
    founder, culprit, victim = run.start(3)
    run.time_round()
    culprit.device.hangs = True
    victim.kill()
    # The two that remain get larger shares, so each round is compared with its own training.
    rounds = sum(
        run.time_round() / founder.seen(events.Trained)[-1].seconds for _ in range(MISSED_ROUNDS)
    )
    assert rounds - MISSED_ROUNDS <= 2
    assert set(list_dropped(run.world)) == {culprit, victim}


def test_false_sum_is_not_believed_when_its_honest_partner_is_silenced(run: LongRun) -> None:
    machines = {machine.id: machine for machine in run.start(4, PAIRS)}
    attacker, partner = (machines[seat] for seat in run.states[-1].open_rounds[0].groups[0].seats)
    witnesses = [machine for machine in machines.values() if machine not in (attacker, partner)]
    attacker.attack(Attack.FALSE_SUM)
    for machine in machines.values():  # no spot check is lucky
        machine.link.tamper = lambda method, data: None if method == "Excerpt" else data
    run.until_state(lambda state: state.sealed)
    run.world.partition(partner)
    run.world.wait(3 * MOST_LOST_S)
    assert all(witness.seen(events.Reduced, shard=0) for witness in witnesses)
    run.world.partition()
    run.world.until(lambda: witnesses[0].seen(events.RoundClosed))
    (settled,) = (state for state in run.states if state.closed_count == 1)
    assert run.forged
    assert len(settled.closed_rounds[0].sums) == 2
    assert run.forged.isdisjoint(settled.closed_rounds[0].sums)
    assert not any(member.strikes for member in settled.members if member.peer == partner.id)


@pytest.mark.ci_cases("2-COOLDOWN")
@pytest.mark.parametrize("phase", ["COOLDOWN", "WAITING_FOR_MEMBERS"])
@pytest.mark.parametrize("peers", [2, 4])
def test_crash_between_epochs_costs_a_minute_at_most(run: LongRun, peers: int, phase: str) -> None:
    *_, victim = run.start(peers, "rounds.epoch_s=1100", "rounds.max_round_train_s=1000")
    run.until_state(lambda state: state.phase.name == phase)
    victim.kill()
    run.world.until(lambda: run.states[-1].phase is Phase.TRAIN, MOST_LOST_S)


@pytest.mark.nightly
def test_trainer_that_dies_late_in_every_round_is_not_restarted_for_ever(run: LongRun) -> None:
    (machine,) = run.start(1)
    for _ in range(5):
        run.world.wait(TRAINING_S - 10)
        machine.kill_trainer()
    with pytest.raises(ResourceError, match="died 5 times"):
        run.world.until(lambda: False, MOST_LOST_S)


def test_sleep_beyond_the_deadline_loses_no_work(run: LongRun) -> None:
    (machine,) = run.start(1)
    run.world.wait(100)
    machine.close_lid()
    run.world.wait(11_000)
    machine.open_lid()
    assert run.time_round() <= TRAINING_S
    assert machine.id in run.world.rounds[0].trainers


@pytest.mark.nightly
def test_ctrl_c_in_mid_round_saves_the_newest_weights(run: LongRun) -> None:
    (machine,) = run.start(1)
    run.time_round()
    run.world.wait(30)
    machine.interrupt()
    assert run.world.until_exit(machine).rounds == 1
    assert not machine.has_logged("not saved")


@pytest.mark.nightly
def test_peers_stay_for_a_slow_peers_last_download(run: LongRun) -> None:
    one_round = f"run.total_tokens={4 * SHARE_TOKENS}"
    *others, slow = run.start(
        4, one_round, "schedule.warmup_tokens=0", "committee.audit_fraction=0", training_s=EXACT_S
    )
    slow.link.down_mbit = 3  # almost two rounds for the updates of the others
    for machine in others:
        run.world.until_exit(machine)
    run.world.until(lambda: slow.seen(events.Finished), MOST_LOST_S)
