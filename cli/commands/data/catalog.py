"""`rostra catalog datacenters|nodes|services`: what is registered in the cluster."""

from rostra.cli.api import Query, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, pairs, say, wide_columns

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_NODE_META = Flag("node-meta", "Only nodes with this metadata.", "pairs")
_PEER = Flag("peer", "List what this peer exports, instead of the local catalog.")


def _datacenters(call: Call) -> None:
    found = _ask(call, "datacenters", path("catalog", "datacenters"), {})
    if not call.print_if_json(found):
        say(*found)


def _nodes(call: Call) -> None:
    query = {"near": call["near"], "filter": call["filter"], "node-meta": _meta(call), "peer": call["peer"]}
    if call["service"]:
        rows = _ask(call, "nodes for service", path("catalog", "service", call["service"]), query)
        nodes = list(
            {(row.get("Datacenter"), row["Node"]): {**row, "Meta": row.get("NodeMeta")} for row in rows}.values()
        )
    else:
        nodes = _ask(call, "nodes", path("catalog", "nodes"), query)
    if call.print_if_json(nodes):
        return
    if not nodes:
        note("No nodes match the given query - try expanding your search.")
        return
    if call["detailed"]:
        table = [["Node", "ID", "Address", "DC", "TaggedAddresses", "Meta"]]
        for n in nodes:
            addresses = pairs(n.get("TaggedAddresses") or {})
            meta = pairs(n.get("Meta") or {})
            table.append([n["Node"], n.get("ID") or "", n["Address"], n.get("Datacenter") or "", addresses, meta])
    else:
        table = [["Node", "ID", "Address", "DC"]]
        for n in nodes:
            table.append([n["Node"], (n.get("ID") or "").partition("-")[0], n["Address"], n.get("Datacenter") or ""])
    say(columns(table))


def _services(call: Call) -> None:
    if call["filter"] and not call["node"]:
        raise Failed("-filter applies to the services of one node: name it with -node")
    if call["node"]:
        query = {"node-meta": _meta(call), "filter": call["filter"], "peer": call["peer"]}
        found = _ask(call, "services", path("catalog", "node", call["node"]), query) or {}
        services: dict[str, set[str]] = {}
        for service in (found.get("Services") or {}).values():
            services.setdefault(service["Service"], set()).update(service.get("Tags") or [])
    else:
        found = _ask(call, "services", path("catalog", "services"), {"node-meta": _meta(call), "peer": call["peer"]})
        services = {name: set(tags or []) for name, tags in found.items()}
    if call.print_if_json({name: sorted(tags) for name, tags in services.items()}):
        return
    if not services:
        note("No services match the given query - try expanding your search.")
    elif call["tags"]:
        say(wide_columns([(name, ",".join(sorted(tags))) for name, tags in sorted(services.items())]))
    else:
        for name in sorted(services):
            say(name)


def _ask(call: Call, what: str, where: str, query: Query) -> Any:
    with failing(f"Error listing {what}"):
        return call.client.get(where, query)


def _meta(call: Call) -> list[str] | None:
    return [f"{key}:{value}" for key, value in call["node-meta"].items()] or None


COMMANDS = {
    "datacenters": Command(
        "catalog datacenters [options]",
        "List the known datacenters",
        _datacenters,
        (FORMAT,),
        http_flags="server",
        text="-datacenter is ignored.",
        example="rostra catalog datacenters",
    ),
    "nodes": Command(
        "catalog nodes [options]",
        "List the nodes of a datacenter",
        _nodes,
        (
            Flag("detailed", "Show full IDs, all addresses and metadata.", "switch"),
            Flag("filter", "Filter expression."),
            FORMAT,
            Flag("near", "Sort by round-trip time from this node. _agent means the queried agent's node."),
            _NODE_META,
            _PEER,
            Flag("service", "Only nodes that provide this service."),
        ),
        http_flags="server",
        example="rostra catalog nodes -service=web",
    ),
    "services": Command(
        "catalog services [options]",
        "List the services of a datacenter",
        _services,
        (
            Flag("filter", "Filter expression. Requires -node."),
            FORMAT,
            Flag("node", "Only services of the node with this name."),
            _NODE_META.with_help("Only nodes with this metadata. It is ignored with -node."),
            _PEER,
            Flag("tags", "Show the tags of each service.", "switch"),
        ),
        http_flags="server",
        example="rostra catalog services -tags",
    ),
}
