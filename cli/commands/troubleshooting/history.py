"""`rostra history`: sets which keys have earlier versions and how many are kept, and reverses one write."""

from rostra.cli.api import Json
from rostra.cli.command import ALL_KEYS, FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.timeline import LIST
from rostra.cli.commands.shared.versions import Refused, command_line, counted, quoted, request, show_changes
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, joined, say
from rostra.runtime.observability.escape import escape

_LIMITS = (
    Flag("versions", "Earlier versions per object, 1 to 1000. Initially 50.", "whole"),
    Flag("days", "Days for which a replaced version is kept, 1 to 3650. Initially 30.", "whole"),
    Flag(
        "size-mib", "Size of the versions of all keys, 1 to 256. Initially 64. Each other kind gets a quarter.", "whole"
    ),
)


def _prefix(call: Call) -> str:
    if not call.args:
        raise UsageError('missing PREFIX argument; with -force, "" means all keys')
    return call.args[0].removeprefix("/")


def _enable(call: Call) -> None:
    prefix = _prefix(call)
    if request(call, "PUT", f"history/prefix/{quoted(prefix)}"):
        say(f"Keys that start with {prefix!r} now keep their earlier versions, also after they are deleted.")
    else:
        say(f"History is already enabled for {prefix!r}.")


def _disable(call: Call) -> None:
    prefix = _prefix(call)
    if request(call, "DELETE", f"history/prefix/{quoted(prefix)}"):
        say(f"Disabled history for {prefix!r}, and deleted the versions that no other prefix covers.")
    else:
        say(f"Removed {prefix!r}, but a shorter prefix still keeps the versions of its keys: see rostra history status")


def _status(call: Call) -> None:
    status = request(call, "GET", "history/status")
    if call.print_if_json(status):
        return
    if prefixes := [[one["Prefix"] or '""', f"index {one['Index']} ({one['Time']})"] for one in status["Prefixes"]]:
        say(columns([["Prefix", "Reaches back to"], *prefixes]))
    else:
        say("No key prefix has history. To add one: rostra history enable PREFIX")
    if limits := status["Limits"]:
        usage = [
            [kind, str(one["Versions"]), f"{one['Bytes'] / 2**20:.1f} of {one['MaxBytes'] / 2**20:g} MiB"]
            for kind, one in status["Usage"].items()
        ]
        say("", columns([["Kind", "Versions", "Size"], *usage]), "")
        say(f"Each object keeps up to {limits['Versions']} earlier versions, for {limits['Days']} days.")


def _limits(call: Call) -> None:
    given = {flag.name: call[flag.name] for flag in _LIMITS if call[flag.name] is not None}
    if not given:
        raise UsageError("give -versions, -days or -size-mib; `rostra history status` shows the current limits")
    request(call, "PUT", "history/limits", given)
    say("The limits were changed.")


# -- undo --------------------------------------------------------------------------------------------------------------

_USE_BACKUP = "A backup can restore objects that have no history; see `rostra snapshot restore -h`."


def _undo(call: Call) -> None:
    if not call.args or not (call.args[0].isascii() and call.args[0].isdigit()):
        raise Failed("Error: give the INDEX of a write. To list the writes: rostra history list")
    index = call.args[0]
    path = f"undo/{index}"
    try:
        if call["preview"]:
            report = request(call, "GET", path)
        else:
            report = request(call, "PUT", path, {"partial": "true"} if call["partial"] else {})
    except Refused as e:
        if e.http_status == 410:
            raise Refused(f"{e.text}\n{_USE_BACKUP}", e.http_status) from None
        if e.http_status != 409 or not _refusal(call, report := request(call, "GET", path)):
            raise
    is_json = call.print_if_json(report)
    if not is_json:
        _show_undo(report)
    if refusal := _refusal(call, report):
        raise Failed(joined(refusal))
    if is_json:
        return
    if report["UndoIndex"]:
        say(f"To undo this: {command_line(call, 'history undo', str(report['UndoIndex']))}")
    elif report["Changes"]:
        flags = ["-partial"] * call["partial"]
        say(f"Nothing was changed. To apply this: {command_line(call, 'history undo', *flags, index)}")
    else:
        say("Its objects already have their earlier values.")


def _show_undo(report: Json) -> None:
    counts = {action.lower(): count for action, count in report["Counts"].items()}
    write = f"write {report['Index']} of {report['Time']}"
    effect = counted(counts | {"skip": report["Skipped"]}, is_done=bool(report["UndoIndex"])) or "nothing to do"
    if report["UndoIndex"]:
        say(f"Undid {write}: {effect}.")
    else:
        say(f"Undo of {write}: {effect}.")
        show_changes(report["Changes"], sum(counts.values()), f"before {report['Index']}")
    for conflict in report["Conflicts"]:
        say(f"skip    {escape(conflict['Name'] or '-')}: {conflict['Detail']}")
    if any(conflict["Reason"] == "no-history" for conflict in report["Conflicts"]):
        say(_USE_BACKUP)


def _refusal(call: Call, report: Json) -> list[str]:
    """Return the lines that say why the undo is refused, if it is."""
    if report["Error"]:
        return f"Nothing was changed, because the result would be invalid: {report['Error']}".split("\n")
    if report["Skipped"] and not report["Changes"]:
        return ["Nothing was changed, because no object can be restored."]
    if report["Skipped"] and not call["partial"] and not report["UndoIndex"]:
        line = command_line(call, "history undo", "-partial", str(report["Index"]))
        return [f"Nothing was changed, because some objects cannot be restored. To restore the rest: {line}"]
    return []


COMMANDS = {
    "list": LIST,
    "undo": Command(
        "history undo [options] INDEX",
        "Reverse one write, and keep all later changes",
        _undo,
        (
            Flag("preview", "Show what would change, and change nothing. Fails if the undo would fail.", "switch"),
            Flag("partial", "Skip the objects that have changed since, are locked or have no history.", "switch"),
            FORMAT,
        ),
        http_flags="server",
        max_args=1,
        text="Restores the keys, configuration entries, intentions or policy that the write changed, in one"
        " transaction. `rostra history list` shows the index of each write.",
        example="rostra history undo -preview 812\nrostra history undo -partial 812",
    ),
    "enable": Command(
        "history enable [options] PREFIX",
        "Keep the earlier versions of keys with a prefix",
        _enable,
        (ALL_KEYS,),
        http_flags="server",
        max_args=1,
        text="Whoever may read a key can then read its earlier values, so leave out prefixes that hold secrets."
        " Configuration entries, intentions and ACL policies always have history, except inline-certificate"
        " entries.",
        example="rostra history enable app/",
    ),
    "disable": Command(
        "history disable [options] PREFIX",
        "Disable a prefix, and delete the earlier versions that no other prefix covers",
        _disable,
        (ALL_KEYS,),
        http_flags="server",
        max_args=1,
        example="rostra history disable app/",
    ),
    "status": Command(
        "history status [options]",
        "Show the enabled prefixes, the limits and the size of the history",
        _status,
        (FORMAT,),
        http_flags="server",
        example="rostra history status",
    ),
    "limits": Command(
        "history limits [options]",
        "Change how many earlier versions are kept",
        _limits,
        _LIMITS,
        http_flags="server",
        example="rostra history limits -days=90",
    ),
}
