"""`rostra history list` and `rostra health history`: print entries of the timeline."""

from collections.abc import Callable, Iterator
from typing import Any

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.versions import command_line, time_of
from rostra.cli.errors import UsageError, failing
from rostra.cli.output import columns, note, say
from rostra.runtime.observability.escape import escape

Entry = dict[str, Any]
TIME_RANGE = (
    Flag("since", "Only changes since this time: a duration such as 1h, a local time such as 21:10, or RFC 3339."),
    Flag("until", "Only changes up to this time, in the same forms as -since."),
)
_FLAGS = (*TIME_RANGE, Flag("n", "Show this many of the latest changes, at most 5000.", "whole", 200), FORMAT)
_OUTPUT_CHARS_MAX = 80
_VERSIONED = ("config", "intention", "policy", "key")


def time_range(call: Call) -> dict[str, str]:
    return {flag: time_of(call, flag) for flag in ("since", "until") if call[flag]}


def _show(
    call: Call, route: str, titles: list[str], cells: Callable[[Entry], list[str]], **filters: str
) -> list[Entry]:
    """Print the entries of a route. Return those that were printed as a table."""
    query = {**time_range(call), "limit": str(call["n"]), **filters}
    with failing("Error reading the history"):
        found = call.client.get(route, {name: value for name, value in query.items() if value})
    if call.print_if_json(found):
        return []
    entries: list[Entry] = found["Entries"]
    # Escape in a pipe too, because a check's output must not forge an entry.
    rows = [[entry["Time"], *map(escape, cells(entry))] for entry in entries]
    say(columns([["Time", *titles], *rows]) if rows else "No changes match, among those that your token may read.")
    if found["More"]:
        note(f"These are the latest {len(rows)} changes. For earlier ones, raise -n or use -until={entries[0]['Time']}")
        if filters.get("deleted") == "":
            note("To list fewer changes, add -deleted, -kind or -service.")
    else:
        note(f"The health history reaches back to {found['HealthBegins'][:19]}Z.")
    return entries


def _health_cells(entry: Entry) -> list[str]:
    name = entry["Name"] if entry["Kind"] == "check" else f"(instance {entry['Name']})"
    return [entry["Node"], name, entry["Summary"], entry["Output"].strip() or "; ".join(_field_changes(entry))]


def _health_history(call: Call) -> None:
    if any(call.args) == bool(call["node"]):
        raise UsageError("give either the name of a service or -node=NAME")
    subject = ("node", call["node"]) if call["node"] else ("service", call.args[0])
    _show(call, path("rostra", "health-history", *subject), ["Node", "Check", "Change", "Output"], _health_cells)


def _timeline_cells(entry: Entry) -> list[str]:
    name = f"{entry['Name']} on {entry['Node']}" if entry["Node"] and entry["Kind"] != "node" else entry["Name"]
    description = entry.get("Subject") or entry["TokenDescription"]
    token = f"{description} ({entry['AccessorID'][:8]})" if description else entry["AccessorID"]
    output = entry["Output"].strip()
    if len(output) > _OUTPUT_CHARS_MAX:
        output = f"{output[:_OUTPUT_CHARS_MAX]}..."
    details = "; ".join(filter(None, [output, *_field_changes(entry)]))
    change = f"{entry['Summary']}: {details}" if details else entry["Summary"]
    return [str(entry["Index"] or "-"), entry["Kind"], name or "-", token or "-", change]


def _field_changes(entry: Entry) -> Iterator[str]:
    for change in entry.get("Changes", ()):
        old, new = change["Old"], change["New"]
        if entry["Action"] == "changed" and (old or new):
            yield f"{change['Field']} {old or '(none)'} -> {new or '(none)'}"
        else:
            yield f"{change['Field']} {old or new}".strip()


def _list(call: Call) -> None:
    titles = ["Index", "Kind", "Name", "Token", "Change"]
    filters = {"service": call["service"], "kind": call["kind"], "deleted": "true" if call["deleted"] else ""}
    entries = _show(call, path("rostra", "timeline"), titles, _timeline_cells, **filters)
    if any(entry["Kind"] in _VERSIONED for entry in entries):
        line = command_line(call, "history undo", "-preview", "INDEX")
        note(f"To undo a change of keys, entries, intentions or a policy: {line}")


HEALTH_HISTORY = Command(
    "health history [options] [SERVICE]",
    "List the changes of a service's or node's checks, with their output",
    _health_history,
    (Flag("node", "Show the history of this node instead of a service."), *_FLAGS),
    http_flags="server",
    max_args=1,
    text="Includes changes that flap damping or the health guard held back, and removed instances and nodes.",
    example="rostra health history -since=12h web\nrostra health history -node=app-3",
)
LIST = Command(
    "history list [options]",
    "List changes of configuration, ACLs, keys and health in order",
    _list,
    (
        Flag("service", "Only the health, configuration entries and intentions of this service."),
        Flag(
            "kind",
            "Only these kinds, separated by commas: health, check, instance, node, config, inline-certificate,"
            " intention, policy, role, token, auth-method, binding-rule, key or snapshot. With key alone, the values"
            " of keys are shown.",
        ),
        Flag("deleted", "Only deletions and deregistrations.", "switch"),
        *_FLAGS,
    ),
    http_flags="server",
    text="Shows only what your token may read. The Token column needs operator:read and acl:read.",
    example="rostra history list -since=1h\nrostra history list -service=web -since=2d -until=1d",
)
