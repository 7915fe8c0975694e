"""Enrolment: binds each node name to the node's key. Every connecting agent is checked here before it is served.

The Raft log binds a name to the first key that presents the name. `enrolment_problem` checks in advance whether the
state machine would refuse the binding, so that a node that keeps retrying adds no log entries.

A name passes to another key only when its current holder has failed, is connected to no server, and does not respond to
a probe. A node with a join token for that exact name need not wait for the failure detector: `displace_holder` marks
the holder as failed at once, unless the holder shows a sign of life.

Anyone who knows the `encrypt` key may enrol. So new names are rate limited (`EnrolmentLimiter`), and the number of
unused names is capped. The RPC endpoint, `methods/join.py` and `roster.py` call this module.
"""

import asyncio
import ipaddress
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability.log import get
from rostra.server.leader.failure_detector import SILENT_S
from rostra.server.leader.node_health import UNUSED_S, is_unused
from rostra.server.leader.session_timeouts import may_still_hold_locks
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import About, Peer, about_node
from rostra.server.rpc.fanout import call_servers
from rostra.server.settings import ServerSettings
from rostra.server.state.access.token_holders import PRESENT, REPLACED
from rostra.server.state.discovery.catalog import SERF_HEALTH, Register
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.membership.cluster import BindNode, SetMemberStatus
from rostra.server.state.membership.failure import serf_health
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.methods.members import IS_AGENT_CONNECTED, AgentKey
from rostra.wire.rpc import RpcClient
from rostra.wire.values.shell import shell_words

log = get("enrolment")

#: How long a refusal is cached, because a refused node keeps retrying.
REFUSED_S = 1.0
REFUSED_MAX = 1024
#: The burst of new names from one address, on each server. A whole datacenter may be deployed at once from behind one
#: NAT address.
BURST = 256
#: The rate of new names after the burst.
EACH_SECOND = 1.0
SOURCES_MAX = 4096
#: The cluster-wide limit on names that were enrolled but never used.
UNUSED_MAX = 1024
#: The interval at which those names are counted.
COUNT_EVERY_S = 1.0
#: The number of previous holders of names that are remembered, to tell them why they are refused.
TAKEN_MAX = 1024
#: The timeout for asking other servers whether a node is connected to them.
ASK_S = 1.0


class EnrolmentLimiter:
    """A pure token-bucket rate limiter for new node names, per source address."""

    def __init__(self) -> None:
        self._buckets: LimitedMap[str, TokenBucket] = LimitedMap(SOURCES_MAX)

    def allow(self, address: str, now: float) -> bool:
        source = _source(address)
        bucket = self._buckets.get(source) or TokenBucket(rate=EACH_SECOND, burst=BURST)
        self._buckets[source] = bucket
        return bucket.take(now)


class Enrolment:
    """Binds node names to keys.

    `server_id(key_hash)` returns the id of the server with that key, or None. `holds(name, key)` tells whether a node
    is connected to this server. `others()` returns (name, RPC client) for each other reachable server. `probe(member)`
    tells whether a node responds.
    """

    def __init__(
        self,
        node: ServerNode,
        settings: ServerSettings,
        *,
        server_id: Callable[[str], str | None],
        holds: Callable[..., bool],
        others: Callable[[], Iterable[tuple[str, RpcClient]]],
        probe: Callable[[MemberRow], Awaitable[bool]],
        on_enrolled: Callable[[], None],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node = node
        self._settings = settings
        self._now = now
        self._server_id = server_id
        self._on_enrolled = on_enrolled
        self._holds = holds
        self._others = others
        self._probe = probe
        self._pace = EnrolmentLimiter()
        self._unused = 0
        self._counted_at = float("-inf")
        # (name, previous key) -> (new key, time of the change in ms)
        self._taken: LimitedMap[tuple[str, str], tuple[str, int]] = LimitedMap(TAKEN_MAX)
        # (name, key) -> (expiry, reason). Caching the exception itself would keep connections alive through its frames.
        self._refused: LimitedMap[tuple[str, str], tuple[float, str]] = LimitedMap(REFUSED_MAX)

    async def enrol(self, peer: Peer, *, gone: str = "") -> None:
        """Bind a new node name to the peer's key, or check an existing binding. Raises Conflict or NoLeader.

        Before a name passes to another key, its current holder is normally probed, to make sure that it is down. Pass
        the holder's key hash as `gone` to skip that probe, if `displace_holder` has just found it down.
        """
        s = self._settings
        about = self._about(peer)
        if peer.local:
            if peer.name != s.node_name:
                raise Conflict(f"the server of this host is called {s.node_name}, not {peer.name}")
            return
        refused = self._refused.get((peer.name, peer.key_hash))
        if refused is not None and self._now() < refused[0]:
            raise Conflict(refused[1])
        role = "client" if self._server_id(peer.key_hash) is None else "server"
        if role == "client" and peer.about.get("has_server_process") is True:
            raise Conflict(f"{peer.name} is not a server of this cluster, and its agent cannot join as a client")
        known = self._node.store.tables.members.get(peer.name)
        if known is not None and known.key_hash == peer.key_hash and known.status == "alive":
            seen = (known.node_id, known.role, known.address, known.serf_port, known.version)
            if seen == (peer.node_id, role, about.address, about.serf_port, about.version):
                return
        await self._node.barrier("default")
        holder = self._node.tables.holders.get((peer.name, peer.key_hash))
        try:
            known = self._node.store.tables.members.get(peer.name)
            if problem := self._why_replaced(peer):
                raise Conflict(problem)
            if problem := enrolment_problem(self._node.store.tables, peer.name, peer.node_id, peer.key_hash):
                raise Conflict(self._why_taken(peer, known) or problem)
            if known is None or known.key_hash != peer.key_hash:
                await self._check_new(peer, None if known is None or known.key_hash == gone else known)
            await self._node.own_write(
                BindNode(
                    name=peer.name,
                    key_hash=peer.key_hash,
                    role=role,
                    address=about.address,
                    node_id=peer.node_id,
                    serf_port=about.serf_port,
                    version=about.version,
                ),
                hold_s=5.0,
            )
        except Conflict as e:
            self._refused[peer.name, peer.key_hash] = (self._now() + REFUSED_S, e.message)
            raise
        if known is not None and known.key_hash != peer.key_hash:
            log.warn(
                "node name reassigned to another key",
                node=peer.name,
                key_before=known.key_hash,
                key_now=peer.key_hash,
                was=known.status,
                address=about.address,
                peer=peer.address,
            )
        if holder is not None and holder.state != PRESENT:
            await self._node.barrier("default")  # the agent's first requests need its resumed tokens
        self._on_enrolled()

    async def displace_holder(self, peer: Peer) -> str:
        """Mark the current holder of a node name as failed, so that `peer`, whose join token is for that name, can take
        it.

        This ends the holder's sessions. Return the holder's key hash, or "" if no node was displaced. Raises Conflict
        if the holder responds to a probe or was just heard from. May also raise NoLeader.
        """
        node = self._node
        self._about(peer)
        await node.barrier("default")
        if (known := self._displaceable_holder(peer)) is None:
            return ""
        if problem := await self._why_it_stays(known, peer):
            raise Conflict(problem)
        if known.status != "left":  # the catalog may not yet show a recent failure
            is_its = await node.own_write(SetMemberStatus(known.name, "failed", known.key_hash), hold_s=5.0)
            listed = node.store.tables.nodes.get(node.store.tables.node_name(known.name))
            if is_its and listed is not None and listed.id == known.node_id:
                failed = Register(node=listed.name, skip_node_update=True, checks=(serf_health(False),))
                await node.own_write(failed, hold_s=5.0)
            await node.barrier("default")
        return known.key_hash

    def _displaceable_holder(self, peer: Peer) -> MemberRow | None:
        known = self._node.store.tables.members.get(peer.name)
        return None if known is None or known.key_hash == peer.key_hash or known.voter else known

    async def _why_it_stays(self, known: MemberRow, peer: Peer) -> str:
        """Return the reason why `peer` may not take over an existing member's node name, or "" if the takeover is
        allowed.

        The takeover is refused if that member (`known`) is alive, or if `peer` conflicts with another live node.
        """
        if where := await self.sign_of_life(known, SILENT_S):  # a host without power leaves connections open
            return _in_use(known, where)
        return _clash(self._node.store.tables, peer.name, peer.node_id, peer.key_hash)

    async def refusal(self, peer: Peer, *, is_invited: bool = False) -> str:
        """Return why the node would be refused now, as far as this server knows, or "". Raises BadRequest.

        `is_invited` means that the node has a join token for this exact name.
        """
        self._about(peer)
        if is_invited and (previous := self._displaceable_holder(peer)) is not None:
            return await self._why_it_stays(previous, peer)
        tables = self._node.store.tables
        known = tables.members.get(peer.name)
        if known is not None and known.key_hash == peer.key_hash and known.status == "alive":
            return ""
        problem = enrolment_problem(tables, peer.name, peer.node_id, peer.key_hash)
        return self._why_replaced(peer) or (problem and (self._why_taken(peer, known) or problem))

    def _about(self, peer: Peer) -> About:
        own = self._settings.datacenter
        about = about_node(peer.about, own, peer.address)
        if about.datacenter != own:
            raise BadRequest(
                f"node {peer.name} is in datacenter {about.datacenter!r}, this server in {own!r}:"
                " -datacenter has to be the same"
            )
        return about

    # -- new and reassigned names ----------------------------------------------------------------------------------

    async def _check_new(self, peer: Peer, known: MemberRow | None) -> None:
        """Raise Conflict if the name is not free, or if too many names are being enrolled."""
        now = self._now()
        if now - self._counted_at > COUNT_EVERY_S:
            self._unused = sum(map(is_unused, self._node.store.tables.members.rows.values()))
            self._counted_at = now
        if self._unused >= UNUSED_MAX:
            raise Conflict(
                f"{self._unused} node names are enrolled but unused (limit {UNUSED_MAX}): each is removed"
                f" {UNUSED_S:.0f} s after its node has failed, unless a migration copies that node, or at once with"
                " `rostra force-leave -prune NAME`; this node tries again by itself"
            )
        if not self._pace.allow(peer.address, now):
            raise Conflict(
                f"{BURST} new node names have come from {peer.address} in a short time, and server {self._node.name}"
                f" accepts at most {EACH_SECOND:.0f} per second from one address: this node tries again by itself"
            )
        if known is not None and (where := await self.sign_of_life(known)):
            raise Conflict(_in_use(known, where))
        self._unused += 1

    async def sign_of_life(self, member: MemberRow, within_s: float = math.inf) -> str:
        """Return a phrase that says how `member` is known to be alive, or "" if there is no sign of life.

        A node that is marked failed can still be alive: its agent may have stalled, or its server may be unable to
        reach the leader. A connection to a server counts only if it was used in the last `within_s` seconds.
        """
        if self._holds(member.name, member.key_hash, within_s):
            return f"has a connection to server {self._node.name}"
        if await self._node.read(partial(may_still_hold_locks, member)):
            return "has sessions that last until its `session_failure_timeout` has passed"
        args: AgentKey = {"name": member.name, "key_hash": member.key_hash}
        if within_s < math.inf:
            args["within_s"] = within_s
        # A server without a reply is down, so it has no connections.
        asking = call_servers(self._others(), IS_AGENT_CONNECTED, args, timeout_s=ASK_S)
        responds, replies = await asyncio.gather(self._probe(member), asking)
        if responds:
            return f"responds at {member.address}"
        return next((f"has a connection to server {name}" for name, is_held in replies if is_held is True), "")

    # -- displaced nodes -------------------------------------------------------------------------------------------

    def bound(self, name: str, key_hash: str, key_before: str, at_ms: int) -> None:
        """Record that the Raft log bound a name to a key. `key_before` is "" if the name was free."""
        self._taken.pop((name, key_hash), None)
        if key_before:
            self._taken[name, key_before] = (key_hash, at_ms)

    def _why_replaced(self, peer: Peer) -> str:
        holder = self._node.tables.holders.get((peer.name, peer.key_hash))
        if holder is None or holder.state != REPLACED or peer.join_token:
            return ""
        return (
            f"this node was removed, and {_of(peer.name)} has since gone to another node key: empty this node's data"
            " directory, and join it as a new node"
        )

    def _why_taken(self, peer: Peer, known: MemberRow | None) -> str:
        key_hash, at_ms = self._taken.get((peer.name, peer.key_hash), ("", 0))
        if known is None or known.key_hash != key_hash:
            return ""
        at = show_time(at_ms / 1000)
        return (
            f"{_of(peer.name)} went to another node key ({key_hash[:16]}… at {known.address}) at {at}, while this node"
            f" ({peer.key_hash[:16]}…) was not alive: if that one is not yours, somebody else knows `encrypt`; stop it,"
            f" run `rostra force-leave {shell_words(peer.name)}`, and this node is admitted again"
        )


def enrolment_problem(tables: Lookups, name: str, node_id: str, key_hash: str) -> str:
    """Return why the state machine would refuse this name and node id, or "".

    Checking first keeps commands that would be refused out of the Raft log.
    """
    known = tables.members.get(name)
    if known is not None and known.key_hash != key_hash and (known.voter or known.status == "alive"):
        gone = (
            f"if that server is gone for good, run `rostra operator raft remove-peer -id={shell_words(known.node_id)}`"
            " first; else restore its node key"
            if known.voter
            else (
                "if this node replaces it, retry after that (a client retries automatically);"
                " otherwise choose another node name"
            )
        )
        state = "is a server" if known.voter else "is considered alive until it has been unreachable for a few seconds"
        return f"{_of(name)} belongs to another node key ({known.address}), and that node {state}: {gone}"
    return _clash(tables, name, node_id, key_hash) or _listed_problem(tables, name, node_id)


def _clash(tables: Lookups, name: str, node_id: str, key_hash: str) -> str:
    """Describe a conflict with a live node of another name, or return ""."""
    for other in tables.members_like(name, key_hash, node_id):
        if other.name == name or not (other.voter or other.status == "alive"):
            continue
        if other.name.lower() == name.lower():
            return f"{_of(name)} differs only by case from that of node {other.name} ({other.address})"
        if other.key_hash == key_hash:
            return (
                f"{_of(name)} presents the key of node {other.name} ({other.address}), which is alive: if this data"
                " directory is a copy, remove node-id and tls/ in it; if the node was renamed, wait until its old name"
                " has failed"
            )
        if other.node_id == node_id:
            return (
                f"{_of(name)} has the node id {node_id} of node {other.name} ({other.address}), which is"
                " alive: remove the file node-id in one's data directory, or give it another -node-id"
            )
    return ""


def _listed_problem(tables: Lookups, name: str, node_id: str) -> str:
    listed = tables.nodes.get(tables.node_name(name))
    if listed is not None and listed.id and listed.id != node_id:
        # The leader could not register the node under this id: see `catalog.Register`.
        check = tables.checks.get((listed.name, SERF_HEALTH))
        if check is not None and check.status == "passing":
            return (
                f"{_of(name)} is listed in the catalog with node id {listed.id} ({listed.address}) and passing:"
                " wait until that one has failed, or deregister it"
            )
    return ""


def _in_use(known: MemberRow, where: str) -> str:
    return (
        f"{_of(known.name)} belongs to another node key ({known.address}), and that node {where}: choose another node"
        " name, or stop that node's agent first"
    )


def _source(address: str) -> str:
    """Return the rate limit key of an address: the address itself, or its /64 for IPv6."""
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is None:
        return str(ipaddress.ip_network((ip, 64), strict=False))
    return address


def _of(name: str) -> str:
    return f"node name {name!r}"
