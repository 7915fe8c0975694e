"""`rostra config write|validate|diff|apply|schema`: the subcommands that need the schemas of configuration entries."""

import difflib
import hashlib
import json
from contextlib import suppress

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.shared.entry_writes import CAS_FLAGS, cas_query, send_change
from rostra.cli.entry_changes import OWNERSHIP, applied, owner_for, setting_of
from rostra.cli.entry_files import in_cluster, no_entries, read_cluster, read_files, read_single
from rostra.cli.errors import Failed, failing
from rostra.cli.intention_owners import warn_of_marked_sources
from rostra.cli.output import as_json, columns, diff_line, joined, say, warn
from rostra.mesh.entries import INTENTIONS, KINDS, EntryKey, kind_named, schema, show, title
from rostra.mesh.fields import Json
from rostra.mesh.graph import contradictions_among
from rostra.mesh.lint import entry_warnings
from rostra.wire.errors import BadRequest, RostraError

DIFFERS = 2  # exit status
#: A smaller change cannot reach a limit, so it need not import their slow modules.
_SURELY_FITS_BYTES = 8 << 10


def _write(call: Call) -> None:
    entry = read_single(call.args, in_cluster(call))
    with failing(f"Error writing config entry {title(entry)}"):
        if entry["Kind"] == INTENTIONS:
            warn_of_marked_sources(call.client, {entry["Name"]: entry})
        answer = send_change(call, "PUT", path("config"), show(entry), cas_query(call))
    if answer.text != "true":
        raise Failed(f"Config entry not updated: {title(entry)}: its ModifyIndex does not match -modify-index")
    say(f"Config entry written: {title(entry)}")
    answer.note_warnings()


def _validate(call: Call) -> None:
    files = read_files(call.args)
    entries = files.entries
    if not entries:
        warn(no_entries(call))
    for written in files.written.values():
        for warning in entry_warnings(written.entry, entries.get):
            warn(f"{written.where(warning.path)}: {warning}")
    if call["complete"] and (problems := contradictions_among(entries)):
        raise Failed(joined(dict.fromkeys(map(str, problems))))
    say(f"Valid entries: {len(entries)}")


def _diff(call: Call) -> int:
    changes, left_undone = _changes(call)
    warn(*left_undone)
    return DIFFERS if changes["CAS"] or left_undone else 0


def _apply(call: Call) -> None:
    changes, left_undone = _changes(call, will_apply=True)
    try:
        if changes["CAS"]:
            apply_changes(call, changes)
    except Failed as error:  # an entry that was not pruned may be the cause
        raise Failed(joined([error.message, *left_undone])) from None
    if left_undone:
        raise Failed(joined(left_undone))


def apply_changes(call: Call, changes: Json, *, failure: str = "Error applying the entries") -> None:
    """Send a body of `/v1/config/apply`, and print the result. Raises Failed."""
    with failing(failure):
        response = call.client.decoded(send_change(call, "PUT", path("config", "apply"), changes))
    if not response["Applied"]:
        raise Failed("Nothing was changed: one of these entries was modified in the meantime. Run the command again")
    say(f"Applied: {len(changes['Write'])} written, {len(changes['Delete'])} deleted")
    warn(*response["Warnings"])


def _changes(call: Call, *, will_apply: bool = False) -> tuple[Json, list[str]]:
    """Print the diff between the files and the cluster.

    Return the request body that applies it, and a message for each change that it leaves out.
    """
    files = read_files(call.args, in_cluster(call))
    kinds = {kind for kind, _ in files.entries}
    with failing("Error reading the entries of the cluster"):
        present, indexes = read_cluster(call.client, KINDS if call["prune"] else kinds)
        setting = setting_of(call.client, owner_for(call), present)
    outcome = applied(call, files, present, setting)
    after = outcome.entries
    diffs: list[Json] = []
    changes: Json = {"Write": [], "Delete": [], "CAS": {}}
    for key in sorted({*present, *after, *outcome.kept}):
        old = entry_lines(present, key)
        new = entry_lines(after, key)
        name = "/".join(key)
        if old != new:
            changes["Write" if new else "Delete"].append(after.get(key, name))
            changes["CAS"][name] = indexes.get(key, 0)
        if old != new or key in outcome.kept:
            ends = (name if old else "(new)", name if new else "(deleted)")
            lines = list(difflib.unified_diff(old, new, *ends, lineterm=""))
            diffs.append({"Kind": key[0], "Name": key[1], "Action": _action(old, new), "Diff": lines})
            if key[0] == INTENTIONS:
                diffs[-1] |= {"Entry": show(after[key]) if new else None, "Kept": outcome.kept.get(key, [])}
    if too_large := _size_problem(changes):
        if will_apply:
            raise Failed(f"Nothing was changed: {too_large}")
        warn(f"`config apply` would refuse these changes: {too_large}")
    if not call.print_if_json(diffs):
        say(*([diff_line(line) for diff in diffs for line in diff["Diff"]] or ["No changes"]))
    changed = [(diff["Kind"], diff["Name"]) for diff in diffs if diff["Kind"] == INTENTIONS]
    with failing("Error reading the owners of intentions"):
        warn_of_marked_sources(call.client, {key[1]: after.get(key) for key in changed})
    return changes, outcome.left_undone


def _size_problem(changes: Json) -> str:
    """Return why the agent or the servers would refuse this body of `/v1/config/apply` for its size, or ""."""
    body = json.dumps(changes).encode()
    if len(body) <= _SURELY_FITS_BYTES:
        return ""
    from rostra.agent.http.routing import BODY_BYTES_MAX, JSON_CONTAINERS_MAX, load_json
    from rostra.wire.bounds import ITEMS_MAX, check_arguments

    with suppress(RostraError):
        if len(body) <= BODY_BYTES_MAX:
            load_json(body)
            check_arguments({name: tuple(part) if type(part) is list else part for name, part in changes.items()})
            return ""
    return (
        f"the {len(changes['CAS'])} changed entries exceed the limit of one transaction: {BODY_BYTES_MAX >> 10} KiB,"
        f" {JSON_CONTAINERS_MAX} objects and lists, and {ITEMS_MAX} values. Apply a few hundred files at a time, the"
        " defaults first, with the same -owner and without -prune. Unchanged entries do not count, so the whole"
        " directory then works too"
    )


def _action(old: list[str], new: list[str]) -> str:
    if old == new:
        return "keep"
    if not old:
        return "create"
    return "update" if new else "delete"


def entry_lines(entries: dict[EntryKey, Json], key: EntryKey) -> list[str]:
    if key not in entries:
        return []
    shown = show(entries[key])
    if key[0] == "inline-certificate":  # diffs end up in CI logs
        shown["PrivateKey"] = f"(hidden, {hashlib.sha256(shown['PrivateKey'].encode()).hexdigest()[:16]})"
    return as_json(shown, 2).splitlines()


def _schema(call: Call) -> None:
    if not call.args:
        if not call.print_if_json({kind.name: kind.help for kind in KINDS.values()}):
            say(columns([[kind.name, kind.help] for kind in KINDS.values()]))
        return
    try:
        say(as_json(schema(kind_named(call.args[0])), 2, ensure_ascii=True))
    except BadRequest as e:
        raise Failed(e.message) from None


_COMPLETE = Flag("complete", "Treat the files as the complete set, and check references between entries.", "switch")

COMMANDS = {
    "write": Command(
        "config write [options] FILE|-",
        "Create or update an entry",
        _write,
        CAS_FLAGS,
        "server",
        max_args=1,
        example="rostra config write api-defaults.hcl",
    ),
    "validate": Command(
        "config validate [options] FILE|DIR...",
        "Check files for errors, without a cluster",
        _validate,
        (_COMPLETE,),
        max_args=None,
        example="rostra config validate -complete mesh/",
    ),
    "diff": Command(
        "config diff [options] FILE|DIR...",
        "Show what apply would change",
        _diff,
        (*OWNERSHIP, FORMAT),
        "server",
        text="It does not check references between entries, so apply may still refuse the changes."
        " Exit status: 0 if the cluster matches the files, 2 if it does not, 1 on an error.",
        max_args=None,
        example="rostra config diff mesh/",
    ),
    "apply": Command(
        "config apply [options] FILE|DIR...",
        "Write a set of entries in one transaction",
        _apply,
        OWNERSHIP,
        "server",
        text="Prints the changes, then applies all of them or none. The order of the files does not matter."
        " It keeps the denies of other writers. If it keeps one, or -prune cannot delete an entry, it applies the other"
        " changes and exits with 1.",
        max_args=None,
        example="rostra config apply -owner=shop -prune mesh/",
    ),
    "schema": Command(
        "config schema [KIND]",
        "List the kinds, or show the JSON Schema of one",
        _schema,
        (FORMAT.with_help("Output format of the list. A schema is always JSON."),),
        max_args=1,
        example="rostra config schema service-router",
    ),
}
