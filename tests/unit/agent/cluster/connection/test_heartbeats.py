"""An agent's heartbeats in a large cluster, on the simulator's clock."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.contact import Contact
from rostra.wire.conventions.jitter import KEEPALIVE_NODES_MIN
from rostra.wire.rpc import Served
from rostra.wire.transport.connection import FrameConnection
from tests.sim.world import Clock, Loop, World

RESPONSES = 5


class Exchange:
    """The times of one connection, whose server falls silent after it has answered `RESPONSES` pings."""

    def __init__(self, fleet: int, *, has_leader: bool = True) -> None:
        self.heartbeats: list[float] = []
        self.responses: list[float] = []
        self._has_leader = has_leader
        self._world = World(0)
        self._loop = Loop(self._world, "both", Clock(0.0, 1.0), unhandled=lambda context: pytest.fail(str(context)))
        try:
            self._loop.run_now(self._loop.create_task, self._connect(fleet))
            self._world.run(lambda: False, 60)
        finally:
            self._world.leave()

    async def _connect(self, fleet: int) -> None:
        agent = FrameConnection()
        server = FrameConnection()
        server.on_frame = Served(server, self._answer).on_frame

        def to_server(data: bytes) -> None:
            self.heartbeats.append(self._world.now)
            server.data_received(data)

        for connection, write in ((agent, to_server), (server, agent.data_received)):
            connection.connection_made(
                SimpleNamespace(write=write, get_write_buffer_size=lambda: 0, abort=lambda: None)
            )
        unused: Any = None
        link = ServerLink(
            addresses=unused,
            context=unused,
            about=unused,
            key_of=unused,
            spawn=asyncio.create_task,
            contact=Contact(asyncio.get_running_loop().time, fleet=lambda: fleet),
        )
        await link._hold(agent, {}, ServerAddress(host="s1", port=8300))
        self.left_at = self._world.now

    def _answer(self, served: Served, request_id: int, verb: str, arguments: object) -> None:
        if verb == "ping" and len(self.responses) < RESPONSES:
            self.responses.append(self._world.now)
            served.reply(request_id, (self._has_leader, 0))


def _intervals(times: list[float]) -> set[float]:
    return {round(later - earlier, 2) for earlier, later in pairwise(times)}


@pytest.mark.parametrize(("fleet", "response_every_s"), [(KEEPALIVE_NODES_MIN - 1, 1), (KEEPALIVE_NODES_MIN, 2)])
def test_keepalives_halve_the_responses_and_delay_no_failure_detection(fleet: int, response_every_s: int) -> None:
    exchange = Exchange(fleet)

    assert _intervals(exchange.heartbeats) == {1}
    assert _intervals(exchange.responses) == {response_every_s}
    assert exchange.left_at - exchange.responses[-1] == pytest.approx(6.75, abs=0.02)


def test_every_heartbeat_is_a_ping_while_the_server_has_no_leader() -> None:
    exchange = Exchange(KEEPALIVE_NODES_MIN, has_leader=False)

    assert _intervals(exchange.responses) == {1}
