"""Ask the agent which instances serve in the mesh, and describe sidecars that refuse calls or serve wrongly."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from rostra.cli.api import Json, path
from rostra.cli.command import Call
from rostra.cli.errors import Failed
from rostra.wire.conventions.serving import USABLE, serves, worst_status
from rostra.wire.values.shell import shell_words
from rostra.wire.values.text import first_lines

REFUSALS_SHOWN_MAX = 3


def status_of(row: Json) -> str:
    return worst_status(check["Status"] for check in row["Checks"])


def usable_instances(call: Call, service: str, expression: str | None = None) -> list[Json]:
    """Return the instances that the mesh can use, at least as the last resort."""
    return list(call.client.get(path("health", "connect", service), {"mesh": USABLE, "filter": expression}))


def still_serving(call: Call, service: str, candidates: list[Json]) -> Iterator[str]:
    """Yield a warning for each sidecar that gets calls for one of `explain`'s candidates that has failed."""
    failed = {(one["Node"], one["ServiceID"]) for one in candidates if not serves(one["Status"])}
    with suppress(Failed):
        for row in usable_instances(call, service) if failed else ():
            node = row["Node"]["Node"]
            behind = (row["Service"].get("Proxy") or {}).get("DestinationServiceID")
            if (node, behind) in failed:
                yield (
                    f"the mesh still sends calls to {behind} on node {node}: register it and"
                    f" {row['Service']['ID']} with that node's agent, so that the proxy follows its checks"
                )


def unattached_proxies(call: Call, service_id: str) -> Iterator[str]:
    """Yield a warning for each of this agent's proxies for the service that represents none of its instances."""
    with suppress(Failed):
        services = call.client.get(path("agent", "services"))
        name = services.get(service_id, {}).get("Service", "").lower()
        instances = {key for key, one in services.items() if one["Service"].lower() == name}
        ports = {services[key]["Port"] for key in instances} - {0}
        for proxy_id, one in services.items():
            proxy = one.get("Proxy") or {}
            is_for_it = name and proxy.get("DestinationServiceName", "").lower() == name
            named = proxy.get("DestinationServiceID")
            is_attached = named in instances if named else proxy.get("LocalServicePort") in ports
            if is_for_it and not is_attached:
                yield (
                    f'{proxy_id} stays in the mesh: register it with destination_service_id = "{service_id}",'
                    f" or run `rostra maint -enable -service={shell_words(proxy_id)}`"
                )


def refusals_in(checks: Iterable[Json]) -> list[str]:
    """Return a line for each of the first few sidecars that refuse all calls, with the cause."""
    found = [
        f"{one['ServiceID']} on {one['Node']} refuses all calls: {one['Output'][:300]}"
        for one in checks
        if one["CheckID"] == f"_refusing:{one['ServiceID']}"
    ]
    return first_lines(found, REFUSALS_SHOWN_MAX)
