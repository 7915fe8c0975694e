"""Bursts of POSTs that arrive just as a server closes its idle connections."""

import asyncio
import re
from collections import Counter
from collections.abc import Mapping
from uuid import uuid4

import aiohttp

from tests.programs.applications.paths import Paths
from tests.support.traffic import At

#: How long each server keeps an idle connection by default.
KEEP_ALIVE_S = {"gunicorn": 2, "uvicorn": 5, "node": 6}
#: The paths whose last proxy differs.
BURST_PATHS = ("sidecars", "terminating")
BURST_SIZE = 30


def check_bursts(paths: Paths, pauses_s: Mapping[str, float], count: int) -> None:
    """Send `count` bursts to each of these services on each path, concurrently. Each POST must arrive exactly once."""
    failures = Counter[str]()
    sent = []
    connecting = asyncio.Lock()

    async def post(session: aiohttp.ClientSession, at: At, label: str) -> None:
        target = f"/order/{uuid4().hex}"
        sent.append(target)
        async with session.post(f"http://{at[0]}:{at[1]}{target}", data=b"order") as response:
            await response.read()
            if response.status != 200:
                failures[f"{label}: {response.status} {response.headers.get('x-rostra-reason')}"] += 1

    async def burst(session: aiohttp.ClientSession, at: At, label: str) -> None:
        await asyncio.gather(*(post(session, at, label) for _ in range(BURST_SIZE)))

    async def send_bursts(path: str, name: str) -> None:
        label = f"{name.partition('-')[0]}, {path}"
        async with aiohttp.ClientSession() as session:
            # All services' TLS handshakes at once would block Envoy's thread for longer than gunicorn's keep-alive.
            async with connecting:
                await burst(session, paths.at[path][name], label)
            for number in range(1, count):
                # The server's timers started during the previous burst, so the pauses vary around that time.
                await asyncio.sleep(pauses_s[name] - number % 5 * 0.01)
                await burst(session, paths.at[path][name], label)

    async def send_all() -> None:
        await asyncio.gather(*(send_bursts(path, name) for path in BURST_PATHS for name in pauses_s))

    asyncio.run(send_all())
    assert not failures, f"of {len(sent)} POSTs, these failed: {dict(failures)}"
    logs = "".join(process.log for process in {paths.servers[name].process for name in pauses_s})
    received = Counter(re.findall(r"received (/order/\w+)", logs))
    assert Counter(received[target] for target in sent) == {1: len(sent)}
