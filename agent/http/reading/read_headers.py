"""The response headers that say how current and how complete the result of a read is."""

import math

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.routing import Request

#: The value of `X-Consul-Effective-Consistency` for each mode.
CONSISTENCY = {"default": "leader", "consistent": "consistent", "stale": "stale"}


def consistency_headers(mode: Mode, index: int, barrier: Barrier) -> dict[str, str]:
    return {
        "X-Consul-Effective-Consistency": CONSISTENCY[mode],
        "X-Consul-Index": str(index or 1),
        "X-Consul-Query-Backend": "blocking-query",
        "X-Consul-KnownLeader": "true" if barrier.known_leader else "false",
        "X-Consul-LastContact": str(barrier.last_contact_ms),
        **age_headers(barrier),
    }


def age_headers(barrier: Barrier) -> dict[str, str]:
    """Return the headers that mark a last known result, or none for any other result."""
    if barrier.age_s is None:
        return {}
    contact_ms = str(max(barrier.last_contact_ms, math.ceil(barrier.age_s * 1000)))
    return {"Age": str(int(barrier.age_s)), "X-Consul-KnownLeader": "false", "X-Consul-LastContact": contact_ms}


def acl_filtered_header(request: Request, hides: bool) -> dict[str, str]:
    """Return the `X-Consul-Results-Filtered-By-ACLs` header if ACLs hid some results.

    Callers without a token never get the header. Otherwise they could combine it with `?filter` to find out which
    hidden objects exist.
    """
    return {"X-Consul-Results-Filtered-By-ACLs": "true"} if hides and request.token else {}


def anonymous(request: Request, agent: Agent) -> dict[str, str]:
    """Return the `X-Rostra-Anonymous` header if the request has no token and the default ACL policy is deny.

    The header warns that ACLs may have filtered the results. It does not depend on the results, so it reveals nothing
    about them.
    """
    config = agent.config
    is_restricted = config.acl_enabled and config.acl_default_policy == "deny" and not request.token
    sees_all = agent.authorize is not None and request.can is EVERYTHING  # as root does on the private socket
    return {"X-Rostra-Anonymous": "true"} if is_restricted and not sees_all else {}
