"""`rostra query`: prepared queries, which choose among the instances of a service under a name of their own."""

from __future__ import annotations

import json
from typing import Any

from rostra.cli.api import path
from rostra.cli.arguments import json_argument
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say, tabbed_json
from rostra.runtime.inputs import InputError


def _list(call: Call) -> None:
    with failing("Error listing prepared queries"):
        queries = call.client.get(path("query"))
    if not queries:
        note("There are no prepared queries.")
        return
    rows = [["Name", "ID", "Service", "Template"]]
    for q in sorted(queries, key=lambda q: q["Name"]):
        rows.append([q["Name"] or "-", q["ID"], q["Service"]["Service"], q["Template"]["Type"] or "-"])
    say(columns(rows))


def _set(call: Call) -> None:
    if not call.args:
        raise Failed("Error setting prepared query: give its JSON, as @FILE, - for stdin, or itself")
    with failing("Error setting prepared query"):
        try:
            query = json_argument(call.args[0])
        except InputError as e:
            raise Failed(f"it is no JSON: {e}") from None
        if not isinstance(query, dict):
            raise Failed("it must be a JSON object, as /v1/query takes it")
        old = _named(call, str(query.get("Name", "")))
        if old is None:
            query["ID"] = json.loads(call.client.put(path("query"), query, method="POST").body)["ID"]
        else:
            query["ID"] = old["ID"]
            call.client.put(path("query", old["ID"]), query)
    say(f"{'Created' if old is None else 'Replaced'} prepared query: {query['ID']}")


def _delete(call: Call) -> None:
    with failing("Error deleting prepared query"):
        name = _name(call)
        found = _named(call, name)
        call.client.put(path("query", found["ID"] if found is not None else name), method="DELETE")
    say(f"Deleted prepared query: {name}")


def _explain(call: Call) -> None:
    with failing("Error explaining prepared query"):
        say(tabbed_json(call.client.get(path("query", _name(call), "explain"))["Query"]))


def _execute(call: Call) -> None:
    with failing("Error executing prepared query"):
        query = {"near": call["near"], "limit": call["limit"]}
        found = call.client.get(path("query", _name(call), "execute"), query)["Nodes"]
    if not found:
        note("No instance fits.")
        return
    rows = [["Node", "ID", "Address", "Port", "Tags"]]
    for instance in found:
        node, service = instance["Node"], instance["Service"]
        address, tags = service["Address"] or node["Address"], ",".join(service["Tags"] or ())
        rows.append([node["Node"], service["ID"], address, str(service["Port"]), tags])
    say(columns(rows))


def _name(call: Call) -> str:
    if not call.args:
        raise Failed("give the name or ID of a prepared query; rostra query list has them")
    return call.args[0]


def _named(call: Call, name: str) -> dict[str, Any] | None:
    """The query of this very name, which "" is for the template of all names only."""
    for query in call.client.get(path("query")):
        if query["Name"].lower() == name.lower() and (name or query["Template"]["Type"]):
            return dict(query)
    return None


COMMANDS = {
    "list": Command("query list [options]", "Lists the prepared queries", _list, reach="server", takes=0),
    "set": Command(
        "query set [options] JSON",
        "Creates a prepared query, or replaces the one of its name",
        _set,
        reach="server",
        text="JSON is what /v1/query takes: itself, from a file with @FILE, or from stdin with -.",
        takes=1,
    ),
    "delete": Command("query delete [options] NAME | ID", "Deletes a prepared query", _delete, reach="server", takes=1),
    "explain": Command(
        "query explain [options] NAME",
        "Shows which query a name finds, with its template filled in",
        _explain,
        reach="server",
        takes=1,
    ),
    "execute": Command(
        "query execute [options] NAME | ID",
        "Lists the instances that a prepared query chooses",
        _execute,
        (
            Flag("near", "Sort by round-trip time from this node; _agent is the agent's own."),
            Flag("limit", "At most so many.", "whole"),
        ),
        reach="server",
        takes=1,
    ),
}
