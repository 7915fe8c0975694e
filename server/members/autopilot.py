"""Autopilot: the leader tracks the servers' health, promotes stable learners and removes dead servers.

`health_problem`, `update_health` and `plan` are pure functions that compute each server's health and the next steps.
`Autopilot` calls them periodically, and carries out the steps through `roster.py`, one Raft configuration change at a
time. The rules and names follow Consul's, with one difference: a dead voter is removed only if the removal shrinks the
quorum, or if a new server needs the dead voter's name. So a server that merely restarts usually remains a voter.
"""

import time
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.members.roster import Roster, Waiting, address_of, majority
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import LEARNER, Member
from rostra.server.state.engine.rows import AutopilotRow, MemberRow
from rostra.wire.errors import NoLeader, RostraError, Timeout
from rostra.wire.methods.raft import ClusterHealth

log = get("autopilot")

TICK_S = 0.5
#: The last-contact threshold is at least this many heartbeats, however short the configured one is.
HEARTBEATS_MISSED = 4
#: A server is unhealthy if it has lacked an entry for this long, or for the last-contact threshold if that is longer.
#: A slow disk or a burst of writes stays below it.
LAG_S_MAX = 3.0


class Observation(Struct, frozen=True):
    """The leader's current observations of one server."""

    member: Member
    status: str  # of the node: alive | failed | left; "" before it has enrolled
    version: str
    is_leader: bool
    is_up: bool
    last_contact_s: float
    last_index: int
    lag: int  # entries behind the leader
    lag_s: float  # the age of the oldest entry that it lacks


class Health(Struct, frozen=True):
    """A server's health and when it last changed. Times are on the leader's monotonic clock."""

    seen: Observation
    healthy: bool
    since: float  # when `healthy` last changed
    dead_since: float | None = None
    reason: str = ""  # why it is not healthy


class Step(Struct, frozen=True):
    what: str  # promote | remove | admit
    node_id: str
    name: str


def health_problem(seen: Observation, config: AutopilotRow, heartbeat_s: float) -> str:
    """Return why a server is not healthy enough to vote, or "" if it is."""
    if seen.is_leader:
        return ""
    threshold_s = max(config.last_contact_threshold_ms / 1000, HEARTBEATS_MISSED * heartbeat_s)
    if not seen.is_up:
        return "it has no connection to the leader"
    if seen.last_contact_s > threshold_s:
        return f"it has not responded to the leader for {seen.last_contact_s:.1f} s"
    if seen.lag_s > max(LAG_S_MAX, threshold_s):
        return f"its Raft log is {seen.lag_s:.0f} s behind the leader's"
    if seen.lag > config.max_trailing_logs:
        return f"its Raft log is {seen.lag} entries behind the leader's (MaxTrailingLogs is {config.max_trailing_logs})"
    if seen.status != "alive":
        return f"its agent has {seen.status or 'not enrolled'}"
    return ""


def update_health(
    before: Mapping[str, Health], seen: Iterable[Observation], config: AutopilotRow, heartbeat_s: float, now: float
) -> dict[str, Health]:
    """Return each server's health by id, computed from the leader's new observations.

    The previous health (`before`) supplies the times since which each server has been in its current state.
    """
    found = {}
    for one in seen:
        old = before.get(one.member.id)
        reason = health_problem(one, config, heartbeat_s)
        healthy = not reason
        is_dead = one.status in ("failed", "left") and not one.is_up and not one.is_leader
        since = old.since if old is not None and old.healthy == healthy else now
        dead_since = None
        if is_dead:
            dead_since = old.dead_since if old is not None and old.dead_since is not None else now
        found[one.member.id] = Health(one, healthy, since, dead_since, reason)
    return found


def plan(
    servers: Collection[Health],
    waiting: Collection[Waiting],
    rows: Mapping[str, MemberRow],
    config: AutopilotRow,
    now: float,
    invited: Collection[str] = (),
) -> list[Step]:
    """Return the promotions, removals and admissions to carry out, in that order. `Roster` validates each step again.

    `invited` holds the key hashes of nodes that joined with a server join token.
    """
    # Promoting early is safer than removing early, so there may briefly be one voter more than needed.
    return [
        *_promotions(servers, config, now),
        *_removals(servers, waiting, config, now),
        *_admissions(servers, waiting, rows, config, invited),
    ]


def _promotions(servers: Collection[Health], config: AutopilotRow, now: float) -> list[Step]:
    stable_s = config.server_stabilization_time_ms / 1000
    return [
        _step("promote", h.seen.member)
        for h in servers
        if h.seen.member.suffrage == LEARNER and h.healthy and now - h.since >= stable_s
    ]


def _removals(
    servers: Collection[Health], waiting: Collection[Waiting], config: AutopilotRow, now: float
) -> list[Step]:
    if not config.cleanup_dead_servers:
        return []
    stable_s = config.server_stabilization_time_ms / 1000
    dead = [h.seen.member for h in servers if h.dead_since is not None and now - h.dead_since >= stable_s]
    dead_voters = [m for m in dead if m.votes]
    steps = [_step("remove", m) for m in dead if not m.votes]
    count = sum(h.seen.member.votes for h in servers)
    lost = len(dead_voters)
    # Never remove more than a minority at once: a leader that cannot hear the others may itself be partitioned.
    if not lost or lost > (count - 1) // 2 or count - lost < config.min_quorum:
        return steps
    # Remove a server only if that shrinks the quorum, or if a new server is waiting for its name.
    gains = majority(count - lost) < majority(count)
    names = {w.name for w in waiting} if config.auto_admit_servers else set()
    return steps + [_step("remove", m) for m in dead_voters if gains or m.name in names]


def _admissions(
    servers: Collection[Health],
    waiting: Collection[Waiting],
    rows: Mapping[str, MemberRow],
    config: AutopilotRow,
    invited: Collection[str],
) -> list[Step]:
    names = {h.seen.member.name for h in servers}
    return [
        Step("admit", w.node_id, w.name)
        for w in waiting
        if w.name not in names and (config.auto_admit_servers or _is_expected(w, rows.get(w.name), invited))
    ]


def _is_expected(waiting: Waiting, row: MemberRow | None, invited: Collection[str]) -> bool:
    return is_returning(waiting, row) or (waiting.key_hash in invited and not was_removed(waiting, row))


def was_removed(waiting: Waiting, row: MemberRow | None) -> bool:
    """Return whether an operator removed this server, in which case its join token no longer admits it."""
    return row is not None and row.key_hash == waiting.key_hash and row.role == "server" and row.status == "left"


def is_returning(waiting: Waiting, row: MemberRow | None) -> bool:
    """Return whether the waiting server is a former member that autopilot removed while it was dead.

    Such a server's row has the status "failed", whereas removal by an operator sets "left".
    """
    return (
        row is not None
        and row.role == "server"
        and not row.voter
        and row.status == "failed"  # if it is alive, an operator removed it and its agent has enrolled since
        and (row.key_hash, row.node_id) == (waiting.key_hash, waiting.node_id)
    )


def failure_tolerance(servers: Iterable[Health]) -> int:
    """Return how many more voters can fail before the cluster loses its quorum."""
    votes = [h.healthy for h in servers if h.seen.member.votes]
    return max(0, sum(votes) - majority(len(votes)))


def _step(what: str, member: Member) -> Step:
    return Step(what, member.id, member.name)


class Autopilot:
    """The leader's autopilot loop, and the health report for operators."""

    def __init__(
        self,
        node: ServerNode,
        roster: Roster,
        *,
        heartbeat_s: float,
    ) -> None:
        self._node = node
        self._roster = roster
        self._heartbeat_s = heartbeat_s
        self._health: dict[str, Health] = {}
        self.rounds = 0  # health evaluations in this term
        self._refused = RateLimited(log, 60.0)

    @property
    def config(self) -> AutopilotRow:
        return self._node.store.tables.autopilot.get("") or AutopilotRow()

    async def run(self) -> None:
        while True:
            try:
                await self.tick()
            except NoLeader, Timeout:
                pass  # leadership was lost, or a change is not committed yet
            await next_tick(TICK_S)

    async def tick(self) -> None:
        raft = self._node.raft
        if raft is None or not raft.is_leader:
            # Start afresh in the next term.
            self._health = {}
            self.rounds = 0
            return
        await self._node.leader_index("default")  # raises NoLeader if leadership was lost
        await self._roster.sync_rows()
        servers = self._update_health()
        self.rounds += 1
        waiting = self._roster.waiting()
        rows = self._node.store.tables.members.rows
        if not raft.members_committed:
            return
        invited = self._node.store.tables.invited_servers()
        for step in plan(servers, waiting, rows, self.config, time.monotonic(), invited):
            try:
                await self._do(step)
            except NoLeader, Timeout:
                raise
            except RostraError as e:
                self._refused.warn(f"cannot {step.what} a server", key=step.node_id, server=step.name, reason=e.message)
            else:
                return  # plan the next step from fresh observations

    async def _do(self, step: Step) -> None:
        if step.what == "promote":
            await self._roster.promote(step.node_id)
            log.info("promoted a server to voter", server=step.name, id=step.node_id)
        elif step.what == "remove":
            await self._roster.remove_dead(step.node_id)
            log.warn(
                "autopilot removed a dead server from the cluster; it is admitted again if it returns",
                server=step.name,
                id=step.node_id,
            )
        else:
            await self._roster.admit(node_id=step.node_id)

    def _update_health(self) -> Sequence[Health]:
        self._health = update_health(self._health, self._observe(), self.config, self._heartbeat_s, time.monotonic())
        return list(self._health.values())

    def _observe(self) -> list[Observation]:
        raft = self._node.raft
        rows = self._node.store.tables.members
        if raft is None or not raft.is_leader:
            raise NoLeader
        peers = {p.id: p for p in raft.peers()}
        last = max((p.match_index + p.lag_entries for p in peers.values()), default=raft.commit_index)
        found = []
        for member in raft.members:
            row = rows.get(member.name)
            peer = peers.get(member.id)
            known = row is not None and row.key_hash == member.key_hash
            found.append(
                Observation(
                    member,
                    status=row.status if row is not None and known else "",
                    version=row.version if row is not None and known else "",
                    is_leader=member.id == self._node.node_id,
                    is_up=peer is not None and peer.is_up,
                    last_contact_s=peer.last_contact_s if peer is not None else 0.0,
                    last_index=peer.match_index if peer is not None else last,
                    lag=peer.lag_entries if peer is not None else 0,
                    lag_s=peer.lag_s if peer is not None else 0.0,
                )
            )
        return found

    def health(self) -> ClusterHealth:
        """Return the health report of the cluster and of each server. Raises NoLeader on a follower."""
        servers = self._update_health()
        raft = self._node.raft
        assert raft is not None
        to_wall = time.time() - time.monotonic()
        return {
            "healthy": all(h.healthy for h in servers),
            "failure_tolerance": failure_tolerance(servers),
            "leader": self._node.node_id,
            "term": raft.term,
            "servers": [
                {
                    "id": h.seen.member.id,
                    "name": h.seen.member.name,
                    "address": address_of(h.seen.member),
                    "serf_status": h.seen.status or "none",
                    "version": h.seen.version,
                    "leader": h.seen.is_leader,
                    "voter": h.seen.member.votes,
                    "suffrage": h.seen.member.suffrage,
                    "last_contact_ms": 0 if h.seen.is_leader else round(h.seen.last_contact_s * 1000),
                    "last_term": raft.term if h.seen.is_up or h.seen.is_leader else 0,
                    "last_index": h.seen.last_index,
                    "lag": h.seen.lag,
                    "lag_ms": round(h.seen.lag_s * 1000),
                    "healthy": h.healthy,
                    "reason": h.reason,
                    "stable_since_ms": round((h.since + to_wall) * 1000),
                }
                for h in servers
            ],
        }
