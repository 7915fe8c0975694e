"""Find the extensions that fail in this host's Envoys, and whether they fail every inbound call.

Failed calls alone do not prove that, because one caller could provoke them. So a script must never have succeeded, and
an authorization server must also fail the agent's own test. Envoys without extensions are not polled.
"""

import asyncio
import math
import re
import time
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from rostra.agent.checks.http import Exchange
from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring import grpc_authorization
from rostra.agent.proxies.xds.filters import scripts
from rostra.agent.proxies.xds.shapes import CLUSTERS, AppliedExtension
from rostra.connect_proxy.application_probe import listening_address
from rostra.mesh.kinds.extensions import EXT_AUTHZ, INBOUND, Authorizer
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.errors import Timeout
from rostra.wire.http.response import Malformed, Response
from rostra.wire.values.durations import SECOND

if TYPE_CHECKING:
    from rostra.agent.proxies.envoy.stream import Feed

#: The number of consecutive failed calls that is a problem.
FAILURES_MIN = 3
#: How long failed calls are remembered. A critical sidecar gets no calls that could show its recovery.
REMEMBERED_S = 30.0
#: The interval between test connections to an authorization server that has neither calls nor a problem.
IDLE_TEST_S = 5.0
TEST_TIMEOUT_MAX_S = 5.0
_COUNTERS = r"ext_authz\..*\.(ok|denied|error)$|\.lua_[0-9a-f]+\.(calls|failures)$"


class Failure(NamedTuple):
    problem: Problem
    refuses_all: bool = False


@dataclass
class _Calls:
    """The outcome of one extension's calls. `streak` counts the failures since the last success."""

    totals: tuple[int, int] | None = None
    streak: int = 0
    failed_at: float = -math.inf
    worked_at: float = -math.inf

    def update(self, successes: int, failures: int, now: float) -> None:
        """Take Envoy's current totals, which a restart resets."""
        previous_successes, previous_failures = self.totals or (0, failures)
        self.totals = successes, failures
        if successes > previous_successes:
            self.worked_at = now
            self.streak = 0
        elif failures > previous_failures:
            self.failed_at = now
            self.streak += failures - previous_failures
        elif now > self.failed_at + REMEMBERED_S:
            self.streak = 0


@dataclass
class ExtensionHealth:
    envoys: Envoys
    _calls: dict[tuple[str, str], _Calls] = field(default_factory=dict)

    async def poll(self) -> dict[str, list[Failure]]:
        """Return the failures by proxy ID."""
        newest = {proxy_id: feed for feed in self.envoys.feeds for proxy_id in feed.proxies}
        applied: dict[tuple[str, str], list[AppliedExtension]] = {}
        for proxy_id, feed in newest.items():
            compiled = feed.proxies[proxy_id].compiled
            for one in compiled.extensions if compiled else ():
                applied.setdefault((proxy_id, repr(one.extension)), []).append(one)
        self._calls = {key: self._calls.get(key) or _Calls() for key in applied}
        names = list({self.envoys.name_of(proxy_id) for proxy_id, _ in applied} - {""})
        counters = dict(zip(names, await asyncio.gather(*map(self._counters, names))))
        for key, filters in applied.items():
            if (of_envoy := counters.get(self.envoys.name_of(key[0]))) is not None:
                self._calls[key].update(*_totals(filters, of_envoy), time.monotonic())
        tests = [self._failure(key[0], newest[key[0]], its[0], self._calls[key]) for key, its in applied.items()]
        found: dict[str, list[Failure]] = {}
        for ((proxy_id, _), filters), failure in zip(applied.items(), await asyncio.gather(*tests)):
            if failure:
                extension = filters[0].extension
                refuses_all = failure.refuses_all and extension.listeners == INBOUND and extension.fails_closed
                problem = failure.problem
                if extension.authorizer and extension.fails_closed:
                    problem = Problem(f"{problem.text}. Meanwhile, calls are refused", REFUSES_SOME)
                found.setdefault(proxy_id, []).append(Failure(problem, refuses_all))
        return found

    async def _counters(self, envoy: str) -> Counter[str] | None:
        with suppress(Timeout):
            page = await ask_admin(self.envoys.directory / envoy, "stats", type="Counters", filter=_COUNTERS)
            lines = re.findall(r"^(.+): (\d+)$", page.decode(errors="replace"), re.MULTILINE)
            return Counter({name: int(value) for name, value in lines})
        return None

    async def _failure(self, proxy_id: str, feed: Feed, applied: AppliedExtension, calls: _Calls) -> Failure | None:
        extension = applied.extension
        is_failing = calls.streak >= FAILURES_MIN
        if (server := extension.authorizer) is None:
            rejection = feed.session.refused.get((CLUSTERS, applied.cluster))
            if rejection and scripts.LOAD_ERROR in rejection.reason:
                return Failure(scripts.load_problem(extension, rejection.reason), True)
            message = f"the {extension.listeners} script of builtin/lua raises errors, so requests get 500"
            problem = Problem(f"{message}: see the log of Envoy", REFUSES_SOME)
            return Failure(problem, calls.worked_at == -math.inf) if is_failing else None
        subject = f"{EXT_AUTHZ}: the authorization service {server.service or f'on port {server.port}'}"
        if not applied.has_endpoints:
            return Failure(Problem(f"{subject} has no healthy instance"), True)
        # An Envoy that the agent does not run may have a loopback interface of its own.
        if server.port and self.envoys.name_of(proxy_id) and (result := await _test(server, calls)):
            return Failure(Problem(f"{subject} {result}: start or repair it"), True)
        if is_failing and server.service:
            return Failure(
                Problem(f"{subject} fails every check: see its log, and whether intentions allow calling it")
            )
        return Failure(Problem(f"{subject} failed the latest checks: see its log")) if is_failing else None


def _totals(filters: list[AppliedExtension], counters: Counter[str]) -> tuple[int, int]:
    """Return the successes and failures of an extension's filters. A denial is a success."""

    def total(name: str) -> int:
        return sum(counters[f"{prefix}.{name}"] for prefix in {one.stat_prefix for one in filters})

    if filters[0].extension.authorizer:
        return total("ok") + total("denied"), total("error")
    return max(0, total("calls") - total("failures")), total("failures")


async def _test(server: Authorizer, calls: _Calls) -> str:
    """Return the problem of a server on loopback, or "". It gets a request only while Envoy's checks fail."""
    is_failing = calls.streak >= FAILURES_MIN
    if not calls.streak and time.monotonic() < calls.worked_at + IDLE_TEST_S:
        return ""
    timeout_s = min(max(server.timeout_ns / SECOND, 1.0), TEST_TIMEOUT_MAX_S)
    try:
        async with asyncio.timeout(timeout_s):
            if is_failing and server.protocol == "grpc":
                await grpc_authorization.check(listening_address(server.host, server.port), server.port, timeout_s)
            else:
                await _connect(server, sends_request=is_failing)
    except ConnectionRefusedError:
        calls.streak = 0  # these failures are explained, and end when the server listens again
        calls.worked_at = -math.inf
        return "refuses connections"
    except TimeoutError:
        if timeout_s >= server.timeout_ns / SECOND:  # otherwise it may only be slow
            calls.failed_at = time.monotonic()
        return "does not respond in time" if is_failing else ""
    except OSError as error:
        return f"fails ({error})" if is_failing else ""
    calls.worked_at = time.monotonic()
    return ""


async def _connect(server: Authorizer, *, sends_request: bool) -> None:
    """Connect to the server, and optionally expect a verdict on an HTTP request. Raises OSError."""
    request = f"GET {server.path_prefix}/ HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()
    exchange = Exchange(request, Response(0, has_body=False))
    transport, _ = await asyncio.get_running_loop().create_connection(
        lambda: exchange if sends_request else asyncio.Protocol(),
        listening_address(server.host, server.port),
        server.port,
    )
    with closing(transport), suppress(Malformed):
        if not sends_request:
            return
        await exchange.decided
        if exchange.response.status < 500:
            return
    raise OSError("it responds with a server error, or not with HTTP")
