"""Merge the stats of several proxies into one Prometheus page, with Envoy's names and Consul's labels. No I/O.

A built-in proxy reports only its counter values. The agent adds the metric names and labels, so that no proxy can
report metrics in the name of another.
"""

import io
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from rostra.connect_proxy.gateway.snapshot import SITE, GatewaySnapshot
from rostra.connect_proxy.snapshot import Address, ProxySnapshot, Upstream
from rostra.runtime.observability.metrics import format_labels

#: The label that tells processes apart: the name of an Envoy, or the ID of a built-in proxy.
PROCESS = "rostra_process"
PUBLIC = "public"
#: Envoy's stat names, mapped to those of connect_proxy/stats.py. `asked` is the direction from client to server.
_NAMES = {
    "tcp": {
        "downstream_cx_total": "accepted",
        "downstream_cx_rx_bytes_total": "{asked}",
        "downstream_cx_tx_bytes_total": "{answered}",
        "downstream_cx_rx_bytes_buffered": "{asked}_buffered",
        "downstream_cx_tx_bytes_buffered": "{answered}_buffered",
    },
    "cluster": {
        "upstream_cx_total": "dialled",
        "upstream_cx_active": "relaying",
        "upstream_cx_connect_fail": "dials_failed",
        "upstream_cx_none_healthy": "no_endpoint",
        "upstream_cx_overflow": "over_limit",
        "upstream_cx_tx_bytes_total": "{asked}",
        "upstream_cx_rx_bytes_total": "{answered}",
        "membership_total": "endpoints",
        "membership_healthy": "healthy",
        "outlier_detection_ejections_active": "ejected",
    },
    "listener": {
        "downstream_cx_total": "accepted",
        "downstream_cx_active": "open",
        "downstream_global_cx_overflow": "no_room",
    },
    "rbac": {"denied": "denied"},
    "server": {"uptime": "uptime", "memory_allocated": "memory", "memory_heap_size": "memory"},
}
#: A mesh gateway's metrics by direction and site, mapped to the fields of its report.
_OF_GATEWAY = {
    "connections_total": "connections",
    "connections_active": "open",
    "connect_failures_total": "dials_failed",
    "no_endpoint_total": "no_endpoint",
    "sent_bytes_total": "sent",
    "received_bytes_total": "received",
}
#: The gauges in a gateway's report about its tunnels, mapped to their metrics. Its other fields count events.
_OF_TUNNELS = {
    "tunnels": "tunnels",
    "gateways": "tunnels_wanted",
    "idle": "tunnel_idle_connections",
    "waiting": "tunnel_waiting_callers",
}
_GAUGE = re.compile("_active$|_buffered$|_membership_|^envoy_server_")
_PEER = re.compile(r"\?peer=([^?]+)")
#: Dashboards find services by these series, so those of a shared Envoy are repeated for each of its services.
_FOR_EACH = tuple(b"envoy_server_%s{" % name for name in (b"live", b"uptime", b"memory_allocated", b"memory_heap_size"))


class Page:
    """A Prometheus page under construction. It groups samples by metric name, as the text format requires."""

    def __init__(self) -> None:
        self._families: dict[bytes, list[bytes]] = {}

    def text(self) -> bytes:
        return b"".join([b"".join(lines) for lines in self._families.values()])

    def add_envoy(self, process: str, texts: Sequence[bytes], shared_by: Sequence[str]) -> None:
        """Add an Envoy's Prometheus pages, which may overlap. There are none if that Envoy did not respond."""
        self._add("rostra_proxy_up", "gauge", {PROCESS: process, "engine": "envoy"}, bool(texts))
        own = _opening({PROCESS: process})
        lines = list[bytes]()
        for line in _distinct_lines(texts):
            if line.startswith(b"# TYPE "):
                lines = self._families.setdefault(line.split()[2], [line])
            elif shared_by and line.startswith(_FOR_EACH):
                series, _, value = line.rpartition(b" ")
                share = int(value) // (len(shared_by) if line.startswith(b"envoy_server_memory") else 1)
                sources = [_source(one, series) | {PROCESS: process} for one in shared_by]
                lines += {b"%s %d\n" % (series.replace(b"{", _opening(one), 1), share): None for one in sources}
            elif line.startswith(b"envoy_"):
                lines.append(line.replace(b"{", own, 1))

    def add_builtin(self, snapshot: ProxySnapshot, tags: Iterable[str], reports: Iterable[str]) -> None:
        """Add a built-in proxy's stats. During a hot restart two processes report, and the newer one is used."""
        told = min(filter(None, map(_read, reports)), key=lambda one: one[""].get("uptime", 0), default={})
        self._add("rostra_proxy_up", "gauge", {PROCESS: snapshot.proxy_id, "engine": "builtin"}, bool(told))
        own = {PROCESS: snapshot.proxy_id, "consul_source_namespace": "default"} | _source(snapshot.service)
        own["consul_source_datacenter"] = snapshot.datacenter
        own |= {re.sub(r"\W", "_", name.lower()): value or "1" for name, _, value in (t.partition("=") for t in tags)}
        self._add("envoy_server_live", "gauge", own, bool(told))
        sums: dict[tuple[str, tuple[tuple[str, str], ...]], int] = {}  # two upstreams may lead to one cluster
        for key, part, labels in _parts(snapshot):
            asked, answered = ("down", "up") if key == PUBLIC else ("up", "down")
            for name, ours in _NAMES[part].items():
                if (value := told.get(key, {}).get(ours.format(asked=asked, answered=answered))) is not None:
                    series = f"envoy_{part}_{name}", tuple(labels.items())
                    sums[series] = value + (0 if name.startswith(("membership", "outlier")) else sums.get(series, 0))
        for (name, pairs), value in sums.items():
            self._add(name, "gauge" if _GAUGE.search(name) else "counter", own | dict(pairs), value)

    def add_gateway(self, snapshot: GatewaySnapshot, reports: Iterable[str]) -> None:
        """Add a built-in mesh gateway's stats (`connect_proxy/gateway/serve.py`)."""
        told = min(filter(None, map(_read, reports)), key=lambda one: one[""].get("uptime", 0), default={})
        own = {PROCESS: snapshot.proxy_id}
        self._add("rostra_proxy_up", "gauge", own | {"engine": "builtin"}, bool(told))
        for route in (route for route in snapshot.routes if route.kind == SITE):
            self._add("rostra_gateway_site_endpoints", "gauge", own | {"site": route.site}, len(route.endpoints))
        for key, row in told.items():
            direction, is_traffic, site = key.partition(" ")
            if key in ("refused", "closed"):
                for reason, count in row.items():
                    self._add(f"rostra_gateway_{key}_total", "counter", own | {"reason": reason}, count)
            if direction in ("accepted", "dialled"):
                self._add_tunnels(own | {"role": direction, "site": site}, row)
                continue
            for name, ours in _OF_GATEWAY.items() if is_traffic else ():
                kind = "counter" if name.endswith("_total") else "gauge"
                labels = {"direction": direction, "site": site}
                self._add(f"rostra_gateway_{name}", kind, own | labels, row.get(ours, 0))

    def _add_tunnels(self, labels: dict[str, str], row: Mapping[str, int]) -> None:
        for name, value in row.items():
            if name in _OF_TUNNELS:
                self._add(f"rostra_gateway_{_OF_TUNNELS[name]}", "gauge", labels, value)
            else:
                self._add("rostra_gateway_tunnel_events_total", "counter", labels | {"event": name}, value)

    def _add(self, name: str, kind: str, labels: Mapping[str, str], value: int) -> None:
        lines = self._families.setdefault(name.encode(), [f"# TYPE {name} {kind}\n".encode()])
        lines.append(f"{name}{format_labels(tuple(labels.items()))} {value:d}\n".encode())


def _distinct_lines(texts: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the lines of these pages, with only the first sample of each series."""
    if len(texts) == 1:
        yield from io.BytesIO(texts[0])
        return
    seen = set[int]()  # hashes, because the names would double the memory
    for text in texts:
        for line in io.BytesIO(text):
            series = hash(line.rpartition(b" ")[0])
            if series not in seen or line.startswith(b"#"):
                seen.add(series)
                yield line


def _opening(labels: Mapping[str, str]) -> bytes:
    return format_labels(tuple(labels.items()))[:-1].encode() + b","


def _source(service: str, series: bytes = b"") -> dict[str, str]:
    """Return the Prometheus labels that name `service` as the source. Labels already present in `series` are omitted.

    Special characters in the service name become `_`, as they do in the stats of an Envoy that several sidecars share.
    """
    names = [name for name in ("local_cluster", "consul_source_service") if f'{name}="'.encode() not in series]
    return dict.fromkeys(names, re.sub(r"[^\w-]", "_", service))


def _read(report: str) -> dict[str, dict[str, int]]:
    try:
        told: dict[str, dict[str, int]] = json.loads(report)
        is_fit = all(type(n) is int and 0 <= n < 1 << 64 for row in told.values() for n in row.values())
    except ValueError, AttributeError, RecursionError:
        return {}
    return told if is_fit and "" in told else {}


def _parts(snapshot: ProxySnapshot) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield how the sections of a built-in proxy's stats map to Envoy's metrics.

    Each item is the section's key, the Envoy component (such as "listener" or "cluster"), and the labels to use.
    """
    yield "", "server", {}
    yield "", "listener", {}
    if snapshot.public:
        yield "", "rbac", {"envoy_rbac_prefix": "connect_authz"}
        yield PUBLIC, "listener", _listener(snapshot.public)
        yield PUBLIC, "tcp", {"envoy_tcp_prefix": "public_listener"}
        yield PUBLIC, "cluster", {"envoy_cluster_name": "local_app"}
    for upstream in snapshot.upstreams:
        key = str(upstream.bind)
        datacenter = upstream.datacenter or snapshot.datacenter
        if peer := _PEER.search(upstream.name):  # as in Envoy's stats, the peer stands for the datacenter
            upstream = replace(upstream, name=upstream.name.replace(peer[0], ""), server_name="")
            datacenter = peer[1]
        to = {"service": upstream.name, "namespace": "default", "partition": "default", "datacenter": datacenter}
        yield key, "listener", _listener(upstream.bind)
        yield key, "tcp", {f"consul_upstream_{name}": to[name] for name in to} | {"envoy_tcp_prefix": "upstream"}
        yield key, "cluster", _cluster(upstream, datacenter, snapshot.trust_domain)


def _listener(at: Address) -> dict[str, str]:
    return {"envoy_listener_address": str(at).replace(":", "_")}


def _cluster(upstream: Upstream, datacenter: str, trust_domain: str) -> dict[str, str]:
    target = upstream.server_name.rpartition(".internal.")[0] or f"{upstream.name}.default.{datacenter}"
    named, _, datacenter = target.rpartition(".default.")
    subset, _, service = named.rpartition(".")
    domain = trust_domain.removesuffix(".consul")
    to = {"service_subset": subset, "service": service, "namespace": "default", "datacenter": datacenter}
    to |= {"routing_type": "internal", "trust_domain": domain, "target": target}
    to["full_target"] = f"{target}.internal.{domain}"
    return {f"consul_destination_{name}": to[name] for name in to} | {"envoy_cluster_name": target.partition(".")[0]}
