"""`rostra info`: shows the agent's runtime stats."""

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command
from rostra.cli.errors import failing
from rostra.cli.output import joined, say


def _info(call: Call) -> None:
    with failing("Error querying agent"):
        stats = call.client.get(path("agent", "self")).get("Stats") or {}
    if call.print_if_json(stats):
        return
    for group, values in sorted(stats.items()):
        say(f"{group}:")
        for key, value in sorted(values.items()):
            say(joined(["", f"{key} = {value}"], "\t"))


COMMANDS = {
    "": Command(
        "info [options]",
        "Show an agent's runtime statistics",
        _info,
        (FORMAT,),
        http_flags="agent",
        example="rostra info",
    )
}
