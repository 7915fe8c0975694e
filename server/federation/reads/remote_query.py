"""A query for another datacenter with its token, and its result. Reads, watches and the last known state share them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from hashlib import sha256

from msgspec import Struct

from rostra.runtime.observability import conditions
from rostra.server.federation.reads.site_dns_token import SiteDnsToken
from rostra.server.federation.requests.inbound import QUERIES, check_allowed
from rostra.server.federation.requests.router import Router
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.rpc.dispatch import STREAMS_MAX
from rostra.server.state.commands import QUERY_VOCABULARY
from rostra.server.state.engine.protocols import Query
from rostra.wire.bounds import check_arguments
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied, Internal, RostraError, TooLarge
from rostra.wire.reads.remote_reads import PROBLEM_CHARS_MAX, Status
from rostra.wire.rpc import RpcClient, Served, ServedStream, Stream
from rostra.wire.transport.frames import pack

#: A linked cluster: (datacenter, cluster ID).
LinkId = tuple[str, str]


class RemoteQuery(Struct, frozen=True, eq=False):
    """A query with the token that the other site is told of."""

    link: LinkId
    query: Query[object]
    caller: Caller
    key: str  # a hash of the cluster ID, the query and the token
    is_known: bool  # whether this site knew the token when the request arrived

    @property
    def datacenter(self) -> str:
        return self.link[0]

    def send(self, client: RpcClient, verb: str, *rest: object) -> Stream:
        """Send this query to the other site or to a neighbour. `rest` are the verb's further arguments."""
        return client.stream("dc", self.datacenter, verb, *encode_value(self.query), self.caller.packed(), *rest)


@dataclass(slots=True, eq=False, repr=False)
class RemoteResult:
    """The validated rows of a `RemoteQuery`. Only the mirror that made a result changes its rows."""

    rows: dict[object, object]
    index: int
    hides: bool
    size_bytes: int
    confirmed_ms: int  # the Unix time at which the rows were last known to be current
    #: This site has known the token. If it no longer does, the token was deleted or has expired.
    was_known: bool
    validator: bytes = b""

    def last_known(self, now_ms: int, problem: str = "") -> Status:
        """Return the status with which this result is served while its datacenter is unreachable."""
        age_ms = max(1, now_ms - self.confirmed_ms)  # never 0, which means current, even if the clock was set back
        return Status(self.validator, False, age_ms, age_ms, problem[:PROBLEM_CHARS_MAX], self.was_known)


class RemoteQueries:
    """Builds `RemoteQuery` objects, and checks their tokens at this site. `authorizers` is None without ACLs."""

    def __init__(self, router: Router, authorizers: TokenAuthorizers | None, dns_token: SiteDnsToken) -> None:
        self.dns_token = dns_token
        self._router = router
        self._authorizers = authorizers

    async def make(self, datacenter: str, query: Query[object], caller: Caller) -> RemoteQuery:
        """Raises NoLeader if there is no such link, and Denied if the token is blocked."""
        link = self._router.link(datacenter)
        sent = await self.caller_for(datacenter, query, caller)
        key = sha256(pack((link.cluster_id, *encode_value(query), sent.token))).hexdigest()
        return RemoteQuery((datacenter, link.cluster_id), query, sent, key, self.knows(sent))

    async def caller_for(self, datacenter: str, query: Query[object], caller: Caller) -> Caller:
        """Return the caller that the other site is told of. Raises Denied if the token is blocked."""
        token = (await self._router.caller_for(caller)).token
        if caller.token and not token:
            token = self.dns_token.secret_for(caller, datacenter, query.kind)
        return Caller(token)

    def knows(self, caller: Caller) -> bool:
        """Return True if the caller has a token that is valid at this site."""
        if self._authorizers is None or not caller.token:
            return False
        try:
            self._authorizers.token(caller)
        except Denied:
            return False
        return True

    def check(self, caller: Caller, was_known: bool) -> None:
        """Raise Denied if the token is blocked at this site, or if it `was_known` here and no longer is."""
        authorizers = self._authorizers
        if authorizers is not None and caller.token and (was_known or authorizers.is_blocked(caller)):
            authorizers.token(caller)


def decode_query(served: Served, datacenter: str, kind: str, args: dict[str, object]) -> Query[object]:
    """Decode a query for `datacenter` that opens a stream. Raises BadRequest or TooLarge."""
    if len(served.streams) >= STREAMS_MAX:
        raise TooLarge(f"more than {STREAMS_MAX} watches on one connection")
    query: Query[object] = QUERY_VOCABULARY.decode(kind, args)
    check_allowed(QUERIES, kind, datacenter)
    check_arguments(args)
    return query


async def serve_stream(stream: ServedStream, work: Callable[[], Awaitable[None]]) -> None:
    """Await `work()`, and end the stream with its error if it fails. Cancelling the stream cancels the work."""
    if stream.cancelled:
        return
    task = asyncio.current_task()
    assert task is not None
    stream.on_cancel = task.cancel
    try:
        await work()
    except Exception as e:
        stream.fail(as_error(e))


def as_error(error: Exception) -> RostraError:
    """Return the error to report for an exception."""
    if isinstance(error, RostraError):
        return error
    conditions.report_defect("reads across links", error)
    return Internal("read across a link: unforeseen error")
