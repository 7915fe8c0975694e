"""`rostra force-leave`: marks a failed node as left."""

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing


def _force_leave(call: Call) -> None:
    if len(call.args) != 1:
        raise Failed("A single node name must be specified to force-leave")
    with failing("Error force leaving"):
        query = {flag: "1" for flag in ("prune", "wan") if call[flag]}
        answer = call.client.put(path("agent", "force-leave", call.args[0]), query=query or None)
    answer.note_warning()


COMMANDS = {
    "": Command(
        "force-leave [options] NODE",
        "Mark a failed node as left, and remove it and its services from the catalog",
        _force_leave,
        (
            Flag("prune", "Also remove the node from the member list.", "switch"),
            Flag("wan", "NODE is NAME.DATACENTER, a server of this datacenter. See also `link remove`.", "switch"),
        ),
        http_flags="agent",
        text='A live node is refused. With the setting consul_api = "1.22", the command only warns, and the node stays.'
        " The ACL tokens that Rostra created for a client and its services stop working."
        " If the node comes back later, it becomes a member again and gets them back. A server is also"
        " removed from the Raft configuration, and must be admitted again.",
        max_args=None,
        example="rostra force-leave web-3 -prune",
    )
}
