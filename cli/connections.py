"""`rostra connections ls|kill`: the connections that go through the built-in proxies, by who is at their ends."""

from __future__ import annotations

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import UsageError, failing
from rostra.cli.output import columns, note, say

_COLUMNS = ("Node", "Proxy", "Direction", "Source", "Destination", "Peer", "Open", "BytesSent", "BytesReceived")


def _list(call: Call) -> int:
    told = _ask(call, "GET")
    if not call.said_as_json(told):
        rows = [[str(row[name]) for name in _COLUMNS] for row in told["Connections"]]
        say(columns([_COLUMNS, *rows]) if rows else "No open connections")
    if told["Truncated"]:
        note(f"not all of the {told['Open']} are shown: name a -node, a -source or a -destination")
    _say_what_is_missing(told)
    return 2 if told["Silent"] else 0


def _kill(call: Call) -> int:
    if not call["source"] and not call["destination"]:
        raise UsageError("say whose connections are to end: -source, -destination or both; '*' is every service")
    told = _ask(call, "DELETE")
    if not call.said_as_json(told):
        say(f"Connections ended: {told['Open']}")
    _say_what_is_missing(told)
    return 2 if told["Silent"] or told["OfEnvoy"] else 0


def _ask(call: Call, method: str) -> Any:
    query = {"source": call["source"], "destination": call["destination"], "host": call["node"]}
    query |= {"local": ""} if call["local"] else {}
    with failing("Error asking the proxies"):
        return call.client.decoded(call.client.request(method, path("connect", "connections"), query))


def _say_what_is_missing(told: Any) -> None:
    for one in told["Silent"]:
        why = "it does not run, or is no built-in proxy of this version" if one["Proxy"] else "ask it there with -local"
        note(f"{one['Node']}: {one['Proxy'] or 'its agent'} did not answer: {why}")
    for one in told["OfEnvoy"]:
        note(f"{one['Node']}: {one['Proxy']} has listeners in Envoy, which neither lists nor ends connections")
    if told["FilteredByACLs"]:
        note("the proxies of some services were not asked: the token lacks the right to them")


_FLAGS = (
    Flag("source", "Only those of this service."),
    Flag("destination", "Only those to this service."),
    Flag("node", "Only those at the proxies of this node."),
    Flag("local", "Only those of the agent that is asked; this needs no server.", "switch"),
    FORMAT,
)
_TEXT = "Each proxy counts its end of a connection. Exit status 2: a host or a proxy was left out."

COMMANDS = {
    "ls": Command("connections ls [options]", "Show open connections of the mesh", _list, _FLAGS, "agent", _TEXT, 0),
    "kill": Command(
        "connections kill [options]", "End them; only an intention keeps new ones out", _kill, _FLAGS, "agent", _TEXT, 0
    ),
}
