"""`rostra event`: fires a user event, which `/v1/event/list` shows to whoever watches it."""

from __future__ import annotations

import json

from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import say


def _fire(call: Call) -> None:
    if not call["name"]:
        raise Failed("Event name must be specified")
    filters = {name: call[name] for name in ("node", "service", "tag") if call[name]}
    with failing("Error firing event"):
        answer = call.client.put(path("event", "fire", call["name"]), "".join(call.args).encode(), filters)
    say(f"Event ID: {json.loads(answer.body)['ID']}")


COMMANDS = {
    "": Command(
        "event [options] [PAYLOAD]",
        "Fire a new event",
        _fire,
        (
            Flag("name", "Name of the event."),
            Flag("node", "Regular expression: only nodes of such a name show it."),
            Flag("service", "Regular expression: only nodes with a service of such an ID show it."),
            Flag("tag", "Regular expression for a tag of that service."),
        ),
        reach="agent",
        text="/v1/event/list shows the last 256 events, and blocks as any other list.",
        takes=1,
    )
}
