"""`rostra query`: manages and executes prepared queries."""

import json

from rostra.cli.api import path
from rostra.cli.arguments import json_argument
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say, tabbed_json
from rostra.runtime.parsing.inputs import InputError


def _list(call: Call) -> None:
    with failing("Error listing prepared queries"):
        queries = call.client.get(path("query"))
    if call.print_if_json(queries):
        return
    if not queries:
        note("There are no prepared queries.")
        return
    rows = [["Name", "ID", "Service", "Template"]]
    for q in sorted(queries, key=lambda q: q["Name"]):
        rows.append([q["Name"] or "-", q["ID"], q["Service"]["Service"], q["Template"]["Type"] or "-"])
    say(columns(rows))


def _set(call: Call) -> None:
    if not call.args:
        raise Failed("Error setting prepared query: give its JSON inline, as @FILE, or as - for stdin")
    with failing("Error setting prepared query"):
        try:
            query = json_argument(call.args[0])
        except InputError as e:
            raise Failed(f"invalid JSON: {e}") from None
        if not isinstance(query, dict):
            raise Failed("it must be a JSON object in the format of /v1/query")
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
        response = call.client.get(path("query", _name(call), "execute"), query)
    found = response["Nodes"]
    if found and response.get("Failovers"):
        where = f"peer {response['PeerName']}" if response.get("PeerName") else f"datacenter {response['Datacenter']}"
        note(f"The query failed over: these instances are in {where}")
    if call.print_if_json(found):
        return
    if not found:
        note("No instances match the query.")
        return
    rows = [["Node", "ID", "Address", "Port", "Tags"]]
    for instance in found:
        node = instance["Node"]
        service = instance["Service"]
        address = service["Address"] or node["Address"]
        tags = ",".join(service["Tags"] or ())
        rows.append([node["Node"], service["ID"], address, str(service["Port"]), tags])
    say(columns(rows))


def _name(call: Call) -> str:
    if not call.args:
        raise Failed("give the name or ID of a prepared query; `rostra query list` lists them")
    return call.args[0]


def _named(call: Call, name: str) -> dict[str, str] | None:
    """Return the prepared query with this name, or None. An empty name matches only the catch-all template."""
    for query in call.client.get(path("query")):
        if query["Name"].lower() == name.lower() and (name or query["Template"]["Type"]):
            return dict(query)
    return None


COMMANDS = {
    "list": Command(
        "query list [options]",
        "List the prepared queries",
        _list,
        (FORMAT,),
        http_flags="server",
        example="rostra query list",
    ),
    "set": Command(
        "query set [options] JSON",
        "Create a prepared query, or replace the one with the same name",
        _set,
        http_flags="server",
        text="JSON has the format of /v1/query. Give it inline, as @FILE, or as - for stdin.",
        max_args=1,
        example="rostra query set @primary-db.json",
    ),
    "delete": Command(
        "query delete [options] NAME | ID",
        "Delete a prepared query",
        _delete,
        http_flags="server",
        max_args=1,
        example="rostra query delete primary-db",
    ),
    "explain": Command(
        "query explain [options] NAME",
        "Show which query a name resolves to, with its template filled in",
        _explain,
        (ALWAYS_JSON,),
        http_flags="server",
        max_args=1,
        example="rostra query explain primary-db",
    ),
    "execute": Command(
        "query execute [options] NAME | ID",
        "Run a prepared query and list the matching instances",
        _execute,
        (
            Flag("near", "Sort by round-trip time from this node. _agent means the queried agent's node."),
            Flag("limit", "Maximum number of instances.", "whole"),
            FORMAT,
        ),
        http_flags="server",
        max_args=1,
        example="rostra query execute primary-db -limit=1",
    ),
}
