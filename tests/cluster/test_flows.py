"""Flow queries to hosts with wrong clocks or invalid responses."""

import asyncio
import time
import zlib
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.mesh.flows import COUNT, LAST, Flow, FlowQuery, read_row
from rostra.runtime.concurrency.tasks import Tasks
from rostra.wire.blocks import blocks_of, rows_in
from rostra.wire.transport.frames import unpack
from tests.support.servers import Cluster
from tests.support.waiting import POLL_S

FLOW = Flow("destination", "web", "api")
HOUR_MS = 3_600_000
BROKEN = {
    "bomb": [zlib.compress(bytes(100 << 20), 1)],
    "negative": [*blocks_of([(FLOW, [0, 0, -5, 0, 0, 0, 0])])],
    "huge": [*blocks_of([(FLOW, [0, 0, 2**63, 0, 0, 0, 0])])],
    "untyped": [*blocks_of([((1, 2, 3), [0] * 7)])],
    "long": [*blocks_of([(FLOW._replace(route="x" * 70_000), [0] * 7)])],
    "text": "no blocks",
}


async def test_clock_skew_is_corrected_and_invalid_response_is_isolated(tmp_path: Path) -> None:
    answered = set()

    async def host(session: ServerLink, name: str) -> None:
        async for packed in session.download("flows.questions", {}):
            now_ms = int(time.time() * 1000) + HOUR_MS * (name == "ahead")
            blocks = BROKEN.get(name) or [*blocks_of([(FLOW, [now_ms, now_ms, 3, 3, 0, 0, 0])])]
            answered.add(name)
            told = {"id": unpack(packed)[0], "now_ms": now_ms, "blocks": blocks, "is_partial": False}
            await session.call("flows.answer", told)

    async with Cluster(tmp_path, 1) as cluster, Tasks("hosts") as tasks, asyncio.timeout(120):
        names = {"right", "ahead", *BROKEN}
        told = dict[str, Any]()
        for name in names:
            session = cluster.session(cluster.servers["s1"], name)
            tasks.supervise(name, partial(host, session, name))
        while answered != names:
            await asyncio.sleep(POLL_S)
            answered.clear()
            told = await cluster.call("flows.gather", {"question": FlowQuery()})
        ((flow, tally),) = (read_row(row) for block in told["blocks"] for row in rows_in(block))
        assert told["answered"] == 2
        assert flow == FLOW
        assert tally[COUNT] == 6
        assert {name: round(skew_ms / HOUR_MS, 1) for name, skew_ms in told["hosts"].items()} == {"ahead": 1}
        assert abs(tally[LAST] - told["now_ms"]) < HOUR_MS / 10
