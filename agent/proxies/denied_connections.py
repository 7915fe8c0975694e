"""Close the open TCP connections of this host's Envoys when the built-in proxy would close them.

This runs only with `proxy.tcp_engine = "envoy"`. Envoy reports each open connection once a second
(`agent/xds/open_connections.py`), and every report is authorized again with the built-in proxy's own rules. No table of
connections is kept, so a lost report or a restart of the agent only delays a reset until the next report.

If the agent cannot reset an Envoy's connections, that Envoy gets its intentions inside its listeners again. Envoy then
drains all connections of a service whenever the set of allowed callers changes.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

import orjson

from rostra.acl.intention import qualified
from rostra.agent.envoy import sockets
from rostra.agent.envoy.instances import Envoys
from rostra.agent.flows.pipes import Pipes
from rostra.connect_proxy.inbound import Inbound
from rostra.connect_proxy.session import Refusal
from rostra.connect_proxy.snapshot import ProxySnapshot
from rostra.runtime import log as _log
from rostra.runtime.tasks import wait_at_most

#: Reports are collected for this long before a reset, because each reset inspects all of Envoy's descriptors.
BATCH_S = 0.1
#: The limit on the connections in one batch.
BATCH_MAX = 65_536
#: The limit on the callers that are draining. Further callers get no drain time.
DRAINING_MAX = 65_536
#: A caller without a report for this long has no connections left.
FORGET_S = 10.0

log = _log.get("agent.proxies")
_limited = _log.RateLimited(log, 60.0)


class Cause(NamedTuple):
    """Why connections are closed, as fields for the process log."""

    proxy: str
    reason: str
    source: str = ""


@dataclass(eq=False)
class Authorizer:
    """Decides which of the reported connections must be closed. No I/O.

    `snapshot_of` returns a proxy's snapshot, or None while it has none. `is_refused` tells whether the servers refuse a
    proxy's token.
    """

    snapshot_of: Callable[[str], ProxySnapshot | None]
    is_refused: Callable[[str], bool]
    is_registered: Callable[[str], bool]
    #: By proxy ID and caller's URI: when the caller was first and last reported while it was denied.
    _draining: dict[tuple[str, str], tuple[float, float]] = field(default_factory=dict)
    _rules: dict[str, tuple[ProxySnapshot, Inbound]] = field(default_factory=dict)

    def denied(self, lines: bytes, now_s: float) -> dict[sockets.Ends, Cause]:
        """Return the connections in `lines` that must be closed now. Malformed lines are skipped."""
        found: dict[sockets.Ends, Cause] = {}
        causes: dict[tuple[str, str | None], Cause | None] = {}
        for line in lines.splitlines():
            with suppress(ValueError, LookupError, TypeError, AttributeError):
                report = orjson.loads(line)
                caller = report.get("caller")  # an inbound connection has none until its handshake is complete
                key = report["proxy"], None if caller in (None, "", "-") else str(caller)
                if key not in causes:
                    causes[key] = self._cause(bytes.fromhex(key[0]).decode(), key[1], now_s)
                if cause := causes[key] or ("callee" in report and self._blocked(key[0], report["callee"])):
                    found[sockets.parse_address(report["local"]), sockets.parse_address(report["remote"])] = cause
        return found

    def forget(self, proxy_ids: Container[str], now_s: float) -> None:
        """Forget all proxies other than `proxy_ids`, and the callers that have no connections left."""
        self._rules = {proxy_id: rules for proxy_id, rules in self._rules.items() if proxy_id in proxy_ids}
        self._draining = {key: times for key, times in self._draining.items() if now_s - times[1] < FORGET_S}

    def _blocked(self, encoded_id: str, callee: str | None) -> Cause | None:
        proxy_id = bytes.fromhex(encoded_id).decode()
        snapshot = self.snapshot_of(proxy_id)
        is_blocked = snapshot is not None and callee and callee.lower() in snapshot.blocked
        return Cause(proxy_id, "a local deny blocks calls to the upstream") if is_blocked else None

    def _cause(self, proxy_id: str, uri: str | None, now_s: float) -> Cause | None:
        if self.is_refused(proxy_id):
            return Cause(proxy_id, "the proxy's token is refused")
        if not self.is_registered(proxy_id):  # no later deny would reach the connections that Envoy still drains
            return Cause(proxy_id, "the proxy was deregistered")
        if uri is None or (snapshot := self.snapshot_of(proxy_id)) is None:
            return None
        if proxy_id not in self._rules or self._rules[proxy_id][0] is not snapshot:
            self._rules[proxy_id] = snapshot, Inbound(snapshot)
        rules = self._rules[proxy_id][1]
        # Envoy joins a certificate's URIs with commas. An identity has exactly one URI.
        source = Refusal("not_a_service") if "," in uri else rules.source(uri)
        if isinstance(source, Refusal):
            return Cause(proxy_id, source.reason)
        decision = rules.decide(source)
        since_s = self._draining.pop((proxy_id, uri), (now_s,))[0]
        if decision.allowed:
            return None
        if len(self._draining) < DRAINING_MAX:
            self._draining[proxy_id, uri] = since_s, now_s
            if now_s < since_s + decision.drain_s:
                return None
        return Cause(proxy_id, f"denied by {decision.edge.rule}", qualified(decision.origin.site, source[0]))


async def close_denied_connections(envoys: Envoys) -> None:
    """Read the reports of this host's Envoys and reset the denied connections, until cancelled."""
    clock = asyncio.get_running_loop().time
    due = dict[sockets.Ends, Cause]()
    is_due = asyncio.Event()
    authorizer = Authorizer(
        lambda proxy_id: view.snapshot if (view := envoys.view_of(proxy_id)) else None,
        lambda proxy_id: proxy_id in envoys.configs.revocations.closed,
        lambda proxy_id: proxy_id in envoys.local.services,
    )

    def read(lines: bytes) -> None:
        if len(due) < BATCH_MAX and (denied := authorizer.denied(lines, clock())):
            due.update(denied)
            is_due.set()

    def follow() -> None:
        try:
            pipes.follow({envoys.directory / f"{name}.connections" for name in envoys.names})
            envoys.reporting = envoys.names
        except OSError as error:
            _limited.warn("cannot read Envoy's open connections; a deny drains whole listeners", error=str(error))

    pipes = Pipes(read)
    envoys.on_change.append(follow)
    try:
        envoys.changed()
        while True:
            if await wait_at_most(FORGET_S, is_due.wait()):
                await asyncio.sleep(BATCH_S)
                is_due.clear()
                batch = due.copy()
                due.clear()
                await _reset(envoys, batch)
            authorizer.forget(envoys.local.services, clock())
    finally:
        envoys.on_change.remove(follow)
        pipes.follow(set())


async def _reset(envoys: Envoys, batch: dict[sockets.Ends, Cause]) -> None:
    """Reset these connections in whichever Envoy has them, which may be the previous process of a hot restart."""
    closed = Counter[Cause]()
    for feed in [feed for feed in envoys.feeds if feed.pid and not feed.cannot_reset]:
        try:
            closed.update(batch[ends] for ends in await asyncio.to_thread(sockets.reset, feed.pid, batch))
        except OSError as error:
            feed.cannot_reset = sockets.lasting_cause(error)
            feed.wake()
            _limited.warn("cannot reset connections of Envoy", error=str(error), retries=not feed.cannot_reset)
    for cause, count in closed.items():
        log.warn("connections of Envoy closed", **cause._asdict(), connections=count)
