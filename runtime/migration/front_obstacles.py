"""The obstacles to fronting a host and to undoing that. Rostra's agent shares them with `rehearse` and the previews."""

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Any

from rostra.runtime.migration.front import RELAY_NETWORK, Port, is_grpc_moved


def of_settings(settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield the obstacles in Consul's `DebugConfig`."""
    for address in (*(settings.get("HTTPAddrs") or ()), *(settings.get("HTTPSAddrs") or ())):
        if address.startswith("unix:"):
            yield f"Consul listens on {address}, which cannot be redirected: move its clients to TCP, and remove it"
    yield from of_relay(settings)


def of_relay(settings: Mapping[str, Any]) -> Iterator[str]:
    """Yield an obstacle if Consul refuses the writes of Rostra's agent, which `attach` already needs."""
    relay = ipaddress.ip_network(RELAY_NETWORK)
    allowed = [ipaddress.ip_network(one, strict=False) for one in settings.get("AllowWriteHTTPFrom") or ()]
    if allowed and not any(relay[0] in one and relay[-1] in one for one in allowed):
        yield (
            f"Consul would refuse the writes that Rostra relays: add {RELAY_NETWORK} to its"
            " http_config.allow_write_http_from, and restart it"
        )


def of_proxies(services: Mapping[str, Any]) -> Iterator[str]:
    """Yield an obstacle for each transparent proxy among these rows of `/v1/agent/services`."""
    for service_id, service in sorted(services.items()):
        if (service.get("Proxy") or {}).get("Mode") == "transparent":
            yield (
                f"the transparent proxy {service_id} needs Consul's virtual addresses, and Rostra's DNS returns others:"
                " deregister it until the host is fronted, and then move it with `rostra migrate sidecar` or `grpc`"
            )


def to_unfronting(status: Mapping[str, Any]) -> str:
    """Return the first obstacle to `front -undo` in a host's status, or ""."""
    if is_grpc_moved([Port(*port) for port in status.get("Ports", ())]):
        return "Rostra serves this host's Envoys: run `rostra migrate grpc -undo` first"
    if status.get("WantsPorts") or status.get("MovedPorts"):
        return "Consul's agent needs its ports: run `rostra migrate own-ports -undo`, and restart it"
    return ""


def to_detaching(status: Mapping[str, Any]) -> str:
    """Return the first obstacle to `attach -undo` in an attached host's status, or ""."""
    if status["Redirected"]:
        return "this host is fronted: run `rostra migrate front -undo` first"
    if moved := [name for name, runner in status["Sidecars"].items() if runner == "rostra"]:
        return f"Rostra runs the sidecar of {min(moved)}: run `rostra migrate sidecar -undo` first"
    return ""
