"""`rostra peering`: makes, shows and deletes peerings with other clusters."""

import json
from typing import Any

from rostra.cli.api import Json, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, pairs, say
from rostra.runtime.parsing.inputs import STDIN, read_secret


def _required(call: Call, flag: str) -> str:
    if not call[flag]:
        raise Failed(f"Missing the required -{flag} flag")
    return str(call[flag])


def _generate_token(call: Call) -> None:
    name = _required(call, "name")
    addresses = [one.strip() for given in call["server-external-addresses"] or () for one in given.split(",")]
    asked = {"PeerName": name, "Meta": call["meta"], "ServerExternalAddresses": addresses}
    with failing(f"Error generating peering token for {name}"):
        made = json.loads(call.client.put(path("peering", "token"), asked, method="POST").body)
    if not call.print_if_json(made):
        say(made["PeeringToken"])
        note(
            "One cluster can use this token within 30 days. There, run"
            " `rostra peering establish -name NAME -peering-token -` and paste the token."
        )


def _establish(call: Call) -> None:
    name = _required(call, "name")
    given = _required(call, "peering-token")
    token = read_secret(given.removeprefix("@")) if given == STDIN or given.startswith("@") else given
    asked = {"PeerName": name, "PeeringToken": token, "Meta": call["meta"]}
    with failing(f"Error establishing peering for {name}"):
        call.client.put(path("peering", "establish"), asked, method="POST")
    say(f"Successfully established peering connection with {name}")


def _delete(call: Call) -> None:
    name = _required(call, "name")
    with failing(f"Error deleting peering for {name}"):
        call.client.put(path("peering", name), method="DELETE")
    say(f"Successfully submitted peering connection, {name}, for deletion")


def _list(call: Call) -> None:
    with failing("Error listing peerings"):
        found: list[Json] = call.client.get(path("peerings"))
    if call.print_if_json(found):
        return
    rows = [["Name", "State", "Imported Svcs", "Exported Svcs", "Meta"]]
    rows += [
        [one["Name"], one["State"], _count(one, "Imported"), _count(one, "Exported"), pairs(one.get("Meta") or {})]
        for one in found
    ]
    say(columns(rows) if found else "There are no peering connections.")


def _count(peering: Json, direction: str) -> str:
    return str(len(peering["StreamStatus"][f"{direction}Services"] or ()))


def _named(call: Call) -> Json:
    name = _required(call, "name")
    with failing("Error reading peering"):
        found: Json | None = call.client.find(path("peering", name))
    if found is None:
        raise Failed(f"No peering with name {name} found.")
    return found


def _read(call: Call) -> None:
    found = _named(call)
    if call.print_if_json(found):
        return
    stream = found["StreamStatus"]
    rows: list[list[Any]] = [
        ["Name:", found["Name"]],
        ["ID:", found["ID"]],
        ["State:", found["State"]],
        ["Reason:", found.get("Reason")],
        ["Meta:", pairs(found.get("Meta") or {})],
        ["Peer ID:", found.get("PeerID")],
        ["Peer Datacenter:", found["Remote"]["Datacenter"]],
        ["Peer Server Addresses:", ", ".join(found.get("PeerServerAddresses") or ())],
        ["Imported Services:", _count(found, "Imported")],
        ["Exported Services:", _count(found, "Exported")],
        ["Last Heartbeat:", stream["LastHeartbeat"]],
        ["Last Send:", stream["LastSend"]],
        ["Last Receive:", stream["LastReceive"]],
        ["Create Index:", str(found["CreateIndex"])],
        ["Modify Index:", str(found["ModifyIndex"])],
    ]
    say(columns([row for row in rows if row[1]]))


def _exported_services(call: Call) -> None:
    names = _named(call)["StreamStatus"]["ExportedServices"] or []
    if not call.print_if_json(names) and names:
        say(*names)


_NAME = Flag("name", "This cluster's name for the peer: a DNS label in lower case. Required.")
_META = Flag("meta", "Metadata of the peering. Repeatable.", "pairs")

COMMANDS = {
    "generate-token": Command(
        "peering generate-token [options]",
        "Generate a token with which another cluster peers with this one",
        _generate_token,
        (
            _NAME,
            _META,
            Flag(
                "server-external-addresses",
                "Comma-separated HOST:PORT at which the peer reaches this cluster's servers. Default: the WAN"
                " addresses of its servers and mesh gateways, or with PeerThroughMeshGateways only the gateways.",
                "texts",
            ),
            FORMAT,
        ),
        http_flags="agent",
        text="Only the other cluster has to reach this one. A new token replaces the previous one, and does not"
        " interrupt an established peering. Needs peering:write.",
        example="rostra peering generate-token -name=billing",
    ),
    "establish": Command(
        "peering establish [options]",
        "Peer with the cluster that generated a token",
        _establish,
        (_NAME, Flag("peering-token", "The token, @FILE, or - for standard input. Required."), _META),
        http_flags="agent",
        text="It is safe to run this again. Needs peering:write.",
        example="rostra peering establish -name=shop -peering-token=@shop.token",
    ),
    "list": Command(
        "peering list [options]",
        "List the peerings",
        _list,
        (FORMAT,),
        http_flags="agent",
        example="rostra peering list",
    ),
    "read": Command(
        "peering read [options]",
        "Show a peering",
        _read,
        (_NAME, FORMAT),
        http_flags="agent",
        example="rostra peering read -name=billing",
    ),
    "exported-services": Command(
        "peering exported-services [options]",
        "List the services that are exported to a peer",
        _exported_services,
        (_NAME, FORMAT),
        http_flags="agent",
        example="rostra peering exported-services -name=billing",
    ),
    "delete": Command(
        "peering delete [options]",
        "Delete a peering and the services imported through it",
        _delete,
        (_NAME,),
        http_flags="agent",
        text="The peer may be unreachable. Once it learns of the deletion, it shows the peering as TERMINATED. Exports"
        " and intentions that name the peer remain, and apply to a later peering of that name. Needs peering:write.",
        example="rostra peering delete -name=billing",
    ),
}
