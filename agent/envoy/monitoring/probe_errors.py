"""Find the sidecars whose probe of the application fails with an error, so that it lets every handshake through.

The script in `agent/xds/filters/application_probe.lua` has no stats, so it touches a file in Envoy's directory.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from rostra.agent.envoy.instances import Envoys
from rostra.agent.xds.filters.application_probe import error_file
from rostra.runtime.concurrency.side_threads import SideThreads

POLL_S = 3.0
#: How long an error is reported. While errors go on, the script touches the file once a minute.
REPORTED_S = 300.0
PROBLEM = (
    "Envoy's probe of the application has failed with an error, so callers cannot avoid this instance while its"
    ' application is stopped. Search the log of Envoy for "cannot probe", and use maintenance mode for restarts'
)
_THREADS = SideThreads(1, "probe-errors")


async def report_probe_errors(envoys: Envoys) -> None:
    """Keep `envoys.probe_errors` current until cancelled."""
    await envoys.is_in_use.wait()
    while True:
        await asyncio.sleep(POLL_S)
        files = {
            proxy_id: envoys.directory / feed.name / error_file(fed.scope)
            for feed in envoys.feeds
            for proxy_id, fed in feed.proxies.items()
            if feed.name
        }
        envoys.probe_errors = dict.fromkeys(await _THREADS.run(partial(_recently_touched, files)), PROBLEM)


def _recently_touched(files: Mapping[str, Path]) -> list[str]:
    found = []
    for proxy_id, path in files.items():
        with suppress(OSError):
            if abs(time.time() - path.lstat().st_mtime) < REPORTED_S:
                found.append(proxy_id)
    return found
