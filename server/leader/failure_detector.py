"""Which nodes have failed: who is suspect, who probes whom and how often, and when a verdict has to wait (ADR 11).

Pure: the caller gives the time, tells what servers have heard, and carries the plans out (`duties.py`, `probing.py`).
In each round it shows all members to `look`, in slices of any size, and then asks for one `plan`.

    heard --silent--> suspect --its turn--> on trial --ROUNDS of probes, no answer--> failed

A trial is repeated once where its verdict is in doubt: many are silent, the host is up, or the leader has stood still.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from rostra.server.state.rows import MemberRow
from rostra.wire.jitter import respite_s, spread_s

#: A node that no server has heard for this long is suspect. Agents ping, and followers report, every 0.5 s.
#: In a large fleet `respite_s` comes on top of it, and of MISSED_S.
SILENT_S = 2.0
#: A node that does not count as alive is back where it was heard within this time.
BACK_S = 1.5
#: A trial has so many rounds of probes, so far apart, and ends so long after the last. Probes overlap: on a link that
#: loses packets, a handshake takes longer than a round.
ROUNDS, ROUND_S, VERDICT_S = 4, 0.45, 0.7
#: So many other agents probe in each round, beside the leader.
WITNESSES = 3
#: Of all trials together: each round may cost the leader a handshake. A leader that plans only twice a second keeps
#: the rate.
ROUNDS_EACH_SECOND, ROUNDS_AT_ONCE = 200.0, 100.0
#: With more suspects than this share of the fleet it is rather the network: each has a second trial, so much later.
SUSPECTS_MAX_SHARE, RETRY_S = 0.05, 2.0
#: With more suspects than that and than these, their probes are a load themselves.
CROWD = 50
#: A leader whose plans are further apart has stood still. Its probes were late, and their answers may lie unread.
STALL_S = 1.0
#: After an election every agent gets this long to be heard again: its server may be the one that died.
GRACE_S = 15.0
#: The agents of a server that reports no more get this long to find another one. Both times grow with the fleet.
MOVING_S = 10.0
#: A server that lives reports again within this time, and would have heard a living agent again.
MISSED_S = 1.25
#: How long the agent of a node that leaves, or is restarted, may take to stop.
PARTING_S = 5.0
#: How long the restart of an agent may take, where it was announced.
RESTART_S = 20.0

#: Name and hash of the key. A name may go to another key, and a key may take another name.
Node = tuple[str, str]


class Round(NamedTuple):
    """The leader probes `member`. So does one agent for each server id in `through`.

    `is_late`: the verdict is near, so it matters whether the host is up.
    """

    member: MemberRow
    through: tuple[str, ...]
    is_late: bool = False


class Plan(NamedTuple):
    """`too_many`: the number of suspects where it is suspiciously large, else 0."""

    rounds: list[Round]
    failed: list[MemberRow]
    too_many: int


@dataclass(slots=True)
class _Suspect:
    member: MemberRow
    since: float
    rounds: int = 0
    due: float = 0.0  # its next round, or its verdict
    is_host_up: bool = False

    @property
    def is_late(self) -> bool:
        return ROUNDS - 1 <= self.rounds <= ROUNDS


class Liveness:
    """What one leader knows. `plan` takes time by the caps above, and `look` by its slice: neither by the fleet."""

    def __init__(self) -> None:
        self._restarting: dict[str, float] = {}  # key of a node -> when it announced a restart
        self.begin(0.0)

    def begin(self, now: float) -> None:
        """This server leads from now on."""
        self.since = now
        self.heard_at: dict[Node, float] = {}
        self._via: dict[Node, str] = {}  # the follower that heard it last
        self._expected: dict[Node, float] = {}  # since when, of those that nobody has heard yet
        self._reported: dict[str, tuple[float, float]] = {}  # by follower: its last report, and the last before a gap
        self._waiting: dict[Node, _Suspect] = {}  # the first to be suspect is the first on trial
        self._trials: dict[Node, _Suspect] = {}
        self._seeking: dict[Node, float] = {}  # when it answered a probe while many were silent
        self._is_crowded = False  # whether many are
        self._respite_s = 0.0
        self._doubted_at, self._planned_at = -math.inf, now
        self._allowance = Allowance(ROUNDS_EACH_SECOND, ROUNDS_AT_ONCE)
        self._turn = 0

    # -- what is known ----------------------------------------------------------------------------------------

    def reported(self, server: str, now: float) -> None:
        """That follower tells whom it hears."""
        last, lost = self._reported.get(server, (now, -math.inf))
        self._reported[server] = now, last if now - last > MISSED_S else lost

    def heard(self, node: Node, at: float, server: str = "") -> None:
        """It was alive then. `server`: the follower that has its session, unless they share a host and its fate."""
        if at > self.heard_at.get(node, -math.inf):
            self.heard_at[node], self._via[node] = at, server

    def answered(self, node: Node, now: float) -> None:
        """To a probe. One of many that are silent is seeking a server, and gets time for it: to probe them all again
        and again would take the processor that they need for their way back."""
        self.heard(node, now)
        if self._is_crowded:
            self._seeking[node] = now

    def host_is_up(self, node: Node) -> None:
        """Its agent may be starved or restarting. Early in a trial that is no news: a lost connection lingers."""
        if (suspect := self._trials.get(node)) is not None and suspect.is_late:
            suspect.is_host_up = True

    def expect_restart(self, key_hash: str, now: float) -> None:
        self._restarting[key_hash] = now

    def forget(self, node: Node) -> None:
        for known in (self.heard_at, self._via, self._expected, self._seeking, self._waiting, self._trials):
            known.pop(node, None)

    def keep_only(self, members: Sequence[MemberRow]) -> None:
        """Forget those that are no members any more, once they are many."""
        if len(self.heard_at) + len(self._expected) > 3 * len(members) + 64:
            for node in (self.heard_at.keys() | self._expected.keys()) - {(m.name, m.key_hash) for m in members}:
                self.forget(node)

    def silence_s(self, member: MemberRow, now: float) -> float:
        return now - self.heard_at.get((member.name, member.key_hash), -math.inf)

    def is_silent(self, member: MemberRow, now: float) -> bool:
        return self.silence_s(member, now) > SILENT_S + self._respite_s

    @property
    def suspects(self) -> int:
        return len(self._waiting) + len(self._trials)

    # -- what follows -----------------------------------------------------------------------------------------

    def look(self, members: Iterable[MemberRow], fleet: int, now: float) -> int:
        """Note which of these are suspect; how many of them count as alive. `fleet`: the number of all members."""
        self._respite_s = respite_s(fleet)
        alive, lately, heard_at = 0, now - SILENT_S - self._respite_s, self.heard_at
        for member in members:
            node, is_alive = (member.name, member.key_hash), member.status == "alive"
            alive += is_alive
            if is_alive and heard_at.get(node, -math.inf) < lately and now > self._excused_until(node, fleet, now):
                suspect = self._trials.get(node) or self._waiting.get(node)
                if suspect is None:
                    self._waiting[node] = _Suspect(member, now)
                else:
                    suspect.member = member
            elif self._waiting or self._trials:
                self._waiting.pop(node, None)
                self._trials.pop(node, None)
        return alive

    def _excused_until(self, node: Node, fleet: int, now: float) -> float:
        """Of a node that is silent: it may be restarting, new to this leader, or moving to another server."""
        last, until = self.heard_at.get(node, -math.inf), -math.inf
        announced = self._restarting.get(node[1])
        if announced is not None and last < announced + PARTING_S:  # else the next agent was heard: it is back
            until = announced + RESTART_S
        if last == -math.inf:
            return max(until, self.since + GRACE_S + spread_s(fleet), self._expected.setdefault(node, now) + SILENT_S)
        if self._seeking.get(node) == last:
            until = max(until, last + MOVING_S + spread_s(fleet))
        for ended in self._reported.get(self._via[node], ()):
            if last <= ended < last + MISSED_S + self._respite_s:  # its server fell silent before it could miss it
                until = max(until, ended + MOVING_S + spread_s(fleet))
        return until

    def plan(self, alive: int, servers: Sequence[str], now: float) -> Plan:
        """What to do now. `alive`: what `look` has counted. `servers`: ids of those that can have an agent probe."""
        self._restarting = {key: since for key, since in self._restarting.items() if now < since + RESTART_S}
        too_many = self.suspects if self.suspects > max(1, alive * SUSPECTS_MAX_SHARE) else 0
        if too_many or now - self._planned_at > STALL_S:
            self._doubted_at = now
        self._planned_at, self._is_crowded = now, too_many > CROWD
        plan = Plan([], [], too_many)
        # Trials that have begun come first. Else none would end while more nodes fall silent.
        for node, suspect in list(self._trials.items()):
            is_doubted = suspect.is_host_up or self._doubted_at >= suspect.since
            if not self.is_silent(suspect.member, now):
                del self._trials[node]
            elif now < suspect.due + (RETRY_S if is_doubted and suspect.rounds == ROUNDS else 0.0):
                continue
            elif suspect.rounds == (2 * ROUNDS if is_doubted else ROUNDS):
                plan.failed.append(self._trials.pop(node).member)
            elif self._allowance.takes(now):
                plan.rounds.append(self._round(suspect, servers, now))
        for node in list(islice(self._waiting, int(ROUNDS_AT_ONCE))):
            if not self._allowance.takes(now):
                break
            suspect = self._trials[node] = self._waiting.pop(node)
            plan.rounds.append(self._round(suspect, servers, now))
        return plan

    def _round(self, suspect: _Suspect, servers: Sequence[str], now: float) -> Round:
        suspect.rounds += 1
        suspect.due = now + (ROUND_S if suspect.rounds % ROUNDS else VERDICT_S)
        first, self._turn = self._turn, self._turn + WITNESSES
        through = tuple(servers[n % len(servers)] for n in range(first, self._turn)) if servers else ()
        return Round(suspect.member, through, suspect.is_late)


class Allowance:
    """So many at once, and then so many each second."""

    __slots__ = ("_at", "_at_once", "_each_second", "_left")

    def __init__(self, each_second: float, at_once: float) -> None:
        self._each_second, self._at_once = each_second, at_once
        self._left, self._at = at_once, -math.inf

    def takes(self, now: float) -> bool:
        self._left, self._at = min(self._at_once, self._left + (now - self._at) * self._each_second), now
        if self._left < 1:
            return False
        self._left -= 1
        return True


#: Of one server: so many of its agents are witnesses, and each is asked so often in a second at most.
WITNESSES_MAX, ASKED_EACH_SECOND = 64, 8.0


class Rota:
    """The agents that probe for one server, by the names of their nodes. They take turns."""

    def __init__(self) -> None:
        self._next: dict[str, Allowance] = {}  # in the order of their turns

    def add(self, name: str) -> bool:
        """False: there are enough."""
        if name not in self._next and len(self._next) < WITNESSES_MAX:
            self._next[name] = Allowance(ASKED_EACH_SECOND, ASKED_EACH_SECOND)
        return name in self._next

    def remove(self, name: str) -> None:
        self._next.pop(name, None)

    def pick(self, is_fit: Callable[[str], bool], now: float) -> str:
        """Who probes next, of those that are fit for it; "" where nobody can."""
        for name, allowance in self._next.items():
            if is_fit(name) and allowance.takes(now):
                self._next[name] = self._next.pop(name)
                return name
        return ""
