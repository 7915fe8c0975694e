"""Presents local denies as intentions, so that every proxy and agent enforces them without knowing about them.

Intentions are ranked by how specific they are, but a local deny must win over all of them. Three kinds of row achieve
that under the usual ranking:

- The deny itself.
- A stored intention that the deny covers entirely appears as a deny.
- A deny of `web => *` ranks below a stored `* => db`, and covers only part of it. So `web => db` appears as a deny.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b

from rostra.acl.intention import ANY, precedence
from rostra.acl.intention_marks import LOCAL_DENY
from rostra.server.state.engine.cursors import merge
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.rows import IntentionRow
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.federation.local_override import DenyRow

_DESCRIPTION = "Local deny in this datacenter: see `rostra link overrides`"


def effective(tables: Tables, key: Pair) -> IntentionRow | None:
    """Return the intention with this source and destination as it applies at this site, or None."""
    stored = tables.intentions.get(key)
    if not tables.denies.rows:
        return stored
    deny = _covering(tables, key)
    if deny is None or (stored is None and not _is_added(tables, key)):
        return stored
    return IntentionRow(
        *key,
        "deny",
        stored.id if stored is not None else derived_id(*key),
        _DESCRIPTION,
        {LOCAL_DENY: f"{deny.source} => {deny.destination}"},
        precedence(*key),
        deny.created_ms,
        deny.created_ms,
        deny.create_index,
        deny.create_index,
    )


def with_local_denies(
    tables: Tables, stored: Iterable[Pair], destinations: Iterable[str] | None = None
) -> Iterable[Pair]:
    """Merge the sorted keys in `stored` with those of the rows that local denies add.

    `destinations` are in lower case, and limit the added rows. The caller filters the rows further.
    """
    if not tables.denies.rows:
        return stored
    return merge(stored, sorted(_added(tables, None if destinations is None else set(destinations))))


def _added(tables: Tables, destinations: set[str] | None) -> Iterator[Pair]:
    denies = tables.denies.rows
    yield from (key for key in denies if destinations is None or key[1] in destinations)
    if sources := [source for source, destination in denies if destination == ANY and source != ANY]:
        for destination in destinations or {name.lower() for _, name in tables.intentions_from.get(ANY, ())}:
            if _admits_any_source(tables, destination):
                yield from ((source, destination) for source in sources)


def _is_added(tables: Tables, key: Pair) -> bool:
    denies = tables.denies.rows
    return key in denies or (key[0] != ANY and (key[0], ANY) in denies and _admits_any_source(tables, key[1]))


def _admits_any_source(tables: Tables, destination: str) -> bool:
    """Return True if a stored `* => destination` does anything other than deny and close connections at once."""
    rows = (tables.intentions.rows[pair] for pair in tables.intentions_by_fold.get((ANY, destination), ()))
    return any(row.action != "deny" or row.permissions or row.jwt or row.drain_ms for row in rows)


def _covering(tables: Tables, key: Pair) -> DenyRow | None:
    """Return the most specific local deny that matches every connection that an intention with this key matches."""
    source = key[0]
    destination = key[1].lower()
    for pair in ((source, destination), (ANY, destination), (source, ANY), (ANY, ANY)):
        if (deny := tables.denies.get(pair)) is not None:
            return deny
    return None


def derived_id(*parts: str) -> str:
    """Derive an intention's ID from `parts`, in the form of a UUID and the same on every server."""
    digits = blake2b("\0".join(parts).encode(), digest_size=16).hexdigest()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"
