"""Find the problems of listeners that Envoy does not report: port conflicts, and errors of the application's probe.

A sidecar's listeners have SO_REUSEPORT for handovers, so a second bind by the same user succeeds, such as that of
another agent's Envoy. Outside a handover, each listener has exactly one socket, even during a hot restart.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.xds.filters.application_probe import error_file
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.network.listeners import tcp_listeners
from rostra.wire.values.address import host_port, pack_address
from rostra.wire.values.shell import shell_words

POLL_S = 3.0

#: A proxy's ID, and the host and port of one of its listeners.
_Listener = tuple[str, str, int]
#: How long the error of a probe is reported. While errors go on, the script touches the file once a minute.
REPORTED_S = 300.0
PROBE_PROBLEM = (
    "Envoy's probe of the application has failed with an error, so callers cannot avoid this instance while its"
    ' application is stopped. Search the log of Envoy for "cannot probe", and use maintenance mode for restarts'
)
_THREADS = SideThreads(1, "probe-errors")


async def report_port_conflicts(envoys: Envoys) -> None:
    """Keep `envoys.port_conflicts` current until cancelled. A conflict must be seen in two consecutive polls."""
    await envoys.is_in_use.wait()
    found = set[_Listener]()
    while True:
        await asyncio.sleep(POLL_S)
        before = found
        found = await asyncio.to_thread(_shared, set(_settled_listeners(envoys)))
        envoys.port_conflicts = {}
        for proxy_id, host, port in sorted(before & found):
            envoys.port_conflicts.setdefault(proxy_id, []).append(
                f"another process, such as another agent's Envoy, also listens on {host_port(host, port)} and takes"
                f" connections from this proxy. Find it with `ss -ltnp sport = :{shell_words(port)}`, and change one of"
                " the ports"
            )


def _settled_listeners(envoys: Envoys) -> Iterator[_Listener]:
    """Yield the listeners in the agent's own Envoys, except those of proxies that share ports on purpose."""
    for feed in envoys.feeds:
        for proxy_id, fed in feed.proxies.items() if feed.name else ():
            is_moving = envoys.handover_notes(proxy_id) or proxy_id in envoys.local.drains.joins
            if fed.compiled and not is_moving:
                yield from ((proxy_id, host, port) for host, port in fed.compiled.addresses if port)


def _shared(listeners: set[_Listener]) -> set[_Listener]:
    """Return those of `listeners` whose connections several sockets can accept."""
    by_port = defaultdict[int, list[bytes]](list)
    for address, port, _ in tcp_listeners(stops_early=True):
        by_port[port].append(address)
    return {
        (proxy_id, host, port)
        for proxy_id, host, port in listeners
        if sum(_overlap(pack_address(host) or b"", other) for other in by_port[port]) > 1
    }


def _overlap(one: bytes, other: bytes) -> bool:
    """Return whether two packed addresses are equal, or one is the wildcard of the other's family."""
    return len(one) == len(other) and (one == other or not any(one) or not any(other))


async def report_probe_errors(envoys: Envoys) -> None:
    """Keep `envoys.probe_errors` current until cancelled. A probe with an error lets every handshake through.

    The script in `agent/proxies/xds/filters/application_probe.lua` has no stats, so it touches a file in Envoy's
    directory.
    """
    await envoys.is_in_use.wait()
    while True:
        await asyncio.sleep(POLL_S)
        files = {
            proxy_id: envoys.directory / feed.name / error_file(fed.scope)
            for feed in envoys.feeds
            for proxy_id, fed in feed.proxies.items()
            if feed.name
        }
        envoys.probe_errors = dict.fromkeys(await _THREADS.run(partial(_recently_touched, files)), PROBE_PROBLEM)


def _recently_touched(files: Mapping[str, Path]) -> list[str]:
    found = []
    for proxy_id, path in files.items():
        with suppress(OSError):
            if abs(time.time() - path.lstat().st_mtime) < REPORTED_S:
                found.append(proxy_id)
    return found
