"""List the ports on which a host's agent and proxies listen."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

DEFAULTS = {
    "server": 8300,
    "serf_lan": 8301,
    "sidecar_min_port": 21000,
    "sidecar_max_port": 21255,
    "expose_min_port": 21500,
    "expose_max_port": 21755,
}
TRANSPARENT_PROXY_PORT = 15001
MUTUAL_TLS_KINDS = ("connect-proxy", "mesh-gateway", "terminating-gateway")
#: The paths of the other ports in a proxy's definition.
PROXY_PORTS = ("upstreams.localbindport", "expose.paths.listenerport", "transparentproxy.outboundlistenerport")


def values_at(value: Any, path: str) -> Iterator[Any]:
    """Yield the values at a dotted path. Keys match in snake case and camel case, and lists are flattened."""
    if isinstance(value, list):
        for item in value:
            yield from values_at(item, path)
    elif not path:
        yield value
    elif isinstance(value, Mapping):
        first, *rest = path.split(".")
        for key in value:
            if str(key).replace("_", "").lower() == first:
                yield from values_at(value[key], ".".join(rest))


def having(items: list[Any], key: str, wanted: Any) -> list[Any]:
    return [item for item in items if any(value in wanted for value in values_at(item, key))]


def within(ports: list[Any], lowest: int, highest: int) -> list[str]:
    """Format the ports and (first, last) pairs that overlap a range. Invalid ones are left to `rostra validate`."""
    pairs = [port if isinstance(port, tuple) else (port, port) for port in ports]
    numeric = {(int(first), int(last)) for first, last in pairs if str(first).isdigit() and str(last).isdigit()}
    return [
        str(first) if first == last else f"{first}-{last}"
        for first, last in sorted(numeric)
        if 0 < first <= last <= 65535 and first <= highest and last >= lowest
    ]


def ports_of(config: dict[str, Any], entries: list[Any], ephemeral: list[int]) -> dict[str, list[str]]:
    """Return the TLS ports that other nodes connect to as `cluster`, and all ports in the range `ephemeral`."""
    ports = {**DEFAULTS, **config["ports"]}
    services = list(values_at(config, "services"))
    proxies = [*values_at(services, "connect.sidecarservice"), *having(services, "kind", MUTUAL_TLS_KINDS)]
    cluster = [ports["serf_lan"], ports.get("https"), (ports["sidecar_min_port"], ports["sidecar_max_port"])]
    cluster += values_at(proxies, "port")
    if config["server"]:
        cluster.append(ports["server"])
    others = [ports.get(name) for name in ("http", "dns", "grpc", "grpc_tls")]
    others += [TRANSPARENT_PROXY_PORT, (ports["expose_min_port"], ports["expose_max_port"])]
    others += [port for path in PROXY_PORTS for port in values_at(proxies, f"proxy.{path}")]
    others += values_at(having(entries, "name", list(values_at(services, "name"))), "listeners.port")
    return {"cluster": within(cluster, 1, 65535), "ephemeral": within(cluster + others, *ephemeral)}
