"""The leader's duty for the history of versions: begin it, and keep it within its age and size."""

from rostra.runtime.observability.log import RateLimited, get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.history.commands import BeginHistory, PruneHistory
from rostra.server.state.tables import Tables

#: Pruning frees this share of the size limit, and versions may exceed their age by this time, so that it is rare.
FREED_SHARE = 0.05
OVERDUE_MS = 60_000
DAY_MS = 86_400_000


class HistoryPruning:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._log = RateLimited(get("history"), 3600.0)

    async def run_once(self) -> None:
        node = self._node
        if not node.tables.has_history:
            await node.own_write(BeginHistory(), hold_s=2)
        if node.trusted_clock.awaits_comparison:
            return
        for command in await node.read(self._due, once=True):
            await node.own_write(command, hold_s=2)

    def _due(self, tables: Tables) -> list[PruneHistory]:
        commands = []
        limits = tables.history_limits
        before_ms = self._node.trusted_clock.read().earliest_ms - limits.days * DAY_MS
        for kind, log in tables.versions.items():
            size_bytes = limits.bytes_for(kind)
            oldest = next(iter(log.by_age.values()), None)
            if log.size_bytes > size_bytes:
                self._log.warn(
                    "the history is full: dropping its oldest versions",
                    key=kind,
                    kind=kind,
                    hint="rostra history limits -size-mib=N raises the limit",
                )
                commands.append(PruneHistory(kind, before_ms, int(size_bytes * (1 - FREED_SHARE))))
            elif oldest is not None and oldest.until_ms < before_ms - OVERDUE_MS:
                commands.append(PruneHistory(kind, before_ms, size_bytes))
        return commands
