"""Parse the lines of Envoy's access log (`agent/proxies/xds/observability/flows.py`) into flows and their counts.

Each inbound flow records the intention that decided it. Envoy logs that intention only when it denies an HTTP request.
In all other cases this module finds the intention by evaluating the intentions that were last sent to Envoy.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import unquote

from rostra.acl.identity import BadIdentity, ServiceIdentity, parse, trust_domain_of
from rostra.acl.intention import HERE, UNLINKED, Intention, Origin, deciding_rule
from rostra.acl.intention_marks import qualified, split_source
from rostra.agent.proxies.flows import outcomes
from rostra.agent.proxies.flows.repeats import Attempts
from rostra.agent.proxies.xds.authorization import jwt_reasons
from rostra.mesh import proxy_limits
from rostra.mesh.flows import (
    ALLOWED,
    CANCELLED,
    DENIED,
    DESTINATION,
    GRPC_FAILURES,
    NAME_CHARS_MAX,
    SOURCE,
    UNKNOWN,
    Counts,
    Flow,
)
from rostra.mesh.kinds.parts import METHODS
from rostra.mesh.paths import CHARS_MAX, class_of
from rostra.mesh.server_names import parse_server_name
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.process.weak import weakly

_KEPT_MAX = 4096
_CALLERS_MAX = 16_384
_SOCKET_CHARS_MAX = 128
_NAMES_BYTES_MAX = 4 * NAME_CHARS_MAX
_METHODS = {method.encode(): method for method in METHODS.split()} | {b"": ""}
_GRPC_FAILURES = tuple(map(str, GRPC_FAILURES))
#: Envoy's response flags for a connection that was never made.
_UNREACHED = re.compile("UF|UH|UO|URX|NC|NR")
#: Envoy denies a gRPC request with this status and HTTP status 200. It is counted like a 403.
_GRPC_DENIED = "7"
#: Numbers and UUIDs in paths, which would make every line a cache miss.
_VALUE = re.compile(rb"/(?:[0-9]|[0-9a-f]{8}-[0-9a-f]{4}-[0-9])[\w-]*")
#: The failure of a handshake whose certificate chain is valid, but whose identity is not accepted.
_NOT_ACCEPTED = re.compile("SAN.match")
_URI_CHARS_MAX = 2048
#: Envoy's response code details that name a limit.
_LIMITS = {
    "response_timeout": proxy_limits.REQUEST_TIME,
    "stream_idle_timeout": proxy_limits.IDLE_TIME,
    "http1.headers_too_large": proxy_limits.HEADER_SIZE,
    "http2.header_list_size_too_large": proxy_limits.HEADER_SIZE,
    "http1.too_many_headers": proxy_limits.HEADER_COUNT,
    "http2.too_many_headers": proxy_limits.HEADER_COUNT,
    "request_payload_exceeded_retry_buffer_limit": proxy_limits.RETRY_BODY,
    "overload": proxy_limits.MEMORY,
}
_OVERFLOW = "upstream_reset_before_response_started{overflow}"
_REFUSED = re.compile(r"SAN.matcher,.certificate.SANs.are.\[[^\]]*?(spiffe://[^\],]+)")


class Served(NamedTuple):
    """A service whose inbound traffic an Envoy handles."""

    protocol: str = "tcp"
    intentions: tuple[Intention, ...] = ()
    origins: Mapping[str, Origin] = {}  # by trust domain, ours included
    #: The lower-case names of the services to which this one may send only a limited number of requests at once.
    limits_requests_to: frozenset[str] = frozenset()


class Lines:
    """A caching parser for Envoy's access log.

    `services` is keyed by lower-case service name. The cached results depend on `services`, so create a new parser
    whenever that mapping changes, and pass it the `previous` one.
    """

    def __init__(self, services: Mapping[str, Served], previous: Lines | None = None) -> None:
        self.services = services
        self._attempts: Attempts = previous._attempts if previous else Attempts()
        #: The source and destination of the latest inbound HTTP connections, by their local and remote address.
        self.callers: LimitedMap[str, tuple[str, str]] = previous.callers if previous else LimitedMap(_CALLERS_MAX)
        self.unreadable = 0
        #: The services whose proxy has refused a request at a limit before routing it. Such a request has no flow.
        self.unrouted = set[tuple[str, proxy_limits.Limit]]()
        #: Why a terminating gateway's latest handshake with an external server has failed, by gateway and service.
        self.failed_handshakes: dict[tuple[str, str], str] = {}
        self._origins = {domain: origin for one in services.values() for domain, origin in one.origins.items()}
        self._of_line = lru_cache(_KEPT_MAX)(weakly(self._flow))
        self._of_head = lru_cache(_KEPT_MAX)(weakly(self._head))

    def calls(self, lines: bytes) -> Iterator[tuple[Flow, Counts]]:
        for line in lines.split(b"\n")[:-1]:
            try:
                record = _record(line)
                if "attempt_of" in record:
                    self._attempts.add(record)
                    continue
                if "line" not in record:
                    yield from self._handshake(record)
                    continue
                if "upstream_tls" in record:
                    gateway, service, failure = str(record["upstream_tls"]).split("/", 2)
                    if failure.startswith("TLS"):
                        self.failed_handshakes[unquote(gateway), unquote(service)] = failure
                when, took, tries, sent, received, rest = (
                    str(record["line"]).encode("latin-1", "replace").split(b"\t", 5)
                )
                peer = str(record.get("peer") or "")[:_URI_CHARS_MAX]
                head, _, path = rest.rpartition(b"\t")
                flow = self._of_line(head, _VALUE.sub(b"/0", path) if len(path) < CHARS_MAX else b"", peer)
                if record.get("why", "via_upstream") != "via_upstream":
                    flow = self._with_refusal(flow, head, path, record)
                counts = 1, int(tries) or 1, int(sent), int(received), int(took) if took != b"-" else 0
                is_open = when.endswith(b"Periodic")
                if flow and "why" in record and not is_open:
                    flow = self._as_ended(flow, head, record, counts, is_whole=took != b"-")
            except ValueError:
                self.unreadable += 1
                continue
            if flow and min(counts) >= 0:
                if "socket" in record and self.callers.get(socket := str(record["socket"])) != flow[1:3]:
                    self.callers[socket[:_SOCKET_CHARS_MAX]] = flow.source, flow.destination
                if (why := record.get("why")) and why != "via_upstream":
                    flow = self._with_limit(flow, str(why))
                yield flow, (0, 0, 0, 0, 0) if is_open else counts
            elif limit := _LIMITS.get(str(record.get("why"))):
                self.unrouted.add((unquote(rest.split(b"\t")[1][:_NAMES_BYTES_MAX]), limit))

    def _as_ended(self, flow: Flow, head: bytes, record: Mapping[str, object], counts: Counts, is_whole: bool) -> Flow:
        """Return a request's flow, marked as repeated, cancelled or cut. Raises ValueError.

        `is_whole` says whether Envoy has sent the end of the response.
        """
        _, tries, _, response_bytes, _ = counts
        if self._attempts.is_repeated(record, tries):
            flow = flow._replace(is_repeated=True)
        has_failed = flow.outcome in ("5xx", "failed")
        if flow.protocol != "http" or (is_whole and not has_failed):
            return flow
        http, _, grpc = head.split(b"\t")[4].partition(b" ")
        grpc_status = int(grpc) if grpc.isdigit() else None
        if has_failed and outcomes.is_cancelled(record, record["why"], int(http), grpc_status, response_bytes > 0):
            return flow._replace(outcome=CANCELLED)
        if not is_whole and flow.decision != DENIED and outcomes.is_cut(str(record["why"]), int(http)):
            return flow._replace(outcome=flow.outcome if has_failed else "failed", is_cut=True)
        return flow

    def _with_refusal(self, flow: Flow | None, head: bytes, path: bytes, record: Mapping[str, object]) -> Flow | None:
        """Return a request's flow, as denied and with the cause if Envoy has refused it. Raises ValueError."""
        if flow and flow.decision == DENIED:
            return flow._replace(rule=jwt_reasons.explained(flow.rule, str(record.get("jwt") or "")[:NAME_CHARS_MAX]))
        refused = flow
        if not flow and "route_name" in record and head.startswith(b"call\t"):  # a gateway has chosen no service
            refused = self._flow(b"unrouted" + head.removeprefix(b"call"), path)
        if refused and (cause := outcomes.cause_of(record, refused.outcome)):
            return refused.refused(cause)
        return flow

    def _with_limit(self, flow: Flow, why: str) -> Flow:
        """Return a request's flow. If Envoy's response code details name a limit, that limit becomes its rule."""
        limit = _LIMITS.get(why)
        if why == _OVERFLOW:
            limited = self.services.get(flow.source.lower(), Served()).limits_requests_to
            limit = proxy_limits.REQUESTS if split_source(flow.destination)[1] in limited else proxy_limits.PENDING
        return flow._replace(rule=limit.rule) if limit and flow.decision != DENIED else flow

    def _handshake(self, record: Mapping[str, object]) -> Iterator[tuple[Flow, Counts]]:
        """Yield the denial, if any, in a handshake that was logged as JSON. Raises ValueError."""
        try:
            service, peer, port, failure = (str(record[key]) for key in ("service", "peer", "port", "failure"))
        except KeyError:
            raise ValueError("not a handshake") from None
        if _NOT_ACCEPTED.search(failure):
            uri = re.split(r"[,\t]", peer[:_URI_CHARS_MAX])[0]
            if flow := self._of_line("\t".join(("handshake", service, uri, port, "-", failure, "")).encode(), b""):
                yield flow, (1, 1, 0, 0, 0)

    def _flow(self, before: bytes, path: bytes, peer: str = "") -> Flow | None:
        *head, method, path = (before + b"\t" + path).split(b"\t", 7)
        if len(head) != 6:
            raise ValueError("too few fields")
        head[2] = head[2] or peer.encode("latin-1", "replace")
        flow = self._of_head(*head)
        # One flow that cannot be stored or read back would lose all the others.
        if flow is not None and (not 0 <= flow.port <= 65535 or len(head[1]) + len(flow.subset) > _NAMES_BYTES_MAX):
            raise ValueError("an impossible port or name")
        if flow is not None and b"UAEX" in head[4]:
            outcome = "failed" if flow.reporter == DESTINATION else "ok"  # as for a denial by an intention
            flow = flow._replace(outcome=outcome).refused(outcomes.AUTHORIZER)
        if flow is None or not method:
            return flow
        return Flow(*flow[:10], _METHODS.get(method, "OTHER"), class_of(path.decode("latin-1")))

    def _head(self, *fields: bytes) -> Flow | None:
        kind, service, uri, port, status, detail = (field.decode("latin-1") for field in fields)
        service = unquote(service)
        peer = _service_of(uri)
        protocol = "http" if kind in ("request", "call") else "tcp"
        if protocol == "http":
            outcome = _class_of(status)
        elif _UNREACHED.search(status):
            outcome = "failed"
        else:
            outcome = "ok"
        if kind == "unrouted":
            return Flow(SOURCE, service, UNKNOWN, "http", _class_of(status))
        if kind == "proxy-header":
            return Flow(SOURCE, service, UNKNOWN).refused(outcomes.PROXY_HEADER)
        if kind == "client-network":
            return Flow(SOURCE, service, UNKNOWN).refused(outcomes.CLIENT_NETWORK)
        if kind in ("call", "dial"):
            meant, slash, subset = map(unquote, detail.partition("/"))
            if peer and self._origins:
                peer = qualified(self._origins.get(trust_domain_of(uri), UNLINKED).site, peer)[:NAME_CHARS_MAX]
            elif split_source(meant)[0]:  # the sites are unknown until the agent has configured a proxy
                peer = ""
            reached = (peer or meant * bool(slash)).lower()  # after a failover, this is another service
            subset *= reached == meant.lower()
            limit = proxy_limits.CONNECTIONS.rule if kind == "dial" and "UO" in status else ""
            return Flow(SOURCE, service, reached, protocol, outcome, rule=limit, subset=subset) if reached else None
        service = service.lower()
        is_denied = detail != "-" if kind == "request" else detail.startswith("rbac")
        if kind == "plain":
            return Flow(DESTINATION, UNKNOWN, service, protocol, outcome, ALLOWED, "permissive", False, port=int(port))
        if kind == "handshake":
            refused = _REFUSED.search(detail)
            uri = refused[1] if refused else uri
            peer = _service_of(uri)
            service = self._named_by(service)
            is_denied = True
            protocol = self.services.get(service, Served()).protocol
            if service and not (refused or peer) and _NOT_ACCEPTED.search(detail):  # Envoy 1.36 names no peer
                return Flow(DESTINATION, UNKNOWN, service, protocol, "failed", DENIED, "the handshake", port=int(port))
        if not (peer and service):
            return None
        served = self.services.get(service, Served())
        origin = served.origins.get(trust_domain_of(uri), UNLINKED) if served.origins else HERE
        rule = deciding_rule(peer, service, served.intentions, origin)
        peer = qualified(origin.site, peer)[:NAME_CHARS_MAX]
        if is_denied and kind != "request":
            outcome = "failed"
        elif origin.is_shut_out and status.startswith("403"):
            is_denied = True
        elif is_denied:
            rule = "default" if detail.startswith("no intention") else unquote(detail)[: 3 * NAME_CHARS_MAX]
        return Flow(
            DESTINATION, peer, service, protocol, outcome, DENIED if is_denied else ALLOWED, rule, port=int(port)
        )

    def _named_by(self, name: str) -> str:
        """Return the name of the service from the service field of a log line.

        A terminating gateway logs `?` followed by the SNI instead of a name, and the SNI may begin with a subset's
        name.
        """
        if not name.startswith("?"):
            return name
        whole = parsed.labels if (parsed := parse_server_name(name[1:])) else name[1:].rpartition(".default.")[0]
        return next((one for one in (whole, whole.partition(".")[2]) if one in self.services), "")


def _record(line: bytes) -> Mapping[str, object]:
    """Decode a line. One that is no JSON object has only the fields. Raises ValueError."""
    text = line.decode("latin-1")
    try:
        return json.loads(text) if text.startswith("{") else {"line": text}
    except RecursionError:
        raise ValueError("nested too deeply") from None


def _service_of(uri: str) -> str:
    with suppress(BadIdentity):
        if isinstance(identity := parse(uri), ServiceIdentity):
            return identity.service[:NAME_CHARS_MAX]
    return ""


def _class_of(status: str) -> str:
    http, _, grpc = status.partition(" ")
    if grpc == _GRPC_DENIED:
        return "4xx"
    if not 100 <= int(http) < 600:
        return "failed"
    if grpc in _GRPC_FAILURES:
        return "5xx"
    return f"{http[0]}xx"
