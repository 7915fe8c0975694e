"""`rostra members`: lists the cluster's nodes as the agent sees them."""

import re
import time

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, is_terminal, note, pairs, say
from rostra.runtime.consul_version import is_called_consul
from rostra.wire.values.address import host_port

TYPE_CHECKING = False
if TYPE_CHECKING:
    from rostra.cli.api_types import Member

_STATUS = {0: "none", 1: "alive", 2: "leaving", 3: "left", 4: "failed"}
_TYPE = {"consul": "server", "node": "client"}


def _members(call: Call) -> int:
    try:
        wanted = re.compile(call["status"] or "")
    except (re.error, RecursionError, OverflowError, ValueError) as e:
        raise Failed(f"-status: {call['status']!r} is not a regular expression: {e}") from None
    with failing("Error retrieving members"):
        query = {"wan": "1"} if call["wan"] else {"segment": call["segment"]}
        query["filter"] = call["filter"]
        members, headers = call.client.get_with_headers(path("agent", "members"), query)
    if headers.get("X-Consul-KnownLeader") == "false":
        age = headers.get("X-Consul-LastContact", "")
        at = time.time() - int(age) / 1000 if age.isdigit() else None
        since = f"from {time.strftime('%H:%M:%S', time.localtime(at))}" if at is not None else "the last one known"
        note(f"No cluster leader: this list is {since}")
    shown = [m for m in members or () if wanted.search(_STATUS.get(m.get("Status", 0), "unknown"))]
    shown.sort(key=lambda m: str(m["Name"]))
    if call.print_if_json(shown) or not shown:
        return 0 if shown else 2
    servers_in = "<all>" if call["segment"] == "_all" else "<default>"
    say(columns((_detailed if call["detailed"] else _plain)(shown, servers_in)))
    return 0


def _plain(members: list[Member], servers_in: str) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"]]
    for m in members:
        tags = _tags(m, servers_in)
        rows.append(
            [
                m["Name"],
                _address(m),
                _STATUS.get(m.get("Status", 0), "unknown"),
                _TYPE.get(tags.get("role", ""), "unknown"),
                tags.get("build", "").partition(":")[0],
                str(m.get("ProtocolCur", "")),
                tags.get("dc", ""),
                tags["segment"],
            ]
        )
    versions = [_tags(m, servers_in).get("rostra", "-") for m in members]
    if set(versions) == {"-"} or is_called_consul() or not is_terminal():  # scripts get Consul's columns
        return rows
    return [[*row, version] for row, version in zip(rows, ["Rostra", *versions])]


def _detailed(members: list[Member], servers_in: str) -> list[list[str]]:
    rows = [["Node", "Address", "Status", "Tags"]]
    rows += [
        [m["Name"], _address(m), _STATUS.get(m.get("Status", 0), "unknown"), pairs(_tags(m, servers_in), ",")]
        for m in members
    ]
    return rows


def _tags(member: Member, servers_in: str) -> dict[str, str]:
    tags = dict(member.get("Tags") or {})
    tags["segment"] = tags.get("segment") or (servers_in if tags.get("role") == "consul" else "<default>")
    return tags


def _address(member: Member) -> str:
    return host_port(member.get("Addr", ""), member.get("Port", 0))


COMMANDS = {
    "": Command(
        "members [options]",
        "List the nodes of the cluster",
        _members,
        (
            FORMAT,
            Flag("segment", "Network segment. Rostra has only the default segment.", default="_all"),
            Flag("detailed", "Show all tags of each node.", "switch"),
            Flag("filter", "Filter expression."),
            Flag("status", "Show only nodes whose status matches this regular expression."),
            Flag("wan", "Show the servers of this datacenter and of all linked ones.", "switch"),
        ),
        http_flags="agent",
        example="rostra members -status=alive",
        text="Build is the Consul API version that the agent announces. On a terminal,"
        " the column Rostra is the version that the node runs.\n"
        "With -detailed, the tag acls is 1 if ACLs are enabled. The exit status is 2 if no node matches.",
    )
}
