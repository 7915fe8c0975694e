"""Divide the attempts and the time of a TCP connection (`connect_proxy/attempts.py`) among Envoy's two mechanisms.

A TCP proxy can repeat an attempt, but cannot exclude the endpoint that has just failed. Within one attempt, Envoy can
try the addresses of an endpoint in turn, so `clusters.py` lists other instances there. Only a repeated attempt can
reach another cluster, and only the failure of a whole list counts towards an ejection.

The number of attempts is part of the listener, and changing it drains connections. So a plan never depends on
endpoints. ADR 51 has the reasons and the price.
"""

from typing import NamedTuple

from rostra.agent.proxies.xds.shapes import Own, duration
from rostra.agent.proxies.xds.traffic import Outbound
from rostra.connect_proxy.attempts import ATTEMPTS_MAX, DEADLINE_S
from rostra.mesh.chain import CONNECT_TIMEOUT_NS
from rostra.mesh.fields import Json
from rostra.wire.values.durations import MILLISECOND, SECOND

#: Envoy starts on the next address of an endpoint when one has failed, or has taken this long.
_STAGGER_NS = 300 * MILLISECOND
#: The longest pause between two attempts. It lets an ejection reach the worker threads.
_PAUSE_NS = 250 * MILLISECOND
#: The mean pause before Envoy dials a Unix socket again. It draws each pause between 0 and twice this.
_BUSY_PAUSE_NS = 50 * MILLISECOND
_BUSY_BACKOFF = dict.fromkeys(("base_interval", "max_interval"), duration(2 * _BUSY_PAUSE_NS))
#: Envoy cannot tell a busy Unix socket from a stopped one, so a request soon returns to the caller, which retries it.
_BUSY_REQUEST_NS = SECOND


class Plan(NamedTuple):
    """How many attempts Envoy makes for a connection, and how many addresses each attempt tries."""

    attempts: int
    addresses: int
    backoff: tuple[str, str] = (duration(_PAUSE_NS), duration(_PAUSE_NS))

    def of_filter(self) -> Json:
        """Return the fields of a TCP proxy."""
        backoff = dict(zip(("base_interval", "max_interval"), self.backoff))
        return {"max_connect_attempts": self.attempts, "backoff_options": backoff}

    def of_cluster(self, timeout_ns: int, *, is_default: bool) -> Json:
        """Return the timeout of a cluster in which each address should get `timeout_ns`.

        Unless the operator has chosen it, the time is cut to fit the deadline. A single attempt gets the time of two.
        """
        if is_default and self.attempts == 1:
            timeout_ns = 2 * CONNECT_TIMEOUT_NS
        timeout_ns += (self.addresses - 1) * _STAGGER_NS
        if is_default and self.attempts <= ATTEMPTS_MAX:
            timeout_ns = min(timeout_ns, int(DEADLINE_S * SECOND) // self.attempts - _PAUSE_NS)
        return {"connect_timeout": duration(timeout_ns)}


#: Also that of terminating and mesh gateways.
WITHIN_SITE = Plan(2, 4)
#: A mesh gateway on the way tries several instances for each attempt that it gets.
TO_ONE_SITE = Plan(1, 8)
#: Each failed attempt ejects an endpoint, until the next site's cluster takes over.
ACROSS_SITES = Plan(4, 2)
#: A list would hide the failures that an explicit `PassiveHealthCheck` counts.
UNTIL_EJECTED = Plan(8, 1)


def of_upstream(own: Own, outbound: Outbound, node: Json) -> Plan:
    """Return the plan for the resolver node of a TCP upstream."""
    routes = node.get("SiteRoutes", ())
    if _can_eject(outbound.config.get("passive_health_check")):
        return UNTIL_EJECTED
    if not routes:
        return WITHIN_SITE
    may_fail_over = "Failover" in node["Resolver"] or any("Query" in route.target for route in routes)
    has_several_targets = len({route.name for route in routes}) > 1
    # An Envoy that resolves host names itself has no lists for them, and needs attempts instead.
    return ACROSS_SITES if may_fail_over or has_several_targets or own.setting.is_started_by_hand else TO_ONE_SITE


def to_socket(timeout_ns: int) -> Json:
    """Return the fields of a TCP proxy that waits for room in the accept queue of a Unix socket."""
    return {"max_connect_attempts": 1 + timeout_ns // _BUSY_PAUSE_NS, "backoff_options": _BUSY_BACKOFF}


def retries_to_socket(timeout_ns: int) -> Json:
    """Return the retry policy with which a request does the same."""
    count = max(1, min(timeout_ns, _BUSY_REQUEST_NS) // _BUSY_PAUSE_NS)
    return {"retry_on": "connect-failure,refused-stream", "num_retries": count, "retry_back_off": _BUSY_BACKOFF}


def _can_eject(check: Json | None) -> bool:
    if check is None:
        return False
    return bool(check.get("enforcing_consecutive_5xx", 100) or check.get("enforcing_consecutive_gateway_failure"))
