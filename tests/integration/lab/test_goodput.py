"""The accounting of `tools/bench goodput`."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import pytest
from lab.bench.goodput.churn import Act, draw_churn
from lab.bench.goodput.night import Use, count_kept_tokens, open_night, shrink_preset

from psyche_p2p.common import events


def test_every_online_second_has_one_use() -> None:
    share = 0.005
    # Two of four voters are suspended for 100 s. Later one crashes while it trains, for good.
    acts = [
        *(Act(100, machine, "is suspended") for machine in (1, 2)),
        *(Act(200, machine, "returns") for machine in (1, 2)),
        Act(420, 3, "crashes"),
    ]
    with open_night(shrink_preset(share, owner_decides=False), 4, 0, acts) as night:
        account = night.finish()
    gpu_s = account.gpu_s
    # The volunteers' peers may exit a little before the organizer's.
    assert sum(gpu_s.values()) == pytest.approx(3 * account.run_s - 2 * 100 + 420, rel=0.02)
    assert gpu_s[Use.GOODPUT] == pytest.approx(share * 10e9 / 85_000, rel=0.01)
    assert account.halts_s == [pytest.approx(100, abs=4)]
    assert gpu_s[Use.HALT] == pytest.approx(2 * 100, abs=8)
    assert 20 < gpu_s[Use.LOST] < 150, "what the crashed machine had trained of one round"


def test_a_void_shard_is_no_goodput() -> None:
    whole = events.RoundClosed(0, 1, accepted=8, slots=8, trainers=(), missed=(), tokens=100)
    halved = replace(whole, round=1, tokens=300, shards=2, void_shards=(1,))
    assert count_kept_tokens([halved, whole]) == 200


def test_volunteers_leave_and_return_in_turns() -> None:
    acts = draw_churn(seed=0, machines=12)
    assert {act.machine for act in acts} == set(range(1, 12)), "the organizer stays"
    assert [act for act in acts if act.machine < 8] == draw_churn(seed=0, machines=8)
    for machine in range(1, 12):
        returns = [act.verb == "returns" for act in acts if act.machine == machine]
        assert all(earlier != later for earlier, later in pairwise([True, *returns]))
