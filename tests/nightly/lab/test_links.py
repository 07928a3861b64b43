"""Eight real peers on home connections, with updates a quarter as large as `fineweb-124m`'s."""

from pathlib import Path

import pytest
from lab.nat.exchanges import PEERS, Troubles, open_home_run
from lab.nat.routers import why_unavailable

REASON = why_unavailable()
pytestmark = pytest.mark.skipif(bool(REASON), reason=REASON)


@pytest.mark.parametrize(
    "troubles",
    [Troubles(), Troubles(relayed=(6, 7)), Troubles(slow=(5,))],
    ids=["calm", "relayed", "slow"],
)
def test_no_update_is_lost_and_only_badly_connected_peers_stop_reducing(
    troubles: Troubles, tmp_path: Path
) -> None:
    with open_home_run(troubles, size=0.25, folder=tmp_path, seed=0) as run:
        run.start()
        exchanges = [run.wait_for_round(index) for index in range(3)]
        assert run.count_forks() == 0
    assert [exchange.accepted for exchange in exchanges] == [PEERS] * 3
    assert exchanges[-1].suspected == []
    troubled = {*troubles.relayed, *troubles.slow}
    assert set(exchanges[-1].excused) == troubled
    assert troubled.isdisjoint(exchanges[-1].reducers)
    # Six or seven peers form two groups of three, so the seventh is a spare.
    assert len(exchanges[-1].reducers) == (6 if troubled else PEERS)
