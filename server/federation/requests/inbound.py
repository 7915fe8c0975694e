"""Serves the requests that other datacenters forward to this one.

Another site is trusted less than an agent. It needs the grant `requests`, may send only what the allowlists name, and
always acts for a caller whose token this site authorizes. It can never speak for a node or a server of this site.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import Any

from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.metrics import Sample
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import origin_in
from rostra.server.rpc.dispatch import Dispatcher
from rostra.server.state.federation.link import CONFLICT, REQUESTS, LinkRow
from rostra.wire.caller import read_caller
from rostra.wire.codec import Unknown
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.methods import (
    acl,
    backup,
    ca,
    history,
    kv,
    members,
    mesh,
    primary,
    raft,
    replication,
    sessions,
    status,
    timeline,
)
from rostra.wire.reasons import Reason
from rostra.wire.rpc import Served

log = get("link")

#: A handler of a request for a datacenter: (connection, request ID, the other datacenter, arguments).
Verb = Callable[[Served, int, str, Sequence[Any]], None]

#: The commands that may cross a link. Admitting nodes and bootstrapping ACLs need access to the site itself.
COMMANDS = frozenset(
    [
        "kv.set",
        "kv.delete",
        "kv.delete-tree",
        "kv.rollback",
        "kv.rollback-tree",
        "history.enable",
        "history.disable",
        "history.limits",
        "history.purge",
        "txn.apply",
        "catalog.register",
        "catalog.deregister",
        "session.create",
        "session.destroy",
        "event.fire",
        "query.set",
        "query.delete",
        "intention.set",
        "intention.delete",
        "peer-intention.set",
        "peer-intention.delete",
        "config.change",
        "guard.set",
        "guard.release",
        "operator.autopilot",
        "acl.set-policy",
        "acl.delete-policy",
        "acl.set-role",
        "acl.delete-role",
        "acl.set-token",
        "acl.delete-token",
        "acl.set-method",
        "acl.delete-method",
        "acl.set-binding",
        "acl.delete-binding",
    ]
)
#: The queries that may cross a link.
QUERIES = frozenset(
    [
        "kv.get",
        "kv.list",
        "kv.names",
        "history.reach",
        "history.versions",
        "history.actors",
        "history.tree-changes",
        "history.tree-at",
        "history.prefixes",
        "history.usage",
        "kv.prefix-index",
        "catalog.nodes",
        "catalog.services",
        "catalog.node",
        "catalog.addresses",
        "catalog.instances",
        "catalog.counts",
        "health.service",
        "health.connect",
        "health.node",
        "health.state",
        "health.ailing",
        "session.info",
        "session.list",
        "session.node",
        "intention.list",
        "intention.match",
        "intention.of-caller",
        "peer-intention.list",
        "exports.peers",
        "site-trust.list",
        "ca.roots",
        "ca.config",
        "cluster.members",
        "operator.autopilot",
        "query.list",
        "query.run",
        "coordinate.list",
        "acl.index",
        "acl.policies",
        "acl.roles",
        "acl.tokens",
        "acl.methods",
        "acl.bindings",
        "config.list",
        "config.chain",
        "config.proxy",
        "gateway.instances",
        "gateway.services",
        "guard.state",
        "link.list",
        "primary.get",
    ]
)
#: The RPC methods that may cross a link, each with whether it is safe to repeat.
METHODS: dict[str, bool] = {
    primary.PRIMARY_DNS_TOKEN: True,
    primary.PRIMARY_HAND_OVER: False,
    primary.PRIMARY_POSITION: True,
    primary.PRIMARY_SWITCH: True,
    status.STATUS_LEADER: True,
    status.STATUS_PEERS: True,
    status.SITE_DEFAULTS: True,
    status.UI_SERVICES: True,
    timeline.TIMELINE_READ: True,
    history.HISTORY_UNDO: False,
    history.HISTORY_PREVIEW_UNDO: True,
    history.HISTORY_CHECK_ROLLBACK: True,
    history.HISTORY_PREVIEW_PURGE: True,
    status.UI_DISKS: True,
    status.UI_CERTIFICATE: True,
    members.COORDINATE_UPDATE: True,
    mesh.FLOWS_GATHER: True,
    mesh.REFUSALS_LIST: True,
    mesh.REFUSED_TRAFFIC_LIST: True,
    mesh.HOST_DENIES_LIST: True,
    sessions.SESSION_RENEW: True,
    sessions.LOCK_STATE: True,
    kv.KV_CHANGES: True,
    sessions.TXN_READ: True,
    sessions.TXN_DENIED: True,
    raft.RAFT_CONFIGURATION: True,
    raft.RAFT_WAITING: True,
    raft.AUTOPILOT_HEALTH: True,
    raft.FEATURE_LIST: True,
    raft.RAFT_REMOVE_PEER: False,
    raft.RAFT_TRANSFER_LEADER: False,
    acl.ACL_RESOLVE: True,
    acl.ACL_TOKEN: True,
    acl.ACL_EXPLAIN: True,
    acl.ACL_WHO_CAN: True,
    acl.ACL_SECRETS: True,
    acl.ACL_SEALS_SECRETS: True,
    acl.ACL_CHECK_METHOD: True,
    acl.ACL_LOGIN: False,
    acl.ACL_LOGOUT: False,
    replication.REPLICATION_STATUS: True,
    replication.REPLICATION_BEHIND: True,
    ca.CA_STATUS: True,
    ca.CA_CONFIGURE: False,
    ca.CA_ROTATE: False,
    backup.SNAPSHOT_SAVE: True,
    backup.SNAPSHOT_RESTORE: False,
    backup.SNAPSHOT_PREVIEW: True,
}

#: The limit on the clients of one site that write through one server within CLIENTS_WITHIN_S. Each takes a slot in the
#: deduplication table, from which another site must not be able to evict the clients that still await a result.
CLIENTS_MAX = 2048
CLIENTS_WITHIN_S = 30.0


def check_allowed(allowed: Container[str], name: str, datacenter: str) -> None:
    """Raise BadRequest unless the command, query or RPC method `name` may cross a link."""
    if name not in allowed:
        raise BadRequest(
            f"this request ({str(name)[:64]}) cannot cross a link between datacenters:"
            f" send it to an agent of {datacenter}"
        )


class Inbound:
    """Serves the verb "dc" to other sites. `verbs` has a handler for each verb that can follow it."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self.verbs: dict[str, Verb] = {"write": self._write}
        self.verbs |= {verb: partial(self._call, verb) for verb in ("act", "stream")}
        #: Set by `Federation.attach`, before any connection is accepted.
        self.dispatcher: Dispatcher
        #: By datacenter: when each of its clients last wrote, oldest first.
        self._clients: dict[str, OrderedDict[str, float]] = {}
        self._refusals = RateLimited(log, 60.0)
        self._refused: Counter[str] = Counter()  # requests that were refused before they were served

    def samples(self) -> Iterator[Sample]:
        for name in self._node.tables.links.rows:
            yield Sample("link.requests_refused", self._refused[name], name, is_counter=True)

    def handle(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        datacenter, verb, *rest = arguments
        sender = served.peer.link
        own = self._node.datacenter
        try:
            self._check(self._node.tables.links.get(sender), datacenter)
            if (handler := self.verbs.get(verb)) is None:
                raise Unknown(
                    f"datacenter {own} does not support {str(verb)[:64]!r} over a link: upgrade its servers",
                    Reason.UNKNOWN_AT_SITE,
                )
            handler(served, request_id, sender, rest)
        except RostraError as e:
            self._refused[sender] += 1
            self._refusals.info(
                "refused a request of another datacenter", key=sender, datacenter=sender, reason=e.message
            )
            raise

    def _check(self, link: LinkRow | None, datacenter: object) -> None:
        own = self._node.datacenter
        if datacenter != own:
            raise BadRequest(f"this is datacenter {own}, and requests do not pass through it to another")
        if link is None or not link.is_datacenter:
            raise Denied(f"datacenter {own} has not granted `{REQUESTS}` to the datacenter that asks")
        if link.state == CONFLICT:
            raise NoLeader(f"datacenter {own} refuses requests from {link.name}: {link.reason}")

    def _write(self, served: Served, request_id: int, sender: str, arguments: Sequence[Any]) -> None:
        origin, kind, args, caller = arguments
        client, sequence, first = origin_in(origin)
        caller = read_caller(caller)
        check_allowed(COMMANDS, kind, self._node.datacenter)
        self.dispatcher.check_write(served, kind, args)
        # The other site chooses its client IDs. Hashing keeps them apart from those of this site and of third sites.
        client = blake2b(f"{sender}/{client}".encode(), digest_size=16).hexdigest()
        self._admit(sender, client)
        self.dispatcher.submit_write(served, request_id, (client, sequence, first), kind, args, caller)

    def _admit(self, sender: str, client: str) -> None:
        """Note that a client of another site writes. Raises NoLeader if too many of them have written recently."""
        clients = self._clients.setdefault(sender, OrderedDict())
        now = self._node.clock()
        if client not in clients and len(clients) >= CLIENTS_MAX:
            if next(iter(clients.values())) > now - CLIENTS_WITHIN_S:
                raise NoLeader(
                    f"datacenter {self._node.datacenter} takes writes from at most {CLIENTS_MAX} agents of {sender}"
                    f" within {CLIENTS_WITHIN_S:g} s; retry later"
                )
            clients.popitem(last=False)
        clients[client] = now
        clients.move_to_end(client)

    def _call(self, verb: str, served: Served, request_id: int, sender: str, arguments: Sequence[Any]) -> None:
        check_allowed(METHODS, arguments[0], self._node.datacenter)
        self.dispatcher.handle_rpc(served, request_id, verb, arguments)
