"""Mistakes and failures that every change in the web UI must handle in the same way."""

import re
from collections.abc import Callable
from typing import Any

from tests.support.browser import Visit

#: What the UI must say about each.
FAILURES = {
    "deleted token": "Your token has expired or was deleted",
    "refusal": re.compile("Permission denied|that this token may read"),
    "lost agent": "Cannot reach the agent. The change may have been made",
}
_READS = ("/lint", "/explain", "/simulate", "/authorize")


def check_failure(tab: Visit, agent: Any, failure: str, act: Callable[[], None]) -> None:
    """Cause the failure just when `act` sends its write. It must be shown, also after a navigation, until dismissed.

    `agent` is an `AclApi`, and `tab.accessor` names the tab's token.
    """

    def intercept(route: Any) -> None:
        if route.request.method == "GET" or route.request.url.partition("?")[0].endswith(_READS):
            route.continue_()
        elif failure == "lost agent":
            route.abort("connectionreset")
        else:
            method, body = ("DELETE", None) if failure == "deleted token" else ("PUT", {"Description": "no rights"})
            assert agent(method, f"acl/token/{tab.accessor}", body)[0] == 200
            route.continue_()

    tab.page.route("**/v1/**", intercept)
    act()
    tab.sees("Could not", FAILURES[failure], within=".notices")
    tab.page.unroute_all(behavior="ignoreErrors")
    tab.open("services")
    tab.sees(FAILURES[failure], within=".notices")
    tab.press("Dismiss")
    tab.page.locator(".notices").wait_for(state="detached")


def check_cancellation(tab: Visit, label: str, name: str) -> None:
    """The confirmation must name the object, and neither Escape nor Enter may send a request."""
    writes: list[str] = []
    tab.page.on("request", lambda request: request.method in ("PUT", "DELETE") and writes.append(request.url))
    for key in ("Escape", "Enter"):
        tab.press(label)
        tab.sees(name, within=".confirm h2")
        tab.page.keyboard.press(key)
        tab.page.locator(".confirm").wait_for(state="detached")
    assert writes == []
