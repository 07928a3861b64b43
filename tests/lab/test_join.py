"""The bars of a late join of a 400 MB model, by the benchmark that measures them."""

from __future__ import annotations

import pytest

from psyche_p2p.localnet.wan.network import why_unavailable
from tests.lab.programs import run_bench


@pytest.mark.long
@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
def test_a_late_joiner_gets_what_its_link_and_its_donors_allow() -> None:
    run_bench("join", "--check")
