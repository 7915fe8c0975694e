"""Tells whether a host name leads to a listener of this host. The lookup blocks, so only commands may use it."""

import socket
from collections.abc import Iterable

from rostra.wire.values.address import is_own_address


def serves(addresses: Iterable[str], host: str) -> bool:
    """Return whether connections to `host` reach a listener on one of these local addresses. Raises OSError."""
    bound = set(addresses)
    named = {str(at[0]) for *_, at in socket.getaddrinfo(host, None)}
    return bool(bound & named) or (bool(bound & {"0.0.0.0", "::"}) and any(map(is_own_address, named)))
