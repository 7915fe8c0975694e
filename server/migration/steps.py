"""The operator's steps from one phase to the next. Each names its obstacles before it changes anything.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.migration.coordinator import Coordinator
from rostra.server.migration.mesh_root import provider_of_rostra, shared_root
from rostra.server.state.key_value.lock import ALL_KEYS
from rostra.server.state.transfer.migration import (
    CUTTING_OVER,
    FINAL,
    FOLLOWING,
    GOING_BACK,
    WRITING_BEHIND,
    NoteMigration,
    SetPhase,
)
from rostra.wire.errors import Conflict, RostraError
from rostra.wire.methods.migration import DELETED, HOLD_S, STEP_S

#: The part of a hold that is left for committing the next phase, and for the held writes themselves.
_RESERVE_S = 0.6
#: How long a step waits for the first reports to a new leader.
_REPORTS_S = 2.0


@dataclass
class Outcome:
    obstacles: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    is_changed: bool = False
    held_s: float = 0.0


def bypass_problems(names: Iterable[str]) -> list[str]:
    return [
        f"{name.removeprefix(DELETED)} was deleted directly in Consul, but still exists in Rostra: delete it there too"
        " if it must stay deleted, then use -discard-bypassed"
        if name.startswith(DELETED)
        else f"{name} was changed directly in Consul: repeat the change in Rostra if you need it, then use"
        " -discard-bypassed"
        for name in names
    ]


class Step:
    """One run of a step.

    With `discards`, the operator accepts that writes which bypass Rostra are lost: they do not stop the way back or the
    end, and the cut-over leaves the fence until after the hold. With `discards_refused`, the way back gives up the
    objects that Consul refuses when the step begins.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        *,
        is_preview: bool = False,
        discards: bool = False,
        discards_refused: bool = False,
        hold_s: float = HOLD_S,
    ) -> None:
        self._coordinator = coordinator
        self._writer = coordinator.writer
        self._hosts = coordinator.hosts
        self._is_preview = is_preview
        self._discards = discards
        self._discards_refused = discards_refused
        self._given_up: set[str] = set()
        self._hold_s = hold_s
        self._outcome = Outcome()
        self._doing = ""
        self._may_be_fenced = False
        self._latest_end = coordinator.node.clock() + STEP_S - HOLD_S  # leaves time to undo a hold, and to reply

    async def run(self, name: str) -> Outcome:
        before, after, work = {
            "cut-over": (FOLLOWING, WRITING_BEHIND, self._cut_over),
            "go-back": (WRITING_BEHIND, FOLLOWING, self._go_back),
            "finalize": (WRITING_BEHIND, FINAL, self._finalize),
            "abandon": (FOLLOWING, "", self._abandon),
        }[name]
        await wait_at_most(_REPORTS_S, self._hosts.until_acknowledged())
        async with self._coordinator.exclusively():
            phase = self._coordinator.phase.phase
            if phase == after:
                return Outcome()
            if phase != before:
                return Outcome([f"this step needs the phase {before}, but the migration is {phase}"])
            try:
                await work()
            except Conflict as error:
                self._outcome.obstacles.append(error.message)
            self._outcome.is_changed = self._coordinator.phase.phase == after
        return self._outcome

    def _may_proceed(self, *obstacles: str) -> bool:
        self._outcome.obstacles += obstacles
        if self._coordinator.node.clock() + HOLD_S > self._latest_end:  # the operator's request is about to time out
            self._outcome.obstacles.append("the copy is too far behind: try again when the lag is small")
        return not self._outcome.obstacles and not self._is_preview

    async def _hold(self, phase: str, work: Callable[[asyncio.Timeout], Awaitable[SetPhase]]) -> None:
        """Hold writes, run `work`, and commit the phase that it returns. Undo the hold on any failure."""
        coordinator = self._coordinator
        before = coordinator.phase.phase
        began = coordinator.node.clock()
        try:
            async with asyncio.timeout(min(self._hold_s, self._latest_end - began) - _RESERVE_S) as limit:
                await coordinator.enter(SetPhase(self._writer.claim, phase))
                await self._hosts.until_acknowledged()
                completion = await work(limit)
            await coordinator.enter(completion)
        except (TimeoutError, RostraError) as error:
            doing = self._doing or f"waiting for {', '.join(self._hosts.unacknowledged()[:10]) or 'the servers'}"
            why = error.message if isinstance(error, RostraError) else f"it ran out of time while {doing}"
            if not isinstance(error, RostraError) and self._hold_s == HOLD_S:
                self._outcome.notes.append("If clients' writes can wait longer, allow that with -hold.")
            try:
                await coordinator.recover(may_be_fenced=self._may_be_fenced)
            except Conflict as other:
                raise Conflict(f"{why}. Writes wait until the leader has undone the step: {other.message}") from None
            if coordinator.phase.phase == before:
                raise Conflict(f"the step was undone: {why}") from None
        finally:
            self._outcome.held_s = coordinator.node.clock() - began

    # -- to Rostra ------------------------------------------------------------------------------------------------

    async def _cut_over(self) -> None:
        coordinator = self._coordinator
        if len(datacenters := await coordinator.consul.get("catalog/datacenters")) > 1:
            raise Conflict(
                f"Consul is federated ({', '.join(datacenters)}), and its other datacenters would keep using the old"
                " keys and policies: separate this datacenter first, or move it with `rostra migrate cluster`"
            )
        if peers := await coordinator.consul.peers():
            raise Conflict(f"Rostra cannot take over Consul's peerings ({', '.join(peers)}): delete them first")
        root = await shared_root(coordinator.node, coordinator.consul)
        await coordinator.copy_objects()
        await coordinator.copy_keys()
        if self._may_proceed(*await self._cut_over_obstacles()):
            await self._writer.write(NoteMigration(self._writer.claim, shared_root=root, bypassed=()))
            await self._hold(CUTTING_OVER, self._take_over)

    async def _cut_over_obstacles(self) -> list[str]:
        hosts = self._hosts
        found = [*hosts.not_fronted(), *hosts.silent(), *hosts.problems(), *self._coordinator.differences()]
        unguarded = self._coordinator.imports.unguarded_sessions
        return found or await self._coordinator.node.read(lambda tables: list(unguarded(tables)))

    async def _take_over(self, limit: asyncio.Timeout) -> SetPhase:
        coordinator = self._coordinator
        self._doing = "copying ACLs, entries and intentions"
        await coordinator.copy_objects()  # commits the original policies before the fence changes them
        _refuse(coordinator.differences())
        if not self._discards:
            await self._fence(limit)
        self._doing = "copying keys and sessions"
        await coordinator.copy_keys(is_thorough=True)
        delays = await coordinator.imports.lock_delays()
        _refuse(await self._cut_over_obstacles())
        sessions = len(coordinator.imports.sessions)
        return SetPhase(self._writer.claim, WRITING_BEHIND, coordinator.consul.highest_index, sessions, delays)

    async def _fence(self, limit: asyncio.Timeout) -> None:
        self._doing = "changing Consul's policies; if there are too many for that, use -fence-afterwards"
        self._may_be_fenced = True
        now = asyncio.get_running_loop().time
        began = now()
        deadline = limit.when() or began
        limit.reschedule((began + deadline) / 2)  # an abort needs as long again to lift the fence
        await self._coordinator.fence.set(is_fenced=True)
        limit.reschedule(deadline - (now() - began))

    async def _finalize(self) -> None:
        coordinator = self._coordinator
        hosts = self._hosts
        if not self._discards:
            await self._compare()
        if self._writer.row.shared_root and provider_of_rostra(coordinator.node) == "vault":
            self._outcome.notes.append(
                "Consul's intermediate CA stays valid. Once all hosts are retired, disable its IntermediatePKIPath in"
                " Vault."
            )
        elif self._writer.row.shared_root:
            self._outcome.notes.append(
                "Consul has the key of the shared mesh root, which stays trusted until its leaves expire. To end that"
                " sooner, run `rostra connect ca rotate -finish` once all hosts are retired."
            )
        bypassed = [] if self._discards else bypass_problems(self._writer.row.bypassed)
        if self._may_proceed(*hosts.not_fronted(), *hosts.silent(), *hosts.sidecars_left(), *bypassed):
            await coordinator.enter(SetPhase(self._writer.claim, FINAL))
            with suppress(Conflict):  # Consul is no longer needed
                await coordinator.remove_marker()

    # -- to Consul ------------------------------------------------------------------------------------------------

    async def _compare(self, *, overwrites: bool = False) -> None:
        await self._coordinator.copy_objects(overwrites=overwrites)
        await self._coordinator.copy_keys(is_thorough=True, overwrites=overwrites)

    def _losses(self) -> list[str]:
        return bypass_problems(self._writer.row.bypassed) + self._refusals()

    def _refusals(self) -> list[str]:
        objects = [
            f"{why}. Resolve this, or give up the change with -discard-refused"
            for name, why in self._coordinator.refused.items()
            if name not in self._given_up
        ]
        return objects + self._coordinator.behind.refused

    def _effects_of_going_back(self) -> Iterator[str]:
        coordinator = self._coordinator
        if newer := coordinator.behind.sessions.newer():
            yield f"Sessions that Consul does not have end: {newer}. Their locks stay taken until their TTL has passed."
        for name in sorted(self._given_up):
            yield f"Given up: {coordinator.refused[name]}"
        with_consul = {*self._writer.row.agents, *coordinator.node.tables.attached_hosts.rows}
        for member in coordinator.node.tables.members.rows.values():
            if (member.role, member.status) == ("client", "alive") and member.name.lower() not in with_consul:
                yield f"Host {member.name} has no Consul agent: its writes will fail, and Consul lacks its services."
        for accessor in coordinator.logins:
            yield f"Token {accessor} is from a login, and can log out only on a fronted host."

    async def _go_back(self) -> None:
        await self._compare()
        sessions = self._coordinator.behind.sessions
        if self._discards_refused:
            self._given_up = set(self._coordinator.refused)
        self._outcome.notes += self._effects_of_going_back()
        obstacles = self._refusals() if self._discards else self._losses()
        if not self._may_proceed(*self._hosts.silent(), *obstacles):
            return
        if self._discards:
            await self._writer.write(NoteMigration(self._writer.claim, bypassed=()))
            await self._compare(overwrites=True)
        # This may take long, and is safe before the hold, because the hold still finds any write that bypasses Rostra.
        await self._coordinator.fence.set(is_fenced=False)
        await self._coordinator.copy_objects(sets_fence=False)
        await sessions.renew()
        if self._may_proceed():
            await self._hold(GOING_BACK, self._hand_back)

    async def _hand_back(self, limit: asyncio.Timeout) -> SetPhase:
        coordinator = self._coordinator
        self._doing = "copying the last changes to Consul"
        await self._writer.write(NoteMigration(self._writer.claim, is_frozen=True))
        await self._writer.write(NoteMigration(self._writer.claim))  # follows every write that was admitted before
        await self._compare()
        _refuse(self._losses() + await self._closed_beyond_consul())
        await coordinator.behind.copy_lock_delays()
        self._doing = "restoring Consul's policies"
        await coordinator.fence.set(is_fenced=False)
        return SetPhase(self._writer.claim, FOLLOWING)

    async def _closed_beyond_consul(self) -> list[str]:
        """Return an obstacle while all locks, or slots of semaphores, are closed. Consul has no such lock delay."""
        node = self._coordinator.node
        slots = await node.read(lambda tables: [key for keys in tables.closed_slots.values() for key in keys])
        left_s = math.ceil(max([node.closed_s(ALL_KEYS), *map(node.lock_timers.left_s, slots)]))
        return [f"Consul would grant a closed lock or slot of a semaphore: try again in {left_s} s"] if left_s else []

    async def _abandon(self) -> None:
        attached = sorted(self._coordinator.node.tables.attached_hosts.rows)
        if self._may_proceed(*(f"host {one} is attached: run `rostra migrate attach -undo` there" for one in attached)):
            await self._coordinator.end()


def _refuse(obstacles: list[str]) -> None:
    if obstacles:
        raise Conflict("; ".join(obstacles[:5]))
