"""The addresses on which a gateway listens."""

from rostra.agent.definitions.definition import listener_address
from rostra.agent.proxies.snapshots.upstreams import whole_in
from rostra.connect_proxy.snapshot import Address
from rostra.mesh.fields import Json, snake
from rostra.server.state.engine.rows import ServiceRow


def binds_of(row: ServiceRow, config: Json, bind_address: str) -> tuple[Address, ...]:
    """Return the addresses in a gateway's registration and its decoded `config`. `bind_address` is the agent's."""
    given = [*config.get("envoy_gateway_bind_addresses", {}).values()]
    given += row.tagged_addresses.values() if "envoy_gateway_bind_tagged_addresses" in config else ()
    pairs = [(str(one.get("address")), whole_in(one, "port")) for one in map(snake, given) if isinstance(one, dict)]
    if "envoy_gateway_no_default_bind" not in config:
        host = listener_address(row._replace(proxy={"config": config}), bind_address)
        port = config.get("bind_port") or row.port
        ignores_ports = row.kind in ("ingress-gateway", "api-gateway")  # each listener's port is used on every host
        if host == bind_address == "::" and any(":" in one for one, its in pairs if ignores_ports or its == port):
            host = "0.0.0.0"  # `::` would collide with the IPv6 address that is listed
        pairs.append((host, port))
    return tuple(Address(*pair) for pair in dict.fromkeys(pairs))
