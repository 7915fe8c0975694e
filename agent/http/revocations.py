"""Warns the author of a write that can take access away if a secondary does not have it yet.

A handler sets `Request.revoked` after such a write to the primary's data, and the HTTP server adds the warning.
"""

from rostra.agent.cluster.sites.replication import secondaries_behind
from rostra.agent.context import Agent
from rostra.agent.http.parameters import add_warning
from rostra.agent.http.routing import Request, Response
from rostra.agent.views.link_problem import printable
from rostra.wire.errors import RostraError

#: Repeats this part of `X-Rostra-Warning`, so that a program can tell it from other warnings.
REPLICATION_HEADER = "X-Rostra-Replication-Warning"
#: The values of `Request.revoked`. Each is the subject of the warning.
THE_TOKEN = "the token"  # noqa: S105
SOME_ACCESS = "access that this change removes"


def may_have_secondaries(agent: Agent) -> bool:
    """Return False if this site is known to have no link to a datacenter. This needs no RPC."""
    return bool(agent.datacenters.names()) or not agent.datacenters.is_ready


async def warn_of_secondaries(request: Request, agent: Agent, response: Response) -> None:
    """Wait about a second for the secondaries, and name those that are still behind in the response's headers."""
    if not may_have_secondaries(agent):
        return
    try:
        behind = await secondaries_behind(agent.servers, request.caller)
    except RostraError as e:
        text = f"cannot tell whether all datacenters have this change: {printable(e.message)}"
    else:
        if not behind:
            return
        names = ", ".join(map(printable, behind))
        text = f"{request.revoked} may still work in {names}: run `rostra link block` there until replication resumes"
    add_warning(response, text)
    response.headers[REPLICATION_HEADER] = text
