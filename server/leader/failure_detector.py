"""The failure detector: decides which nodes to probe, and when a node has failed (ADR 11).

A node that no server has heard from recently is *suspect*. Each suspect is queued for a *trial*, which is a fixed
number of probe rounds. The node has failed if it responds to none of the probes. The trial is repeated once if its
result is in doubt: many nodes are silent, the node's host is still up, or the leader has stalled.

A *port check* is a plain TCP connection to a node's join port. The kernel accepts it however slow the agent is, but
not once the agent or its host is dead. If several nodes are silent at once, or the leader itself stalls, overload is
the likely cause. A node with an open port then counts as *slow*, and its trial is postponed. Probes would only add to
the overload, because each is a TLS handshake, and so would failures, because each is a change for many watches.

The detector does no I/O. The caller (`node_health.py`) supplies the time and the followers' reports of connected
agents, and has `probing.py` send the probes. Periodically the caller passes all members to `look`, in batches of any
size, and then calls `plan` once.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec import Struct

from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.server.state.engine.rows import MemberRow
from rostra.wire.conventions.jitter import respite_s, spread_s

#: A node that no server has heard for this long is suspect. Agents ping, and followers report, every 0.5 s. In a large
#: fleet, `respite_s` is added to this and to MISSED_S.
SILENT_S = 2.0
#: A node that is not alive becomes alive again if it was heard within this time.
BACK_S = 1.5
#: A trial's number of probe rounds.
ROUNDS = 4
#: The interval of the rounds. Probes overlap, because on a lossy link a handshake takes longer than a round.
ROUND_S = 0.45
#: The wait after the last round.
VERDICT_S = 0.7
#: The number of other agents that probe indirectly in each round, besides the leader.
WITNESSES = 3
#: The rate of probe rounds across all trials, since each may cost the leader a handshake.
ROUNDS_EACH_SECOND = 200.0
#: The burst of probe rounds. It lets a leader that plans only twice a second reach the rate.
ROUNDS_AT_ONCE = 100.0
#: If more than this share of the fleet is suspect, the network is the likely cause, so each gets a second trial after
#: RETRY_S.
SUSPECTS_MAX_SHARE = 0.05
RETRY_S = 2.0
#: Above both that share and this number of suspects, the probes themselves are a significant load.
CROWD = 50
#: This many silent nodes suggest overload, until CALM_S after their number has fallen.
SEVERAL = 10
CALM_S = 10.0
#: A node that has been silent for this long no longer counts as slow, even if its port is open.
SLOW_MAX_S = 60.0
#: The rate of port checks before trials. Each costs the leader about a tenth of a probe.
CHECKS_EACH_SECOND = 400.0
#: The burst of port checks.
CHECKS_AT_ONCE = 200.0
#: A longer gap between plans means that the leader stalled. Its probes were late, and responses may be unread.
STALL_S = 1.0
#: After an election every agent gets this long to be heard again: its server may be the one that died.
GRACE_S = 15.0
#: The time for agents to find another server after theirs stops reporting. This and GRACE_S grow with the fleet.
MOVING_S = 10.0
#: A live server reports again within this time, and by then has heard each of its live agents again.
MISSED_S = 1.25
#: How long the agent of a node that leaves, or is restarted, may take to stop.
PARTING_S = 5.0
#: How long the restart of an agent may take, where it was announced.
RESTART_S = 20.0

#: A node's name and key hash. A name can pass to another key, and a key can take another name.
Node = tuple[str, str]


class Round(NamedTuple):
    """One round of probes of a suspect node (`member`).

    The leader probes the node directly. In addition, each server whose ID is in `through` asks one of its agents to
    probe the node. `is_late` means that the node is about to be declared failed, so the leader also checks whether the
    node's host is up.
    """

    member: MemberRow
    through: tuple[str, ...]
    is_late: bool = False


class Plan(NamedTuple):
    """The probes and port checks to start, and the nodes to mark as failed.

    `too_many` is normally 0. If so many nodes are suspect that a network problem is the likely cause, it is the number
    of silent nodes.
    """

    rounds: list[Round]
    port_checks: list[MemberRow]
    failed: list[MemberRow]
    too_many: int


class _Suspect(Struct):
    member: MemberRow
    since: float
    rounds: int = 0
    due: float = 0.0  # its next round, or its verdict
    is_host_up: bool = False
    port_open_at: float = -math.inf

    @property
    def is_late(self) -> bool:
        return ROUNDS - 1 <= self.rounds <= ROUNDS


class FailureDetector:
    """The leader's failure detector, which tracks when each node was last heard from and schedules probes of silent
    nodes.

    The cost of one call does not grow with the cluster: `plan` limits the probe rate, and `look` gets the members in
    batches.
    """

    def __init__(self) -> None:
        self._restarting: dict[str, float] = {}  # key of a node -> when it announced a restart
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """Reset the detector, because this server has just become the leader."""
        self.since = now
        self.heard_at: dict[Node, float] = {}
        self._via: dict[Node, str] = {}  # the follower that heard it last
        self._expected: dict[Node, float] = {}  # nodes never heard -> when they were first missed
        self._reported: dict[str, tuple[float, float]] = {}  # follower -> (last report, last before a gap)
        self._new: dict[Node, _Suspect] = {}  # suspects in the order of their port checks
        self._waiting: dict[Node, _Suspect] = {}  # suspects in the order of their trials
        self._trials: dict[Node, _Suspect] = {}
        self._seeking: dict[Node, float] = {}  # when it answered a probe while many were silent
        self._slow: dict[Node, float] = {}  # silent nodes whose trial is postponed -> when their port was open
        self._is_crowded = False  # many nodes are silent
        self._respite_s = 0.0
        self._doubted_at = self._stalled_at = self._several_at = -math.inf
        self._planned_at = now
        self._checks = TokenBucket(rate=CHECKS_EACH_SECOND, burst=CHECKS_AT_ONCE)
        self._allowance = TokenBucket(rate=ROUNDS_EACH_SECOND, burst=ROUNDS_AT_ONCE)
        self._turn = 0

    # -- what is known ----------------------------------------------------------------------------------------

    def reported(self, server: str, now: float) -> None:
        """Record that a follower has sent its report of connected agents."""
        last, lost = self._reported.get(server, (now, -math.inf))
        self._reported[server] = now, last if now - last > MISSED_S else lost

    def heard(self, node: Node, at: float, server: str = "") -> None:
        """Record the latest time at which a node was known to be alive.

        `server` is the ID of the follower that reported the node. It is "" if the leader heard from the node directly,
        or if the node is a server.
        """
        if at > self.heard_at.get(node, -math.inf):
            self.heard_at[node] = at
            self._via[node] = server

    def answered(self, node: Node, now: float) -> None:
        """Record that `node` responded to a probe.

        If many nodes are silent, a node that responds is probably looking for a server to connect to, so it gets a
        grace period. Probing all such nodes repeatedly would use the CPU time that they need to reconnect.
        """
        self.heard(node, now)
        if self._is_crowded:
            self._seeking[node] = now

    def host_is_up(self, node: Node) -> None:
        """Record that a suspect's host is up, so its agent may only be short of CPU or restarting.

        The call is ignored during the first rounds of probes, when a dead agent's socket may still be open.
        """
        if (suspect := self._trials.get(node)) is not None and suspect.is_late:
            suspect.is_host_up = True

    def port_is_open(self, node: Node, now: float) -> None:
        """Record that a suspect's join port has accepted a connection, so its agent exists."""
        self.host_is_up(node)
        if (suspect := self._trials.get(node) or self._waiting.get(node)) is not None:
            suspect.port_open_at = now

    def expect_restart(self, key_hash: str, now: float) -> None:
        self._restarting[key_hash] = now

    def forget(self, node: Node) -> None:
        for known in (self.heard_at, self._via, self._expected, self._seeking):
            known.pop(node, None)
        self._clear_suspicion(node)

    def _clear_suspicion(self, node: Node) -> None:
        for known in (self._new, self._waiting, self._trials, self._slow):
            known.pop(node, None)

    def keep_only(self, members: Sequence[MemberRow]) -> None:
        """Forget the nodes that are not in `members`. Do nothing until many such nodes have accumulated."""
        if len(self.heard_at) + len(self._expected) > 3 * len(members) + 64:
            for node in (self.heard_at.keys() | self._expected.keys()) - {(m.name, m.key_hash) for m in members}:
                self.forget(node)

    def silence_s(self, member: MemberRow, now: float) -> float:
        return now - self.heard_at.get((member.name, member.key_hash), -math.inf)

    def is_silent(self, member: MemberRow, now: float) -> bool:
        return self.silence_s(member, now) > SILENT_S + self._respite_s

    @property
    def suspects(self) -> int:
        """The number of silent nodes that await a verdict, including the slow ones."""
        return len(self._new) + len(self._waiting) + len(self._trials) + len(self._slow)

    @property
    def slow(self) -> int:
        return len(self._slow)

    # -- what follows -----------------------------------------------------------------------------------------

    def look(self, members: Iterable[MemberRow], fleet: int, now: float) -> int:
        """Mark the silent nodes among `members` as suspects, and clear the suspicion of the others.

        Return how many of `members` have the status "alive". `fleet` is the total number of members in the cluster.
        """
        self._respite_s = respite_s(fleet)
        alive = 0
        lately = now - SILENT_S - self._respite_s
        heard_at = self.heard_at
        has_suspects = bool(self.suspects)
        for member in members:
            node = (member.name, member.key_hash)
            is_alive = member.status == "alive"
            alive += is_alive
            if is_alive and heard_at.get(node, -math.inf) < lately and now > self._excused_until(node, fleet, now):
                self._suspect(node, member, fleet, now)
            elif has_suspects:
                self._clear_suspicion(node)
        return alive

    def _suspect(self, node: Node, member: MemberRow, fleet: int, now: float) -> None:
        """Make a silent node a suspect, unless it is one already or was recently found to be slow."""
        if (suspect := self._trials.get(node) or self._waiting.get(node) or self._new.get(node)) is not None:
            suspect.member = member
        elif now > self._slow.get(node, -math.inf) + MOVING_S + spread_s(fleet) or not self._may_be_slow(node, now):
            self._slow.pop(node, None)
            self._new[node] = _Suspect(member, now)

    def _may_be_slow(self, node: Node, now: float) -> bool:
        """Return whether a node has been silent for less than `SLOW_MAX_S`."""
        return now < self.heard_at.get(node, self._expected.get(node, now)) + SLOW_MAX_S

    def _excused_until(self, node: Node, fleet: int, now: float) -> float:
        """Return the time until which a silent node is not suspected.

        A node gets this grace period if it announced a restart, is new to this leader, or is reconnecting to another
        server.
        """
        last = self.heard_at.get(node, -math.inf)
        until = -math.inf
        announced = self._restarting.get(node[1])
        if announced is not None and last < announced + PARTING_S:  # otherwise the restarted agent was heard
            until = announced + RESTART_S
        if last == -math.inf:
            return max(until, self.since + GRACE_S + spread_s(fleet), self._expected.setdefault(node, now) + SILENT_S)
        if self._seeking.get(node) == last:
            until = max(until, last + MOVING_S + spread_s(fleet))
        for ended in self._reported.get(self._via[node], ()):
            if last <= ended < last + MISSED_S + self._respite_s:  # its server fell silent at the same time
                until = max(until, ended + MOVING_S + spread_s(fleet))
        return until

    def plan(self, alive: int, servers: Sequence[str], now: float) -> Plan:
        """Return the probes to start and the nodes that have failed.

        `alive` is the number of alive members, summed over the calls of `look`. `servers` are the IDs of the servers
        whose agents can probe indirectly.
        """
        self._restarting = {key: since for key, since in self._restarting.items() if now < since + RESTART_S}
        # `look` renews the entries of members, so an old entry is that of a node that was removed or renamed.
        while self._slow and now > self._slow[oldest := next(iter(self._slow))] + SLOW_MAX_S:
            del self._slow[oldest]
        too_many = self.suspects if self.suspects > max(1, alive * SUSPECTS_MAX_SHARE) else 0
        if now - self._planned_at > STALL_S:
            self._stalled_at = self._doubted_at = now
        if too_many:
            self._doubted_at = now
        if self.suspects >= SEVERAL:
            self._several_at = now
        self._planned_at = now
        self._is_crowded = too_many > CROWD
        plan = Plan([], [], [], too_many)
        # Serve running trials first, or none would finish while more nodes fall silent.
        self._continue_trials(plan, servers, now)
        self._check_ports(plan, now)
        self._start_trials(plan, servers, now)
        return plan

    def _continue_trials(self, plan: Plan, servers: Sequence[str], now: float) -> None:
        for node, suspect in list(self._trials.items()):
            is_doubted = suspect.is_host_up or self._doubted_at >= suspect.since
            if not self.is_silent(suspect.member, now):
                del self._trials[node]
            elif self._is_slow(node, suspect, now):
                self._slow[node] = self._trials.pop(node).port_open_at
            elif now < suspect.due + (RETRY_S if is_doubted and suspect.rounds == ROUNDS else 0.0):
                continue
            elif suspect.rounds == (2 * ROUNDS if is_doubted else ROUNDS):
                plan.failed.append(self._trials.pop(node).member)
            elif self._allowance.take(now):
                plan.rounds.append(self._round(suspect, servers, now))

    def _check_ports(self, plan: Plan, now: float) -> None:
        """Queue the new suspects for their trials. During an overload, check their ports first."""
        for node in list(islice(self._new, int(CHECKS_AT_ONCE))):
            if now < self._several_at + CALM_S and self._may_be_slow(node, now):
                if not self._checks.take(now):
                    break
                self._new[node].due = now + ROUND_S
                plan.port_checks.append(self._new[node].member)
            self._waiting[node] = self._new.pop(node)

    def _start_trials(self, plan: Plan, servers: Sequence[str], now: float) -> None:
        for node, suspect in list(islice(self._waiting.items(), int(CHECKS_AT_ONCE))):
            if self._is_slow(node, suspect, now):
                self._slow[node] = self._waiting.pop(node).port_open_at
            elif now >= suspect.due and self._allowance.take(now):
                self._trials[node] = self._waiting.pop(node)
                plan.rounds.append(self._round(suspect, servers, now))

    def _is_slow(self, node: Node, suspect: _Suspect, now: float) -> bool:
        """Return whether overload explains a suspect's silence: that of many hosts, or the leader's own."""
        is_overloaded = now < self._several_at + CALM_S or self._stalled_at >= suspect.port_open_at
        return is_overloaded and suspect.port_open_at >= suspect.since and self._may_be_slow(node, now)

    def _round(self, suspect: _Suspect, servers: Sequence[str], now: float) -> Round:
        suspect.rounds += 1
        suspect.due = now + (ROUND_S if suspect.rounds % ROUNDS else VERDICT_S)
        first, self._turn = self._turn, self._turn + WITNESSES
        through = tuple(servers[n % len(servers)] for n in range(first, self._turn)) if servers else ()
        return Round(suspect.member, through, suspect.is_late)


#: The number of agents per server that act as indirect probers.
WITNESSES_MAX = 64
#: The most probes per second for each of them.
ASKED_EACH_SECOND = 8.0


class ProberRotation:
    """The agents that probe indirectly for one server, by node name, in round-robin order."""

    def __init__(self) -> None:
        self._next: dict[str, TokenBucket] = {}  # in the order of their turns

    def add(self, name: str) -> bool:
        """Add an agent to the indirect probers. Return False if this server already has the maximum number of
        probers.
        """
        if name not in self._next and len(self._next) < WITNESSES_MAX:
            self._next[name] = TokenBucket(rate=ASKED_EACH_SECOND, burst=ASKED_EACH_SECOND)
        return name in self._next

    def remove(self, name: str) -> None:
        self._next.pop(name, None)

    def pick(self, is_fit: Callable[[str], bool], now: float) -> str:
        """Return the node name of the next prober that passes `is_fit` and is within its rate limit, or "" if there is
        none.
        """
        for name, allowance in self._next.items():
            if is_fit(name) and allowance.take(now):
                self._next[name] = self._next.pop(name)
                return name
        return ""
