"""The accounting of `tools/bench goodput`."""

import math
from dataclasses import replace
from itertools import pairwise

import pytest
from lab.bench.goodput.account import Return, Use, count_kept_tokens, find_median_wait_s
from lab.bench.goodput.churn import Act, draw_churn
from lab.bench.goodput.night import CASES, open_night

from psyche_p2p.common import events
from psyche_p2p.wire import BlobKind


def test_every_online_second_has_one_use() -> None:
    case = replace(CASES["124M-8"], speeds=(1,) * 4)
    tokens = 80e6
    # Two of four voters are suspended for 100 s. Later one crashes while it trains, for good.
    acts = [
        *(Act(100, machine, "is suspended") for machine in (1, 2)),
        *(Act(200, machine, "returns") for machine in (1, 2)),
        Act(420, 3, "crashes"),
    ]
    with open_night(case, case.make_planner().plan_preset(), tokens, 0, acts) as night:
        account = night.finish()
    gpu_s = account.gpu_s
    # The volunteers' peers may exit a little before the organizer's.
    assert sum(gpu_s.values()) == pytest.approx(3 * account.night_s - 2 * 100 + 420, rel=0.02)
    assert gpu_s[Use.GOODPUT] == pytest.approx(tokens / 85_000, rel=0.01)
    assert account.halts_s == [pytest.approx(100, abs=4)]
    assert gpu_s[Use.HALT] == pytest.approx(2 * 100, abs=20)
    assert gpu_s[Use.LOST] > 20, "what the crashed machine had trained of one round"
    assert [each.is_accepted for each in account.returns] == [True, True]
    assert not [line for line in account.mishaps if "machine-3" in line], "it was not online"
    assert account.online_s == pytest.approx(sum(gpu_s.values())), "all GPUs have the same speed"
    # Without shards, every update is written by its trainer and by each machine that it reaches.
    usage = account.usage
    updates_bytes = usage.blob_bytes[BlobKind.UPDATE]
    assert updates_bytes * 2 / 3 <= usage.sent_bytes < updates_bytes
    assert 0 < usage.most_pinned_bytes[0] < usage.written_bytes / 2


@pytest.mark.nightly
def test_sixteen_modest_gpus_move_as_little_as_planned() -> None:
    case = replace(CASES["605M-16"], speeds=(0.25,) * 16)
    planner = case.make_planner()
    planned = planner.plan_preset()
    with open_night(case, planned, planned.run.total_tokens / 10, seed=0, acts=()) as night:
        world = night.world

        def measure_after(index: int) -> tuple[float, int]:
            night.play(lambda: world.last_round >= index)
            links = [machine.link for machine in world.machines]
            return world.now_s, sum(link.sent_bytes + link.received_bytes for link in links)

        # The first rounds find their size and their bits.
        began_s, earlier_bytes = measure_after(5)
        ended_s, moved_bytes = measure_after(15)
    daily_bytes = (moved_bytes - earlier_bytes) / 16 * 86400 / (ended_s - began_s)
    predicted = planner.predict(planned)
    assert daily_bytes <= 80e9
    assert daily_bytes == pytest.approx(2 * predicted.round_bytes * 86400 / predicted.round_s, 0.25)


def test_a_returner_that_never_trains_raises_the_median_wait() -> None:
    quick, slow = (Return(3600, waited_s, is_accepted=True) for waited_s in (600, 1200))
    never, gone_at_once = (Return(3600, waited_s, is_accepted=False) for waited_s in (9000, 60))
    assert find_median_wait_s([quick, slow, gone_at_once]) == 900
    assert find_median_wait_s([quick, slow, never]) == 1200
    assert find_median_wait_s([never]) == math.inf


def test_bedtimes_do_not_coincide() -> None:
    for seed in range(20):
        times_s = [act.at_s for act in draw_churn(seed, machines=16)]
        assert len(set(times_s)) == len(times_s)


def test_a_void_shard_is_no_goodput() -> None:
    whole = events.RoundClosed(0, 1, accepted=8, slots=8, trainers=(), missed=(), tokens=100)
    halved = replace(whole, round=1, tokens=300, shards=2, void_shards=(1,))
    assert count_kept_tokens([halved, whole]) == {0: 100, 1: 100}


def test_volunteers_leave_and_return_in_turns() -> None:
    acts = draw_churn(seed=0, machines=12)
    assert {act.machine for act in acts} == set(range(1, 12)), "the organizer stays"
    assert [act for act in acts if act.machine < 8] == draw_churn(seed=0, machines=8)
    for machine in range(1, 12):
        returns = [act.verb == "returns" for act in acts if act.machine == machine]
        assert all(earlier != later for earlier, later in pairwise([True, *returns]))
