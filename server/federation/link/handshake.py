"""Opens the connections of links: the exchange of hellos at both ends, and the reasons for a refusal.

The dialer's TLS server name selects the one CA that the acceptor trusts for this connection. Its hello names both
sites, and sets `reverse` if the acceptor is to send the requests. An unknown site gets a handshake in
which only the acceptor is authenticated, and then a refusal. So a site can trust the news that its link was removed.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.tls.handshakes import explain
from rostra.runtime.tls.link_ca import server_name, server_name_in
from rostra.server.federation.link.channel import Channel, Verb
from rostra.server.federation.link.ending import UNKNOWN, WITHDRAWN, ending_of
from rostra.server.federation.link.live_link import LiveLink
from rostra.server.federation.link.own_gateways import is_gateway_host
from rostra.server.federation.link.own_site import OwnSite
from rostra.server.federation.link.site_card import level_problem, link_level
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer, text_in
from rostra.server.rpc.endpoint import HELLO_BYTES_MAX, Serve
from rostra.server.state.federation.link import ACCEPTED, PENDING, TERMINATED, WAITING, LinkRow
from rostra.server.state.federation.link_admission import REMOVED
from rostra.wire.bounds import is_node_name
from rostra.wire.errors import BadRequest, NoLeader, RostraError
from rostra.wire.feature_level import level_in, outdated_peer, unsupported, version_in
from rostra.wire.rpc import Served, hello, read_hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX
from rostra.wire.values.address import host_port

log = get("link")

#: The timeout for TCP, TLS and the hellos, which take three round trips.
DIAL_S = 3.0
#: How long the acceptor may take to confirm with its leader that it has no such link.
CONFIRM_S = 1.0
#: The protocol with which `rostra recover rebuild` compares its snapshot, and how long such a connection may last.
COMPARE_PROTOCOL = "link-compare"
COMPARE_S = 60.0

#: The refusals by their name on the wire. The dialer words them itself, so no text of the other site is shown.
_REFUSALS = {
    "waiting": "waiting for an operator of {there} to run `rostra link accept {here}`",
    "unknown": "{there} has no link to this datacenter: it was removed there, or has not been made yet",
    "duplicate": (
        "{there} is linked to another cluster that is also named {here}; if that one is gone, run"
        " `rostra link remove {here}` in {there}, and link again"
    ),
    "terminated": "{there} considers the link removed: run `rostra link remove {here}` there, and link again",
    WITHDRAWN: "{there} has removed the link, because the datacenter that introduced it is not linked to both sites",
    "other-cluster": "the server at {address} belongs to another cluster than {there}",
    "not-ready": "the server at {address} is not ready",
}
_UNKNOWN_REFUSAL = "the server at {address} has refused the connection: see its process log"

#: Opens a TLS connection: (connection, the other datacenter, host, port, context, server name).
Connect = Callable[[FrameConnection, str, str, int, ssl.SSLContext, str], Awaitable[object]]


class Refused(NoLeader):
    """The other site has refused a connection. If it has confirmed that it has no such link, `ending` says why."""

    def __init__(self, message: str, *, ending: str = "") -> None:
        super().__init__(message)
        self.ending = ending


async def _connect(
    connection: FrameConnection, datacenter: str, host: str, port: int, context: ssl.SSLContext, name: str
) -> object:
    return await connection.dial(host, port, context, name)


class LinkHandshakes:
    """Dials and accepts the connections of the links in `links`, and adds them to their link as channels."""

    def __init__(self, node: ServerNode, site: OwnSite, links: Mapping[str, LiveLink], version: str) -> None:
        self._node = node
        self._site = site
        self._links = links
        self._version = version
        self.connect: Connect = _connect
        #: Serves every request on a connection of COMPARE_PROTOCOL. `Federation` sets it.
        self.serve_comparison: Verb
        self._comparing: dict[str, FrameConnection] = {}  # at most one for each site
        self._logged = RateLimited(log, 60.0)

    def _hello(self, protocol: str, **more: object) -> bytes:
        node = self._node
        return hello(
            protocol,
            name=node.name,
            version=self._version,
            datacenter=node.datacenter,
            cluster=node.cluster_id,
            cluster_level=link_level(node.tables.level),
            **more,
        )

    # -- dialling -----------------------------------------------------------------------------------------------

    async def dial(self, link: LiveLink, host: str, port: int, *, reverse: bool, needs_leader: bool = False) -> Channel:
        """Open a connection. Raises Refused, or NoLeader if the server is unreachable or lacks a needed leader."""
        row = link.row
        address = host_port(host, port)
        connection = FrameConnection(frame_bytes_max=HELLO_BYTES_MAX)
        first = connection.first_frame()
        try:
            async with asyncio.timeout(DIAL_S):
                context = self._site.context(row.ca_pems, is_server=False)
                name = server_name(self._node.datacenter, self._node.cluster_id)
                await self.connect(connection, row.name, host, port, context, name)
                connection.send(self._hello("link", to=row.cluster_id, reverse=reverse))
                answer = _hello_in(await first, address)
            self._check_answer(row, answer, address)
            if needs_leader and answer.get("has_leader") is not True:
                raise NoLeader(f"the server at {address} has no leader")
            if not connection.open or link.is_closed or link.row.ca_pems != row.ca_pems:
                raise ConnectionError("the connection was closed right after the handshake")
        except (OSError, ValueError) as e:
            connection.abort("dial failed")
            raise NoLeader(f"cannot reach {address}: {_explain(e, row.name)}") from None
        except BaseException:
            connection.abort("refused")
            raise
        peer = _identified(Peer(key_hash="", address=host), row.name, answer)
        channel = Channel(link, connection, peer, answer, is_client=not reverse, has_dialled=True)
        link.add(channel)
        channel.beat()
        return channel

    def _check_answer(self, row: LinkRow, answer: dict[str, object], address: str) -> None:
        refusal = answer.get("refusal") if answer.get("cluster") == row.cluster_id else "other-cluster"
        if problem := self._level_problem(row.name, answer):
            raise Refused(problem)
        if refusal is not None:
            text = _REFUSALS.get(refusal if type(refusal) is str else "", _UNKNOWN_REFUSAL)
            if row.is_peer and refusal in ("unknown", "duplicate", "terminated"):
                text = "{there} has no peering with this cluster: generate a new peering token, and establish it again"
            raise Refused(
                text.format(here=self._node.datacenter, there=row.name, address=address),
                ending=_ending_in(refusal, answer),
            )

    def _level_problem(self, datacenter: str, message: dict[str, object]) -> str:
        """Judge the other server's release. Its card shows later whether its cluster is held too low."""
        if outdated := outdated_peer(f"a server of {datacenter}", message):
            return unsupported(outdated)
        level = message.get("cluster_level")
        return level_problem(datacenter, level if type(level) is int else 0, self._node.tables.level)

    # -- accepting ----------------------------------------------------------------------------------------------

    @property
    def is_in_use(self) -> bool:
        return self._site.has_ca

    def is_gateway(self, address: str) -> bool:
        """Return False also while the catalog cannot be searched. The other site then dials again."""
        return bool(self._node.store.try_read(lambda tables: is_gateway_host(tables, address)))

    def select(self, client_hello: bytes) -> tuple[ssl.SSLContext, Serve] | None:
        if not self._site.has_ca or not (name := server_name_in(client_hello)):
            return None
        rows = sorted(self._node.tables.links.rows.values(), key=lambda row: row.state not in ACCEPTED)
        row = next((row for row in rows if row.ca_pems and server_name(row.datacenter, row.cluster_id) == name), None)
        if row is None:
            return self._site.context((), is_server=True), self._refuse_unknown
        return self._site.context(row.ca_pems, is_server=True), partial(self._accept, row)

    async def _accept(self, row: LinkRow, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Serve a connection whose certificate is of the CA that `row` pins."""
        if message.get("protocol") not in (("link",) if row.is_peer else ("link", COMPARE_PROTOCOL)):
            raise BadRequest("a link certificate can only be used for a link")
        link = self._links.get(row.name)
        is_ours = message.get("to") == self._node.cluster_id
        if not is_ours:
            self._refuse(connection, "other-cluster")
        elif row.state not in ACCEPTED:
            self._refuse(connection, {WAITING: "waiting", TERMINATED: "terminated"}.get(row.state, "not-ready"))
        elif problem := self._level_problem(row.name, message):
            if link is not None:
                link.failed(problem)
            self._refuse(connection, "level")
        elif message["protocol"] == COMPARE_PROTOCOL:
            self._accept_comparison(connection, _identified(peer, row.name, message))
        elif link is None or (link.row.cluster_id, link.row.ca_pems) != (row.cluster_id, row.ca_pems):
            self._refuse(connection, "not-ready")
        elif connection.open:
            is_client = message.get("reverse") is True
            peer = _identified(peer, row.name, message)
            connection.send(self._hello("ok", has_leader=link.has_leader))
            link.add(Channel(link, connection, peer, message, is_client=is_client, has_dialled=False))

    def _accept_comparison(self, connection: FrameConnection, peer: Peer) -> None:
        if (previous := self._comparing.get(peer.link)) is not None:
            previous.abort("a newer comparison has replaced this one")
        served = Served(connection, lambda end, request, _, given: self.serve_comparison(end, request, given), peer)
        timer = asyncio.get_running_loop().call_later(COMPARE_S, connection.abort, "the comparison took too long")

        def on_lost(reason: str) -> None:
            timer.cancel()
            served.on_lost(reason)
            if self._comparing.get(peer.link) is connection:
                del self._comparing[peer.link]

        self._comparing[peer.link] = connection
        connection.raise_bound(RPC_FRAME_BYTES_MAX)
        connection.on_frame = served.on_frame
        connection.on_lost = on_lost
        connection.send(self._hello("ok"))

    async def _refuse_unknown(self, connection: FrameConnection, peer: Peer, message: dict[str, object]) -> None:
        """Tell an unauthenticated site that it has no link here, once the leader has confirmed that."""
        datacenter = text_in(message, "datacenter", 64)
        cluster_id = text_in(message, "cluster", 64)
        try:
            async with asyncio.timeout(CONFIRM_S):
                await self._node.barrier("default")
        except RostraError, TimeoutError:
            self._refuse(connection, "not-ready")
            return
        links = self._node.tables.links
        ending = ending_of(self._node.tables, cluster_id)
        if any(row.cluster_id == cluster_id for row in links.rows.values() if row.state != PENDING):
            refusal = "not-ready"
        elif ending == WITHDRAWN:
            refusal = WITHDRAWN
        else:
            row = links.get(datacenter)
            refusal = "unknown" if row is None or row.state == PENDING or row.is_peer else "duplicate"
        self._logged.info("refused a datacenter that has no link", datacenter=datacenter, peer=peer.address)
        self._refuse(connection, refusal, ending=ending)

    def _refuse(self, connection: FrameConnection, refusal: str, **more: object) -> None:
        connection.send(self._hello("refused", refusal=refusal, **more))
        connection.close()


def _ending_in(refusal: object, answer: dict[str, object]) -> str:
    """Return why the refusing site has no link, or "" if it may have one."""
    if refusal in ("unknown", "duplicate"):
        return REMOVED if answer.get("ending") == REMOVED else UNKNOWN
    return WITHDRAWN if refusal == WITHDRAWN else ""


def _hello_in(payload: bytes, address: str) -> dict[str, object]:
    try:
        return read_hello(payload)
    except RostraError as e:
        raise Refused(f"the server at {address} did not accept the hello: {str(e)[:200]!r}") from None


def _identified(peer: Peer, datacenter: str, message: dict[str, object]) -> Peer:
    """Describe a server of another site. Neither its name nor its key hash can be mistaken for a local node's."""
    name = message.get("name")
    peer.name = f"{name if isinstance(name, str) and is_node_name(name) else 'unnamed'}@{datacenter}"
    peer.role = "link"
    peer.link = datacenter
    peer.key_hash = f"link:{datacenter}"
    peer.level = level_in(message)
    peer.version = version_in(message)
    return peer


def _explain(error: Exception, datacenter: str) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"the server there has no certificate of the link CA of {datacenter}: it is probably still starting. If"
            f" this persists, another cluster uses this address, or {datacenter} was set up again and must be"
            " linked again"
        )
    if "alert" in str(error).lower():
        return (
            f"{datacenter} does not trust this datacenter's link CA: remove the link at both sites"
            " (only at the primary, if one follows the other), and link again"
        )
    if isinstance(error, ConnectionResetError | BrokenPipeError):
        return "the connection was closed during the TLS handshake"
    return explain(error)
