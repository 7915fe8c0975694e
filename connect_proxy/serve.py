"""The running proxy: its listeners and connections, and how a new configuration snapshot changes them.

Everything runs on one thread (`loop`). All configuration enters through `apply`, which keeps whatever did not change: a
new endpoint or intention restarts no listener. Open connections are closed in two cases. If their source is newly
denied, they are closed after the intention's drain time. If the proxy's token is refused, all connections are closed.
Open connections keep the certificates that they started with, and new connections use the new leaf and roots.
"""

import json
import math
import os
import random
import resource
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from rostra.connect_proxy import application_probe
from rostra.connect_proxy.flows import FLAG, MAX_CONNECTIONS, MAX_INBOUND, OPEN_FILES, Flows
from rostra.connect_proxy.gateway import liveness
from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.hot_restart import (
    HANDSHAKES_S,
    RELEASE,
    RETIRED_S_MAX,
)
from rostra.connect_proxy.inbound import Decision, Inbound, InboundConnections, InboundPolicy, Turn
from rostra.connect_proxy.listener import Accept, Listener, ListenerOwner
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.outbound import WAITING_SHARE, Outbound, OutboundPolicy
from rostra.connect_proxy.relay import CHUNK_BYTES_MAX, Link
from rostra.connect_proxy.session import ConnectionStats, Dial, Edge, Policy
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf, ProxySnapshot, Site
from rostra.connect_proxy.stats import of_listeners, of_process
from rostra.connect_proxy.tls import DECRYPT_SLACK_BYTES, PeerCertificate, TlsContexts, TlsError
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.metrics import counters_to_map
from rostra.runtime.observability.tracebacks import describe

#: Maximum unfinished handshakes on the public port. Beyond it, the oldest is evicted.
HANDSHAKES_MAX: Final = 1024
_TURN_POLL_S: Final = 0.01
#: Budget for the chunk growth of all links together: OpenSSL's buffers grow with the chunks and never shrink.
GROWN_BYTES_MAX: Final = 16 << 20
_FDS_RESERVED: Final = 64
#: Further rows of a report are summed into one, so that it fits in one request.
_REPORT_ROWS_MAX: Final = 500
_DRAIN_LOOK_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Limits:
    """The connection limit and timeouts that flags can set."""

    connections_max: int = 0  # 0: as many as file descriptors allow
    handshake_timeout_s: float = 10.0
    idle_timeout_s: float = 0.0  # 0: never

    @property
    def rule(self) -> str:
        """The name under which the connection limit is reported."""
        return FLAG if self.connections_max else OPEN_FILES


@dataclass(slots=True)
class Stats:
    """Counters since startup. `Proxy.stats` adds the bytes of open connections."""

    inbound_total: int = 0
    outbound_total: int = 0
    denied: int = 0
    cut_off: int = 0  # open connections ended by a deny
    over_limit: int = 0
    handshakes: int = 0
    handshakes_resumed: int = 0
    handshake_failures: Counter[str] = field(default_factory=Counter)
    dial_failures: Counter[str] = field(default_factory=Counter)
    closed: Counter[str] = field(default_factory=Counter)
    bytes_to_mesh: int = 0
    bytes_from_mesh: int = 0


@dataclass(slots=True, eq=False)
class _Deadline:
    """The time limit for all steps of setting up an outbound connection. The link itself limits each step."""

    link: Link
    deadline_s: float = 0.0

    def expired(self) -> None:
        self.link.close("timeout")


class Process:
    """The state that all proxies of a process share: the loop, buffers and the descriptor budget."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self.loop = Loop(self._fault)
        self.scratch = memoryview(bytearray(CHUNK_BYTES_MAX))
        self.plaintext = memoryview(bytearray(CHUNK_BYTES_MAX + DECRYPT_SLACK_BYTES))
        self.grown_bytes = 0
        self.proxies: set[Proxy] = set()
        self._connections_max = connections_allowed()

    def has_room_for(self, proxy: Proxy) -> bool:
        """Return whether `proxy` may open another connection.

        Half of the process's connection limit is divided equally among its proxies. The other half is a pool that any
        proxy can use.
        """
        share = self._connections_max // (2 * len(self.proxies))
        if len(proxy.links) < share or len(self.proxies) == 1:
            return True
        return sum(max(0, len(other.links) - share) for other in self.proxies) < self._connections_max // 2

    def _fault(self, error: Exception, culprit: Callable[..., None] | None) -> None:
        """Handle a bug in a callback: log it and close only the affected connection."""
        owner = getattr(culprit, "__self__", None)
        summary = describe(error)
        self._log.limited("error", "internal error", summary, error=summary)
        if isinstance(owner, Link):
            try:
                owner.close("internal")
            except Exception:
                owner.abandon()


class Proxy(ListenerOwner):
    """All listeners and connections of one proxy. Call its methods on the event loop's thread unless they say
    otherwise.
    """

    def __init__(
        self,
        log: Log,
        limits: Limits = Limits(),
        *,
        wall_s: Callable[[], float] = time.time,
        succeeded: Callable[[], None] | None = None,
        process: Process | None = None,
        ended: Callable[[], None] | None = None,
    ) -> None:
        """Create a proxy. In a hot restart, `succeeded` is called once, when the proxy listens on all its ports.

        If several proxies share one process, `process` is their shared state, and the proxy calls `ended` when it is
        done instead of stopping the event loop.
        """
        self.log = log
        self.wall_s = wall_s
        self._process = process = process or Process(log)
        self.loop = process.loop
        self.scratch = process.scratch
        self.plaintext = process.plaintext
        process.proxies.add(self)
        self._ended = ended or self.stop
        self.contexts: TlsContexts
        self.snapshot: ProxySnapshot | None = None
        self.counters = Stats()
        self.links: dict[Policy, Link] = {}
        self._deadlines: dict[Link, _Deadline] = {}
        self.flows = Flows(self.loop, self.links)
        self.host_names = HostNames(log, self.loop.call_later)
        self._public = ConnectionStats()
        self._no_room = 0
        self._limits = limits
        self._connections_max = limits.connections_max or connections_allowed()
        self._guests = InboundConnections(self._inbound_refused, self._local_failed)
        #: The inbound links whose handshakes wait for their turn, oldest first, with the time since which they wait.
        self._responses: dict[Link, float] = {}
        self._polls_responses = False
        self._outbounds: dict[tuple[str, str, Address], Outbound] = {}
        self._listeners: dict[tuple[str, Address], Listener] = {}
        self._succeeded = succeeded
        self._is_retired = self._is_draining = self._watches_peers = False
        if limits.idle_timeout_s:
            self._watch_idle()

    # -- the life of the proxy ----------------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve until `stop`, then close everything."""
        try:
            self.loop.run()
        finally:
            self.close()
            self.loop.close()

    def close(self) -> None:
        """Close all listeners and connections. A snapshot that arrives later opens none."""
        self._process.proxies.discard(self)
        self._is_retired = True
        self.host_names.follow(())
        self.flows.is_on = False
        self.flows.records.ppm = -1
        for listener in self._listeners.values():
            listener.close()
        for link in list(self.links.values()):
            link.close("stopping")

    def post_snapshot(self, snapshot: ProxySnapshot) -> None:
        """Apply a snapshot on the loop. Safe to call from any thread."""
        self.loop.post(lambda: self.apply(snapshot))

    def uses(self, snapshot: ProxySnapshot) -> bool:
        """Return whether a snapshot passed to `post_snapshot` is in effect. Raises queue.Empty on timeout.

        Call this from a thread other than the event loop's.
        """
        return self._on_loop(lambda: self.snapshot) is snapshot

    def obey(self, order: dict[str, Any]) -> dict[str, object]:
        """Run a command from the agent, and return the report. Raises queue.Empty on timeout.

        The command asks for stats, or lists or closes connections. Call this from a thread other than the event loop's.
        """
        told = self._on_loop(lambda: self._stats_report() if "Numbers" in order else self._connections(order))
        # Stats are sent as a string, which the agent parses in a thread.
        return {"Numbers": json.dumps(told)} if "Numbers" in order else {"Connections": told}

    def _stats_report(self) -> dict[str, dict[str, int]]:
        own = of_process(len(self._process.proxies)) | {"denied": self.counters.denied, "no_room": self._no_room}
        return of_listeners(self._public, self._outbounds.values(), self.links.values(), self.loop.now) | {"": own}

    def _connections(self, order: dict[str, Any]) -> list[dict[str, object]]:
        """List the connections that match the `Source` and `Destination` fields of a command from the agent.

        Connections with the same peer are summed into one row. If the command's `End` field is set, also close the
        connections.
        """
        own = self.snapshot.service if self.snapshot else ""
        wanted = [order.get(end, "").lower() for end in ("Source", "Destination")]
        rows: dict[tuple[str, ...], Counter[str]] = {}
        for link in list(self.links.values()):
            other = link.policy.peer_service
            is_outbound = link.policy.dials_first
            ends = (own, other) if is_outbound else (other, own)
            if other and all(name in ("", "*", end.lower()) for name, end in zip(wanted, ends)):
                key = ("outbound" if is_outbound else "inbound", *ends, link.peer)
                key = key if key in rows or len(rows) < _REPORT_ROWS_MAX else (key[0], "…", "…", "…")
                rows.setdefault(key, Counter()).update(Open=1, BytesSent=link.bytes_up, BytesReceived=link.bytes_down)
                if order.get("End"):
                    link.close("killed")
        if order.get("End") and rows:
            count = sum(row["Open"] for row in rows.values())
            self.log.warn("connections closed by an operator", connections=count, source=wanted[0], to=wanted[1])
        return [dict(zip(("Direction", "Source", "Destination", "Peer"), key), **rows[key]) for key in sorted(rows)]

    def stats(self) -> dict[str, object]:
        """Return counters and current state. From another thread, the sums are approximate."""
        counters = self.counters
        links = list(self.links.values())
        outbound = sum(link.policy.dials_first for link in links)
        snapshot = self.snapshot
        return {
            "proxy_id": snapshot.proxy_id if snapshot else "",
            "service": snapshot.service if snapshot else "",
            "leaf_serial": self.contexts.serial_number if snapshot else "",
            "leaf_valid_before_ms": snapshot.leaf.valid_before_ms if snapshot else 0,
            "listeners": {str(lst.key[0]): lst.bound for lst in list(self._listeners.values())},
            "inbound_open": len(links) - outbound,
            "outbound_open": outbound,
            "log_lines_dropped": log_queue.dropped()["stderr"],
            **counters_to_map(counters),
            "bytes_to_mesh": counters.bytes_to_mesh + sum(link.bytes_up for link in links),
            "bytes_from_mesh": counters.bytes_from_mesh + sum(link.bytes_down for link in links),
        }

    # -- configuration ------------------------------------------------------------------------------------------------

    def apply(self, snapshot: ProxySnapshot) -> bool:
        """Apply a snapshot. Return False, and change nothing, if OpenSSL rejects its leaf or roots."""
        old = self.snapshot
        settings = snapshot.incoming_tls, snapshot.outgoing_tls
        is_renewed = old is not None and _certificates(old) != _certificates(snapshot)
        if old is None or is_renewed or (old.incoming_tls, old.outgoing_tls) != settings:
            try:
                self.contexts = TlsContexts(*_certificates(snapshot), *settings)
            except TlsError as error:
                kept = "the previous snapshot stays in use" if old else "waiting for a valid snapshot"
                self.log.error("snapshot refused", error=error, kept=kept)
                return False
            if is_renewed and not snapshot.is_closed:
                self.log.info("certificates replaced", leaf_serial=snapshot.leaf.serial_number or "-")
        self.snapshot = snapshot
        if self in self._process.proxies:
            self.host_names.follow(snapshot.dialed_names(), snapshot.targets)
        self.flows.is_on = snapshot.counts_flows
        self.flows.records.ppm = snapshot.records_ppm
        self.contexts.require_sni(snapshot.requires_sni, has_ports=bool(snapshot.ports))
        self._guests.rules = Inbound(snapshot)
        if snapshot.is_closed and snapshot.denial_cause:
            self._close_all(snapshot.denial_cause)
        elif snapshot.is_closed:
            self._close_for_token()
        elif old is not None and not old.is_closed and old.service.lower() != snapshot.service.lower():
            self._close_all("its ID now belongs to another service")
        elif old is not None and old.is_closed and not old.denial_cause:
            self.log.info("proxy reopened: its token is accepted again")
        self._cut_off_denied()
        self._apply_upstreams(snapshot, is_renamed=old is not None and old.trust_domain != snapshot.trust_domain)
        if snapshot.blocked and (old is None or old.blocked != snapshot.blocked):
            self._close_blocked(frozenset(snapshot.blocked))
        if old is not None and old.protected != snapshot.protected:
            self._close_protected(frozenset(map(str, snapshot.protected)))
        self._apply_listeners(snapshot)
        if old is None:
            about = {"proxy": snapshot.proxy_id, "service": snapshot.service, "upstreams": len(snapshot.upstreams)}
            if all(listener.bound for listener in self._listeners.values()):
                self.log.info("ready", **about)
            else:
                self.log.warn("running without all listeners", **about)
        return True

    def _close_blocked(self, identities: frozenset[str]) -> None:
        blocked = [one for one in self.links if isinstance(one, OutboundPolicy) and one.identity.lower() in identities]
        if blocked:
            self.log.warn("connections to other sites closed by a local deny", connections=len(blocked))
        self._cut_off(blocked)

    def _close_protected(self, addresses: frozenset[str]) -> None:
        unchecked = [one for one in self.links if isinstance(one, OutboundPolicy) and str(one.bind) in addresses]
        if unchecked:
            self.log.warn("outbound connections closed: an extension needs Envoy", connections=len(unchecked))
        self._cut_off(unchecked)

    def _cut_off(self, policies: list[OutboundPolicy]) -> None:
        self.counters.cut_off += len(policies)
        for policy in policies:
            self.links[policy].close("denied")

    def _close_all(self, reason: str) -> None:
        self.log.info("all connections of the proxy closed", reason=reason, connections=len(self.links))
        for link in list(self.links.values()):
            link.close("stopping")

    def _close_for_token(self) -> None:
        fix = "`rostra proxy status` names the token and says what to do"
        self.log.warn("proxy closed: its token is refused", connections=len(self.links), fix=fix)
        self.counters.cut_off += len(self.links)
        for link in list(self.links.values()):
            link.close("denied")

    def _apply_upstreams(self, snapshot: ProxySnapshot, *, is_renamed: bool) -> None:
        outbounds: dict[tuple[str, str, Address], Outbound] = {}
        has_new_stale = False
        for upstream in snapshot.upstreams:
            outbound = self._outbounds.get(upstream.key)
            if outbound is None:
                outbound = Outbound(upstream, snapshot.trust_domain, random.random)
            elif is_renamed or outbound.upstream != upstream:
                has_new_stale |= upstream.stale != outbound.upstream.stale
                outbound.update(upstream, snapshot.trust_domain)
            outbounds[upstream.key] = outbound
        self._outbounds = outbounds
        if has_new_stale and (stale := [one for one in self.links if isinstance(one, OutboundPolicy) and one.is_stale]):
            names = ",".join(sorted({one.peer_service for one in stale}))
            self.log.warn("connections to stale instances closed", service=names, connections=len(stale))
            for policy in stale:
                self.links[policy].close("stale_instance")

    def _apply_listeners(self, snapshot: ProxySnapshot) -> None:
        if self._is_retired:
            return
        wanted: dict[tuple[str, Address], tuple[Accept, str, str, Outbound | None]] = {}
        if snapshot.public is not None:
            fix = "the sidecar's port (Connect.SidecarService)"
            wanted["public", snapshot.public] = self._accept_inbound, fix, snapshot.public_handover, None
        for upstream in snapshot.upstreams:
            label = f"upstream:{upstream.name}" + (f"@{upstream.datacenter}" if upstream.datacenter else "")
            fix = f"{'LocalBindSocketPath' if upstream.bind_path else 'LocalBindPort'} of upstream {upstream.name}"
            outbound = self._outbounds[upstream.key]
            accept: Accept = partial(self._accept_outbound, outbound)
            wanted[label, upstream.bind] = accept, fix, upstream.handover, outbound
        for key in [key for key in self._listeners if key not in wanted]:
            listener = self._listeners.pop(key)
            listener.close()
            if listener.handover == RELEASE:
                self.loop.call_later(RETIRED_S_MAX, partial(self._end_drain, key, listener.stats, self.loop.now))
            self.log.info("listener closed", listener=key[0], address=key[1])
        for key, (accept, fix, handover, to) in wanted.items():
            if key in self._listeners:
                self._listeners[key].hand_over(handover)
            else:
                self._listeners[key] = Listener(self, key, accept, fix, to.stats if to else self._public, handover, to)
        self.listening()

    def _end_drain(self, key: tuple[str, Address], stats: ConnectionStats, closed_at: float) -> None:
        """Close the remaining connections of a listener that Envoy has taken over."""
        left = [link for link in self.links.values() if link.stats is stats and link.accepted_at <= closed_at]
        if left and key not in self._listeners:
            self.log.info("connections closed after the handover to Envoy", listener=key[0], connections=len(left))
            for link in left:
                link.close("stopping")

    @property
    def envoy_user_id(self) -> int:
        return self.snapshot.envoy_user_id if self.snapshot else os.geteuid()

    def _retire(self) -> None:
        self._is_retired = True
        self.log.info("another process has taken over", connections=len(self.links))
        self.loop.call_later(HANDSHAKES_S, self._let_go)
        self.loop.call_later(RETIRED_S_MAX, self._ended)

    def _let_go(self) -> None:
        while self._listeners:
            self._listeners.popitem()[1].close()
        if not self.links:
            self._ended()

    def _look_at_drains(self) -> None:
        self._is_draining = False
        self._cut_off_denied()

    def _cut_off_denied(self) -> None:
        for source, decision, left_s in self._guests.denied(self.loop.now):
            if left_s > 0:
                if not self._is_draining and left_s < math.inf:
                    self._is_draining = True
                    self.loop.call_later(_DRAIN_LOOK_S, self._look_at_drains)
                continue
            guests = list(self._guests.by_source[source])
            self.counters.cut_off += len(guests)
            name = guests[0].peer_service
            about = decision.fields()
            self.log.warn("connections closed by intention", source=name, connections=len(guests), **about)
            for guest in guests:
                self.links[guest].close("denied")

    # -- new connections ----------------------------------------------------------------------------------------------

    def _accept_inbound(self, sock: socket.socket, host: str) -> None:
        unidentified = self._guests.unidentified
        if len(unidentified) >= HANDSHAKES_MAX:
            self.links[next(iter(unidentified))].close("too_many_handshakes")
        self.counters.inbound_total += 1
        self._link(InboundPolicy(self._guests), self._public).accept_secure(
            sock, host, self._limits.handshake_timeout_s
        )

    def _accept_outbound(self, outbound: Outbound, sock: socket.socket, host: str) -> None:
        if outbound.is_full:
            name = outbound.upstream.name
            limit = outbound.upstream.connections_max
            outbound.stats.over_limit += 1
            self.counters.over_limit += 1
            self.log.limited("warn", "connection refused: limit reached", name, upstream=name, limit=limit)
            self.flows.refused(MAX_CONNECTIONS, outbound.edge)
            sock.close()
            return
        self.counters.outbound_total += 1
        # Applications on all hosts connect from loopback, so add the node, or all would hash to one endpoint.
        source = f"{self.snapshot.node} {host}" if self.snapshot and host.startswith(("127.", "::")) else host
        policy = OutboundPolicy(outbound, lambda: self.loop.now, self._endpoint_failed, source)
        link = self._link(policy, outbound.stats)
        link.accept_plain(sock)
        self._deadlines[link] = deadline = _Deadline(link)
        self.loop.expect(deadline, outbound.deadline_s)
        if outbound.waiting or outbound.is_busy():
            outbound.waiting[policy] = None
            self.loop.expect(link, outbound.deadline_s * WAITING_SHARE)
        else:
            link.dial()

    def _end_setup(self, link: Link) -> None:
        """Cancel the deadline of a connection that relays or is closed, and give its turn to a waiting one."""
        deadline = self._deadlines.pop(link, None)
        if deadline is not None and isinstance(link.policy, OutboundPolicy):
            self.loop.relieve(deadline)
            if link.policy.outbound.waiting:
                self.loop.again(partial(self._dial_next, link.policy.outbound))

    def _dial_next(self, outbound: Outbound) -> None:
        if outbound.waiting and not outbound.is_busy():
            policy = next(iter(outbound.waiting))
            del outbound.waiting[policy]
            self.links[policy].dial()

    def _link(self, policy: Policy, stats: ConnectionStats) -> Link:
        stats.accepted += 1
        link = self.links[policy] = Link(self, policy, self.contexts, stats)
        return link

    def has_room(self, edge: Edge | None = None, host: str = "") -> bool:
        """Return whether another connection is within the limits. If not, count and log the refusal."""
        if len(self.links) < self._connections_max and self._process.has_room_for(self):
            return True
        self._no_room += 1
        self.flows.refused(self._limits.rule, edge)
        self.counters.over_limit += 1
        self.log.limited("warn", "connection refused: limit reached", "", limit=self._connections_max)
        return False

    # -- what links tell ----------------------------------------------------------------------------------------------

    def larger_chunk(self, size: int) -> int:
        """Return the next read size for a connection whose last read filled all `size` bytes.

        The size is doubled, unless it has reached the maximum or the process's budget for such growth is used up.
        """
        if size >= CHUNK_BYTES_MAX or self._process.grown_bytes + size > GROWN_BYTES_MAX:
            return size
        self._process.grown_bytes += size
        return size * 2

    def addresses_of(self, target: Dial) -> tuple[str, ...]:
        """Return the addresses to try for `target`. If there is none, log the reason."""
        try:
            return (target.host,) if target.path else self.host_names.addresses_of(target.host, target.port)
        except OSError as error:
            self.log.limited("warn", "no address to dial", target.host, host=target.host, reason=error.strerror)
            return ()

    def application_is_down(self, port_name: str) -> bool:
        """Return whether the application refuses connections at this port. If so, count and log that."""
        target = self._guests.rules.local(port_name)
        if target is None:
            return False
        addresses = self.addresses_of(target)
        try:
            if not all(application_probe.is_refused(target._replace(host=one)) for one in addresses):
                return False
        except OSError as error:
            effect = "callers cannot avoid this instance while its application is stopped"
            self.log.limited("warn", "cannot probe the application", "", error=error, effect=effect)
            return False
        self._local_failed("refused" if addresses else "no_address")
        return True

    def has_response(self, link: Link) -> None:
        """Send the response to an inbound handshake, or refuse the connection, as soon as its policy has decided."""
        if link not in self._responses and self._waits_for_turn(link, 0.0):
            self._responses[link] = self.loop.now
            if not self._polls_responses:
                self._polls_responses = True
                self.loop.call_later(_TURN_POLL_S, self._poll_responses)

    def _poll_responses(self) -> None:
        for link, since_s in list(self._responses.items()):
            if self._waits_for_turn(link, self.loop.now - since_s):
                break
            self._responses.pop(link, None)
        self._polls_responses = bool(self._responses)
        if self._responses:
            self.loop.call_later(_TURN_POLL_S, self._poll_responses)

    def _waits_for_turn(self, link: Link, waited_s: float) -> bool:
        """Respond to the handshake or refuse it. Return True if it is too early for either."""
        turn = link.policy.turn(waited_s) if isinstance(link.policy, InboundPolicy) else Turn.RESPOND
        if turn is Turn.RESPOND:
            link.continue_handshake()
        elif turn is Turn.REFUSE:
            self._public.over_limit += 1
            self.counters.over_limit += 1
            self.log.limited("warn", "connection refused: limit reached", MAX_INBOUND, setting="MaxInboundConnections")
            link.refuse("over_limit")
        return turn is Turn.WAIT

    def handshake_done(self, is_resumed: bool) -> None:
        self.counters.handshakes += 1
        self.counters.handshakes_resumed += is_resumed

    def handshake_failed(self, link: Link, error: TlsError) -> None:
        self.counters.handshake_failures[error.reason] += 1
        if not link.policy.dials_first:
            level = "info" if link.has_spoken else "debug"  # our own TCP check connects and sends nothing
            self.log.limited(level, "handshake failed", error.reason, reason=error.reason, error=error)

    def _inbound_refused(self, certificate: PeerCertificate, reason: str, decision: Decision | None) -> None:
        if reason == "over_limit":
            self._public.over_limit += 1
            self.counters.over_limit += 1
        else:
            self.counters.denied += 1
        why = decision.fields() if decision else {}
        self.log.limited(
            "info", "connection denied", certificate.uri, reason=reason, peer=certificate.uri or "-", **why
        )

    def _local_failed(self, reason: str) -> None:
        self._public.dials_failed += 1
        self.counters.dial_failures[reason] += 1
        snapshot = self.snapshot
        about = {"proxy": snapshot.proxy_id, "service": snapshot.service} if snapshot else {}
        local = snapshot.local if snapshot else None
        if reason == "refused":
            change = "proxy.local_service_address or local_service_port, if the application listens elsewhere"
            self.log.limited("warn", f"nothing listens on {local}", reason, **about, change=change)
        else:
            self.log.limited("warn", "application cannot be reached", reason, **about, address=local, reason=reason)

    def _endpoint_failed(self, outbound: Outbound, endpoint: Endpoint | None, reason: str) -> None:
        name = outbound.upstream.name
        if endpoint is None:
            outbound.stats.no_endpoint += 1
            why = {"reason": outbound.upstream.problem} if outbound.upstream.problem else {}
            self.log.limited("warn", "no endpoint", name, upstream=name, **why)
            return
        self.counters.dial_failures[reason] += 1
        outbound.stats.dials_failed += 1
        address = Address(endpoint.address, endpoint.port)
        self.log.limited("warn", "endpoint failed", f"{name}@{address}", upstream=name, address=address, reason=reason)

    def link_relays(self, link: Link) -> None:
        self._end_setup(link)
        self.flows.began(link)
        link.stats.relayed += 1
        if not self._watches_peers:
            self._watches_peers = True
            self.loop.call_later(liveness.CHECK_S, self._watch_peers)

    def link_closed(self, link: Link, reason: str) -> None:
        self._end_setup(link)
        if reason == "timeout" and isinstance(link.policy, OutboundPolicy):
            name = link.policy.outbound.upstream.name
            waited = f"{self.loop.now - link.accepted_at:.1f}s"
            self.log.limited("warn", "no endpoint was reached in time", name, upstream=name, waited=waited)
        self.flows.ended(link, reason)
        self.links.pop(link.policy, None)
        self._responses.pop(link, None)
        self._process.grown_bytes -= link.grown_bytes
        counters = self.counters
        counters.closed[reason] += 1
        counters.bytes_to_mesh += link.bytes_up
        counters.bytes_from_mesh += link.bytes_down
        link.stats.up += link.bytes_up
        link.stats.down += link.bytes_down
        if self._is_retired and not self.links and not self._listeners:
            self._ended()

    def _watch_peers(self) -> None:
        """Close the connections to silent hosts. This repeats only while there is a connection."""
        relaying = [link for link in self.links.values() if link.is_relaying]
        self._watches_peers = bool(relaying)
        if relaying:
            self.loop.call_later(liveness.CHECK_S, self._watch_peers)
        for link in relaying:
            link.close_if_dead()

    def _watch_idle(self) -> None:
        """Close connections that have moved no bytes in two consecutive checks. Runs twice per idle timeout."""
        self.loop.call_later(self._limits.idle_timeout_s / 2, self._watch_idle)
        for link in list(self.links.values()):
            if not link.is_relaying:
                continue
            moved = link.bytes_up + link.bytes_down + 1
            if link.marked_bytes == -moved:
                link.close("idle")
            else:
                link.marked_bytes = -moved if link.marked_bytes == moved else moved


def _certificates(snapshot: ProxySnapshot) -> tuple[Leaf, tuple[str, ...], tuple[Site, ...], tuple[str, ...]]:
    """Return the parts of a snapshot from which its TLS contexts are built."""
    return snapshot.leaf, snapshot.roots, snapshot.sites, snapshot.site_anchors


def connections_allowed() -> int:
    """Return how many connections the file descriptor limit allows, at two sockets each."""
    soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        soft = 1 << 20
    return max(8, (soft - _FDS_RESERVED) // 2)
