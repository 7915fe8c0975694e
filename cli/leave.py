"""`rostra leave`: the node leaves the cluster, and its agent stops."""

from __future__ import annotations

from rostra.cli.api import path
from rostra.cli.command import Call, Command
from rostra.cli.errors import failing
from rostra.cli.output import say


def _leave(call: Call) -> None:
    with failing("Error leaving"):
        call.client.put(path("agent", "leave"))
    say("Graceful leave complete")


COMMANDS = {
    "": Command(
        "leave [options]",
        "Takes the node out of the cluster and the catalog, and stops its agent.",
        _leave,
        reach="agent",
        text="""
A server leaves the list of servers, too, unless the others could not go on without it.
One that is started again afterwards has to be let in (rostra operator raft add-peer).""",
        takes=0,
    )
}
