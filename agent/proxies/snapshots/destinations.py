"""The `Destination` of service-defaults: addresses outside the mesh that are called through a terminating gateway.

If there are several addresses, the gateway serves each as a subset, so that a transparent caller reaches the one that
it has dialed.
"""

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from ipaddress import ip_address, ip_network

from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import Priorities
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.mesh import virtual
from rostra.mesh.fields import Json
from rostra.mesh.gateways import TERMINATING
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.wire.values.address import is_address

#: Limits for one transparent proxy. Each port repeats all of its filter chains.
ADDRESSES_MAX = 256
PORTS_MAX = 16


def destinations_in(watched: WatchSet) -> dict[str, Json]:
    """Return each `Destination` by the name of its service."""
    entries = entries_in(watched.rows_if_any(ConfigEntries("service-defaults")))
    return {one["Name"]: one["Destination"] for _, one in sorted(entries.items()) if "Destination" in one}


def linked_destinations(watched: WatchSet) -> dict[str, Json]:
    """Return the destinations that a terminating gateway lists."""
    gateways = entries_in(watched.rows_if_any(ConfigEntries(TERMINATING))).values()
    listed = {one["Name"].lower() for gateway in gateways for one in gateway.get("Services", ())}
    return {name: one for name, one in destinations_in(watched).items() if {name.lower(), "*"} & listed}


def endpoints_by_subset(destination: Json) -> dict[str, Priorities]:
    """Return a destination's endpoints for its gateway. The subset "" has all of them."""
    endpoints = tuple(Endpoint(address, destination["Port"]) for address in destination["Addresses"])
    each: dict[str, Priorities] = {_subset(destination, one.address): ((one,),) for one in endpoints}
    return each | {"": (endpoints,)}


def upstreams_by_address(
    upstreams: Iterable[Json], destinations: dict[str, Json], report: Callable[[str], None]
) -> Iterator[Json]:
    """Yield an upstream for each address of the destinations, with the settings of its service's upstream."""
    configs = {one["destination_name"].lower(): one.get("config") for one in upstreams if "virtual" in one}
    owners: dict[Address, str] = {}
    for name, destination in destinations.items():
        for address in destination["Addresses"]:
            host = str(ip_address(address)) if is_address(address) else address.lower()
            dialed = Address(host[:253], destination["Port"])
            if obstacle := _obstacle(dialed, owners):
                report(f"calls to {dialed} do not go to the Destination of {name}: {obstacle}")
                continue
            owners[dialed] = name
            upstream = {"destination_name": name, "config": configs.get(name.lower())}
            yield upstream | {"dialed": dialed, "address_subset": _subset(destination, address)}


def with_address_subset(chain: Json, subset: str) -> Json:
    """Return the chain of a destination's service, with the server name that selects one address at the gateway."""
    targets = {
        key: target | {"SNI": f"{subset}.{target['SNI']}"} if target["Service"] == chain["ServiceName"] else target
        for key, target in chain["Targets"].items()
    }
    return chain | {"Targets": targets}


def _obstacle(dialed: Address, owners: dict[Address, str]) -> str:
    if dialed in owners:
        return f"{owners[dialed]} has the same address"
    if len(owners) >= ADDRESSES_MAX or len({dialed.port, *(one.port for one in owners)}) > PORTS_MAX:
        return f"all destinations together may have {ADDRESSES_MAX} addresses on {PORTS_MAX} ports"
    if is_address(dialed.host) and ip_address(dialed.host) in ip_network((virtual.NETWORK, virtual.PREFIX_BITS)):
        return "that is a virtual address of the mesh"
    return ""


def _subset(destination: Json, address: str) -> str:
    return "address-" + blake2b(address.encode(), digest_size=6).hexdigest() if destination["Addresses"][1:] else ""
