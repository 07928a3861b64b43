"""mDNS advertisement and discovery, on the loopback interface."""

from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.mdns import advertising_on_lan, discover_on_lan

LOOPBACK = ["127.0.0.1"]
LONG = "".join(chr(ord("a") + index % 26) for index in range(700))


async def test_latest_text_of_each_peer_is_discovered() -> None:
    async with (
        advertising_on_lan(Identity.generate().peer_id, LOOPBACK) as advertise,
        advertising_on_lan(Identity.generate().peer_id, LOOPBACK) as advertise_other,
    ):
        advertise("old")
        advertise(LONG)
        advertise_other("psyche:two")
        while not {LONG, "psyche:two"} <= set(await discover_on_lan(LOOPBACK)):
            pass  # the advertisements take a moment to propagate
