"""`rostra reload`: the agent reads its configuration anew."""

from __future__ import annotations

from rostra.cli.api import path
from rostra.cli.command import Call, Command
from rostra.cli.errors import failing
from rostra.cli.output import note, say


def _reload(call: Call) -> None:
    with failing("Error reloading"):
        answer = call.client.put(path("agent", "reload"))
    if warning := answer.headers.get("X-Rostra-Warning"):
        note(warning)
    say("Configuration reload triggered")


COMMANDS = {
    "": Command(
        "reload [options]",
        "Makes the agent read its configuration anew, as SIGHUP does.",
        _reload,
        reach="agent",
        text="""
A faulty file changes nothing, and is named. Settings that need a restart are named, too;
docs/reference/configuration.md lists the others.""",
        takes=0,
    )
}
