"""This peer's own addresses, and whether other peers can dial them, which makes it a hub.

In a *dial-back*, this peer asks a connected peer to dial it, and learns the address that the other
peer sees (`hub.py`).
"""

import asyncio
import random
from collections.abc import Callable

from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.streams.host import StreamHost
from psyche_p2p.net.streams.hub import DIAL_BACK, ask_hub, require_observable
from psyche_p2p.net.streams.stream import STREAM_ERRORS
from psyche_p2p.wire.requests import HubRequest

_CHECK_S = 2.0
_RETEST_S = {True: 600.0, False: 60.0, None: 10.0}
"""The seconds until the next dial-back, after one that succeeded, failed, or got no answer."""
_MAX_TESTERS = 2
"""The most peers that are asked for a dial-back in one test."""
_log = get_logger(__name__)


class OwnAddress:
    """The addresses to advertise, which `run` verifies by dial-back."""

    def __init__(
        self, host: StreamHost, is_known: Callable[[PeerId], bool], *, is_seed: bool
    ) -> None:
        self._host = host
        self._is_known = is_known
        self._is_seed = is_seed
        self.mapped: Multiaddr | None = None
        """The public TCP address of a port mapping on the router; set by the mapping's owner."""
        self.observed: Multiaddr | None = None
        """This peer's source address, as the last dial-back saw it."""
        self.is_reached: bool | None = None
        """The result of the last dial-back; None until a peer has answered."""

    @property
    def port(self) -> int:
        """The port that peers outside this machine's network dial."""
        daemon = self._host.daemon
        if self.mapped is not None:
            return self.mapped.port
        return (daemon.config.announce or daemon.listen)[0].port

    def addresses(self) -> tuple[Multiaddr, ...]:
        """Return the addresses for peer records and invite codes, public ones first."""
        own = list(self._host.daemon.addresses())
        if self.mapped is not None and self.is_reached is not False:
            own.insert(0, self.mapped)
        if self.is_reached and self.observed and self.observed.is_public:
            own.append(self.observed.as_tcp.with_port(self.port))
        return tuple(sorted(dict.fromkeys(own), key=lambda address: not address.is_public))

    @property
    def is_hub(self) -> bool:
        """True if other peers can dial this one. Until that is tested, its addresses decide."""
        config = self._host.daemon.config
        if config.is_private:
            return False
        if config.announce:
            return True
        if self.is_reached is not None:
            return self.is_reached
        # a home router gives out public IPv6 addresses, and blocks connections to them
        return any(own.is_public and own.parts[0][0] == "ip4" for own in self.addresses())

    @property
    def is_hidden(self) -> bool:
        """True if this peer is probably unreachable, and so must not store DHT records for others.

        A seed, which has no other bootstrap peer, is hidden only if it is configured as private.
        """
        if self._host.daemon.config.is_private:
            return True
        is_online = any(address.is_public for address in self._host.connections.values())
        # In a LAN, peers can dial each other although none is a hub, unless a dial-back failed.
        may_be_behind_nat = is_online or self.is_reached is False
        return not self._is_seed and may_be_behind_nat and not self.is_hub

    async def run(self) -> None:
        """Repeat the dial-back when it is due or the addresses have changed, until cancelled."""
        clock = asyncio.get_running_loop().time
        tested: object = None
        due_s = 0.0
        while not self._host.daemon.config.is_private:
            testers = self._choose_testers()
            is_online = any(address.is_public for address in testers.values())
            situation = (self._host.daemon.addresses(), self.mapped, is_online)
            if testers and (situation != tested or clock() >= due_s):
                is_reached = await self.dial_back(list(testers))
                tested = situation
                due_s = clock() + _RETEST_S[is_reached]
            await asyncio.sleep(_CHECK_S)

    async def dial_back(self, testers: list[PeerId]) -> bool | None:
        """Ask peers to dial this one until one succeeds; return None if none answers."""
        results = []
        for tester in testers:
            try:
                request = HubRequest(port=self.port)
                stream, reply = await ask_hub(self._host, tester, DIAL_BACK, request)
                stream.close()
                self.observed = require_observable(reply.address, stream)
            except STREAM_ERRORS as error:
                _log.debug("no dial-back", peer=short_id(tester), cause=str(error))
                continue
            results.append(reply.is_granted)
            if reply.is_granted:
                break
        if results and results[-1] != self.is_reached:
            self.is_reached = results[-1]
            self._report()
        return results[-1] if results else None

    def _choose_testers(self) -> dict[PeerId, Multiaddr]:
        """Draw the peers to ask for a dial-back: public IPv4 ones, else other public, else LAN.

        A dial from the LAN proves little about whether peers on the internet can reach this one.
        """
        connections = [
            (peer, address)
            for peer, address in self._host.connections.items()
            if self._is_known(peer) and address.ip and not address.ip.is_loopback
        ]
        public = [entry for entry in connections if entry[1].is_public]
        public_ip4 = [entry for entry in public if entry[1].parts[0][0] == "ip4"]
        chosen = public_ip4 or public or connections
        return dict(random.SystemRandom().sample(chosen, min(_MAX_TESTERS, len(chosen))))

    def _report(self) -> None:
        if self.is_reached:
            _log.info(
                "this peer accepts incoming connections, so it is a hub that can relay for others",
                port=self.port,
            )
        elif self.mapped is not None:
            _log.warning("the router's port mapping does not work", address=str(self.mapped))
        elif self._host.daemon.config.announce:
            _log.warning(
                "a peer cannot connect to the announced port; is it forwarded?", port=self.port
            )
        else:
            _log.info("this peer is behind NAT or a firewall; it connects through hubs")
