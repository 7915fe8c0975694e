"""`rostra operator guard`: show, configure and release the health guard."""

from contextlib import suppress

from rostra.cli.api import path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.output import columns, note, say

_GUARD = path("operator", "guard")
_GUARD_IS_OFF = "The health guard is off. To enable it, run `rostra operator guard set-config -percent=50`."


def _guard_status(call: Call) -> None:
    """Show the health guard, which keeps failing instances in discovery when too many of a service fail at once."""
    with failing("Error reading the health guard"):
        found = call.client.get(_GUARD)
    if call.print_if_json(found):
        return
    if found["Percent"] == 100:
        say(_GUARD_IS_OFF)
    else:
        share = f"{found['Percent']}% of a service's instances (but at least {found['AtLeast']})"
        say(f"Failing health checks may remove up to {share} within {found['Window']}.")
    if not found["Held"]:
        say("No instance is held.")
        return
    rows = sorted([one["Service"], one["Node"], one["ServiceID"]] for one in found["Held"])
    say(columns([["Held", "Node", "Service ID"], *rows]))
    note(
        "These instances are failing, but clients still receive them. Remove them now with `rostra"
        " operator guard release [SERVICE]`."
    )


def _release_guard(call: Call) -> None:
    with failing("Error releasing the guard"):
        answer = call.client.put(path("operator", "guard", "release"), None, {"service": next(iter(call.args), None)})
    released = call.client.decoded(answer)["Released"]
    say(f"Instances taken out: {released}" if released else "No instance was held.")


def _set_guard(call: Call) -> None:
    window = None if call["window"] is None else f"{call['window'] * 1000:.0f}ms"
    given = {"Percent": call["percent"], "AtLeast": call["at-least"], "Window": window}
    if all(value is None for value in given.values()):
        raise Failed("Nothing to change: give -percent, -at-least or -window")
    with failing("Error setting the guard"):
        call.client.put(_GUARD, given)
    say("Configuration updated!")
    if call["percent"] is None:
        with suppress(Failed):  # the write has succeeded
            if call.client.get(_GUARD)["Percent"] == 100:
                note(_GUARD_IS_OFF)


COMMANDS = {
    "guard status": Command(
        "operator guard status [options]",
        "Show the health guard's limits, and the failing instances that it holds",
        _guard_status,
        (FORMAT,),
        http_flags="server",
        example="rostra operator guard status",
    ),
    "guard release": Command(
        "operator guard release [SERVICE]",
        "Remove the failing instances that the health guard holds from query results",
        _release_guard,
        http_flags="server",
        max_args=1,
        text="With SERVICE, release the instances of that service and its sidecars. Otherwise release all.",
        example="rostra operator guard release web",
    ),
    "guard set-config": Command(
        "operator guard set-config [options]",
        "Enable the health guard, or change how many instances a service may lose at once",
        _set_guard,
        (
            Flag(
                "at-least",
                "Number of instances that may always be removed, however small the service is. Initially 3.",
                "whole",
            ),
            Flag(
                "percent",
                "Percentage of instances that may be removed per window. Initially 100, which disables the guard.",
                "whole",
            ),
            Flag(
                "window",
                "How long a removal counts against the limit, and how long an instance is held. Initially 10s.",
                "duration",
            ),
        ),
        http_flags="server",
        text="Settings that you omit keep their values.",
        example="rostra operator guard set-config -percent=30 -window=30s",
    ),
}
