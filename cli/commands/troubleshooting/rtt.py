"""`rostra rtt`: estimates the round-trip time between two nodes from their network coordinates."""

from typing import TypedDict

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import say
from rostra.wire.values.coordinate import Coordinate, round_trip_s


class _Coord(TypedDict):
    Vec: list[float]
    Error: float
    Adjustment: float
    Height: float


def _estimate(call: Call) -> None:
    if len(call.args) not in (1, 2):
        raise Failed("One or two node names must be specified")
    with failing("Error getting coordinates"):
        known = _of_servers(call) if call["wan"] else _of_nodes(call)
        if len(call.args) == 1:
            agent = call.client.get(path("agent", "self"))["Config"]
            call.args.append(f"{agent['NodeName']}.{agent['Datacenter']}" if call["wan"] else agent["NodeName"])
    one, other = (_find(known, name) for name in call.args)
    if call.print_if_json({"Nodes": call.args, "Milliseconds": round_trip_s(one, other) * 1000, "Pool": _kind(call)}):
        return
    names = " <-> ".join(call.args)
    say(f"Estimated {names} rtt: {round_trip_s(one, other) * 1000:.3f} ms (using {_kind(call)} coordinates)")


def _of_nodes(call: Call) -> dict[str, Coordinate]:
    return {row["Node"].lower(): _coordinate(row["Coord"]) for row in call.client.get(path("coordinate", "nodes"))}


def _of_servers(call: Call) -> dict[str, Coordinate]:
    if any("." not in name for name in call.args):
        raise Failed("Node names must be specified as <node name>.<datacenter> with -wan")
    return {
        f"{row['Node']}.{datacenter['Datacenter']}".lower(): _coordinate(row["Coord"])
        for datacenter in call.client.get(path("coordinate", "datacenters"))
        for row in datacenter["Coordinates"] or ()
    }


def _coordinate(c: _Coord) -> Coordinate:
    return Coordinate(c["Vec"], c["Error"], c["Adjustment"], c["Height"])


def _find(known: dict[str, Coordinate], name: str) -> Coordinate:
    if name.lower() not in known:
        raise Failed(f'Could not find a coordinate for node "{name}": a node gets one a few seconds after it starts')
    return known[name.lower()]


def _kind(call: Call) -> str:
    return "WAN" if call["wan"] else "LAN"


COMMANDS = {
    "": Command(
        "rtt [options] NODE1 [NODE2]",
        "Estimate the network round-trip time between two nodes",
        _estimate,
        (Flag("wan", "Use the WAN coordinates of servers, given as NAME.DATACENTER.", "switch"), FORMAT),
        http_flags="agent",
        second_is_name=True,
        text="NODE2 defaults to the node of the queried agent.",
        max_args=None,
        example="rostra rtt web-1 db-1",
    )
}
