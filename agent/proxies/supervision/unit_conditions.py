"""Show the conditions of `rostra connect proxies` among those of the agent.

The unit sends them as JSON to each client of a socket in the data directory. Unlike a file, that works on a full disk.
"""

import asyncio
import json
import socket
from contextlib import closing
from pathlib import Path

from rostra.agent.proxies.envoy.admin import short_path
from rostra.agent.proxies.envoy.supervision.succession import UNIT_PREFIX
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability import conditions

SOCKET = "proxies.sock"
POLL_S = 1.0
RESPONSE_S = 10.0
RESPONSE_BYTES_MAX = 8 << 20
_SILENT = ("supervisor", "it does not respond", "Restart rostra-proxies.service.", False)


async def publish_conditions(directory: Path) -> None:
    """Serve this process's conditions until cancelled. Raises OSError."""

    def respond(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            writer.write(json.dumps(conditions.current()).encode() + b"\n")

    path = directory / SOCKET
    path.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener:
        with short_path(path) as short:
            listener.bind(short)
        path.chmod(0o600)
        with closing(await asyncio.start_server(respond, sock=listener)):
            await asyncio.Event().wait()


async def mirror_conditions(directory: Path) -> None:
    """Copy the unit's conditions to this process until cancelled."""
    shown = set[str]()
    while True:
        rows = await _fetch(directory)
        for part, problem, remedy, is_critical in rows:
            conditions.record(UNIT_PREFIX + part, problem, remedy, is_critical=is_critical, for_s=2 * RESPONSE_S)
        current = {row[0] for row in rows}
        for part in shown - current:
            conditions.clear(UNIT_PREFIX + part)
        shown = current
        await next_tick(POLL_S)


async def _fetch(directory: Path) -> list[tuple[str, str, str, bool]]:
    try:
        async with asyncio.timeout(RESPONSE_S):
            with short_path(directory / SOCKET) as short:
                reader, writer = await asyncio.open_unix_connection(short, limit=RESPONSE_BYTES_MAX)
            with closing(writer):
                return [tuple(row[:4]) for row in json.loads(await reader.readline())]
    except TimeoutError:
        return [_SILENT]
    except OSError, ValueError:  # the unit is restarting
        return []
