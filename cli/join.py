"""`rostra join`: tells a running agent where others are."""

from __future__ import annotations

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say


def _join(call: Call) -> int:
    if not call.args:
        raise Failed("At least one address to join must be specified.")
    joined = 0
    for address in call.args:
        try:
            call.client.put(path("agent", "join", address), query={"wan": "1"} if call["wan"] else None)
            joined += 1
        except Failed as e:
            note(f"Error joining address '{address}': {e}")
    if not joined:
        raise Failed("Failed to join any nodes.")
    say(f"Successfully joined cluster by contacting {joined} nodes.")
    return 0


def _why(call: Call) -> None:
    if not call.args:
        raise Failed("Which node? rostra join why NODE")
    with failing("Failed to ask"):
        found = call.client.get(path("operator", "join", call.args[0]))
    if call.said_as_json(found):
        return
    rows = [["At", "Address", "Join Token", "Server", "Outcome"]]
    rows += [[one[name] for name in ("At", "Address", "JoinToken", "Server", "Outcome")] for one in found]
    say(columns(rows) if found else f"No server remembers that {call.args[0]} came with a join token.")


COMMANDS = {
    "why": Command(
        "join why NODE",
        "Says what became of a node that came with a join token",
        _why,
        (FORMAT,),
        reach="agent",
        takes=1,
    ),
    "": Command(
        "join [options] ADDRESS…",
        "Tells a running agent the addresses of others, to find its servers there.",
        _join,
        (Flag("wan", "Join another datacenter.", "switch"),),
        reach="agent",
        text="It remembers them until it is started again; retry_join in its configuration is for longer.",
    ),
}
