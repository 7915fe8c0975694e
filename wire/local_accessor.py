"""The AccessorID of a service's token at a follower, on which agents and servers must agree."""

from __future__ import annotations

import uuid
from contextlib import suppress


def local_accessor(accessor: str) -> str:
    """Return a token's AccessorID at a follower. One that is derived from names must not be the primary's."""
    with suppress(ValueError):
        if (parsed := uuid.UUID(accessor)).version == 5:
            return str(uuid.uuid5(parsed, "local"))
    return accessor
