"""The tables of the history."""

from rostra.server.state.engine.resource import Pair, Resource, Table
from rostra.server.state.history.commands import (
    BeginHistory,
    DisableHistory,
    EnableHistory,
    PruneHistory,
    PurgeVersions,
    SetHistoryLimits,
)
from rostra.server.state.history.queries import (
    Actors,
    EnabledPrefixes,
    HistoryUsage,
    Reach,
    TreeAt,
    TreeChanges,
    Versions,
)
from rostra.server.state.history.rollback import RollbackKey, RollbackTree
from rostra.server.state.history.undo import UndoWrite
from rostra.server.state.history.versions import CONFIG, INTENTION, KV, POLICY, GapRow, LimitsRow, ScopeRow, VersionLog


class HistoryResource(
    Resource,
    commands=(
        BeginHistory,
        EnableHistory,
        DisableHistory,
        SetHistoryLimits,
        PruneHistory,
        PurgeVersions,
        RollbackKey,
        RollbackTree,
        UndoWrite,
    ),
    queries=(Reach, Versions, Actors, TreeChanges, TreeAt, EnabledPrefixes, HistoryUsage),
):
    """The earlier versions by kind, and the scopes, gaps and limits of the history."""

    def declare(self) -> None:
        self.history_prefixes: tuple[str, ...] = ()
        self.history_limits = LimitsRow()
        self.history_scopes: Table[Pair, ScopeRow] = Table(
            "history-scopes", ScopeRow, self._scope_changed, key=lambda row: (row.kind, row.prefix), is_bookkeeping=True
        )
        self.history_gaps: Table[tuple[str, int], GapRow] = Table(
            "history-gaps", GapRow, key=lambda row: (row.kind, row.until_index), is_bookkeeping=True
        )
        self.history_settings: Table[str, LimitsRow] = Table(
            "history-limits", LimitsRow, self._limits_changed, key=lambda _: ""
        )
        self.versions = {kind: VersionLog(kind) for kind in (KV, CONFIG, INTENTION, POLICY)}
        for kind, log in self.versions.items():
            setattr(self, f"{kind}_versions", log.table)  # `Resource` finds its tables among its attributes

    @property
    def has_history(self) -> bool:
        """True once entries, intentions and policies are recorded."""
        return (CONFIG, "") in self.history_scopes.rows

    def scope_of(self, kind: str, name: str) -> ScopeRow | None:
        """Return the scope of an object or key prefix. Of nested prefixes, the longest reaches back furthest."""
        for prefix in reversed(self.history_prefixes) if kind == KV else ("",):
            if name.startswith(prefix):
                return self.history_scopes.get((kind, prefix))
        return None

    def gaps_of(self, kind: str) -> tuple[GapRow, ...]:
        return tuple(gap for _, gap in sorted(self.history_gaps.rows.items()) if gap.kind == kind)

    def _scope_changed(self, key: Pair, old: ScopeRow | None, new: ScopeRow | None) -> None:
        self.history_prefixes = tuple(sorted(prefix for kind, prefix in self.history_scopes.rows if kind == KV))

    def _limits_changed(self, key: str, old: LimitsRow | None, new: LimitsRow | None) -> None:
        self.history_limits = new or LimitsRow()
