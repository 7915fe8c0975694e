"""Which connected agents a server reports as alive."""

import asyncio
from typing import Any

from rostra.server.rpc.agent_sessions import FRESH_S, Agents
from rostra.server.rpc.arguments import Peer
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import frame
from rostra.wire.transport.scheduler import Scheduler
from tests.support.waiting import eventually


class Session:
    def __init__(self, connection: FrameConnection) -> None:
        self.connection = connection


async def test_agent_is_not_silent_while_its_heartbeat_waits_for_a_busy_server() -> None:
    loop = asyncio.get_running_loop()
    handled = list[bytes]()
    agents = Agents(lambda: loop.time() + 2 * FRESH_S)
    connection = FrameConnection(handled.append)
    session: Any = Session(connection)
    agents.took(Peer("key", "10.0.0.1", name="a1"), session)
    connection.turns = Scheduler(loop.call_soon, turn_s=0.0)
    connection.turns.begin()  # another connection has used up this iteration

    connection.data_received(frame(b"ping"))

    assert handled == []
    assert list(agents.heard()) == [("a1", "key")]
    await eventually(lambda: handled)
    assert list(agents.heard()) == []
