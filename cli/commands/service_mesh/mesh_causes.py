"""Add what this host knows to the result of test traffic: a limit that was reached, or a malformed response."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from rostra.acl.intention_marks import split_source
from rostra.cli.api import ApiError, Json, path
from rostra.cli.command import Call
from rostra.cli.commands.service_mesh import mesh_probes
from rostra.cli.commands.service_mesh.mesh_probes import Request
from rostra.cli.diagnosis import FAIL, NOTE, OK, Result
from rostra.mesh import proxy_limits

#: How many local instances are asked for their response.
INSTANCES_MAX = 4
#: After such a failure, the status is read several times, twice a second: the test may have just reached a limit.
_MAY_BE_LIMIT = re.compile("closed without|overflow|timeout")
_POLLS = 5
#: These limits explain only a failure with this text. The others refuse connections, which shows in many ways.
_SYMPTOMS = {
    proxy_limits.PENDING.name: "overflow",
    proxy_limits.REQUESTS.name: "overflow",
    proxy_limits.RETRIES.name: "overflow",
    proxy_limits.REQUEST_TIME.name: "response_timeout",
    proxy_limits.IDLE_TIME.name: "stream_idle_timeout",
    proxy_limits.HEADER_SIZE.name: "too_large",
    proxy_limits.HEADER_COUNT.name: "too_many_headers",
    proxy_limits.RETRY_BODY.name: "retry_buffer",
}


def explained(
    call: Call, proxy_id: str, result: Result, services: Iterable[str] = (), request: Request | None = None
) -> Iterator[Result]:
    """Yield the result of test traffic through a proxy to `services`, with its cause or with notes on limits."""
    names = {name.lower() for name in services}
    polls = _POLLS if result.status == FAIL and _MAY_BE_LIMIT.search(result.found) else 1
    for proxies in islice(call.client.poll(path("agent", "connect", "proxies"), "Try again"), polls):
        destinations = [one for one in proxies if one["Service"].lower() in names and one["Kind"] == "connect-proxy"]
        on_path = [(one, {"", *names}) for one in proxies if one["ID"] == proxy_id]
        on_path += [(one, {""}) for one in destinations if one["ID"] != proxy_id]
        causes = [limit for one, upstreams in on_path for limit in limits_of(one, upstreams, result.found)]
        if causes:
            break
    limits = [limit for one, upstreams in on_path for limit in limits_of(one, upstreams)]
    if request and result.status == FAIL and mesh_probes.MALFORMED.search(result.found):
        causes = list(_malformed(call, destinations, request))[:1]
    elif result.status != FAIL or not mesh_probes.is_unexplained(result):
        causes = []
    if causes:
        found = "; ".join([result.found, *(f"{one.name}: {one.found}" for one in causes)])
        yield result._replace(found=found, fix="; ".join(dict.fromkeys(one.fix for one in causes)))
    else:
        yield from [result, *limits] if result.status == OK else [*limits, result]


def limits_of(proxy: Json, upstreams: set[str], failure: str = "") -> Iterator[Result]:
    """Yield a note for each limit that a proxy has reached for these upstreams. "" stands for the proxy itself.

    With the text of a `failure`, yield only the limits that can have caused it.
    """
    for one in proxy.get("LimitsReached") or ():
        fits = not failure or _SYMPTOMS.get(one["Limit"], "") in failure
        if fits and split_source(one["Upstream"])[1].lower() in upstreams:
            yield Result(NOTE, f"proxy {proxy['ID']}", one["Reason"], one["Fix"])


def _malformed(call: Call, sidecars: list[Json], request: Request) -> Iterator[Result]:
    for sidecar in sidecars[:INSTANCES_MAX]:
        with suppress(ApiError):
            settings = call.client.get(path("agent", "service", sidecar["ID"]))["Proxy"]
            yield from mesh_probes.malformed_response(mesh_probes.application_of(settings), request)
