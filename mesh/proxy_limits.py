"""The limits that a proxy can reach, under the names that flows, `proxy status` and `mesh check` give them."""

from typing import NamedTuple

HEADERS_MAX = 1000
RESPONSE_HEADERS_KB = 256


class Limit(NamedTuple):
    """A limit, what happened when it was reached, and the remedy."""

    name: str
    effect: str
    fix: str

    @property
    def rule(self) -> str:
        """The `rule` of a flow that this limit has stopped."""
        return f"limit {self.name}"


_OF_UPSTREAM = "raise or remove it in the caller's Limits for this upstream, or in the gateway's entry or route"
CONNECTIONS = Limit("MaxConnections", "calls had to wait or were refused", _OF_UPSTREAM)
PENDING = Limit("MaxPendingRequests", "calls were refused", _OF_UPSTREAM)
REQUESTS = Limit("MaxConcurrentRequests", "requests got 503", _OF_UPSTREAM)
RETRIES = Limit("RetryBudgetPercent", "requests were not retried", "repair the failing instances, or raise it")
INBOUND = Limit("MaxInboundConnections", "connections were refused", "raise or remove it, or add instances")
FLAG = Limit("-max-connections", "connections were refused", "raise or remove this flag of `rostra connect proxy`")
REQUEST_TIME = Limit(
    "RequestTimeout", "requests were ended", "raise it in a route, a service-resolver or RouteDefaults"
)
IDLE_TIME = Limit(
    "IdleTimeout", "idle streams were closed", "raise it in a route or RouteDefaults, or send keep-alive messages"
)
HEADER_SIZE = Limit("MaxRequestHeadersKB", "requests were refused", "raise it in the destination's service-defaults")
HEADER_COUNT = Limit("header count", f"requests with over {HEADERS_MAX:,} headers were refused", "send fewer headers")
RETRY_BODY = Limit("max_retry_body_kb", "requests were too large to retry", "raise it in the calling proxy's config")
CANCELLATIONS = Limit(
    "cancelled streams",
    "Envoy closed the HTTP/2 connection of a client that cancelled too many calls",
    "make that client cancel fewer calls, or call through sidecars with Envoy 1.39 or later",
)
FILES = Limit(
    "open files",
    "connections were refused",
    "raise LimitNOFILE of the unit that runs the proxies and restart it, or add instances on other hosts",
)
MEMORY = Limit("proxy.envoy_memory_mb", "calls were refused", "raise it, and reload the agent")
SHARE = Limit(
    "share of Envoy",
    "connections were refused, to leave room for the other sidecars",
    "set proxy.shared = false, or raise LimitNOFILE and proxy.envoy_memory_mb",
)
#: Reaching one of these means that the host is too small, whereas the others may be doing their job.
OF_CAPACITY = (FILES, MEMORY, SHARE)
_OF_CALLS = (CONNECTIONS, PENDING, REQUESTS, RETRIES, INBOUND, FLAG)
_OF_REQUESTS = (REQUEST_TIME, IDLE_TIME, HEADER_SIZE, HEADER_COUNT, RETRY_BODY)
BY_RULE = {limit.rule: limit for limit in (*_OF_CALLS, *_OF_REQUESTS, *OF_CAPACITY)}
