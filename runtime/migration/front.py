"""How a request reaches Consul's agent on a host where Rostra's agent has taken over Consul's ports."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rostra.wire.values.address import split_host_port

#: Connections from these addresses are not redirected. Rostra's agent relays from them.
RELAY_NETWORK = "127.250.85.0/24"
#: A request with this header is relayed to Consul in every phase, and is never held.
RELAY_HEADER = "X-Rostra-Relay"
#: The protocols that `front` redirects. The gRPC ports move in a step of their own.
REDIRECTED = ("http", "https", "dns")
PROTOCOLS = (*REDIRECTED, "grpc", "grpc_tls")
MOVE_PROXIES = "run `rostra migrate sidecar`, or `rostra migrate grpc` for Nomad and gateways"


class Port(NamedTuple):
    """One listener of Consul's agent, and the port on the same address to which it is redirected, or 0."""

    protocol: str
    host: str
    of_consul: int
    front: int

    @property
    def moved(self) -> int:
        """The port to which `rostra migrate own-ports` moves Consul's listener."""
        return self.front + 10

    @property
    def is_grpc(self) -> bool:
        return self.protocol.startswith("grpc")


def is_grpc_moved(ports: Sequence[Port]) -> bool:
    return any(port.is_grpc and port.front for port in ports)


def with_grpc(ports: Sequence[Port], *, is_moved: bool) -> list[Port]:
    """Return these ports with or without front ports for gRPC, which follow those of the other protocols."""
    first = next((port.front - PROTOCOLS.index(port.protocol) for port in ports if port.front), 0)
    fronts = {name: first + at if first and is_moved else 0 for at, name in enumerate(PROTOCOLS)}
    return [port._replace(front=fronts[port.protocol]) if port.is_grpc else port for port in ports]


def is_consul(settings: Mapping[str, Any]) -> bool:
    """Return whether this `DebugConfig` comes from Consul's agent, and not from Rostra's."""
    return "ConsulRaftElectionTimeout" in settings


def listeners_of(settings: Mapping[str, Any]) -> list[tuple[str, str, int]]:
    """Return the protocol, address and port of each TCP listener in the `DebugConfig` of a Consul agent."""
    found = []
    # A version without a separate port for gRPC with TLS uses TLS there if it serves HTTPS.
    grpc_has_tls = "GRPCTLSAddrs" not in settings and settings.get("HTTPSAddrs")
    for name in PROTOCOLS:
        protocol = "grpc_tls" if name == "grpc" and grpc_has_tls else name
        for address in settings.get(name.replace("_", "").upper() + "Addrs") or ():
            if address.startswith("tcp://"):
                host, port = split_host_port(address.removeprefix("tcp://"))
                found.append((protocol, host, int(port)))
    return found
