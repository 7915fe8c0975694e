"""The subcommands `history`, `diff`, `rollback` and `purge` of `kv`, `config`, `intention` and `acl policy`."""

import binascii
import json
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote

from rostra.acl.intention_marks import without_namespace
from rostra.cli.api import Json
from rostra.cli.command import AGENT_FLAGS, ALL_KEYS, FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, diff_line, joined, note, say
from rostra.runtime.observability.escape import escape
from rostra.wire.values.shell import shell_words

#: The limits on the rows of a preview, and on the characters of a value in a table.
_CHANGES_MAX = 100
_VALUE_CHARS_MAX = 40
#: An index that no cluster reaches, so the state at it is the current one.
_NOW = "9" * 18
#: The actions in the order in which they are shown, each with its past tense.
_ACTIONS = {"delete": "deleted", "change": "changed", "create": "created", "skip": "skipped"}
#: A longer list of changes is shown without diffs.
_DIFFS_MAX = 5
#: The flags that a hint repeats. `-token` is a secret, so it is never printed.
_REPEATED_FLAGS = (*(flag.name for flag in AGENT_FLAGS if flag.name not in ("token", "partition")), "datacenter")


class Refused(Failed):
    """The agent has refused a request with this HTTP status."""

    def __init__(self, text: str, http_status: int) -> None:
        super().__init__(joined(f"Error: {text}".split("\n")))
        self.text = text
        self.http_status = http_status


class _Target(NamedTuple):
    """An object: the end of its routes' paths, their parameters, and the words that name it on a command line."""

    path: str
    query: dict[str, str]
    words: list[str]


class _Noun(NamedTuple):
    """A kind of versioned object, with the flags and arguments that name one."""

    command: str
    what: str
    usage: str
    example: str
    flags: tuple[Flag, ...]
    max_args: int
    target: Callable[[Call], _Target]

    @property
    def diff(self) -> str:
        return "compare" if self.command == "config" else "diff"  # `config diff` compares files with the cluster


def quoted(name: str) -> str:
    return quote(os.fsencode(name), safe="/~")


def request(call: Call, method: str, path: str, query: Json | None = None) -> Any:
    """Send a request to a route below /v1/rostra/, and return the decoded response. Raises Failed."""
    if method != "GET" and call["stale"]:
        raise UsageError("-stale applies only to reads")
    reply = call.client.request(method, f"/v1/rostra/{path}", query, None if method == "GET" else b"")
    if reply.status in (400, 409, 410):
        raise Refused(reply.text, reply.status)
    return call.client.decoded(reply)


def _key(call: Call) -> _Target:
    if not call.args or not (call.args[0] or call["recurse"]):
        raise UsageError('missing KEY argument; with -recurse, "" means all keys')
    key = call.args[0].removeprefix("/")
    words = ["-recurse"] * call["recurse"] + ["--"] * key.startswith("-") + [key]
    return _Target(f"kv/{quoted(key)}", {"recurse": ""} if call["recurse"] else {}, words)


def _entry(call: Call) -> _Target:
    if not call["kind"] or not call["name"]:
        raise UsageError("-kind and -name are required")
    return _Target(
        quoted(f"config/{call['kind']}/{call['name']}"), {}, [f"-kind={call['kind']}", f"-name={call['name']}"]
    )


def _intention(call: Call) -> _Target:
    if len(call.args) != 2:
        raise UsageError("expected two arguments: SOURCE DESTINATION")
    source, destination = map(without_namespace, call.args)
    return _Target("intention", {"source": source, "destination": destination}, [source, destination])


def _policy(call: Call) -> _Target:
    if bool(call["id"]) == bool(call["name"]):
        raise UsageError("give either -id or -name")
    flag = "id" if call["id"] else "name"
    return _Target(f"policy/{quoted(call[flag])}", {}, [f"-{flag}={call[flag]}"])


def command_line(call: Call, command: str, *words: str) -> str:
    """Return a command for a hint. It names the same agent and datacenter, because an index is valid only there."""
    flags = [f"-{name}={call[name]}" for name in _REPEATED_FLAGS if call[name]]
    return escape(f"rostra {command} {shell_words(*flags, *words)}")


def time_of(call: Call, flag: str) -> str:
    from rostra.cli.times import api_time

    return api_time(flag, call[flag] or "")


def _rollback_line(noun: _Noun, call: Call, *flags: str) -> str:
    return _change_line(noun, call, "rollback", *flags)


def _change_line(noun: _Noun, call: Call, verb: str, *flags: str) -> str:
    words = noun.target(call).words
    force = ["-force"] if words == ["-recurse", ""] else []
    return command_line(call, f"{noun.command} {verb}", *force, *flags, *words)


def _history(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    found = request(call, "GET", f"history/{target.path}", target.query)
    if call.print_if_json(found):
        return
    versions = found["Versions"]
    rows = [[str(one["Index"]), one["Time"] or "-", one["Action"], _actor(one), _summary(one)] for one in versions]
    last_column = "Keys" if "recurse" in target.query else "Value"
    say(columns([["Index", "Time", "Action", "By", last_column], *rows]) if rows else _no_versions(noun, call))
    if "recurse" in target.query and any(one["Index"] <= found["Since"]["Index"] for one in versions):
        note(f"Changes up to index {found['Since']['Index']} are only partly kept, so their counts may be too low.")
    note(f"The history reaches back to index {found['Since']['Index']} ({found['Since']['Time']}).")
    if versions and versions[0]["Index"] > found["Since"]["Index"]:
        note(f"To undo the last change: {_undo_line(noun, call, versions[0]['Index'])}")


def _undo_line(noun: _Noun, call: Call, index: int) -> str:
    """Return the command that undoes a write. It is a rollback if undo is unavailable, as at a secondary."""
    with suppress(Failed):
        request(call, "GET", f"undo/{index}")
        return command_line(call, "history undo", "-preview", str(index))
    return _rollback_line(noun, call, f"-to={index - 1}", f"-cas={index}")


def _no_versions(noun: _Noun, call: Call) -> str:
    if noun.command == "kv" and not call["recurse"]:
        return "No versions: check the key, and add -recurse if it is a prefix."
    return "No versions: check the name."


def _actor(version: Json) -> str:
    actor = version["Actor"]
    if actor is None:
        return "-"
    token = actor.get("Subject") or actor["Description"] or actor["AccessorID"]
    return escape(f"{token} at {actor['Node']}" if token else actor["Node"])


def _summary(version: Json) -> str:
    if "Keys" in version:
        return escape(version["Name"] if version["Keys"] == 1 else f"{version['Keys']} keys under {version['Name']!r}")
    value = version["Value"]
    if value is None:
        return "(purged)" if version["Purged"] else "-"
    if isinstance(value, str):
        text = _decoded(value)
    elif "Sources" in value:
        text = ", ".join(f"{one['Name']}: {one.get('Action', 'by request')}" for one in value["Sources"])
    elif "Kind" in value:
        text = json.dumps({name: field for name, field in value.items() if field and name not in ("Kind", "Name")})
    else:
        text = " ".join(value.get("Rules", value.get("Action", "by request")).split())
    return escape(text[:_VALUE_CHARS_MAX]) + "..." * (len(text) > _VALUE_CHARS_MAX)


def _decoded(value: str) -> str:
    return binascii.a2b_base64(value).decode(errors="backslashreplace")


def _lines(item: Json | None) -> list[str]:
    """Return an object as the lines of a diff."""
    if item is None or (value := item["Value"]) is None:
        return []
    if isinstance(value, str):
        return _decoded(value).split("\n") + ([f"(flags: {item['Flags']})"] if item.get("Flags") else [])
    rules = value["Rules"].split("\n") if isinstance(value.get("Rules"), str) else []
    fields = {name: field for name, field in value.items() if not (rules and name == "Rules")}
    return json.dumps(fields, indent=2, ensure_ascii=False).split("\n") + rules


def _unified(old: Json | None, new: Json | None, old_name: str, new_name: str) -> Iterator[str]:
    import difflib

    return difflib.unified_diff(_lines(old), _lines(new), old_name, new_name, lineterm="")


def _say_diff(lines: Iterable[str]) -> None:
    for line in lines:
        say(diff_line(line))


def _diff(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    path = f"history/{target.path}"
    start = time_of(call, "from")
    until = time_of(call, "to")
    if not start:
        if call["to"]:
            raise UsageError("-to needs -from")
        found = request(call, "GET", path, target.query)
        start = str(max([found["Since"]["Index"], *(one["Index"] - 1 for one in found["Versions"])]))
    try:
        old, new = ({item["Name"]: item for item in _state_at(call, target, point)} for point in (start, until or _NOW))
    except Refused as e:
        raise _with_hints(noun, call, e, noun.diff, "-from={}") from None
    errors = {name: item["Error"] for state in (old, new) for name, item in state.items() if "Error" in item}
    if old == new and call["from"] and not errors:
        request(call, "GET", f"rollback/{target.path}", target.query | {"to": start})  # refuses a future index
    end = f"at {until}" if until else "now"
    diffs = {
        name: list(_unified(old.get(name), new.get(name), f"{name} at {start}", f"{name} {end}"))
        for name in sorted(old | new)
        if old.get(name) != new.get(name) and name not in errors
    }
    if not call.print_if_json([{"Name": name, "Diff": lines} for name, lines in diffs.items()]):
        _say_diff(
            [line for lines in diffs.values() for line in lines] or ["No other changes" if errors else "No changes"]
        )
    if errors:
        incomplete = Refused("\n".join(["these keys are not compared:", *errors.values()]), 410)
        raise _with_hints(noun, call, incomplete, noun.diff, "-from={}")


def _state_at(call: Call, target: _Target, point: str) -> Any:
    """Return the objects at a point. In a tree, a key whose version is gone has an `Error`. Raises Refused."""
    path = f"history/{target.path}"
    query = target.query | {"at": point}
    try:
        return request(call, "GET", path, query)
    except Refused as error:
        if error.http_status == 410 and "recurse" in query:
            with suppress(Refused):  # the first error says more
                return request(call, "GET", path, query | {"partial": ""})
        raise


def _rollback(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    if not call["to"]:
        raise UsageError(f"-to is required; `rostra {noun.command} history` lists the indexes and times")
    path = f"rollback/{target.path}"
    try:
        result = preview = request(call, "GET", path, target.query | {"to": time_of(call, "to")})
        if not call["preview"]:
            result = request(call, "PUT", path, {**target.query, "to": preview["To"], "cas": call["cas"]})
    except Refused as e:
        raise _with_hints(noun, call, e, "rollback", "-preview", "-to={}") from None
    is_unchanged = not result.get("Changes") and not result.get("Changed")
    if is_unchanged and not request(call, "GET", f"history/{target.path}", target.query)["Versions"]:
        raise Failed(f"Nothing was rolled back. {_no_versions(noun, call)}")
    if call.print_if_json(result):
        return
    point = preview["To"]
    if point.isdigit():
        point = f"index {point} (as of {preview['Time']})" if preview.get("Time") else f"index {point}"
    counts = Counter(change["Action"] for change in preview["Changes"])
    if is_unchanged:
        say(f"Nothing to roll back: nothing differs from the state at {point}.")
    elif call["preview"]:
        say(f"Rollback to {point}: {counted(counts, is_done=False)}.")
        _show_preview(noun, call, preview)
    else:
        undo = f"-to={result['UndoIndex']}"
        # Only for keys is the index of the rollback itself known.
        guard = f"-cas={result['UndoIndex'] + 1}" if noun.command == "kv" else "-preview"
        what = f"{result['Changed']} keys" if result["Changed"] > 1 else f"1 {noun.what}"
        meanwhile = "" if result["Changed"] == counts.total() else ", apart from keys that were written meanwhile"
        say(f"Rolled back {what}.", f"Back at {point}: {counted(counts, is_done=True)}{meanwhile}.")
        say(f"To undo this: {_rollback_line(noun, call, undo, guard)}")


def _with_hints(noun: _Noun, call: Call, error: Refused, verb: str, *flags: str) -> Failed:
    """Add the commands that get around a refusal. In `flags`, `{}` stands for the oldest index that is kept."""
    target = noun.target(call)
    lines = [error.text]
    if error.http_status == 410:
        with suppress(Failed):
            oldest = request(call, "GET", f"history/{target.path}", target.query)["Since"]["Index"]
            request(call, "GET", f"rollback/{target.path}", {**target.query, "to": oldest})
            line = command_line(call, f"{noun.command} {verb}", *(flag.format(oldest) for flag in flags), *target.words)
            lines.append(f"For the oldest state that is kept: {line}")
    if verb == "rollback" and error.http_status != 400 and (noun.command == "config" or "recurse" in target.query):
        lines.append(_undo_instead(call))
    return Refused("\n".join(lines), error.http_status)


def _undo_instead(call: Call) -> str:
    return f"To undo exactly one write instead, begin with: {command_line(call, 'history list').strip()}"


def _show_preview(noun: _Noun, call: Call, preview: Json) -> None:
    """Print the changes of a rollback, and how to apply them. Raises Failed if a lock would prevent the rollback."""
    changes = sorted(preview["Changes"], key=lambda change: list(_ACTIONS).index(change["Action"]))
    show_changes(changes, len(changes), f"at {preview['To']}")
    if locked := [change["Name"] for change in changes if change["Locked"]]:
        refusal = f"The rollback would be refused, because these keys are locked: {', '.join(locked[:10])}"
        raise Failed(joined([refusal, _undo_instead(call)]))
    if preview.get("Error"):  # no failure, because a token that may only read may preview
        say(*f"The rollback would be refused: {preview['Error']}".split("\n"), _undo_instead(call))
    else:
        flags = (f"-to={preview['To']}", f"-cas={preview['CAS']}")
        say(f"Nothing was changed. To apply this: {_rollback_line(noun, call, *flags)}")


def counted(counts: Mapping[str, int], *, is_done: bool) -> str:
    """Return the numbers of objects by action, beginning with the deletions."""
    words = _ACTIONS if is_done else {action: f"to {action}" for action in _ACTIONS}
    return ", ".join(f"{counts[action]} {word}" for action, word in words.items() if counts.get(action))


def show_changes(changes: list[Json], total: int, point: str) -> None:
    for change in changes[:_CHANGES_MAX]:
        say(f"{change['Action']}  {escape(change['Name'])}")
        if "To" in change and total <= _DIFFS_MAX:
            _say_diff(_unified({"Value": change["From"]}, {"Value": change["To"]}, "now", point))
    if total > _CHANGES_MAX:
        say(f"... and {total - _CHANGES_MAX} more; -format=json lists {len(changes)}")


def _purge(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    if call["all"] == (call["version"] is not None):
        raise UsageError("give either -version=INDEX or -all")
    method, route = ("GET", "purge") if call["preview"] else ("DELETE", "history")
    report = request(call, method, f"{route}/{target.path}", {**target.query, "version": call["version"]})
    if not (count := report["Purged"]):
        raise Failed(
            "Error: no earlier version matches. To purge the current value, overwrite or delete it first."
            f" To list the exact indexes: {command_line(call, f'{noun.command} history', *target.words)}"
        )
    say(f"{'Would purge' if call['preview'] else 'Purged'} {count} version{'s' * (count > 1)} in this datacenter.")
    _show_versions(report.get("Versions", []), count)
    if report.get("Copies"):
        say("The same value remains in:")
        _show_versions(report["Copies"], report["Remaining"])
    if call["preview"]:
        flag = "-all" if call["all"] else f"-version={call['version']}"
        say(f"Nothing was changed. To apply this: {_change_line(noun, call, 'purge', flag)}")
    else:
        note(
            "The servers' Raft and audit log files, saved snapshots and other datacenters may still hold the value."
            " If it is a secret, replace it."
        )


def _show_versions(versions: list[Json], total: int) -> None:
    for one in versions[:_CHANGES_MAX]:
        say(f"  version {one['Index']} of {escape(one['Name'])} ({'current' if one['Current'] else one['Time']})")
    if len(versions) > _CHANGES_MAX:
        say(f"  ... and {total - _CHANGES_MAX} more")


_POINT = "an index, a duration before now such as 90m, or a time such as 21:10 or 2026-03-01T03:00:00Z"
_DIFF_FLAGS = (
    Flag("from", f"The earlier state: {_POINT}. Default: before the last change."),
    Flag("to", "The later state, in the same forms. Needs -from. Default: now."),
)
_ROLLBACK_FLAGS = (
    Flag("to", f"The state to restore: {_POINT}. Required."),
    Flag("preview", "Show what would change, and change nothing.", "switch"),
    Flag("cas", "Refuse to undo a change that was made after this index. -preview prints it.", "whole"),
)
_PURGE_FLAGS = (
    Flag("version", "Index at which the version was written, or a ModifyIndex that it had.", "whole"),
    Flag("preview", "List the versions, and erase nothing.", "switch"),
    Flag("all", "Purge all earlier versions.", "switch"),
)


def _commands(noun: _Noun) -> dict[str, Command]:
    one = f"{'an' if noun.what[0] in 'aeiou' else 'a'} {noun.what}"
    table = (
        ("history", f"List the versions of {one}, and who wrote them", _history, (FORMAT,), ""),
        (noun.diff, f"Compare two versions of {one}", _diff, (*_DIFF_FLAGS, FORMAT), " -from=1h"),
        ("rollback", f"Restore an earlier version of {one}", _rollback, (*_ROLLBACK_FLAGS, FORMAT), " -to=1h -preview"),
        ("purge", f"Erase earlier versions of {one}", _purge, _PURGE_FLAGS, " -version=812"),
    )
    return {
        " ".join([*noun.command.split()[1:], verb]): Command(
            f"{noun.command} {verb} [options] {noun.usage}",
            summary,
            partial(run, noun),
            (*noun.flags, *flags, *([ALL_KEYS] if noun.command == "kv" and verb in ("rollback", "purge") else [])),
            http_flags="server",
            max_args=noun.max_args,
            text="Keys have versions only after `rostra history enable PREFIX`." if noun.command == "kv" else "",
            example=f"rostra {noun.command} {verb}{example} {noun.example}",
        )
        for verb, summary, run, flags, example in table
    }


_RECURSE = Flag("recurse", "Treat the argument as a prefix, and include all keys that start with it.", "switch")
_ENTRY_FLAGS = (Flag("kind", "Kind of the entry."), Flag("name", "Name of the entry."))
_POLICY_FLAGS = (Flag("id", "Full ID of the policy."), Flag("name", "Current or earlier name of the policy."))

OF_KV = _commands(_Noun("kv", "key", "KEY_OR_PREFIX", "app/port", (_RECURSE,), 1, _key))
OF_CONFIG = _commands(
    _Noun("config", "entry", "-kind=KIND -name=NAME", "-kind=service-defaults -name=web", _ENTRY_FLAGS, 0, _entry)
)
OF_INTENTION = _commands(_Noun("intention", "intention", "SOURCE DESTINATION", "web db", (), 2, _intention))
OF_POLICY = _commands(_Noun("acl policy", "policy", "-name=NAME|-id=ID", "-name=deploy", _POLICY_FLAGS, 0, _policy))
