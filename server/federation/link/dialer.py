"""Keeps this server connected to one server of another site.

Every server of both sites dials. A dialer opens two connections, one for the requests of each side, so a link works if
only one site is reachable.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from rostra.runtime.concurrency.backoff import Backoff
from rostra.server.federation.link.channel import Channel
from rostra.server.federation.link.handshake import LinkHandshakes, Refused
from rostra.server.federation.link.live_link import LiveLink, Signal
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.link import ESTABLISHING, LinkRow
from rostra.wire.errors import NoLeader

#: The first pause between rounds of attempts.
RETRY_S = 0.05
#: The longest such pause.
RETRY_MAX_S = 2.0
#: The pause while the other site's connections serve this server, although its own attempts fail.
ONE_WAY_RETRY_S = 30.0
#: A connection that lasted this long resets the backoff.
STEADY_S = 5.0
#: Other servers are tried if the connected one has no leader at two checks that are this far apart.
LEADERLESS_S = 1.0
#: If the other site has gateways, the next address is tried when an attempt has taken this long.
HEAD_START_S = 0.75
#: The number of failed addresses that the reason of such a link names.
REASONS_MAX = 3

_Pair = tuple[Channel, Channel]


@dataclass(eq=False, repr=False)
class Dialer:
    """Dials the servers of one link, directly or through the other site's mesh gateways.

    `terminate(row, ending)` is called if the other site confirms that it has no link. `prefers_gateways(name)` tells
    whether this site is configured to dial only gateways.
    """

    _node: ServerNode
    _link: LiveLink
    _handshakes: LinkHandshakes
    _terminate: Callable[[LinkRow, str], Awaitable[None]]
    _prefers_gateways: Callable[[str], bool]
    _worked: tuple[str, int] | None = None

    async def run(self) -> None:
        link = self._link
        delays = Backoff(RETRY_S, RETRY_MAX_S)
        while True:
            if pair := await self._round():
                began = self._node.clock()
                await self._hold(pair)
                if self._node.clock() - began >= STEADY_S:
                    delays.reset()
            elif link.client is not None:
                targets = self._targets()
                until = self._node.clock() + ONE_WAY_RETRY_S
                while link.client is not None and targets == self._targets() and self._node.clock() < until:
                    await link.signal.wait(until - self._node.clock())
            await asyncio.sleep(delays.next_s())

    def _targets(self) -> list[tuple[str, int]]:
        """List the addresses to try. Each server of this site starts with another one, which spreads the load."""
        row = self._link.row
        raft = self._node.raft
        names = sorted(member.name for member in raft.members) if raft is not None else []
        position = names.index(self._node.name) if self._node.name in names else 0
        servers = _rotated([(host, port) for _, host, port, _ in row.servers], position)
        gateways = _rotated(list(row.gateways), position)
        others = [address for address in row.addresses if address not in servers]
        if gateways and (row.gateways_only or self._prefers_gateways(row.name)):
            targets = gateways + others
        else:
            # The servers may all be behind a NAT, so a gateway and the addresses from the making of the link are next.
            targets = servers[:1] + gateways[:1] + others + gateways[1:] + servers[1:]
        return sorted(dict.fromkeys(targets), key=lambda target: target != self._worked)

    async def _round(self) -> _Pair | None:
        """Try each address once, and return the pair of connections to the first server that accepts."""
        link = self._link
        errors = list[NoLeader]()
        if link.row.gateways:
            if pair := await self._race(errors):
                return pair
        else:
            for target in self._targets():
                if pair := await self._attempt(target, errors):
                    return pair
        refusals = [error.message for error in errors if isinstance(error, Refused)]  # they say more than a timeout
        reasons = [error.message for error in errors]
        others = sorted(set(reasons))[:REASONS_MAX] if link.row.gateways else reasons[:1]
        link.failed(refusals[-1] if refusals else "; ".join(others) or f"no address of {link.name} is known")
        return None

    async def _race(self, errors: list[NoLeader]) -> _Pair | None:
        """Try the addresses in order, without waiting for each to time out.

        The servers of a site with gateways are often behind a firewall that drops packets, and so is a dead gateway.
        """
        pairs: list[_Pair] = []
        ended = Signal()

        async def attempt(target: tuple[str, int]) -> None:
            pairs.extend(filter(None, [await self._attempt(target, errors)]))
            ended.fire()

        try:
            async with asyncio.TaskGroup() as group:
                tasks = []
                for target in self._targets():
                    if not pairs:
                        tasks.append(group.create_task(attempt(target)))
                        await ended.wait(HEAD_START_S)
                while not pairs and not all(task.done() for task in tasks):
                    await ended.wait()
                for task in tasks:
                    task.cancel()
            return pairs.pop(0) if pairs else None
        finally:
            for pair in pairs:
                _close(pair, "another address has responded first")

    async def _attempt(self, target: tuple[str, int], errors: list[NoLeader]) -> _Pair | None:
        """Dial one address. After a failure, add the error to `errors` and return None."""
        link = self._link
        row = self._link.row
        try:
            return await self._pair(target)
        except NoLeader as e:
            errors.append(e)
            if isinstance(e, Refused) and e.ending and row.state != ESTABLISHING:
                await self._terminate(row, e.ending)
            if target == self._worked:
                self._worked = None
            if not link.problem:
                link.failed(e.message)
        return None

    async def _pair(self, target: tuple[str, int], *, needs_leader: bool = False) -> _Pair:
        forward = await self._handshakes.dial(self._link, *target, reverse=False, needs_leader=needs_leader)
        try:
            reverse = await self._handshakes.dial(self._link, *target, reverse=True)
        except BaseException:
            forward.close("the connection for the other direction failed")
            raise
        self._worked = target
        return forward, reverse

    async def _hold(self, pair: _Pair) -> None:
        """Wait until one of the connections is lost, and then close the other.

        A server that has no leader may be cut off from its own site, so move to another one if that has a leader.
        """
        was_current = True
        while not any(channel.reason for channel in pair):
            if not was_current and not pair[0].is_current and (better := await self._with_leader()):
                _close(pair, "moved to a server that has a leader")
                pair = better
                was_current = True
            elif not any(channel.reason for channel in pair):
                was_current = pair[0].is_current or not pair[0].card
                await self._link.channel_ended.wait(LEADERLESS_S)
        _close(pair, pair[0].reason or pair[1].reason)

    async def _with_leader(self) -> _Pair | None:
        targets = self._targets()
        if self._worked in self._link.row.gateways:
            targets.append(targets[0])  # the same gateway may choose another server
        for target in targets[1:]:
            with suppress(NoLeader):
                return await self._pair(target, needs_leader=True)
        return None


def _rotated(addresses: list[tuple[str, int]], position: int) -> list[tuple[str, int]]:
    first = position % len(addresses) if addresses else 0
    return addresses[first:] + addresses[:first]


def _close(pair: _Pair, reason: str) -> None:
    for channel in pair:
        channel.close(reason)
