"""A simulated fronted host: the agent's real `Home`, and a client that increments a counter with compare-and-set."""

import asyncio
import traceback
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any

from rostra.agent.http.routing import Response
from rostra.agent.migration.home import Home
from rostra.server.state.transfer.migration import PhaseRow, phase_of
from rostra.wire.caller import ANONYMOUS
from rostra.wire.errors import NoLeader, RostraError, Timeout
from tests.sim.migration.site import COUNTER, MigratingServer, MigratingSite
from tests.sim.world import Clock, Loop


class Host:
    """Also stands in for the `Phases` and the `Tasks` of its `Home`."""

    def __init__(self, site: MigratingSite, name: str) -> None:
        self.site = site
        self.name = name
        self.loop = Loop(site.world, name, Clock(0.0, 1.0), unhandled=self._unhandled)  # type: ignore[abstract]
        self.cut_off_until = 0.0
        self.is_attached = True
        self.is_writing = True
        self._sequence = 0

    def _unhandled(self, context: dict[str, Any]) -> None:
        where = "".join(traceback.format_exception(context["exception"])) if "exception" in context else context
        self.site.world.violated("no exceptions", f"{self.name}: {where}")

    def start(self, name: str, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        def ended(task: asyncio.Task[Any]) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._unhandled({"exception": task.exception()})

        task = self.loop.create_task(work)
        task.add_done_callback(ended)
        return task

    def supervise(self, name: str, work: Callable[[], Coroutine[Any, Any, Any]]) -> None:
        self.site.world.after(0.0, self.loop.run_now, lambda: self.start(name, work()))

    async def at_leader(self, work: Callable[[MigratingServer], Awaitable[Any]], timeout_s: float = 1.0) -> Any:
        """Run `work` in any server that believes itself the leader."""
        site = self.site
        await asyncio.sleep(site.chance.uniform(0.001, 0.01))
        servers: list[Any] = [one.server for one in site.machines if one.server and one.server.node.is_leader]
        if not servers or site.world.now < self.cut_off_until:
            raise NoLeader
        server = site.chance.choice(servers)
        done = self.loop.create_future()

        async def serve() -> None:
            try:
                await server.node.barrier("default")
                site.respond(done, await work(server))
            except RostraError as error:
                site.respond(done, error)

        site.world.after(0.0, server.loop.run_now, lambda: server.spawn(serve()))
        await asyncio.wait([done], timeout=timeout_s)
        outcome = done.result() if done.done() else Timeout("no response")
        if isinstance(outcome, RostraError):
            raise outcome
        return outcome

    async def read(self, look: Callable[[Any], Any]) -> Any:
        async def read_tables(server: Any) -> Any:
            return look(server.node.tables)

        return await self.at_leader(read_tables)

    async def fetch(self) -> Any:
        return await self.read(phase_of)

    async def watch(self, learn: Callable[[PhaseRow], None]) -> None:
        while True:
            with suppress(RostraError):
                learn(await self.fetch())
            await asyncio.sleep(0.1)

    async def report(self, status: object, acknowledged: int) -> None:
        report: Any = dict.fromkeys(("problems", "differences", "consul_sidecars"), ())
        report |= {"attached": self.is_attached, "fronted": True, "acknowledged": acknowledged, "compared": 0}
        await self.at_leader(lambda server: server.coordinator.hosts.report(self.name, report))

    # -- clients

    async def count(self) -> None:
        home: Any = Home(self, self, lambda: {"Attached": True})  # type: ignore[arg-type]
        home.start()
        while self.is_writing:
            await asyncio.sleep(self.site.chance.uniform(0.0, 0.2))
            with suppress(RostraError):
                seen = await (self.site.at_consul(self._look_at_consul) if home.is_consul else self.read(_look))
                await home.write(seen, self._write_to_consul, self._write_to_rostra)

    async def count_at_own_port(self) -> None:
        """Write to Rostra in every phase, so that only the servers' refusal protects the counter."""
        while self.is_writing:
            await asyncio.sleep(self.site.chance.uniform(0.0, 0.1))
            with suppress(RostraError):
                await self._write_to_rostra(await self.read(_look))

    def _look_at_consul(self) -> tuple[int, int]:
        row = self.site.consul.keys[COUNTER]
        return int(b64decode(row["Value"])), row["ModifyIndex"]

    async def _write_to_consul(self, seen: tuple[int, int]) -> Response:
        """Write with a management token, which the fence does not stop."""
        write = {"Verb": "cas", "Key": COUNTER, "Value": b64encode(b"%d" % (seen[0] + 1)).decode(), "Index": seen[1]}

        def apply() -> None:
            if not self.site.oracle.phase.is_consul_home:
                self.site.world.violated("one home", f"a write of {self.name} reached Consul after the cut-over")
            if not self.site.consul.write("txn", [{"KV": write}])["Errors"]:
                self.site.oracle.incremented("Consul", seen[0] + 1)

        if self.site.chance.random() < 0.1:
            await asyncio.sleep(self.site.chance.uniform(0.0, 1.0))
        await self.site.at_consul(apply)
        return Response()

    async def _write_to_rostra(self, seen: tuple[int, int]) -> Response:
        self._sequence += 1
        origin = (self.name, self._sequence, self._sequence)
        args = {"key": COUNTER, "value": b"%d" % (seen[0] + 1), "cas": seen[1]}
        await self.at_leader(lambda server: server.node.write(origin, "kv.set", args, caller=ANONYMOUS))
        return Response()


def _look(tables: Any) -> tuple[int, int]:
    if (row := tables.kv.get(COUNTER)) is None:
        raise NoLeader("the first copy is not complete")
    return int(row.value), row.modify_index
