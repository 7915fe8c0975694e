"""Keeps the cluster that is not the home up to date, for one leader's term, and undoes an interrupted hold.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from rostra.acl.authorizer import EVERYTHING
from rostra.mesh.entries import KINDS
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.runtime.migration.host_policies import RULES
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.migration.consul import MARKER, Consul, Unavailable, for_each
from rostra.server.migration.copier import delete_token
from rostra.server.migration.fence import Fence
from rostra.server.migration.hosts import Hosts
from rostra.server.migration.key_import import KeyImport
from rostra.server.migration.write_behind import WriteBehind
from rostra.server.migration.writer import Writer, log_overwritten
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import DeletePolicy, DeleteTokens
from rostra.server.state.discovery.catalog import NodeServices
from rostra.server.state.engine.evaluation import Evaluation
from rostra.server.state.engine.transaction import View
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import (
    CUTTING_OVER,
    FINAL,
    FOLLOWING,
    GOING_BACK,
    WRITING_BEHIND,
    NoteMigration,
    PhaseRow,
    SetPhase,
    phase_of,
)
from rostra.wire.errors import RostraError
from rostra.wire.methods.migration import COPIER_ACCESSOR, CopyJob, CopyResult

CONSUL_S = 10.0

log = get("migration")

KEYS_EVERY_S = 0.25
OBJECTS_EVERY_S = 1.0
#: The pause after a pass is twice its duration, to leave time for the clients, but at most this long.
PAUSE_S_MAX = 5.0
_ACLS = "table:acl"
_OTHER_OBJECTS = tuple(f"table:{name}" for name in ("intentions", "queries", *KINDS))


class Coordinator:
    """`copy_objects` runs a job of the copier. `rotate_root` replaces the mesh root with that ID, if it is active."""

    def __init__(
        self,
        writer: Writer,
        consul: Consul,
        copy_objects: Callable[[CopyJob], Awaitable[CopyResult]],
        rotate_root: Callable[[str], Awaitable[None]],
    ) -> None:
        self.writer = writer
        self.node = writer.node
        self.consul = consul
        self.hosts = Hosts(writer)
        self.fence = Fence(consul)
        self.imports = KeyImport(writer, consul)
        self.behind = WriteBehind(writer, consul)
        self._run_job = copy_objects
        self._rotate_root = rotate_root
        self._copying_keys = asyncio.Lock()
        self._copying_objects = asyncio.Lock()
        self._differences: list[str] = []
        #: The objects that Consul cannot store, each with the reason.
        self.refused: dict[str, str] = {}
        self.logins: list[str] = []
        self._acl_index = 0  # at the start of the last pass over the objects
        self._copied_at: dict[str, float] = {}
        self._may_have_marker = True
        self._warnings = RateLimited(log, 30.0)
        self.errors: dict[str, str] = {}  # by task

    @property
    def phase(self) -> PhaseRow:
        return phase_of(self.node.tables)

    @property
    def lag_s(self) -> float | None:
        """How long ago the oldest change that may not be copied yet was made. None before the first copy."""
        return self.node.clock() - min(self._copied_at.values()) if len(self._copied_at) == 2 else None

    def differences(self) -> list[str]:
        """Name what the last passes could not copy."""
        if self.phase.is_consul_home:
            return self._differences + self.imports.refused
        return [*self._differences, *self.refused.values(), *self.behind.refused]

    async def run(self) -> None:
        """Run until cancelled."""
        await asyncio.gather(
            self._repeat("phase", self._keep_phase, KEYS_EVERY_S),
            self._repeat("keys", self.copy_keys, KEYS_EVERY_S, self._copying_keys),
            self._repeat("objects", self.copy_objects, OBJECTS_EVERY_S, self._copying_objects),
            self._repeat("sessions", self._renew_sessions, OBJECTS_EVERY_S),
        )

    async def _repeat(
        self, name: str, work: Callable[[], Awaitable[None]], every_s: float, lock: asyncio.Lock | None = None
    ) -> None:
        """Repeat `work`. Work with a `lock` copies, which it may do only in a settled phase."""
        while True:
            pause_s = every_s
            try:
                async with lock or asyncio.Lock():
                    began = self.node.clock()
                    if self.phase.phase and (lock is None or self._is_settled()):
                        await work()
                        self.errors.pop(name, None)
                if lock is not None:
                    pause_s = min(PAUSE_S_MAX, max(every_s, 2 * (self.node.clock() - began)))
            except RostraError as error:
                self.errors[name] = error.message
                self._warnings.warn("the migration cannot continue; retrying", key=name, error=error.message)
            except Exception as error:  # the migration's status must show it
                self.errors[name] = f"unexpected error: see the process log of server {self.node.name}"
                conditions.report_defect(f"migration of {name}", error)
            await (self._pause_objects(pause_s) if name == "objects" else asyncio.sleep(pause_s))

    async def _pause_objects(self, pause_s: float) -> None:
        """End the pause early after a change of Rostra's ACLs, because a login waits until Consul has its token."""
        for _ in range(round(pause_s / KEYS_EVERY_S)):
            await asyncio.sleep(KEYS_EVERY_S)
            if not self.phase.is_consul_home and self.node.tables.table_index(_ACLS) != self._acl_index:
                return

    # -- the phase ------------------------------------------------------------------------------------------------

    def _is_settled(self) -> bool:
        return self.writer.row.writer == self.writer.claim and not self.phase.holds_writes

    @asynccontextmanager
    async def exclusively(self) -> AsyncIterator[None]:
        """Pause the copying, and settle the phase."""
        async with self._copying_objects, self._copying_keys:
            if not self._is_settled():
                await self.recover()
            yield

    async def recover(self, *, may_be_fenced: bool = True) -> None:
        """Become the writer, and undo a hold that was not completed."""
        await self.writer.claim_again()
        self.behind = WriteBehind(self.writer, self.consul)
        self._may_have_marker = True
        if self.phase.phase == CUTTING_OVER:
            if may_be_fenced:
                await self.fence.set(is_fenced=False)  # first, or Consul would refuse the held writes
            await self.enter(SetPhase(self.writer.claim, FOLLOWING))
        elif self.phase.phase == GOING_BACK:
            await self.enter(SetPhase(self.writer.claim, WRITING_BEHIND))

    async def enter(self, command: SetPhase) -> None:
        await self.writer.write(command)
        if command.name == FOLLOWING:
            self.behind = WriteBehind(self.writer, self.consul)
        log.info("the migration has entered a phase", phase=command.name or "none")

    async def end(self) -> None:
        for name in sorted(set(self.writer.row.agents) - self.hosts.members()):
            await self.node.deregister(name, "")  # a copied node, whose checks nobody would update
        await delete_host_tokens(self.node, None if self.phase.phase == FINAL else self.consul)
        await delete_token(self.node)
        await self.enter(SetPhase(self.writer.claim, ""))

    async def _keep_phase(self) -> None:
        if not self._is_settled():
            async with self.exclusively():
                return
        await self.hosts.forget_departed()
        if self.phase.phase == FINAL:
            await self._rotate_root(self.writer.row.shared_root)
            if not self.hosts.left():
                async with self.exclusively():
                    await self.end()

    # -- copying --------------------------------------------------------------------------------------------------

    async def copy_keys(self, *, is_thorough: bool = False, overwrites: bool = False) -> None:
        began = self.node.clock()
        if self.phase.is_consul_home:
            while not await self.imports.copy(reads_all=is_thorough) and is_thorough:
                pass  # during a hold, sessions can only end, and the hold has a time limit
            await self.remove_marker()
        elif self.phase.phase != FINAL:
            self._may_have_marker = True
            await self.behind.copy(audits=is_thorough, overwrites=overwrites)
        self._copied_at["keys"] = began
        self.errors.pop("keys", None)

    async def remove_marker(self) -> None:
        if self._may_have_marker:
            if (await self.consul.request("GET", f"kv/{MARKER}", accepts=(404,))).status == 200:
                await self.consul.request("DELETE", f"kv/{MARKER}")
            self._may_have_marker = False

    async def copy_objects(self, *, overwrites: bool = False, sets_fence: bool = True) -> None:
        began = self.node.clock()
        self._acl_index = self.node.tables.table_index(_ACLS)
        if self.phase.phase == FINAL:
            # Consul's remaining agents need new tokens for registrations, but its servers may already be gone.
            with suppress(RostraError):
                await self._note_agents(await self._run_job(await self._job(overwrites=False)))
            return
        if sets_fence and not self.phase.holds_writes:
            await self.writer.confirm()
            await self.fence.set(is_fenced=not self.phase.is_consul_home)
        result = await self._run_pass(overwrites=overwrites)
        if shared := set(result["shared"]):  # from now on, deleting them in Consul deletes them here
            own = tuple(name for name in self.writer.row.own if name not in shared)
            await self.writer.write(NoteMigration(self.writer.claim, own=own))
        if await self._note_agents(result):  # only now are copied services safe from the new nodes' Rostra agents
            result = await self._run_pass(overwrites=overwrites)
        self.refused = result["refused"]
        self.logins = result["logins"]
        self._differences = result["differences"]
        self._copied_at["objects"] = began
        self.errors.pop("objects", None)

    async def _run_pass(self, *, overwrites: bool) -> CopyResult:
        """Run the copier once, and report the changes that it has found in Consul."""
        job = await self._job(overwrites=overwrites)
        if job["direction"] == "to-rostra":
            return await self._run_job(job)
        if "objects" not in self._copied_at:
            await self._start_copier(job)
        index = self._objects_index()
        job["is_copied"] = index == self.behind.objects_copied
        result = await self._run_job(job)
        log_overwritten(result["overwritten"])
        is_unchanged = index == self._objects_index()  # otherwise the next pass overwrites the suspected objects
        await self.writer.note_bypassed(result["bypassed"] + (result["suspected"] if is_unchanged else []))
        if not result["refused"]:
            self.behind.objects_copied = index
        return result

    async def _start_copier(self, job: CopyJob) -> None:
        """Take over the previous leader's index of the objects. The new copier's token does not count as a change."""

        def read(tables: Tables) -> tuple[int, list[object]]:
            return self._objects_index(), _objects_without_copier(tables)

        await self.behind.read_marker()
        index_before, before = await self.node.read(read)
        await self._run_job(job | {"direction": "none"})
        index, after = await self.node.read(read)
        if index_before == self.behind.objects_copied and before == after:
            self.behind.objects_copied = index

    def _objects_index(self) -> int:
        """Return the index of the last change to the phase, or to any object but a node."""
        return max(self.phase.epoch, *map(self.node.tables.table_index, (_ACLS, *_OTHER_OBJECTS)))

    async def _note_agents(self, result: CopyResult) -> bool:
        """Record which nodes run a Consul agent. Return whether that has changed."""
        agents = tuple(result["agents"])
        if agents == self.writer.row.agents:
            return False
        await self.writer.write(NoteMigration(self.writer.claim, agents=agents))
        return True

    async def _job(self, *, overwrites: bool) -> CopyJob:
        node_indexes = await self.node.read(_indexes_of_copied_nodes)
        maybe_retired = self.hosts.members() if self.phase.phase == FINAL else ()
        return {
            "direction": "to-rostra" if self.phase.is_consul_home else "to-consul",
            "own": self.writer.row.own,
            "bypassed": self.writer.bypassed_names,
            "overwrites": overwrites,
            "members": sorted(self.hosts.members()),
            "agents": [name for name in self.writer.row.agents if name not in maybe_retired],
            "attached": sorted(self.node.tables.attached_hosts.rows),
            "node_indexes": node_indexes,
        }

    async def _renew_sessions(self) -> None:
        if self.phase.phase in (WRITING_BEHIND, GOING_BACK):  # a long hold could outlast them
            await self.behind.sessions.renew()


def _indexes_of_copied_nodes(tables: Tables) -> dict[str, int]:
    copied = (name for name in tables.nodes.rows if name.lower() not in tables.attached_hosts.rows)
    return {name: Evaluation(NodeServices(name), View(tables), EVERYTHING).index for name in copied}


def _objects_without_copier(tables: Tables) -> list[object]:
    """Return a value that changes with every object, except for nodes and the copier's token."""
    acls = (tables.policies.rows, tables.roles.rows, tables.methods.rows, tables.bindings.rows, tables.tokens.rows)
    return [*({**rows, COPIER_ACCESSOR: None} for rows in acls), *map(tables.table_index, _OTHER_OBJECTS)]


# Deletes the hosts' tokens and their policies when a migration ends. `agent/migration/tokens.py` creates them.


async def delete_host_tokens(node: ServerNode, consul: Consul | None) -> None:
    """Delete them in Rostra and, if it is given and responds, in Consul."""
    policies = await node.read(lambda tables: {row.id for row in tables.policies.rows.values() if row.name in RULES})
    if not policies:
        return
    accessors: list[str] = []
    async for rows in in_slices(await node.read(lambda tables: list(tables.tokens.rows.values())), lane=ESSENTIAL):
        if some := tuple(row.accessor for row in rows if row.policies and policies.issuperset(row.policies)):
            await node.own_write(DeleteTokens(some))
            accessors += some
    for policy_id in sorted(policies):
        await node.own_write(DeletePolicy(policy_id))
    if consul is None:
        return
    try:
        async with asyncio.timeout(CONSUL_S):
            paths = [f"acl/policy/{one['ID']}" for one in await consul.get("acl/policies") if one["Name"] in RULES]
            paths += [f"acl/token/{accessor}" for accessor in accessors]
            await for_each(paths, lambda path: consul.request("DELETE", path))
    except Unavailable, TimeoutError:
        log.warn("cannot delete the hosts' tokens in Consul", hint="delete the policies rostra-migration-* there")
