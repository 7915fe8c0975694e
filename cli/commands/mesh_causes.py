"""Add what this host knows to the result of test traffic: a limit that was reached, or a malformed response."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from rostra.acl.intention import split_source
from rostra.cli.api import ApiError, Json, path
from rostra.cli.command import Call
from rostra.cli.commands import mesh_probes
from rostra.cli.commands.mesh_probes import Request
from rostra.cli.diagnosis import FAIL, NOTE, OK, Result

#: How many local instances are asked for their response.
INSTANCES_MAX = 4
#: After such a failure, the status is read several times, twice a second: the test may have just reached a limit.
_MAY_BE_LIMIT = re.compile("closed without|overflow|timeout")
_POLLS = 5


def explained(
    call: Call, proxy_id: str, result: Result, services: Iterable[str] = (), request: Request | None = None
) -> Iterator[Result]:
    """Yield the result of test traffic through a proxy to `services`, with its cause or with notes on limits."""
    names = {name.lower() for name in services}
    polls = _POLLS if result.status == FAIL and _MAY_BE_LIMIT.search(result.found) else 1
    for proxies in islice(call.client.poll(path("agent", "connect", "proxies"), "Try again"), polls):
        destinations = [one for one in proxies if one["Service"].lower() in names and one["Kind"] == "connect-proxy"]
        limits = [limit for one in proxies if one["ID"] == proxy_id for limit in limits_of(one, {"", *names})]
        limits += [limit for one in destinations if one["ID"] != proxy_id for limit in limits_of(one, {""})]
        if limits:
            break
    if request and result.status == FAIL and mesh_probes.MALFORMED.search(result.found):
        causes = list(_malformed(call, destinations, request))[:1] or limits
    else:
        causes = limits if result.status == FAIL and mesh_probes.is_unexplained(result) else []
    if causes:
        found = "; ".join([result.found, *(f"{one.name}: {one.found}" for one in causes)])
        yield result._replace(found=found, fix="; ".join(dict.fromkeys(one.fix for one in causes)))
    else:
        yield from [result, *limits] if result.status == OK else [*limits, result]


def limits_of(proxy: Json, upstreams: set[str]) -> Iterator[Result]:
    """Yield a note for each limit that a proxy has reached for these upstreams. "" stands for the proxy itself."""
    for one in proxy.get("LimitsReached") or ():
        if split_source(one["Upstream"])[1].lower() in upstreams:
            yield Result(NOTE, f"proxy {proxy['ID']}", one["Reason"], one["Fix"])


def _malformed(call: Call, sidecars: list[Json], request: Request) -> Iterator[Result]:
    for sidecar in sidecars[:INSTANCES_MAX]:
        with suppress(ApiError):
            settings = call.client.get(path("agent", "service", sidecar["ID"]))["Proxy"]
            yield from mesh_probes.malformed_response(mesh_probes.application_of(settings), request)
