"""Describes why another datacenter cannot answer, in text that is safe in an HTTP header and in a TXT record."""

from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.federation.link import ACTIVE, FAILING

CHARS_MAX = 200


def link_problem(datacenters: Datacenters, name: str) -> str:
    """Return since when and why the link to a datacenter is not active. Return "" if it is, or if there is no link."""
    link = datacenters.links().get(name)
    if link is None or link.state == ACTIVE:
        return ""
    since = show_time(link.since_ms // 1000)
    state = "down" if link.state == FAILING else f"in the state {link.state}"
    return printable(f"the link has been {state} since {since}" + (f" ({link.reason})" if link.reason else ""))


def printable(text: str, chars_max: int = CHARS_MAX) -> str:
    """Shorten text that may come from another site, and replace everything but printable ASCII."""
    return "".join(char if " " <= char <= "~" else "?" for char in text[:chars_max])
