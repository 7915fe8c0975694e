"""`rostra monitor`: the agent's log as it is written."""

from __future__ import annotations

import math

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import block, flush, json_text, note, say


def _monitor(call: Call) -> int:
    query = {"loglevel": call["log-level"], "logjson": "1" if call["log-json"] else None}
    rest = b""
    try:
        for data in call.client.follow(path("agent", "monitor"), query, silent_s=math.inf):
            lines, has_line, rest = (rest + data).rpartition(b"\n")
            if has_line:
                text = lines.decode(errors="replace")
                say(json_text(text) if call["log-json"] else block(text))
                flush()
    except KeyboardInterrupt:  # its ordinary end
        return 0
    except Failed as e:
        raise Failed(f"Error starting monitor: {e}") from e
    note("The agent ended the monitor: it has stopped or was restarted")
    return 1


COMMANDS = {
    "": Command(
        "monitor [options]",
        "Shows the log of an agent, and of the server on its host, until it is interrupted.",
        _monitor,
        (
            Flag(
                "log-level",
                "trace, debug, info, warn or error; also below that of the agent's own log.",
                default="info",
            ),
            Flag("log-json", "One JSON object a line.", "switch"),
        ),
        reach="agent",
        takes=0,
    )
}
