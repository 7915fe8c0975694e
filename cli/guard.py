"""`rostra operator guard`: which failing instances are held in answers, the end of that, and the guard's settings."""

from __future__ import annotations

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say

_GUARD = path("operator", "guard")


def _status(call: Call) -> None:
    with failing("Error reading the guard"):
        found = call.client.get(_GUARD)
    if call.said_as_json(found):
        return
    if found["Percent"] == 100:
        say("The guard is off: a service may lose all of its instances at once.")
    else:
        share = f"{found['Percent']} % of its instances, and at least {found['AtLeast']}"
        say(f"Within {found['Window']} a service may lose {share}, by health alone.")
    if not found["Held"]:
        say("No instance is held.")
        return
    rows = sorted([one["Service"], one["Node"], one["ServiceID"]] for one in found["Held"])
    say(columns([["Held", "Node", "Service ID"], *rows]))
    note("They fail, and clients still find them. `rostra operator guard release [SERVICE]` takes them out now.")


def _release(call: Call) -> None:
    with failing("Error releasing the guard"):
        answer = call.client.put(path("operator", "guard", "release"), None, {"service": next(iter(call.args), None)})
    released = call.client.decoded(answer)["Released"]
    say(f"Instances taken out: {released}" if released else "No instance was held.")


def _set_config(call: Call) -> None:
    window = None if call["window"] is None else f"{call['window'] * 1000:.0f}ms"
    given = {"Percent": call["percent"], "AtLeast": call["at-least"], "Window": window}
    if all(value is None for value in given.values()):
        raise Failed("Nothing to change: give -percent, -at-least or -window")
    with failing("Error setting the guard"):
        call.client.put(_GUARD, given)
    say("Configuration updated!")


COMMANDS = {
    "guard status": Command(
        "operator guard status [options]",
        "Display how many instances a service may lose at once, and which are held",
        _status,
        (FORMAT,),
        reach="agent",
        takes=0,
    ),
    "guard release": Command(
        "operator guard release [SERVICE]",
        "Take the failing instances that the guard holds out of answers now",
        _release,
        reach="agent",
        takes=1,
        text="With a name, those of that service and its sidecars; without, those of all services.",
    ),
    "guard set-config": Command(
        "operator guard set-config [options]",
        "Change how many instances a service may lose at once",
        _set_config,
        (
            Flag("at-least", "So many may always go, however small the service is. At first 3.", "whole"),
            Flag("percent", "The share that may go within a window; 100 switches the guard off. At first 50.", "whole"),
            Flag("window", "For so long a loss counts, and an instance is held. At first 10s.", "duration"),
        ),
        reach="agent",
        takes=0,
        text="Settings that are not given stay as they are.",
    ),
}
