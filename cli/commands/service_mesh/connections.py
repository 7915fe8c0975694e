"""`rostra connections list|kill`: lists and closes connections of the proxies, by source and destination."""

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.local_agent import SOCKET_FLAG, as_root
from rostra.cli.errors import UsageError, failing
from rostra.cli.outage import without_servers
from rostra.cli.output import columns, note, say

_COLUMNS = ("Node", "Proxy", "Direction", "Source", "Destination", "Peer", "Open", "BytesSent", "BytesReceived")


def _list(call: Call) -> int:
    response = _ask(call, "GET")
    if not call.print_if_json(response):
        rows = [[str(row[name]) for name in _COLUMNS] for row in response["Connections"]]
        say(columns([_COLUMNS, *rows]) if rows else "No open connections")
    if response["Truncated"]:
        note(
            f"only some of the {response['Open']} connections are shown: narrow the list with -node, -source or"
            " -destination"
        )
    _say_what_is_missing(response)
    return 2 if response["Silent"] else 0


def _kill(call: Call) -> int:
    if not call["source"] and not call["destination"]:
        raise UsageError(
            "select the connections to close with -source, -destination or both; '*' matches every service"
        )
    response = _ask(call, "DELETE")
    if not call.print_if_json(response):
        say(f"Connections ended: {response['Open']}")
    _say_what_is_missing(response)
    return 2 if response["Silent"] or response["OfEnvoy"] else 0


def _ask(call: Call, method: str) -> Any:
    query = {"source": call["source"], "destination": call["destination"], "host": call["node"]}
    query |= {"local": ""} if call["local"] else {}
    call = as_root(call) if call["local"] else call
    advice = f"without servers, run this as root on each host with -local, and with {SOCKET_FLAG}"
    with failing("Error querying the proxies"), without_servers(advice):
        return call.client.decoded(call.client.request(method, path("connect", "connections"), query))


def _say_what_is_missing(response: Any) -> None:
    for one in response["Silent"]:
        why = (
            "it is not running; see `rostra doctor` on that node"
            if one["Proxy"]
            else "run this command on that node with -local"
        )
        note(f"{one['Node']}: {one['Proxy'] or 'its agent'} did not answer: {why}")
    for one in response["OfEnvoy"]:
        note(
            f"{one['Node']}: {one['Proxy']} may have further connections, which stay open. Either their caller is"
            " unknown, so use -destination alone, or its Envoy cannot close any: see `rostra proxy status`"
        )


_FLAGS = (
    Flag("source", "Only connections from this service."),
    Flag("destination", "Only connections to this service."),
    Flag("node", "Only connections at the proxies of this node."),
    Flag(
        "local",
        "Only connections at the proxies of the queried agent. Works without a server.",
        "switch",
    ),
    FORMAT,
)
_TEXT = (
    "Each proxy reports its own end of a connection. With -local, root needs no token."
    " Exit status 2: a host or a proxy did not respond."
)

COMMANDS = {
    "list": Command(
        "connections list [options]",
        "List the open connections of the sidecars and gateways",
        _list,
        _FLAGS,
        "agent",
        _TEXT,
        example="rostra connections list -destination=db",
    ),
    "kill": Command(
        "connections kill [options]",
        "Close open connections (only an intention blocks new ones)",
        _kill,
        _FLAGS,
        "agent",
        f"{_TEXT} It is also 2 if a selected connection of an Envoy may have stayed open.\n\n"
        "Give -source, -destination or both. A proxy closes connections only if the token has"
        " service:write on its service. Mesh gateways close none.",
        example="rostra connections kill -source=web -destination=db",
    ),
}
