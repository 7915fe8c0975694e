"""`rostra config`: manages configuration entries singly, as in Consul, or applies many files in one transaction.

The subcommands here start without the schemas of `rostra.mesh`. `config_files.py` has the others.
"""

from collections.abc import Mapping

from rostra.cli.api import path
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command, CommandTable, Flag, deferred
from rostra.cli.commands.shared.entry_writes import CAS_FLAGS, cas_query, send_change
from rostra.cli.errors import Failed, failing
from rostra.cli.output import as_json, say


def _read(call: Call) -> None:
    kind = call.required("kind")
    name = call.required("name")
    with failing(f"Error reading config entry {kind}/{name}"):
        say(as_json(call.client.get(path("config", kind, name)), 4))


def _list(call: Call) -> None:
    kinds = [call["kind"]] if call["kind"] else _all_kinds()
    query = {"filter": call["filter"]}
    with failing("Error listing config entries"):
        entries = [entry for kind in kinds for entry in call.client.get(path("config", kind), query) or ()]
    if not call.print_if_json(entries):
        for entry in entries:
            say(entry["Name"] if call["kind"] else f"{entry['Kind']}/{entry['Name']}")


def _all_kinds() -> list[str]:
    from rostra.mesh.entries import KINDS

    return list(KINDS)


def _delete(call: Call) -> None:
    if call["filename"]:
        from rostra.cli.entry_files import read_single

        entry = read_single([call["filename"]], lambda same: same)
        kind = entry["Kind"]
        name = entry["Name"]
    else:
        kind = call.required("kind")
        name = call.required("name")
    with failing(f"Error deleting config entry {kind}/{name}"):
        answer = send_change(call, "DELETE", path("config", kind, name), None, cas_query(call))
    if answer.text == "false":
        raise Failed(f"Config entry not deleted: {kind}/{name}: its ModifyIndex does not match -modify-index")
    say(f"Config entry deleted: {kind}/{name}")


def _file_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import config_files

    return config_files.COMMANDS


def _version_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.shared import versions

    return versions.OF_CONFIG


_KIND = Flag("kind", "Kind of the entry; `rostra config schema` lists them.")
_NAME = Flag("name", "Name of the entry.")

COMMANDS: CommandTable = {
    **deferred(_file_commands, "write"),
    "read": Command(
        "config read -kind=KIND -name=NAME",
        "Show an entry",
        _read,
        (_KIND, _NAME, ALWAYS_JSON),
        "server",
        example="rostra config read -kind=service-defaults -name=api",
    ),
    "list": Command(
        "config list [options]",
        "List the entries of a kind, or all",
        _list,
        (_KIND, Flag("filter", "Filter expression. Without -kind, it must be valid for every kind."), FORMAT),
        "server",
        example="rostra config list -kind=service-defaults",
    ),
    "delete": Command(
        "config delete -kind=KIND -name=NAME | -filename=FILE",
        "Delete an entry",
        _delete,
        (_KIND, _NAME, Flag("filename", "File that defines the entry to delete."), *CAS_FLAGS),
        "server",
        example="rostra config delete -kind=service-splitter -name=api",
    ),
    **deferred(_file_commands, "validate", "diff", "apply", "schema"),
    **deferred(_version_commands, "history", "compare", "rollback", "purge"),
}
