"""`rostra monitor`: streams the agent's log."""

import math

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed
from rostra.cli.output import block, flush, json_text, note, say


def _monitor(call: Call) -> int:
    is_json = call["log-json"] or call["format"] == "json"
    query = {"loglevel": call["log-level"], "logjson": "1" if is_json else None}
    rest = b""
    try:
        for data in call.client.follow(path("agent", "monitor"), query, timeout_s=math.inf):
            lines, has_line, rest = (rest + data).rpartition(b"\n")
            if has_line:
                text = lines.decode(errors="replace")
                say(json_text(text) if is_json else block(text))
                flush()
    except KeyboardInterrupt:  # the normal way to stop
        return 0
    except Failed as e:
        raise Failed(f"Error starting monitor: {e}") from e
    note("The log stream ended: the agent has stopped or restarted")
    return 1


COMMANDS = {
    "": Command(
        "monitor [options]",
        "Stream the log of an agent, and of the server on its host, until interrupted",
        _monitor,
        (
            Flag(
                "log-level",
                "trace, debug, info, warn or error. May be more verbose than the agent's own log level.",
                default="info",
            ),
            Flag("log-json", "Print one JSON object per line. The same as -format=json.", "switch"),
            FORMAT,
        ),
        http_flags="agent",
        example="rostra monitor -log-level=debug",
    )
}
