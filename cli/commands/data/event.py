"""`rostra event`: fires a user event, which watchers receive from `/v1/event/list`."""

import json

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import say


def _fire(call: Call) -> None:
    if not call["name"]:
        raise Failed("Event name must be specified")
    filters = {name: call[name] for name in ("node", "service", "tag") if call[name]}
    with failing("Error firing event"):
        answer = call.client.put(path("event", "fire", call["name"]), "".join(call.args).encode(), filters)
    event = json.loads(answer.body)
    if not call.print_if_json(event):
        say(f"Event ID: {event['ID']}")


COMMANDS = {
    "": Command(
        "event [options] [PAYLOAD]",
        "Fire a user event",
        _fire,
        (
            Flag("name", "Name of the event. Required."),
            Flag("node", "Deliver only to nodes whose name matches this regular expression."),
            Flag("service", "Deliver only to nodes with a service whose ID matches this regular expression."),
            Flag("tag", "With -service, only services with a tag that matches this regular expression."),
            FORMAT,
        ),
        http_flags="server",
        text="/v1/event/list returns those of the last 256 events that select the agent's node and were fired after"
        " the agent started. It supports blocking queries.",
        max_args=1,
        example="rostra event -name=deploy -service=web v1.4.2",
    )
}
