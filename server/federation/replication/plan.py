"""Orders the changes of a batch into transactions, so that no state in between grants more than the old or new one.

A small batch is one transaction. A large one has three steps:

1. Tokens are deleted, in any number of transactions. The new state refuses them too.
2. Policies, roles, entries and intentions change in one transaction. If policies or roles change, that transaction also
   has the changes of existing tokens, so no token ever combines old links with new rules or new links with old rules.
3. The remaining tokens are written, in any number of transactions. Each then has exactly its new permissions.
"""

from collections.abc import Iterator, Mapping
from itertools import chain
from typing import NamedTuple

from rostra.server.federation.replication.protocol import CHUNK_ROWS, ROWS_MAX, Changes, Stopped
from rostra.server.state.access.acl import ANONYMOUS, TokenRow
from rostra.server.state.engine.pacing import paced
from rostra.server.state.federation.replication import REPLICATED, Change, is_replicated, table_of
from rostra.server.state.tables import Tables

#: The limit on hash keys. Each promotion can add one, and each costs an HMAC when an unknown token is presented.
HASH_KEYS_MAX = 64


class Plan(NamedTuple):
    """The three steps of a batch. Only `together` must be one transaction."""

    first: list[Change]
    together: list[Change]
    last: list[Change]

    @property
    def is_empty(self) -> bool:
        return not any(self)


def plan(tables: Tables, changes: Changes) -> Plan:
    """Order the changes that alter `tables`. Raises Stopped if the resulting state would be invalid."""
    deleted: list[Change] = []
    together: list[Change] = []
    updated: list[Change] = []
    created: list[Change] = []
    unique = _Unique(tables, changes)
    room = ROWS_MAX - sum(len(table_of(tables, name).rows) for name in REPLICATED)
    alters_rules = False
    keys = len(tables.hash_keys.rows)
    for (name, key), row in paced(changes.items()):
        old = table_of(tables, name).get(key)
        if row is not None:
            unique.check(name, str(key), row)
        if old == row or not is_replicated(name, key, old):
            continue
        growth = (old is None) - (row is None)
        room = room - growth
        keys = keys + growth * (name == "hash_keys")
        alters_rules |= name in ("policies", "roles", "hash_keys")
        if name != "tokens" or key == ANONYMOUS:
            together.append((name, key, row))
        elif row is None:
            deleted.append((name, key, row))
        elif old is None:
            created.append((name, key, row))
        else:
            updated.append((name, key, row))
    if room < 0 or keys > HASH_KEYS_MAX:
        raise Stopped(f"the primary has more than {ROWS_MAX} rows or {HASH_KEYS_MAX} hash keys, which are the limits")
    if sum(map(len, (deleted, together, updated, created))) <= CHUNK_ROWS:
        return Plan([], [*chain(deleted, together, updated, created)], [])
    return Plan(deleted, together + updated, created) if alters_rules else Plan(deleted, together, updated + created)


class _Unique:
    """Checks that names and token hashes stay unique, and that the primary's tokens do not displace local ones."""

    def __init__(self, tables: Tables, changes: Changes) -> None:
        self._tables = tables
        self._changes = changes
        self._holders: Mapping[str, Mapping[str, str]] = {
            "policies": tables.policy_ids,
            "roles": tables.role_ids,
            "tokens": tables.accessors,
        }
        self._seen: set[tuple[str, str]] = set()

    def check(self, name: str, key: str, row: object) -> None:
        if name not in self._holders:
            return
        value = row.hash if isinstance(row, TokenRow) else getattr(row, "name", "")
        holder = self._holders[name].get(value, key)
        if name == "tokens":
            for local in self._local_tokens(key, holder):
                raise Stopped(
                    f"a global token of the primary has the AccessorID or the secret of the local token {local}:"
                    " delete one of the two",
                    "a global token of the primary collides with a local token",
                )
        if (name, value) in self._seen or (holder != key and (name, holder) not in self._changes):
            raise Stopped(
                f"the primary sent two {name} with the same name or secret; one has the ID {key[:64]!r}",
                f"the primary sent two {name} with the same name or secret",
            )
        self._seen.add((name, value))

    def _local_tokens(self, *accessors: str) -> Iterator[str]:
        return (one for one in accessors if (row := self._tables.tokens.get(one)) is not None and row.is_local)
