"""What a peer tells its local network is heard there; the network is this machine's loopback."""

from __future__ import annotations

from psyche_p2p.identity import Identity
from psyche_p2p.net.mdns import ask_neighbours, telling_neighbours

LOOPBACK = ["127.0.0.1"]
LONG = "".join(chr(ord("a") + place % 26) for place in range(700))


async def test_neighbours_hear_the_newest_text_of_everyone() -> None:
    async with (
        telling_neighbours(Identity.generate().peer_id, LOOPBACK) as tell,
        telling_neighbours(Identity.generate().peer_id, LOOPBACK) as tell_too,
    ):
        tell("old")
        tell(LONG)
        tell_too("psyche:two")
        while not {LONG, "psyche:two"} <= set(await ask_neighbours(LOOPBACK)):
            pass  # it takes a moment until all is told
