"""Signals: updates that raise a watch's index although its rows stay the same.

Some Consul clients wait on one list, and read others when it returns:

- Spring's `ConfigWatch` blocks on its locations in turn, and keeps the first index of a missing one. Each missing
  location must therefore return once a sibling has changed.
- Spring's `ConsulCatalogWatch` publishes the index of `catalog/services` as the version of the whole catalog.
- Fabio reads the instances only when `health/state/any` returns.

Traefik and consul-template need no signal, because they ignore a response with the same body. Prometheus needs none,
because it watches each service.

A signal is sent as a delta that changes nothing, so mirrors and agents accept it as any other delta. A query with
`repeats_rows` sends its invalidated rows again. The signal of an empty listing is the removal of a row that does not
exist.
"""

from collections.abc import Sized


class Listing:
    """A query of the KV keys with a prefix. While there are none, a write nearby is a signal."""

    __slots__ = ()
    prefix: str


def repeats_rows(query: object) -> bool:
    """Return True if a watch of `query` sends every invalidated row, also an unchanged one."""
    return getattr(query, "repeats_rows", False)


def gets_signals(query: object, rows: Sized) -> bool:
    """Return True if a higher index of a watch with these rows must wake its blocking queries."""
    return not rows if isinstance(query, Listing) else repeats_rows(query)
