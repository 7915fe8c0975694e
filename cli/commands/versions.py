"""The subcommands `history`, `diff`, `rollback` and `purge` of `kv`, `config`, `intention` and `acl policy`."""

from __future__ import annotations

import binascii
import json
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote

from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, diff_line, joined, note, say
from rostra.runtime.escape import escape

Json = dict[str, Any]

#: The limits on the rows of a preview, and on the characters of a value in a table.
_CHANGES_MAX = 100
_VALUE_CHARS_MAX = 40
#: An index that no cluster reaches, so the state at it is the current one.
_NOW = "9" * 18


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


def quoted(name: str) -> str:
    return quote(os.fsencode(name), safe="/~")


def request(call: Call, method: str, path: str, query: Json | None = None) -> Any:
    """Send a request to a route below /v1/rostra/, and return the decoded response. Raises Failed."""
    if method != "GET" and call["stale"]:
        raise UsageError("-stale applies only to reads")
    reply = call.client.request(method, f"/v1/rostra/{path}", query, None if method == "GET" else b"")
    if reply.status in (400, 409, 410):
        raise Failed(joined(f"Error: {reply.text}".split("\n")))
    if reply.status == 404 and call.client.find("/v1/rostra/history/status") is None:
        raise Failed("Error: the agent is too old for this: upgrade it, or give another one with -http-addr")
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
    return _Target("intention", {"source": call.args[0], "destination": call.args[1]}, call.args)


def _policy(call: Call) -> _Target:
    if bool(call["id"]) == bool(call["name"]):
        raise UsageError("give either -id or -name")
    flag = "id" if call["id"] else "name"
    return _Target(f"policy/{quoted(call[flag])}", {}, [f"-{flag}={call[flag]}"])


def _rollback_line(noun: _Noun, call: Call, *flags: str) -> str:
    import shlex

    datacenter = [f"-datacenter={call['datacenter']}"] if call["datacenter"] else []
    return f"rostra {noun.command} rollback {shlex.join([*datacenter, *flags, *noun.target(call).words])}"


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
        flags = (f"-to={versions[0]['Index'] - 1}", f"-cas={versions[0]['Index']}")
        note(f"To undo the last change: {_rollback_line(noun, call, *flags)}")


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
    start = call["from"]
    if not start:
        if call["to"]:
            raise UsageError("-to needs -from")
        found = request(call, "GET", path, target.query)
        start = str(max([found["Since"]["Index"], *(one["Index"] - 1 for one in found["Versions"])]))
    old, new = (
        {item["Name"]: item for item in request(call, "GET", path, target.query | {"at": point})}
        for point in (start, call["to"] or _NOW)
    )
    end = f"at {call['to']}" if call["to"] else "now"
    diffs = {
        name: list(_unified(old.get(name), new.get(name), f"{name} at {start}", f"{name} {end}"))
        for name in sorted(old | new)
        if old.get(name) != new.get(name)
    }
    if not call.print_if_json([{"Name": name, "Diff": lines} for name, lines in diffs.items()]):
        _say_diff([line for lines in diffs.values() for line in lines] or ["No changes"])


def _rollback(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    if not call["to"]:
        raise UsageError(f"-to is required; `rostra {noun.command} history` lists the indexes and times")
    path = f"rollback/{target.path}"
    query = {**target.query, "to": call["to"]}
    result = (
        request(call, "GET", path, query)
        if call["preview"]
        else request(call, "PUT", path, query | {"cas": call["cas"]})
    )
    is_unchanged = not result.get("Changes") and not result.get("Changed")
    if is_unchanged and not request(call, "GET", f"history/{target.path}", target.query)["Versions"]:
        raise Failed(f"Nothing was rolled back. {_no_versions(noun, call)}")
    if call.print_if_json(result):
        return
    if is_unchanged:
        say(f"Nothing to roll back: nothing differs from the state at {call['to']}.")
    elif call["preview"]:
        _show_changes(result["Changes"], call["to"])
        flags = (f"-to={result['To']}", f"-cas={result['CAS']}")
        say(f"Nothing was changed. To apply this: {_rollback_line(noun, call, *flags)}")
    else:
        undo = f"-to={result['UndoIndex']}"
        # Only for keys is the index of the rollback itself known.
        guard = f"-cas={result['UndoIndex'] + 1}" if noun.command == "kv" else "-preview"
        what = f"{result['Changed']} keys" if result["Changed"] > 1 else f"1 {noun.what}"
        say(f"Rolled back {what}.", f"To undo this: {_rollback_line(noun, call, undo, guard)}")


def _show_changes(changes: list[Json], point: str) -> None:
    """Print a preview. Raises Failed if a lock would prevent the rollback."""
    deletions_first = sorted(changes, key=lambda change: ("delete", "change", "create").index(change["Action"]))
    for change in deletions_first[:_CHANGES_MAX]:
        say(f"{change['Action']}  {escape(change['Name'])}")
        if "To" in change:
            _say_diff(_unified({"Value": change["From"]}, {"Value": change["To"]}, "now", f"at {point}"))
    if len(changes) > _CHANGES_MAX:
        say(f"... and {len(changes) - _CHANGES_MAX} more; -format=json lists all")
    if len(changes) > 1:
        counts = Counter(change["Action"] for change in deletions_first)
        say("In total: " + ", ".join(f"{count} to {action}" for action, count in counts.items()))
    if locked := [change["Name"] for change in changes if change["Locked"]]:
        raise Failed(f"The rollback would be refused, because these keys are locked: {', '.join(locked[:10])}")


def _purge(noun: _Noun, call: Call) -> None:
    target = noun.target(call)
    if call["all"] == (call["version"] is not None):
        raise UsageError("give either -version=INDEX or -all")
    count = request(call, "DELETE", f"history/{target.path}", {**target.query, "version": call["version"]})["Purged"]
    if not count:
        raise Failed("Error: no earlier version matches. To purge the current value, overwrite or delete it first")
    say(f"Purged {count} version{'s' * (count > 1)} in this datacenter.")
    note(
        "The servers' Raft and audit log files, saved snapshots and other datacenters may still hold the value."
        " If it is a secret, replace it."
    )


_POINT = "an index, a time such as 2026-03-01T03:00:00Z, or a duration before now such as 90m"
_DIFF_FLAGS = (
    Flag("from", f"The earlier state: {_POINT}. Default: before the last change."),
    Flag("to", "The later state, in the same forms. Needs -from. Default: now."),
)
_ROLLBACK_FLAGS = (
    Flag("to", f"The state to restore: {_POINT}. To undo the change at index N, give N minus 1. Required."),
    Flag("preview", "Show what would change, and change nothing.", "switch"),
    Flag("cas", "Refuse to undo a change that was made after this index. -preview prints it.", "whole"),
)
_PURGE_FLAGS = (
    Flag("version", "Index of the version to purge.", "whole"),
    Flag("all", "Purge all earlier versions.", "switch"),
)


def _commands(noun: _Noun) -> dict[str, Command]:
    one = f"{'an' if noun.what[0] in 'aeiou' else 'a'} {noun.what}"
    diff = "compare" if noun.command == "config" else "diff"  # `config diff` compares files with the cluster
    table = (
        ("history", f"List the versions of {one}, and who wrote them", _history, (FORMAT,), ""),
        (diff, f"Compare two versions of {one}", _diff, (*_DIFF_FLAGS, FORMAT), " -from=1h"),
        ("rollback", f"Restore an earlier version of {one}", _rollback, (*_ROLLBACK_FLAGS, FORMAT), " -to=1h -preview"),
        ("purge", f"Erase earlier versions of {one}", _purge, _PURGE_FLAGS, " -version=812"),
    )
    return {
        " ".join([*noun.command.split()[1:], verb]): Command(
            f"{noun.command} {verb} [options] {noun.usage}",
            summary,
            partial(run, noun),
            (*noun.flags, *flags),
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
