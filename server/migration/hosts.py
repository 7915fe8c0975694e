"""The leader's view of the hosts: their reports, and their acknowledgements of a hold.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
from collections.abc import Iterator

from rostra.mesh.fields import Json
from rostra.runtime.migration.front import MOVE_PROXIES
from rostra.server.leader.node_health import is_only_in_consul
from rostra.server.migration.writer import Writer
from rostra.server.state.transfer.migration import FINAL, SetHost, phase_of
from rostra.wire.methods.migration import HostReport

SILENT_AFTER_S = 5.0


class Hosts:
    """Names of nodes are in lower case."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._node = writer.node
        self._reports: dict[str, tuple[float, HostReport]] = {}
        self._reported = asyncio.Event()

    async def report(self, name: str, report: HostReport) -> None:
        self._reports[name] = self._node.clock(), report
        is_fronted = report["fronted"] if report["attached"] else None
        if self._node.tables.attached_hosts.get(name) != is_fronted:
            await self._writer.write(SetHost(name, is_fronted))
        self._reported.set()

    def members(self) -> set[str]:
        rows = self._node.tables.members.rows.values()
        return {row.name.lower() for row in rows if row.status != "left" and not is_only_in_consul(self._node, row)}

    async def forget_departed(self) -> None:
        members = self.members()
        self._reports = {name: one for name, one in self._reports.items() if name in members}
        for name in sorted(self._node.tables.attached_hosts.rows.keys() - members):
            await self._writer.write(SetHost(name))

    def _current(self, name: str) -> HostReport | None:
        at, report = self._reports.get(name, (0.0, None))
        return report if self._node.clock() - at < SILENT_AFTER_S else None

    def unacknowledged(self) -> list[str]:
        epoch = phase_of(self._node.tables).epoch
        reports = {name: self._current(name) for name in self._node.tables.attached_hosts.rows}
        return sorted(name for name, report in reports.items() if report is None or report["acknowledged"] != epoch)

    async def until_acknowledged(self) -> None:
        while self.unacknowledged():
            self._reported.clear()
            await self._reported.wait()

    def left(self) -> list[str]:
        """Return the hosts that must still be fronted or, once the migration is final, retired."""
        attached = self._node.tables.attached_hosts.rows
        if self._writer.row.phase == FINAL:
            return sorted(attached)
        return sorted(name for name in {*self._writer.row.agents, *attached} if not attached.get(name))

    def consul_only(self) -> list[str]:
        """Return the hosts that run no Rostra agent, as of the last successful read from Consul."""
        return sorted(set(self._writer.row.agents) - self.members())

    def not_fronted(self) -> Iterator[str]:
        # Once the migration is final, a member that is not attached may be retired.
        for name in self.consul_only() if self._writer.row.phase == FINAL else self.left():
            yield f"host {name} is not fronted: run `rostra migrate front` there, or remove it from Consul"

    def silent(self) -> Iterator[str]:
        for name in sorted(self._node.tables.attached_hosts.rows):
            if self._current(name) is None:
                yield f"host {name} does not report: start its agent, or remove it with `rostra force-leave`"

    def problems(self) -> Iterator[str]:
        return (f"host {host['Node']}: {problem}" for host in self.shown() for problem in host["Problems"])

    def sidecars_left(self) -> Iterator[str]:
        for host in self.shown():
            for service in host["ConsulSidecars"]:
                yield f"host {host['Node']}: {service} still uses Consul's mesh: {MOVE_PROXIES}"

    def shown(self) -> Iterator[Json]:
        attached = self._node.tables.attached_hosts.rows
        for name in sorted({*self._writer.row.agents, *attached}):
            report = self._current(name) if name in attached else None
            yield {
                "Node": name,
                "Attached": name in attached,
                "Fronted": attached.get(name, False),
                "Reporting": report is not None,
                "Problems": report["problems"] if report else [],
                "Compared": report["compared"] if report else 0,
                "Differences": report["differences"] if report else [],
                "ConsulSidecars": report["consul_sidecars"] if report else [],
            }
