"""`rostra watch`: prints the current data of a watch, or runs a program on each change."""

import os
from contextlib import suppress

from rostra.agent.definitions.watch import TYPES, read_watch
from rostra.cli.command import ALWAYS_JSON, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.jobs.follow import WatchUpdate, key_changes, new_events, watch_updates
from rostra.cli.jobs.shell import by_shell
from rostra.cli.output import as_json, flush, note, say
from rostra.runtime.parsing.flags import BOOLEANS

#: Flags that are parameters of a watch, under the same names.
_PARAMETERS = ("type", "key", "prefix", "service", "state", "name", "tag", "filter")


def _watch(call: Call) -> int:
    if call["passingonly"] not in BOOLEANS:
        raise Failed(f'Failed to parse passingonly flag: "{call["passingonly"]}" is not true or false')
    given = {name: call[name] for name in _PARAMETERS} | {"passingonly": BOOLEANS[call["passingonly"]]}
    if given["type"] == "agent_service":
        given["service_id"] = given.pop("service")
    try:
        watch = read_watch(given)
    except ValueError as e:
        raise Failed(str(e)) from None
    if call["changes"] and (watch.type != "keyprefix" or call["stale"]):
        raise UsageError("-changes needs -type=keyprefix, and cannot be combined with -stale")
    if call["cursor"] and not call["changes"]:
        raise UsageError("-cursor needs -changes")
    argv = by_shell(" ".join(call.args)) if call["shell"] else call.args
    has_come = False

    def failed(why: Failed, retry_s: float) -> None:
        if not call.args or not has_come:
            raise why
        note(f"Watch errored: {why}; trying again in {retry_s:g} s")

    if call["changes"]:
        updates = key_changes(call.client, call["prefix"], call["cursor"], failed)
    else:
        updates = watch_updates(call.client, watch, failed)
    if watch.type == "event" and call.args:
        updates = new_events(updates)
    with suppress(KeyboardInterrupt):  # the normal way to stop
        for change in updates:
            has_come = True
            if call.args:
                _handle(argv, change)
                continue
            say(as_json(change.value, None if call["changes"] else 4))
            if not (call["changes"] and change.value["More"]):
                break
    return 0


def _handle(argv: list[str], change: WatchUpdate) -> None:
    """Run the handler with our stdout and stderr. Raises Failed unless it exits with status 0."""
    import subprocess

    flush()
    try:
        child = subprocess.Popen(argv, stdin=subprocess.PIPE, env={**os.environ, "CONSUL_INDEX": str(change.at_index)})
    except (OSError, ValueError) as e:
        raise Failed(f"Error starting handler: {argv[0]}: {getattr(e, 'strerror', None) or e}") from None
    try:
        child.communicate(change.json)
    except KeyboardInterrupt:
        child.terminate()
        raise
    if child.returncode:
        raise Failed(f"Error executing handler: exit status {child.returncode}")


COMMANDS = {
    "": Command(
        "watch -type=TYPE [options] [CHILD...]",
        "Print the current data, or run a command whenever it changes",
        _watch,
        (
            Flag("type", "What to watch. Required.", values=tuple(TYPES)),
            Flag("key", "Key to watch, for -type=key."),
            Flag("prefix", "Key prefix to watch, for -type=keyprefix."),
            Flag(
                "changes",
                "Report only the changed and deleted keys, in pages, for -type=keyprefix. Without -cursor, the first"
                " pages have all keys. It cannot be combined with -stale.",
                "switch",
            ),
            Flag("cursor", "With -changes, continue from the Cursor of an earlier page.", default=""),
            Flag(
                "service",
                "Service name, for the types service, checks and connect_leaf. Service ID, for agent_service.",
            ),
            Flag("tag", "Only instances with this tag, for -type=service.", "texts"),
            Flag("passingonly", "If true, only instances whose checks all pass, for -type=service.", default="false"),
            Flag("state", "Only checks with this status, for -type=checks without -service."),
            Flag("name", "Only events with this name, for -type=event."),
            Flag("filter", "Filter expression, for the types services, nodes, service and checks."),
            Flag("shell", "Run CHILD with $SHELL, or /bin/sh. Default: true.", "choice", True),
            ALWAYS_JSON,
        ),
        http_flags="server",
        child_at=0,
        text="Without CHILD, prints the current data as JSON and exits. CHILD runs at the start and after each"
        " change, one run at a time. Changes during a run are combined into the next run."
        " It gets the data as one line of JSON on stdin, and the index in"
        " CONSUL_INDEX (0 for agent_service). If it fails, the watch exits with status 1."
        " With -type=event, CHILD gets each event once, and none from before the agent started."
        " The types event and agent_service ignore -datacenter.\n\n"
        "Flags must come before CHILD. For a permanent watch, use `watches` in the agent's configuration.",
        max_args=None,
        example="rostra watch -type=service -service=web ./update-upstreams.sh",
    )
}
