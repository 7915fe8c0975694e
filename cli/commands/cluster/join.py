"""`rostra join`: joins a running agent to a cluster, and shows the outcome of a node's join attempts."""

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
            reply = call.client.put(path("agent", "join", address), query={"wan": "1"} if call["wan"] else None)
            for warning in reply.warnings:
                note(warning)
            joined += 1
        except Failed as e:
            note(f"Error joining address '{address}': {e}")
    if not joined:
        raise Failed("Failed to join any nodes.")
    say(f"Successfully joined cluster by contacting {joined} nodes.")
    return 0


def _why(call: Call) -> None:
    if not call.args:
        raise Failed("Missing NODE argument: rostra join why NODE")
    with failing("Error reading the join attempts"):
        found = call.client.get(path("operator", "join", call.args[0]))
    if call.print_if_json(found):
        return
    rows = [["At", "Address", "Join Token", "Server", "Outcome"]]
    rows += [[one[name] for name in ("At", "Address", "JoinToken", "Server", "Outcome")] for one in found]
    say(columns(rows) if found else f"No server has a record of {call.args[0]} joining with a join token.")


COMMANDS = {
    "why": Command(
        "join why NODE",
        "Show the outcome of a node's attempts to join with a join token",
        _why,
        (FORMAT,),
        http_flags="agent",
        max_args=1,
        example="rostra join why web-3",
    ),
    "": Command(
        "join [options] ADDRESS…",
        "Join a running agent to a cluster through the addresses of other nodes",
        _join,
        (Flag("wan", "Link with the datacenter of the servers at these addresses. See `rostra link`.", "switch"),),
        http_flags="agent",
        text="The agent remembers the addresses until it restarts. To keep them, set retry_join in its configuration.",
        max_args=None,
        example="rostra join 10.0.0.11 10.0.0.12",
    ),
}
