"""`rostra session`: what locks are held by."""

from __future__ import annotations

import json
from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import columns, note, say


def _show(call: Call, sessions: list[dict[str, Any]]) -> None:
    from rostra.wire.durations import format_duration

    if call.said_as_json(sessions):
        return
    if not sessions:
        note("There are no sessions, or none that the token may read.")
        return
    rows = [["ID", "Name", "Node", "TTL", "LockDelay", "Behavior", "Checks"]]
    for one in sessions:
        of_services = [check["ID"] for check in one.get("ServiceChecks") or ()]
        checks = ",".join([*(one.get("NodeChecks") or ()), *(one.get("Checks") or ()), *of_services])
        delay = format_duration(one["LockDelay"])
        cells = (one["ID"], one["Name"], one["Node"], one["TTL"], delay, one["Behavior"], checks)
        rows.append([cell or "-" for cell in cells])
    say(columns(rows))


def _id(call: Call) -> str:
    if not call.args or len(call.args[0]) != 36:
        raise UsageError("give the whole ID of a session; rostra session list has them")
    return call.args[0]


def _list(call: Call) -> None:
    with failing("Error listing sessions"):
        _show(call, call.client.get(path("session", "list")))


def _node(call: Call) -> None:
    if not call.args:
        raise UsageError("give the name of a node; rostra catalog nodes has them")
    with failing("Error listing sessions"):
        _show(call, call.client.get(path("session", "node", call.args[0])))


def _info(call: Call) -> None:
    session_id = _id(call)
    with failing("Error reading session"):
        if not (found := call.client.get(path("session", "info", session_id))):
            raise Failed(f"{session_id} has ended, never was, or the token may not read it")
    _show(call, found)


def _create(call: Call) -> None:
    names = {"Name": "name", "Node": "node", "TTL": "ttl", "LockDelay": "lock-delay", "Behavior": "behavior"}
    body = {name: call[flag] for name, flag in (names | {"Checks": "check"}).items() if call[flag]}
    with failing("Error creating session"):
        made = json.loads(call.client.put(path("session", "create"), body).body)
    if not call.said_as_json(made):
        say(made["ID"])


def _renew(call: Call) -> None:
    session_id = _id(call)
    with failing("Error renewing session"):
        _show(call, json.loads(call.client.put(path("session", "renew", session_id)).body))


def _destroy(call: Call) -> None:
    session_id = _id(call)
    with failing("Error destroying session"):
        call.client.put(path("session", "destroy", session_id))
    say(f"Session {session_id} is gone")


_NEW = (
    Flag("name", "What it is for."),
    Flag("node", "The node with which it ends. Default: the agent's."),
    Flag("ttl", "10s to 24h; it ends when nobody renews it for twice as long. Default: none."),
    Flag("lock-delay", "How long its locks stay closed after its end. Default: 15s."),
    Flag("behavior", "What becomes of its keys: release or delete. Default: release.", values=("release", "delete")),
    Flag("check", "ID of a check of that node, with whose failure it ends, too. Repeatable.", "texts"),
    FORMAT,
)

COMMANDS = {
    "list": Command("session list [options]", "Lists all sessions", _list, (FORMAT,), "server", takes=0),
    "node": Command("session node [options] NODE", "Lists the sessions of a node", _node, (FORMAT,), "server", takes=1),
    "info": Command("session info [options] ID", "Shows a session", _info, (FORMAT,), "server", takes=1),
    "create": Command(
        "session create [options]",
        "Begins a session, and prints its ID",
        _create,
        _NEW,
        "server",
        text="It holds a lock after: rostra kv put -acquire -session=ID KEY",
        takes=0,
    ),
    "renew": Command("session renew [options] ID", "Lets its TTL begin anew", _renew, (FORMAT,), "server", takes=1),
    "destroy": Command(
        "session destroy [options] ID", "Ends a session, and its locks", _destroy, (), "server", takes=1
    ),
}
