"""The running mesh gateway: its listeners, connections and counters, and how a new snapshot changes them.

Everything runs on one thread. A new snapshot closes only the open connections whose link or export has ended.
"""

import json
import random
import socket
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from rostra.connect_proxy.flows import Flows
from rostra.connect_proxy.gateway.connection import Connection
from rostra.connect_proxy.gateway.pump import Buffers
from rostra.connect_proxy.gateway.routes import INBOUND, NOT_EXPORTED, NOT_LOCAL, OUTBOUND, Found, RouteTable, Traffic
from rostra.connect_proxy.gateway.snapshot import CONNECT_TIMEOUT_MS, GatewaySnapshot
from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.hot_restart import HANDSHAKES_S, RETIRED_S_MAX
from rostra.connect_proxy.listener import Listener, ListenerOwner
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.serve import HANDSHAKES_MAX, Limits, connections_allowed
from rostra.connect_proxy.session import ConnectionStats, Edge
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.connect_proxy.stats import of_process
from rostra.connect_proxy.tunnel.ends import Tunnels
from rostra.runtime.network.listeners import implies_ipv4
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.tracebacks import describe

#: How many connections without a ClientHello may exceed the limit. They use reserved file descriptors.
SPARE_CONNECTIONS: Final = 16
_HINTS: Final = {
    NOT_EXPORTED: "add the service to the entry exported-services",
    NOT_LOCAL: "if the client belongs to this site, list the site's networks in proxy.config.local_networks",
}


class Gateway(ListenerOwner):
    """All listeners and connections of one mesh gateway."""

    def __init__(self, log: Log, limits: Limits, *, succeeded: Callable[[], None] | None = None) -> None:
        """Create a gateway. In a hot restart, `succeeded` is called once, when it listens on all its ports."""
        self.log = log
        self.loop = Loop(self._fault)
        self.buffers = Buffers()
        self.snapshot: GatewaySnapshot | None = None
        self.handshake_timeout_s = limits.handshake_timeout_s
        self.connect_timeout_s = CONNECT_TIMEOUT_MS / 1000
        self._connections_max = limits.connections_max or connections_allowed()
        self._limits = limits
        self.flows = Flows(self.loop, {})  # only for reached limits
        self._succeeded = succeeded
        self._table = RouteTable(random.random)
        self.host_names = HostNames(log, self.loop.call_later)
        self.tunnels = Tunnels(self.loop, log, self)
        self._listeners: dict[Address, Listener] = {}
        self._unrouted: dict[Connection, None] = {}  # oldest first
        self._routed: set[Connection] = set()
        self._by_host: defaultdict[str, dict[Connection, None]] = defaultdict(dict)  # routed; oldest first
        self._half_limit = (self._connections_max + 1) // 2
        self._majority = ""  # the address that has more routed connections than that, if any
        self._half_closed: dict[Connection, None] = {}  # routed, and closed only by the destination; oldest first
        self._forwarded: set[bytes] = set()  # the random bytes of each open connection to another site
        self._traffic: defaultdict[tuple[str, str], Traffic] = defaultdict(Traffic)  # by direction and site
        self._refused: Counter[str] = Counter()
        self._closed: Counter[str] = Counter()
        self._is_retired = False

    # -- the life of the gateway --------------------------------------------------------------------------------------

    def run(self) -> None:
        """Serve until `stop`, then close everything."""
        try:
            self.loop.run()
        finally:
            self._close_listeners()
            for connection in (*self._unrouted, *self._routed):
                connection.close("stopping")
            self.buffers.close()
            self.loop.close()

    def use(self, snapshot: GatewaySnapshot) -> None:
        """Apply a snapshot, from another thread than the loop's. Raises queue.Empty if the loop does not respond."""
        self._on_loop(partial(self.apply, snapshot))

    def obey(self, order: dict[str, Any]) -> dict[str, object]:
        """Return the report for a command from the agent, from another thread than the loop's. Raises queue.Empty."""
        return {"Numbers": json.dumps(self._on_loop(self.numbers))} if "Numbers" in order else {"Connections": []}

    def numbers(self) -> dict[str, dict[str, int]]:
        """Return the counters: of the process (""), by reason ("refused", "closed"), and by "DIRECTION SITE"."""
        rows = {key: asdict(traffic) | {"open": 0} for key, traffic in list(self._traffic.items())}
        for connection in list(self._routed):
            if connection.found and (row := rows.get((connection.found.direction, connection.found.site))):
                sent, received = connection.moved
                row |= {"open": row["open"] + 1, "sent": row["sent"] + sent, "received": row["received"] + received}
        named = {" ".join(key): row for key, row in rows.items()}
        return (
            named
            | self.tunnels.numbers()
            | {"": of_process(1), "refused": dict(self._refused), "closed": dict(self._closed)}
        )

    def stats(self) -> dict[str, object]:
        """Return counters and current state. From another thread, the sums are approximate."""
        listeners = [listener.bound for listener in list(self._listeners.values())]
        return {
            "proxy_id": self.snapshot.proxy_id if self.snapshot else "",
            "listeners": listeners,
            "log_lines_dropped": log_queue.dropped()["stderr"],
            **self.numbers(),
        }

    def _fault(self, error: Exception, culprit: Callable[..., None] | None) -> None:
        """Handle a bug in a callback: log it and close only the affected connection."""
        self.log.limited("error", "internal error", type(error).__name__, error=describe(error))
        if isinstance(connection := getattr(culprit, "__self__", None), Connection):
            with suppress(Exception):
                connection.close("internal")

    # -- configuration and listeners ----------------------------------------------------------------------------------

    def apply(self, snapshot: GatewaySnapshot) -> None:
        old, self.snapshot = self.snapshot, snapshot
        self.connect_timeout_s = snapshot.connect_timeout_ms / 1000
        self.host_names.follow(snapshot.host_names, snapshot.targets)
        if snapshot.is_closed:
            fix = "`rostra proxy status` names the token and says what to do"
            self.log.warn("proxy closed: its token is refused", connections=len(self._routed), fix=fix)
        if not self._is_retired:
            self.tunnels.configure(snapshot.tunnels)
        if self._table.update(snapshot):
            self._close_revoked()
        if not snapshot.is_closed:
            self._keep_counters_of({"", *(route.site for route in snapshot.routes)})
        self._close_stale()
        for address in self._listeners.keys() - snapshot.listeners:
            self._listeners.pop(address).close()
            self.log.info("listener closed", listener="gateway", address=address)
        for address in () if self._is_retired else snapshot.listeners:
            if address not in self._listeners:
                key = ("gateway", address)
                fix = "the gateway's port"
                dual_stack = implies_ipv4(one.host for one in snapshot.listeners if one.port == address.port)
                self._listeners[address] = Listener(
                    self, key, self._accept, fix, ConnectionStats(), "", dual_stack=dual_stack
                )
        self.listening()
        if old is None:
            self.log.info("ready", proxy=snapshot.proxy_id, destinations=len(snapshot.destinations))

    def _keep_counters_of(self, sites: set[str]) -> None:
        """Drop the counters of all other sites, whose links have ended."""
        for key in [key for key in self._traffic if key[1] not in sites]:
            del self._traffic[key]
        self.tunnels.keep_counters_of(sites)

    def _close_revoked(self) -> None:
        allows = self._table.still_allows
        revoked = [one for one in self._routed if one.found and not allows(one.hello.server_name, one.found)]
        for name, count in Counter(one.hello.server_name for one in revoked).items():
            self.log.limited("warn", "connections closed: export or link ended", "", name=name, connections=count)
        for connection in revoked:
            connection.close("revoked")

    def _close_stale(self) -> None:
        if (instances := self._table.stale()) and (stale := [one for one in self._routed if one.leads_to(instances)]):
            names = ",".join(sorted({one.found.cluster.name for one in stale if one.found}))
            self.log.warn("connections to stale instances closed", service=names, connections=len(stale))
            for connection in stale:
                connection.close("stale_instance")

    def _retire(self) -> None:
        self._is_retired = True
        self.log.info("another process has taken over", connections=len(self._routed))
        self.loop.call_later(HANDSHAKES_S / 10, self.tunnels.stop_accepting)
        self.loop.call_later(HANDSHAKES_S, self._close_listeners)
        self.loop.call_later(RETIRED_S_MAX, self.stop)

    def _close_listeners(self) -> None:
        self.tunnels.configure(None)
        while self._listeners:
            self._listeners.popitem()[1].close()
        self._stop_if_drained()

    def _stop_if_drained(self) -> None:
        if self._is_retired and not (self._listeners or self._unrouted or self._routed):
            self.stop()

    # -- connections --------------------------------------------------------------------------------------------------

    def has_room(self, edge: Edge | None = None, host: str = "") -> bool:
        """Return whether a connection from `host` may be accepted, after evicting one if necessary.

        An untrusted client can keep a connection open before its ClientHello, and after the destination has refused it.
        Only connections in those two states are evicted here. If one address has most of the connections, others may
        exceed the limit until `make_room` is called for them, so a health check or a port scan evicts nothing.
        """
        is_full = len(self._unrouted) + len(self._routed) + self.tunnels.sockets // 2 >= self._connections_max
        if is_full and self._half_closed:
            next(iter(self._half_closed)).close("evicted")
            is_full = False
        if is_full and self._majority and len(self._unrouted) < SPARE_CONNECTIONS:
            is_full = host == self._majority
        elif self._unrouted and (is_full or len(self._unrouted) >= HANDSHAKES_MAX):
            next(iter(self._unrouted)).close("too_many_handshakes")
            is_full = False
        if is_full:
            self._refused["over_limit"] += 1
            self.flows.refused(self._limits.rule, edge)
            self.log.limited("warn", "connection refused: limit reached", "", limit=self._connections_max, client=host)
        return not is_full

    def make_room(self, host: str) -> bool:
        """Return whether a connection of `host` may stay, after evicting the majority's newest one if necessary.

        No address loses its half of the limit, because clients with many addresses could otherwise evict everything.
        """
        if len(self._routed) + self.tunnels.sockets // 2 < self._connections_max:
            return True
        self.flows.refused(self._limits.rule)
        if self._majority in ("", host):
            return False
        message = "connection closed: limit reached, and its address has more than half"
        self.log.limited("warn", message, "", limit=self._connections_max, client=self._majority)
        next(reversed(self._by_host[self._majority])).close("over_share")
        return True

    def accept_tunnelled(self, sock: socket.socket, host: str) -> None:
        self._accept(sock, host, is_tunnelled=True)

    def _accept(self, sock: socket.socket, host: str, *, is_tunnelled: bool = False) -> None:
        connection = Connection(self, sock, host, is_tunnelled=is_tunnelled)
        self._unrouted[connection] = None
        connection.start()

    def route(self, connection: Connection) -> Found | str:
        name, handshake = connection.hello
        found = self._table.find(name, connection.host) if name else "no_server_name"
        if isinstance(found, str):
            return found
        if connection.is_tunnelled and found.direction != INBOUND:
            return "not_a_local_service"
        if found.direction == OUTBOUND and handshake in self._forwarded:
            return "loop"  # the other site's gateway address leads back here
        if not (connection.is_tunnelled or self.make_room(connection.host)):
            return "over_limit"
        if found.direction == OUTBOUND:
            self._forwarded.add(handshake)
        del self._unrouted[connection]
        self._routed.add(connection)
        of_host = self._by_host[connection.host]
        of_host[connection] = None
        if len(of_host) > self._half_limit:
            self._majority = connection.host
        self._traffic[found.direction, found.site].connections += 1
        return found

    def endpoint_failed(self, connection: Connection, endpoint: Endpoint, reason: str) -> None:
        if (found := connection.found) is not None:
            self._traffic[found.direction, found.site].dials_failed += 1
            at = Address(endpoint.address, endpoint.port)
            to = found.cluster.name
            self.log.limited("warn", "endpoint failed", str(at), upstream=to, address=at, reason=reason)

    def destination_closed(self, connection: Connection) -> None:
        self._half_closed[connection] = None

    def connection_closed(self, connection: Connection, reason: str) -> None:
        self._half_closed.pop(connection, None)
        self._unrouted.pop(connection, None)
        self._routed.discard(connection)
        if (found := connection.found) is not None:
            self._release_share(connection)
            self._count_closed(connection, found, reason)
        elif reason not in ("no_data", "stopping", "tunnel"):
            self._refused[reason] += 1
            about = {"client": connection.host, "name": connection.hello.server_name or "-"}
            hint = {"fix": _HINTS[reason]} if reason in _HINTS else {}
            self.log.limited("warn", "connection refused", reason, reason=reason, **about, **hint)
        self._stop_if_drained()

    def _release_share(self, connection: Connection) -> None:
        of_host = self._by_host[connection.host]
        del of_host[connection]
        if connection.host == self._majority and len(of_host) <= self._half_limit:
            self._majority = ""
        if not of_host:
            del self._by_host[connection.host]

    def _count_closed(self, connection: Connection, found: Found, reason: str) -> None:
        traffic = self._traffic[found.direction, found.site]
        sent, received = connection.moved
        to = found.cluster.name
        traffic.sent += sent
        traffic.received += received
        self._closed[reason] += 1
        if found.direction == OUTBOUND:
            self._forwarded.discard(connection.hello.random)
        if reason == "no_endpoint":
            traffic.no_endpoint += 1
            self.log.limited("warn", "no endpoint", to, upstream=to)
        elif reason == "dead":
            self.log.limited("warn", "connection closed: no response", to, client=connection.host, upstream=to)
