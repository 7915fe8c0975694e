"""`rostra reload`: makes the agent reload its configuration."""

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
        "Reload the agent's configuration, as SIGHUP does",
        _reload,
        http_flags="agent",
        text="If a file has an error, it is reported and nothing changes. Changed settings that need a restart"
        " are reported too. docs/reference/configuration.md lists the reloadable settings.",
        example="rostra reload",
    )
}
