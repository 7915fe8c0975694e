"""A simulated agent: a process that uses other sites through an RPC connection to any server of its own site.

Its reads and watches are the real `RemoteResults`. Like the clients of one cluster, it repeats a write with the same
sequence number until it knows the outcome.
"""

import asyncio
import traceback
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.server_lag import ServerLag
from rostra.agent.cluster.sites.remote_results import RemoteResults
from rostra.server.node.server_pool import dial
from rostra.server.state.key_value.kv import GetKey, ListKeys
from rostra.wire.caller import Caller
from rostra.wire.errors import NoLeader, RostraError, Timeout
from rostra.wire.primary_redirect import UNKNOWN_PRIMARY, follow_redirect
from rostra.wire.rpc import Lost, RpcClient, hello
from tests.sim.links.oracle import LinkOracle, marker_of
from tests.sim.links.site import Site
from tests.sim.server import PORT
from tests.sim.world import Clock, Loop

#: Operations a second.
RATE = 25.0
#: The limit on writes in flight.
OPEN_WRITES_MAX = 12
PING_S = 0.5
SILENT_S = 1.5
AGAIN_S = 0.1
#: An agent has about this many policies, tokens and intentions of each kind.
OBJECTS = 4


class Agent:
    """One agent of `site`. It starts its watches at once, and its other operations with `begin`."""

    def __init__(self, site: Site, number: int, sites: dict[str, Site], oracle: LinkOracle) -> None:
        self.cluster = site
        self._sites = sites
        self._oracle = oracle
        self.world = site.world
        self._chance = site.chance
        self.host = self.id = self.name = self.key_hash = f"{site.datacenter}-a{number}"
        self.loop = Loop(self.world, self.host, Clock(0.0, 1.0), unhandled=self._unhandled)  # type: ignore[abstract]
        self.loop.connector = lambda factory, host: site.network.connect(self, factory, host)  # type: ignore[arg-type]
        self.others = [name for name in sites if name != site.datacenter]
        self.outstanding: dict[int, None] = {}
        self.watches: dict[str, Live[Any]] = {}
        #: By (operation, datacenter): when the last successful one began.
        self.succeeded: dict[tuple[str, str], float] = {}
        self.is_quiet = False
        self._sequence = self._names = 0
        self._client: RpcClient | None = None
        self._results: dict[str, RemoteResults] = {}
        self._watched: dict[str, int] = {}
        self._created: dict[str, list[str]] = {"policy": [], "token": [], "intention": []}
        self.loop.run_now(self._start)

    def _start(self) -> None:
        self.lag = ServerLag()
        self.spawn(self._stay_connected())
        local = Results(self)  # type: ignore[arg-type]
        for name in self.others:
            self._results[name] = RemoteResults(name, self, local, self._connected_by)  # type: ignore[arg-type]
            self.watches[name] = self._results[name].live(ListKeys(""))
            self.watches[name].on_change(partial(self._check_watch, name))

    def begin(self) -> None:
        self.loop.run_now(lambda: self.spawn(self._offer()))

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        def ended(task: asyncio.Task[Any]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._unhandled({"exception": task.exception()})

        self.loop.create_task(work).add_done_callback(ended)

    def _unhandled(self, context: dict[str, Any]) -> None:
        where = "".join(traceback.format_exception(context["exception"])[-4:]) if "exception" in context else context
        self.world.violated("no exceptions", f"{self.host}: {where}")

    # -- the connection, and what `Results` needs of `Servers`

    @property
    def connected(self) -> bool:
        return self._client is not None and self._client.open

    def on_invalidated(self, callback: object) -> None:
        pass

    async def _connected_by(self, deadline: float) -> RpcClient:
        while self._client is None or not self._client.open:
            if self.loop.time() >= deadline:
                raise NoLeader
            await asyncio.sleep(AGAIN_S)
        return self._client

    async def _stay_connected(self) -> None:
        """Connect to a random server. Move to another if it is silent, and now and then for no reason."""
        greeting = hello("rpc", name=self.name, node_id=self.id)
        while True:
            with suppress(RostraError, TimeoutError):
                connection, answer, _ = await dial(
                    self._chance.choice(self.cluster.hosts),
                    PORT,
                    self,  # type: ignore[arg-type]
                    greeting,
                    key_hash=None,
                )
                client = self._client = RpcClient(connection, answer)
                connection.on_frame = client.on_frame
                connection.on_lost = client.on_lost
                try:
                    while self.is_quiet or self._chance.random() > 0.05:
                        async with asyncio.timeout(SILENT_S):
                            await client.call("ping")
                        await asyncio.sleep(PING_S)
                finally:
                    connection.abort("moving to another server")
            await asyncio.sleep(AGAIN_S)

    async def call(self, *request: object) -> Any:
        return await (await self._connected_by(self.loop.time() + SILENT_S)).call(*request)

    # -- load

    async def _offer(self) -> None:
        chance = self._chance
        while not self.is_quiet:
            what = chance.random()
            datacenter = chance.choice(self.others)
            key = chance.choice(self._sites[datacenter].keys)
            if what < 0.5:
                self.spawn(
                    self._read(datacenter, chance.choices(("default", "consistent", "stale"), (5, 3, 1))[0], key)
                )
            elif len(self.outstanding) < OPEN_WRITES_MAX:
                self.spawn(self._write_key(datacenter, key) if what < 0.8 else self._write_at_primary())
            await asyncio.sleep(chance.expovariate(RATE))

    def _unique(self) -> str:
        self._names += 1
        return f"{self.name}-{self._names}"

    async def _read(self, datacenter: str, mode: str, key: str, after_s: float = 0.0) -> None:
        await asyncio.sleep(after_s)
        began = self.world.now
        floor = self._oracle.sites[datacenter].floor
        with suppress(NoLeader):
            entry = await self._results[datacenter].fetch(GetKey(key), mode=mode)  # type: ignore[arg-type]
            value = entry.rows[key][1] if entry.rows else None
            self._oracle.was_read(datacenter, mode, floor, key, (entry.index, value))
            if mode != "stale":
                self.succeeded["read", datacenter] = began

    async def _write_key(self, datacenter: str, key: str) -> None:
        """Write a key of another site. Sometimes read it during and after the write, so that the reads overlap."""
        began = self.world.now
        is_read = self._chance.random() < 0.3
        if is_read:
            self.spawn(self._read(datacenter, "default", key, 0.05 * self._chance.random()))
        if await self._write(
            ("dc", datacenter), [datacenter], "kv.set", {"key": key, "value": self._unique().encode()}
        ):
            self.succeeded["write", datacenter] = began
            if is_read:
                await self._read(datacenter, "default", key)

    async def _write_at_primary(self) -> None:
        """Create or delete a policy, token or intention through this site, which forwards it if it is a secondary."""
        what = self._chance.choice(list(self._created))
        began = self.world.now
        created = self._created[what]
        is_deletion = len(created) > self._chance.randrange(2 * OBJECTS)
        name = created.pop(self._chance.randrange(len(created))) if is_deletion else self._unique()
        if await self._write((), list(self._sites), *_command(what, name, is_deletion)):
            self.succeeded["write", "the primary"] = began
            if not is_deletion:
                created.append(name)

    async def _write(self, route: tuple[str, ...], datacenters: list[str], kind: str, args: dict[str, Any]) -> bool:
        """Write until the outcome is known or the primary changes. Return True if one of `datacenters` applied it."""
        self._sequence += 1
        sequence = self._sequence
        marker = marker_of(kind, args)
        is_unknown = False
        caller = Caller(primary="" if route else UNKNOWN_PRIMARY)
        self.outstanding[sequence] = None
        self._oracle.begins(marker, self.cluster.datacenter)
        try:
            while True:
                try:
                    origin = self.id, sequence, next(iter(self.outstanding))
                    await self.call(*route, "write", origin, kind, args, caller.packed())
                except (Timeout, NoLeader) as e:
                    if isinstance(e, NoLeader) and (redirected := follow_redirect(caller, e, is_unknown=is_unknown)):
                        caller = redirected
                        continue
                    if isinstance(e, Timeout) or (isinstance(e, Lost) and e.was_sent):
                        is_unknown = True
                        self._oracle.counts["remote outcomes unknown"] += 1
                    if not is_unknown:
                        self._oracle.was_not_done(marker)
                        return False
                    await asyncio.sleep(AGAIN_S)
                except RostraError as e:
                    self.world.note(self.host, f"{marker} is refused: {e.message}")
                    self._oracle.was_acknowledged(marker, datacenters, ("err", e.code))
                    return False
                else:
                    self._oracle.was_acknowledged(marker, datacenters, ("ok",))
                    return True
        except Timeout:
            self._oracle.counts["writes given up at a promotion"] += 1
            return False
        finally:
            del self.outstanding[sequence]

    # -- watches

    def watched_values(self, datacenter: str) -> dict[str, bytes]:
        return {key: row[1] for key, row in self.watches[datacenter].rows.items()}

    def _check_watch(self, datacenter: str) -> None:
        watch = self.watches[datacenter]
        if watch.is_ready:
            before = self._watched.get(datacenter, 0)
            self._watched[datacenter] = watch.index
            self._oracle.was_watched(datacenter, before, watch.index, self.watched_values(datacenter))


def _command(what: str, name: str, is_deletion: bool) -> tuple[str, dict[str, Any]]:
    if what == "policy":
        policy = {"name": name, "rules": 'operator = "read"'}
        return (
            ("acl.delete-policy", {"id": name}) if is_deletion else ("acl.set-policy", {"id": name, "policy": policy})
        )
    if what == "token":
        token = {"accessor": name, "token": {"description": name}, "secret": f"secret of {name}"}
        return ("acl.delete-token", {"accessor": name}) if is_deletion else ("acl.set-token", token)
    pair = {"source": name, "destination": "db"}
    return (
        ("intention.delete", pair)
        if is_deletion
        else ("intention.set", pair | {"action": "allow", "description": name})
    )
