"""`rostra connections ls|kill`: the connections that go through the proxies of one host, by who is at their ends."""

from __future__ import annotations

from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag, note, plain, say
from rostra.cli.errors import UsageError, failing
from rostra.cli.output import columns

_COLUMNS = ("Proxy", "Direction", "Source", "Destination", "Peer", "Open", "BytesSent", "BytesReceived")


def _list(call: Call) -> int:
    told = _ask(call, "GET")
    if not call.said_as_json(told):
        rows = [[str(row[name]) for name in _COLUMNS] for row in told["Connections"]]
        say(plain(columns([_COLUMNS, *rows])) if rows else "No open connections")
    return _status(told)


def _kill(call: Call) -> int:
    if not call["source"] and not call["destination"]:
        raise UsageError("say whose connections are to end: -source, -destination or both; '*' is every service")
    told = _ask(call, "DELETE")
    if not call.said_as_json(told):
        say(f"Connections ended: {sum(row['Open'] for row in told['Connections'])}")
    return _status(told)


def _ask(call: Call, method: str) -> Any:
    query = {name: call[name] for name in ("source", "destination")}
    with failing("Error asking the proxies"):
        return call.client.decoded(call.client.request(method, path("agent", "connect", "connections"), query))


def _status(told: Any) -> int:
    for proxy_id in told["Silent"]:
        note(f"{proxy_id} did not answer: it does not run, or is no built-in proxy of this version")
    return 2 if told["Silent"] else 0


_FLAGS = (Flag("source", "Only those of this service."), Flag("destination", "Only those to this service."), FORMAT)
_TEXT = "It asks the agent of one host; -http-addr names another. Exit status 2: a proxy did not answer."

COMMANDS = {
    "ls": Command("connections ls [options]", "Show open connections of the mesh", _list, _FLAGS, "agent", _TEXT, 0),
    "kill": Command(
        "connections kill [options]", "End them; only an intention keeps new ones out", _kill, _FLAGS, "agent", _TEXT, 0
    ),
}
