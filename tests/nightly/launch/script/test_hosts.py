"""Finding a host across the internet, and again after a connection has died in silence."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest
from lab.nat.routers import Internet, Nat, why_unavailable
from lab.scripts.machines import open_machines

from tests.support.launch.launcher import write_echo

pytestmark = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
_CUT = (
    "nft 'add table inet cut; add chain inet cut input "
    "{ type filter hook input priority filter; policy drop; }'"
)


def test_host_behind_a_router_is_reached_again_after_an_outage(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    echo = write_echo(tmp_path)
    sites = (Nat.UPNP, Nat.SYMMETRIC, Nat.NO_UDP)
    with Internet(sites) as internet, open_machines(tmp_path) as machines:
        words = ("--listen", "0.0.0.0", "--upnp", echo)
        host = machines.launch("host", *words, prefix=internet.command(0, ()))
        workers = {
            name: machines.launch(
                name, "--join", host.code, echo, prefix=internet.command(site, ())
            )
            for site, name in enumerate(("QUIC", "TCP"), 1)
        }
        for name, worker in workers.items():
            assert worker.read(f"host at {internet.addresses[0]} over (.*)") == name
            worker.read("helps")
        time.sleep(60)
        assert "lost" not in host.output, "an idle connection is not a dead one"

        internet.run(0, _CUT)
        began_s = time.monotonic()
        for name, worker in workers.items():
            worker.read("the connection to the host is lost")
            host.read(f"lost {name}")
        noticed_s = time.monotonic() - began_s
        record_property("noticed_s", noticed_s)
        assert noticed_s < 90
        internet.run(0, "nft delete table inet cut")
        for worker in workers.values():
            worker.read("(?s)is lost.*helps")
            assert worker.output.count("loads") == 1


def test_rented_host_announces_its_forwarded_port(tmp_path: Path) -> None:
    echo = write_echo(tmp_path)
    with Internet((Nat.PUBLIC, Nat.CGNAT)) as internet, open_machines(tmp_path) as machines:
        internet.run(
            0,
            "nft 'add table ip pod; add chain ip pod inbound "
            "{ type nat hook prerouting priority dstnat; }; "
            "add rule ip pod inbound tcp dport 40123 redirect to :4001'",
        )
        words = ("--listen", "0.0.0.0:4001", "--announce", f"{internet.addresses[0]}:40123", echo)
        host = machines.launch("host", *words, prefix=internet.command(0, ()))
        worker = machines.launch("pc", "--join", host.code, echo, prefix=internet.command(1, ()))
        worker.read("(?s)over TCP.*helps")
