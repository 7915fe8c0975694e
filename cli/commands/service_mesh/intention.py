"""`rostra intention create|get|check|match|delete|list`: manages which service may connect to which.

An intention is addressed by its source and destination (`/v1/connect/intentions/exact`) or by its ID. Consul before 1.9
lacks that endpoint and treats "exact" as an ID. With such an agent, the command finds the intention in the list of all
intentions, and then addresses it by ID.
"""

import json
import re
from collections.abc import Mapping
from datetime import datetime

from rostra.acl.intention_marks import LOCAL_DENY, is_local_deny, qualified, split_source, without_namespace
from rostra.cli.api import ApiError, Client, path
from rostra.cli.command import FORMAT, Call, Command, CommandTable, Flag, deferred
from rostra.cli.commands.shared import host_denies
from rostra.cli.errors import Failed, failing
from rostra.cli.intention_owners import owners, warn_of_owner
from rostra.cli.outage import CHECK_CALL_ADVICE, without_servers
from rostra.cli.output import columns, note, paint, say, warn
from rostra.runtime.parsing.inputs import InputError, parse_json, read_text

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_LIST = path("connect", "intentions")
_EXACT = path("connect", "intentions", "exact")


def _create(call: Call) -> None:
    if call["allow"] and call["deny"]:
        raise Failed("Only one of -allow or -deny may be specified.")
    for wanted in _wanted(call):
        source = _source(wanted)
        destination = wanted["DestinationName"]
        title = f"{source} => {destination} ({_action(wanted)})"
        advice = host_denies.WITHOUT_SERVERS if _action(wanted) == "deny" else ""
        with failing(f'Error creating intention "{title}"'), without_servers(advice):
            old = _find(call.client, source, destination)
            _warn_of_local_deny(old)
            if old and not call["replace"]:
                raise Failed(
                    f"an intention already exists: {source} => {destination} ({_action(old)}); use -replace to replace"
                    " it"
                )
            warn_of_owner(call.client, old or wanted | {"Meta": None})
            _write(call.client, wanted, old)
        say(f"{'Replaced' if old else 'Created'}: {title}")


def _wanted(call: Call) -> list[dict[str, Any]]:
    if call["file"]:
        if not call.args:
            raise Failed("Error: -file needs at least one FILE, or - for stdin")
        intentions = [_from_file(name) for name in call.args]
        for name, intention in zip(call.args, intentions, strict=True):
            if call["deny"] and intention["Action"] == "allow":
                raise Failed(f'Error: {name}: -deny does not apply to files: set "Action": "deny" there, or omit -deny')
        return intentions
    if len(call.args) != 2:
        raise Failed("Error: Must specify two arguments: source and destination")
    peer, source = split_source(without_namespace(call.args[0]))
    return [
        {
            "SourceName": source,
            **({"SourcePeer": peer} if peer else {}),
            "DestinationName": without_namespace(call.args[1]),
            "SourceType": "consul",
            "Action": "deny" if call["deny"] else "allow",
            "Meta": call["meta"],
            **({"OpenConnections": call["open-connections"]} if call["open-connections"] else {}),
        }
    ]


def _from_file(name: str) -> dict[str, Any]:
    with failing("Error"):
        try:
            text = read_text(name)
        except InputError as e:
            raise Failed(f"cannot read {e}") from None
        found = parse_json(text, name)
    if not isinstance(found, dict):
        raise Failed(f"Error: {name}: expected an object with SourceName, DestinationName and Action")
    known = {"sourcename": "SourceName", "destinationname": "DestinationName", "action": "Action", "meta": "Meta"}
    known["sourcepeer"] = "SourcePeer"
    intention = {known.get(str(key).lower(), str(key)): value for key, value in found.items()}
    for key in ("SourceName", "DestinationName"):
        if not intention.get(key):
            raise Failed(f"Error: {name}: {key} is missing")
        if not isinstance(intention[key], str):
            raise Failed(f"Error: {name}: {key} must be a string")
        intention[key] = without_namespace(intention[key])
    if not isinstance(intention.get("Permissions") or [], list):
        raise Failed(f"Error: {name}: Permissions must be a list")
    has_permissions = any(key.lower() == "permissions" and value for key, value in intention.items())
    return {"SourceType": "consul", "Action": "" if has_permissions else "allow", **intention}


def _get(call: Call) -> None:
    found = _named(call, "intention get [options] SRC DST | ID")
    if call.print_if_json(found):
        return
    rows = [("Source", _source(found)), ("Destination", found["DestinationName"])]
    rows += [(name, found[name]) for name in ("Action", "ID", "Description", "OpenConnections") if found.get(name)]
    rows += [(f"Permissions[{i}]", json.dumps(one)) for i, one in enumerate(found.get("Permissions") or ())]
    rows += [(f"Meta[{key}]", value) for key, value in sorted((found.get("Meta") or {}).items())]
    if found.get("CreatedAt") and not found.get("SourcePeer"):
        rows.append(("Created At", _rfc850(found["CreatedAt"])))
    width = max(len(name) for name, _value in rows) + 2
    for name, value in rows:
        say(f"{name + ':':<{width}} {value}")


def _check(call: Call) -> int:
    if len(call.args) != 2:
        raise Failed("Error: command requires exactly two arguments: src and dst", 2)
    query = {"source": call.args[0], "destination": call.args[1], "source-type": "consul"}
    blocked = host_denies.blocked(call, *call.args)
    with failing("Error checking the connection", 2), without_servers(CHECK_CALL_ADVICE):
        is_blocked = blocked and blocked.applies
        allowed = not is_blocked and call.client.get(path("connect", "intentions", "check"), query)["Allowed"]
    if blocked:
        note(f"Note: {blocked.reason}. To remove it, run {blocked.remedy}")
    if not call.print_if_json({"Allowed": allowed} | ({"HostDenies": blocked.rows} if blocked else {})):
        say(paint("Allowed", "green") if allowed else paint("Denied", "red"))
    return 0 if allowed else 1


def _match(call: Call) -> None:
    if len(call.args) != 1:
        raise Failed("Error: command requires exactly one argument: src or dst")
    if call["source"] and call["destination"]:
        raise Failed("Error: only one of -source or -destination may be specified")
    query = {"by": "source" if call["source"] else "destination", "name": call.args[0]}
    with failing("Error matching the connection"):
        found = call.client.get(path("connect", "intentions", "match"), query)
    rows = found.get(call.args[0]) or []
    if call.print_if_json(rows):
        return
    for row in rows:
        say(f"{_source(row)} => {row['DestinationName']} ({_action(row)})")


def _delete(call: Call) -> None:
    by_id = len(call.args) == 1
    found = _named(call, "intention delete [options] SRC DST | ID")
    _warn_of_local_deny(found)
    with failing("Error deleting the intention"):
        warn_of_owner(call.client, found)
        if by_id or not _knows_exact(call.client):
            call.client.put(path("connect", "intentions", found["ID"]), method="DELETE")
        else:
            query = {"source": _source(found), "destination": found["DestinationName"]}
            call.client.put(_EXACT, None, query, method="DELETE")
    say("Intention deleted.")


def _warn_of_local_deny(found: Mapping[str, Any] | None) -> None:
    if found and is_local_deny(found.get("Action", ""), found.get("Meta")):
        deny = found["Meta"][LOCAL_DENY]
        warn(f"the local deny {deny} applies in this datacenter until you remove it with `rostra link unblock`")


def _list(call: Call) -> None:
    with failing("Error listing intentions"):
        found = call.client.get(_LIST, {"filter": call["filter"]})
    if call.print_if_json(found) or not found:
        return
    table = [["ID", "Source", "Action", "Destination", "Precedence"]]
    for row in found:
        names = _source(row), _action(row), row["DestinationName"]
        table.append([row.get("ID") or "", *names, str(row.get("Precedence", ""))])
    with failing("Error listing the owners of intentions"):
        found_owners = owners(call.client, found)
    if any(found_owners):
        table = [[*row, owner] for row, owner in zip(table, ["Owner", *found_owners], strict=True)]
    say(columns(table))


def _named(call: Call, usage: str) -> dict[str, Any]:
    """Return the intention that the arguments name. Raises Failed if there is none."""
    if len(call.args) not in (1, 2):
        raise Failed(f"Error: wrong number of arguments; usage: rostra {usage}")
    with failing("Error reading the intention"):
        if len(call.args) == 1:
            found = call.client.find(path("connect", "intentions", call.args[0]))
            what = f"with ID {call.args[0]!r}"
        else:
            found = _find(call.client, *map(without_namespace, call.args))
            what = f'with source "{call.args[0]}" and destination "{call.args[1]}"'
    if not found:
        raise Failed(f"Error: Intention {what} not found.")
    return dict(found)


def _find(client: Client, source: str, destination: str) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] | None = client.find(_EXACT, {"source": source, "destination": destination})
        return found
    except ApiError as e:
        if not _is_old(e):
            raise
    rows = client.get(_LIST) or []
    return next((r for r in rows if (_source(r), r["DestinationName"]) == (source, destination)), None)


def _write(client: Client, wanted: Mapping[str, str], old: Mapping[str, str] | None) -> None:
    query = {"source": _source(wanted), "destination": wanted["DestinationName"]}
    try:
        client.put(_EXACT, wanted, query).note_warnings()
    except ApiError as e:
        if not _is_old(e):
            raise
        if old:
            client.put(path("connect", "intentions", old["ID"]), wanted)
        else:
            client.put(_LIST, wanted, method="POST")


def _knows_exact(client: Client) -> bool:
    try:
        client.find(_EXACT, {"source": "*", "destination": "*"})
    except ApiError as e:
        if _is_old(e):
            return False
        raise
    return True


def _is_source(first: str) -> bool:
    """Return whether the first argument is a source service, rather than an intention ID or a file."""
    return not re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|-|.*\.json", first)


def _is_old(error: ApiError) -> bool:
    return error.code in (400, 500) and "UUID must be" in error.text


def _source(row: Mapping[str, Any]) -> str:
    return qualified(row.get("SourcePeer") or "", row["SourceName"])


def _action(row: dict[str, Any]) -> str:
    count = len(row.get("Permissions") or ())
    return row.get("Action") or ("allow with a JWT" if row.get("JWT") and not count else f"{count} permissions")


def _rfc850(text: str) -> str:
    try:
        return datetime.fromisoformat(text[:19] + "+00:00").strftime("%A, %d-%b-%y %H:%M:%S UTC")
    except ValueError:
        return text


def _check_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import intention_check

    return intention_check.COMMANDS


def _replay_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import intention_replay

    return intention_replay.COMMANDS


def _version_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.shared import versions

    return versions.OF_INTENTION


COMMANDS: CommandTable = {
    **host_denies.COMMANDS,
    **deferred(_check_commands, "explain", "lint", "plan"),
    **deferred(_replay_commands, "simulate", "suggest"),
    "create": Command(
        "intention create [options] SRC DST | -file FILE...",
        "Create intentions",
        _create,
        (
            Flag("allow", "Allow connections. This is the default. Ignored with -file.", "switch"),
            Flag(
                "deny",
                "Deny connections, and close those that are open. With -file, each file must set the Action itself.",
                "switch",
            ),
            Flag(
                "open-connections",
                "With -deny, what happens to open connections: close, keep, or a time to drain of up to 24h."
                " Ignored with -file.",
            ),
            Flag("replace", "Replace an existing intention between the two services.", "switch"),
            Flag("file", "Read the arguments as JSON files with one intention each, or - for stdin.", "switch"),
            Flag("meta", "Metadata of the intention. Ignored with -file.", "pairs"),
        ),
        http_flags="server",
        second_is_data=_is_source,
        second_is_name=True,
        text="Write a source at a peer or federated datacenter as `peer:NAME/SERVICE`.",
        max_args=None,
        example="rostra intention create web db\nrostra intention create reports db -deny",
    ),
    "get": Command(
        "intention get [options] SRC DST | ID",
        "Show information about an intention",
        _get,
        (FORMAT,),
        http_flags="server",
        second_is_data=_is_source,
        second_is_name=True,
        max_args=None,
        example="rostra intention get web db",
    ),
    "check": Command(
        "intention check [options] SRC DST",
        "Check whether a connection between two services is allowed",
        _check,
        (FORMAT,),
        http_flags="server",
        text="An intention with L7 permissions counts as denied; use `rostra intention explain` for a request."
        " Exit status: 0 allowed, 1 denied or a flag that cannot be parsed, 2 the check failed.",
        second_is_data=_is_source,
        second_is_name=True,
        max_args=None,
        example="rostra intention check web db",
    ),
    "match": Command(
        "intention match [options] SRC|DST",
        "Show intentions that match a source or destination",
        _match,
        (
            Flag("source", "Match the argument as a source.", "switch"),
            Flag("destination", "Match the argument as a destination. This is the default.", "switch"),
            FORMAT,
        ),
        http_flags="server",
        max_args=None,
        example="rostra intention match db",
    ),
    "delete": Command(
        "intention delete [options] SRC DST | ID",
        "Delete an intention",
        _delete,
        http_flags="server",
        second_is_data=_is_source,
        second_is_name=True,
        max_args=None,
        example="rostra intention delete web db",
    ),
    "list": Command(
        "intention list [options]",
        "List all intentions",
        _list,
        (Flag("filter", "Filter expression."), FORMAT),
        http_flags="server",
        example="rostra intention list",
    ),
    **deferred(_version_commands, "history", "diff", "rollback", "purge"),
}
