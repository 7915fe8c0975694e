"""Records that a site is independent: it makes its own changes, whatever `primary_datacenter` says.

That setting makes only a new, empty cluster a secondary. A cluster is independent if it is older than the setting
(feature level 5), or once it has had ACLs, entries or intentions of its own. Only `rostra link follow` ends that.
"""

from typing import ClassVar

from msgspec import Struct

from rostra.server.state import replay_rules
from rostra.server.state.engine.effects import PrimaryChanged
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tables, Tx
from rostra.server.state.federation.primary import WATCH_KEY, followed, has_reached_primary, is_site_entry
from rostra.wire.feature_level import FIRST_LEVEL


def is_independent(tables: Tables) -> bool:
    """Return True if this site follows nobody until an operator runs `rostra link follow`."""
    if has_reached_primary(tables):
        return False
    if tables.level >= replay_rules.RECORDED_INDEPENDENCE:
        return bool(tables.independence.rows)
    return _predates_links(tables) or _has_own_data(tables)  # the raise of the level records this


def is_newly_independent(tables: Tables) -> bool:
    """Return True if a write or a restore has just given a new cluster its first own data."""
    return (
        tables.level >= replay_rules.INDEPENDENCE_BY_DATA
        and not tables.independence.rows
        and not has_reached_primary(tables)
        and _has_own_data(tables)
    )


def record_independence(tx: Tx) -> None:
    tx.put(tx.tables.independence, "", tx.index)
    ForgetPrimary().apply(tx)


def _has_own_data(tables: Tables) -> bool:
    return (
        any(state.bootstrapped for state in tables.acl.rows.values())
        or bool(tables.intentions.rows)
        or not all(map(is_site_entry, tables.entries_of_kind))
    )


def _predates_links(tables: Tables) -> bool:
    """Return True if the cluster was created below feature level 5.

    A new cluster raises its level before it creates its mesh CA. So a CA that is older than the cluster's row, which
    changes with the level, shows an upgrade.
    """
    ca = tables.ca.get("")
    if tables.level < replay_rules.NEW_SITES_MAY_FOLLOW:
        return ca is not None or tables.level > FIRST_LEVEL
    return ca is not None and ca.create_index < tables.cluster.rows[""].modify_index


class ForgetPrimary(Struct, ServerCommand, frozen=True):
    """Forget a primary that was taken from `primary_datacenter`, unless this site has replicated from it."""

    kind: ClassVar[str] = "primary.forget"

    def apply(self, tx: Tx) -> None:
        if followed(tx.tables) and not has_reached_primary(tx.tables):
            tx.delete(tx.tables.primary, "")
            tx.invalidate(WATCH_KEY, "")
            tx.effect(PrimaryChanged())


class IndependenceResource(Resource, commands=(ForgetPrimary,)):
    def declare(self) -> None:
        self.independence: Table[str, int] = Table("independence", stays=True)  # one row: the index of the record
