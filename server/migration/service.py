"""Begins a migration, and runs its coordinator whenever this server leads.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp

from rostra.mesh.fields import Json
from rostra.runtime import fast_json
from rostra.runtime.clients.client_tls import context_from_pems
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.migration.front import RELAY_HEADER
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.seal_keys import SealKeys
from rostra.server.migration import mesh_root
from rostra.server.migration.consul import Consul
from rostra.server.migration.coordinator import Coordinator
from rostra.server.migration.copier import Copier
from rostra.server.migration.status import shortened, status_of
from rostra.server.migration.steps import Outcome, Step
from rostra.server.migration.transport import Transport
from rostra.server.migration.writer import Writer
from rostra.server.node.server_node import ServerNode
from rostra.server.settings import ServerSettings
from rostra.server.state.transfer.migration import (
    BeginMigration,
    MigrationRow,
    current_migration,
    phase_of,
)
from rostra.server.state.transfer.restore import INDEX_MARGIN
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, NoLeader, RostraError
from rostra.wire.methods.migration import HOLD_S, ConsulAccess, CopyJob, StepRequest

log = get("migration")

LOOK_S = 0.05
RETRY_S = 1.0
OWN_OBJECTS_MAX = 10_000
_SECRET_NAME = "migration"  # noqa: S105
_SURVEY: CopyJob = {
    "direction": "survey",
    "own": (),
    "bypassed": (),
    "overwrites": False,
    "members": (),
    "agents": (),
    "attached": (),
    "node_indexes": {},
}
_TIMEOUT = aiohttp.ClientTimeout(total=120, sock_connect=1.5, sock_read=5)


class MigrationService:
    def __init__(self, node: ServerNode, settings: ServerSettings, keys: SealKeys, mesh_ca: MeshCa) -> None:
        self._node = node
        self._settings = settings
        self._keys = keys
        self._mesh_ca = mesh_ca
        self._socket = f"{settings.data_dir}/agent.sock"
        self._coordinator: Coordinator | None = None
        self._stepping = asyncio.Lock()
        self._warnings = RateLimited(log, 30.0)

    async def run(self) -> None:
        """Return when the migration has ended. Followers decrypt the credentials too, so that they have the key."""
        while (row := self._node.tables.migration.get("")) is not None:
            try:
                await self._resume(row)
            except RostraError as error:
                hint = "if this lasts, repeat `rostra migrate follow`"
                self._warnings.warn("cannot resume the migration; retrying", reason=error.message, hint=hint)
                await asyncio.sleep(RETRY_S)

    async def _resume(self, row: MigrationRow) -> None:
        """Return when the migration has ended, or its credentials were replaced."""
        opened = await self._keys.opened([(_SECRET_NAME, row.credentials)])
        if not opened:
            raise Conflict("no reachable server has the key to the credentials for Consul")
        access = fast_json.loads(opened[_SECRET_NAME])
        async with _connected(access) as consul:
            while self._is_current(row):
                if self._node.is_leader:
                    await self._lead(row, access, consul)
                await asyncio.sleep(LOOK_S)

    def _is_current(self, row: MigrationRow) -> bool:
        now = self._node.tables.migration.get("")
        return now is not None and now.credentials == row.credentials

    async def _lead(self, row: MigrationRow, access: ConsulAccess, consul: Consul) -> None:
        writer = Writer(self._node)
        copier = Copier(self._node, self._socket, access)
        self._coordinator = Coordinator(writer, consul, copier.run, self._mesh_ca.rotate_away_from)
        tasks = Tasks("migration")
        tasks.start("coordinate", self._coordinator.run())
        try:
            while writer.is_leading and self._is_current(row):
                await asyncio.sleep(LOOK_S)
        finally:
            self._coordinator = None
            self._node.copier_secret = None
            await tasks.stop()
            await copier.stop()

    def coordinator(self) -> Coordinator:
        """Raises Conflict without a migration, and NoLeader, which callers retry, until the coordinator runs."""
        current_migration(self._node.tables)
        if self._coordinator is None or not self._coordinator.writer.is_leading:
            raise NoLeader("the leader has not resumed the migration; if that lasts, repeat `rostra migrate follow`")
        return self._coordinator

    def status(self) -> Json:
        return status_of(self.coordinator())

    async def step(self, request: StepRequest, token: str) -> Json:
        """Run a step for the operator who has this token."""
        name = request["step"]
        async with self._stepping:
            try:
                if name in ("follow", "share-root"):
                    outcome = await self._with_new_access(request, token)
                elif name in ("abandon", "finalize") and not self._node.tables.migration.rows:
                    outcome = Outcome()
                else:
                    step = Step(
                        self.coordinator(),
                        is_preview=request["is_preview"],
                        discards=request["discards"],
                        discards_refused=request.get("discards_refused", False),
                        hold_s=request.get("hold_s", HOLD_S),
                    )
                    outcome = await step.run(name)
            except Conflict as error:
                outcome = Outcome([error.message])
        return {
            "Phase": phase_of(self._node.tables).phase or "none",
            "Changed": outcome.is_changed,
            "Obstacles": shortened(outcome.obstacles),
            "Notes": shortened(outcome.notes),
            "HeldSeconds": round(outcome.held_s, 3),
        }

    async def _with_new_access(self, request: StepRequest, token: str) -> Outcome:
        node = self._node
        access = request["consul"]
        if not self._settings.data_dir:
            raise Conflict("a live migration must survive a restart: start the servers with a data_dir, without -dev")
        if (node.tables.links.rows or node.followed) and not node.tables.migration.rows:
            raise Conflict("this cluster is linked to other sites: link it only after its migration")
        for address in access["addresses"]:
            async with _connected(access | {"addresses": [address]}) as consul:
                await self._check_consul(consul, address)
        async with _connected(access) as consul:
            if request["step"] == "follow":
                return await self._follow(consul, request, token)
            return await self._share_root(consul, request, token)

    async def _check_consul(self, consul: Consul, address: str) -> None:
        """Raise Conflict unless this cluster can take the place of that Consul."""
        if b'"Rostra"' in b"".join((await consul.request("GET", "agent/version", accepts=(403, 404))).pieces):
            raise Conflict(f"{address} is Rostra, not Consul: -from must be the address of a Consul agent")
        has_acls = await consul.require_management()
        about = await consul.get("agent/self")
        if (datacenter := about["Config"]["Datacenter"]) != self._node.datacenter:
            raise Conflict(f"the datacenter is {datacenter} in Consul and {self._node.datacenter} here: use one name")
        if has_acls != self._settings.acl_enabled:
            raise Conflict(f"acl.enabled must be {str(has_acls).lower()} on Rostra's servers, as it is in Consul")
        config = about["DebugConfig"]
        policy = config.get("ACLResolverSettings", config).get("ACLDefaultPolicy")
        is_known = has_acls and policy and (about["Config"]["Server"] or policy == "deny")  # a client may omit it
        if is_known and (policy == "allow") != self._settings.acl_default_allow:
            raise Conflict(f'acl.default_policy must be "{policy}" on Rostra\'s servers, as it is in Consul')

    async def _share_root(self, consul: Consul, request: StepRequest, token: str) -> Outcome:
        if await mesh_root.shared_root(self._node, consul):
            return Outcome()
        phase = phase_of(self._node.tables)
        if phase.phase and not phase.is_consul_home:
            raise Conflict("the root can only be shared before the cut-over: run `rostra migrate go-back` first")
        obstacles = await mesh_root.obstacles_to_sharing(self._node, consul, discards=request["discards"])
        if obstacles or request["is_preview"]:
            return Outcome(obstacles)
        return Outcome([], [await mesh_root.share_root(self._node, consul, self._mesh_ca, Caller(token))], True)

    async def _follow(self, consul: Consul, request: StepRequest, token: str) -> Outcome:
        access = request["consul"]
        credentials = fast_json.dumps(access).decode()
        outcome = Outcome()
        own: list[str] = []
        if (row := self._node.tables.migration.get("")) is None:
            created_at, pruned = await self._only_here(consul, access, token)
            own, outcome.obstacles = _own_objects(created_at, request["old_acls"])
            outcome.notes = [f"Only Rostra has this, and keeps it: {name}" for name in own]
            if not request["discards"]:
                outcome.obstacles += [f"only Rostra has {name}: copy it to Consul, or use -prune" for name in pruned]
            if await mesh_root.consul_roots(consul) and not await mesh_root.shared_root(self._node, consul):
                outcome.notes.insert(0, "The mesh roots differ. If you use the mesh, run `rostra migrate share-root`.")
        elif credentials in (await self._keys.opened([(_SECRET_NAME, row.credentials)])).values():
            return outcome
        if not outcome.obstacles and not request["is_preview"]:
            sealed = (await self._keys.sealer())(_SECRET_NAME, credentials)
            addresses = tuple(access["addresses"])
            await self._node.own_write(BeginMigration(addresses, sealed, tuple(own), consul.highest_index))
            outcome.is_changed = True
        return outcome

    async def _only_here(self, consul: Consul, access: ConsulAccess, token: str) -> tuple[dict[str, int], list[str]]:
        """Return what Consul lacks: the ACL objects, which stay, and the rest, which following would remove."""
        copier = Copier(self._node, self._socket, access, token)
        try:
            survey = await copier.run(_SURVEY)
        finally:
            await copier.stop()
        if len(survey["own"]) > OWN_OBJECTS_MAX:
            raise Conflict(f"Rostra has more than {OWN_OBJECTS_MAX} ACL objects that Consul lacks: use a new cluster")
        keys = await self._node.read(lambda tables: dict(tables.kv.rows))
        pruned = survey["pruned"]
        async for rows in consul.keys():
            pruned += [f"its value of key {row.key}" for row in rows if keys.pop(row.key, row).value != row.value]
        sessions = (await consul.sessions()).keys()
        own_sessions = await self._node.read(lambda tables: set(tables.sessions.rows))
        pruned += [f"session {one}" for one in sorted(own_sessions - sessions)]
        return survey["own"], pruned + [f"key {key}" for key in sorted(keys)]


def _own_objects(created_at: dict[str, int], old_acls: str) -> tuple[list[str], list[str]]:
    """Return which of the ACL objects that Consul lacks stay in Rostra, and the obstacles.

    Both ways of copying raise the index first. So an object with a high index may have come from Consul.
    """
    own = [name for name, index in created_at.items() if index < INDEX_MARGIN or old_acls == "keep"]
    undecided = [] if old_acls else sorted(created_at.keys() - own)
    return own, [
        f"{name} may have been revoked in Consul after an earlier copy: use -old-acls=delete or -old-acls=keep"
        for name in undecided
    ]


@asynccontextmanager
async def _connected(access: ConsulAccess) -> AsyncIterator[Consul]:
    try:
        context = await asyncio.to_thread(context_from_pems, access["ca_pem"], access["client_pem"])
    except (OSError, ValueError, TypeError) as error:
        raise BadRequest(f"cannot use the certificates for Consul: {error}") from None
    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(resolver=aiohttp.ThreadedResolver(), ssl=context),
        timeout=_TIMEOUT,
        headers={"X-Consul-Token": access["token"], RELAY_HEADER: "consul", "Accept-Encoding": "identity"},
    ) as session:
        yield Consul(Transport(session, access).send)


# The status of a migration, as the HTTP API shows it.
