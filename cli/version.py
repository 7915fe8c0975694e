"""`rostra version`: the version of this program, and of Consul's API that it speaks."""

from __future__ import annotations

import rostra
from rostra.cli.command import FORMAT, Call, Command
from rostra.cli.output import as_json, say


def _version(call: Call) -> None:
    if call["format"] == "json":
        say(as_json({"Version": rostra.__version__, "ConsulAPI": rostra.CONSUL_API_VERSION}, 3))
        return
    say(f"Rostra v{rostra.__version__}")
    say(f"Speaks the HTTP API of Consul {rostra.CONSUL_API_VERSION}")


COMMANDS = {
    "": Command(
        "version [options]",
        "Prints the version",
        _version,
        (FORMAT,),
        takes=0,
    )
}
