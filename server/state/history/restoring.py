"""Validates the history in a saved snapshot, and joins it to the cluster that the snapshot is restored into."""

from collections.abc import Iterator

from rostra.server.state import replay_rules
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.history.versions import (
    ALWAYS_RECORDED,
    CONFIG,
    INTENTION,
    KV,
    POLICY,
    GapRow,
    LimitsRow,
    ScopeRow,
    VersionLog,
    VersionRow,
)

#: Beyond this number of gaps of one kind, the two oldest are merged.
GAPS_MAX = 16


def row_problems(row: VersionRow | ScopeRow | GapRow | LimitsRow, saved_index: int) -> list[str]:
    """Return the errors in a row of an untrusted snapshot."""
    if isinstance(row, LimitsRow):
        return row.problems()
    if isinstance(row, ScopeRow):
        is_valid = (row.kind == KV or not row.prefix) and 0 < row.since_index <= saved_index
    else:
        is_valid = 0 < row.since_index < row.until_index <= saved_index and row.until_ms >= 0
    if isinstance(row, VersionRow):
        is_valid = is_valid and bool(row.name) and row.flags >= 0
    return [] if is_valid and row.since_ms >= 0 else ["a row is not as a server would have written it"]


def add_gaps(saved: Tables, saved_index: int, index: int, at_ms: int) -> None:
    """Record that the history of a snapshot, which is restored at `index`, lacks everything since it was saved.

    A dump does not say when it was saved, so by time the gap begins with its last recorded change.
    """
    scopes = saved.history_scopes.rows.values()
    times = [row.since_ms for row in scopes] + [row.until_ms for row in saved.history_gaps.rows.values()]
    times += [next(reversed(log.by_age.values())).until_ms for log in saved.versions.values() if log.by_age]
    for kind in sorted({scope.kind for scope in scopes}):
        saved.history_gaps.put((kind, index), GapRow(kind, saved_index, max(times), index, at_ms))
        first, *others = saved.gaps_of(kind)
        if len(others) >= GAPS_MAX:
            saved.history_gaps.remove((kind, first.until_index))
            merged = others[0]._replace(since_index=first.since_index, since_ms=first.since_ms)
            saved.history_gaps.put((kind, merged.until_index), merged)


def adapt_history(new: Tables, old: Tables, index: int, at_ms: int, *, keeps_replicated: bool) -> None:
    """Make the history of the restored tables match the rows that the restore keeps. Call this before `take_over`.

    Policies that are kept also keep their history. At a secondary datacenter, entries and intentions are partly kept
    and partly restored, so their history begins again. Enabled prefixes stay enabled.
    """
    had_history = old.has_history
    if keeps_replicated or not _has_acls(new):
        _replace(new, old.versions[POLICY])
        if scope := old.scope_of(POLICY, ""):
            new.history_scopes.put((POLICY, ""), scope)
        for gap in old.gaps_of(POLICY):
            new.history_gaps.put((POLICY, gap.until_index), gap)
    if keeps_replicated:
        _replace(new, VersionLog(CONFIG))
        _replace(new, VersionLog(INTENTION))
    for kind in ALWAYS_RECORDED:
        if (had_history or new.history_scopes.rows) and new.scope_of(kind, "") is None:
            new.history_scopes.put((kind, ""), ScopeRow(kind, "", index, at_ms))
    for prefix in old.history_prefixes if old.level >= replay_rules.RESTORE_KEEPS_HISTORY_PREFIXES else ():
        scope = new.scope_of(KV, prefix) or ScopeRow(KV, prefix, index, at_ms)
        new.history_scopes.put((KV, prefix), scope._replace(prefix=prefix))


def losses(old: Tables, new: Tables, *, keeps_replicated: bool) -> Iterator[str]:
    """Describe what a restore of the tables `new` does to the history, for its preview."""
    lost = set()
    for kind, log in old.versions.items():
        if kind != POLICY or (_has_acls(new) and not keeps_replicated):
            kept = new.versions[kind].by_age if kind == KV or not keeps_replicated else ()
            lost |= {index for name, index in log.by_age if (name, index) not in kept}
    if lost:
        yield (
            f"The history would lose {len(lost)} of its writes, which could then be neither listed nor undone."
            " To keep their record, save the output of: rostra history list -n=5000 -format=json"
        )
    if prefixes := [repr(prefix) for prefix in old.history_prefixes if new.scope_of(KV, prefix) is None]:
        yield (f"The snapshot has no history for {', '.join(prefixes)}. It stays enabled, and begins again.")


def _has_acls(tables: Tables) -> bool:
    return any(table.rows for table in tables.all if table.part == "acl")


def _replace(tables: Tables, log: VersionLog) -> None:
    """Replace the versions of one kind, and remove its scope and its gaps."""
    tables.versions[log.kind].table.take_over(log.table, wholly=True)
    tables.history_scopes.remove((log.kind, ""))
    for gap in tables.gaps_of(log.kind):
        tables.history_gaps.remove((log.kind, gap.until_index))
