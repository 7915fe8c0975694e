"""`rostra openapi`: prints the OpenAPI description that is installed with this version."""

from pathlib import Path

import rostra
from rostra.cli.command import ALWAYS_JSON, Call, Command
from rostra.cli.output import say
from rostra.runtime.parsing.inputs import read_lines


def _print(call: Call) -> None:
    file = Path(rostra.__file__).with_name("agent") / "api/openapi.json"
    say(*read_lines(str(file)))


COMMANDS = {
    "": Command(
        "openapi [options]",
        "Print the OpenAPI description of the HTTP API",
        _print,
        (ALWAYS_JSON,),
        text="It needs no agent. An agent serves the description of its own version at /v1/rostra/openapi.json.",
        example="rostra openapi > rostra.json",
    )
}
