"""`rostra session`: manages the sessions that hold locks."""

import json
from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing
from rostra.cli.output import columns, note, say


def _show(call: Call, sessions: list[dict[str, Any]]) -> None:
    from rostra.wire.values.durations import format_duration

    if call.print_if_json(sessions):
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
        raise UsageError("give the full ID of a session; `rostra session list` lists them")
    return call.args[0]


def _list(call: Call) -> None:
    with failing("Error listing sessions"):
        _show(call, call.client.get(path("session", "list")))


def _node(call: Call) -> None:
    if not call.args:
        raise UsageError("give the name of a node; `rostra catalog nodes` lists them")
    with failing("Error listing sessions"):
        _show(call, call.client.get(path("session", "node", call.args[0])))


def _info(call: Call) -> None:
    session_id = _id(call)
    with failing("Error reading session"):
        if not (found := call.client.get(path("session", "info", session_id))):
            raise Failed(f"session {session_id} does not exist, has expired, or is not readable with this token")
    _show(call, found)


def _create(call: Call) -> None:
    names = {"Name": "name", "Node": "node", "TTL": "ttl", "LockDelay": "lock-delay", "Behavior": "behavior"}
    body = {name: call[flag] for name, flag in (names | {"Checks": "check"}).items() if call[flag]}
    with failing("Error creating session"):
        made = json.loads(call.client.put(path("session", "create"), body).body)
    if not call.print_if_json(made):
        say(made["ID"])


def _renew(call: Call) -> None:
    session_id = _id(call)
    with failing("Error renewing session"):
        _show(call, json.loads(call.client.put(path("session", "renew", session_id)).body))


def _destroy(call: Call) -> None:
    session_id = _id(call)
    with failing("Error destroying session"):
        call.client.put(path("session", "destroy", session_id))
    say(f"Session {session_id} destroyed")


_NEW = (
    Flag("name", "Descriptive name of the session."),
    Flag("node", "Node whose failure invalidates the session. Default: the agent's node."),
    Flag(
        "ttl", "TTL, from session_ttl_min (10s) to 24h. An unrenewed session expires after twice that. Default: none."
    ),
    Flag(
        "lock-delay",
        "How long its locks cannot be acquired after the session is invalidated. At most 60s applies. Default: 15s.",
    ),
    Flag(
        "behavior",
        "What happens to its locked keys when the session is invalidated. Default: release.",
        values=("release", "delete"),
    ),
    Flag("check", "ID of a check on that node whose failure also invalidates the session.", "texts"),
    FORMAT,
)
_EXAMPLES = {"list": "", "node": " web-1", "create": " -name=deploy -ttl=30s"}

COMMANDS = {
    name: Command(
        f"session {name} [options] {argument}".rstrip(),
        summary,
        run,
        flags,
        "server",
        "Acquire a lock with it: rostra kv put -acquire -session=ID KEY" if name == "create" else "",
        len(argument.split()),
        example=f"rostra session {name}" + _EXAMPLES.get(name, ' "$SESSION"'),
    )
    for name, argument, summary, run, flags in (
        ("list", "", "List the sessions that the token may read", _list, (FORMAT,)),
        ("node", "NODE", "List the sessions of a node", _node, (FORMAT,)),
        ("info", "ID", "Show a session", _info, (FORMAT,)),
        ("create", "", "Create a session and print its ID", _create, _NEW),
        ("renew", "ID", "Renew a session's TTL", _renew, (FORMAT,)),
        ("destroy", "ID", "Destroy a session, and release or delete its locked keys", _destroy, ()),
    )
}
