"""`rostra leave`: the node leaves the cluster, and its agent stops."""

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
        "Remove this node from the cluster and the catalog, and stop its agent",
        _leave,
        http_flags="agent",
        text="A server also leaves the Raft configuration; the command is refused if the others would lose their"
        " quorum. The last voter only stops. If you start a removed server again, admit it with 'rostra"
        " operator raft add-peer'.",
        example="rostra leave",
    )
}
