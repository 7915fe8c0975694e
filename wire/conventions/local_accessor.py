"""The AccessorID of a service's token, on which agents and servers must agree."""

import uuid
from contextlib import suppress

#: The UUID namespace of derived AccessorIDs. If it changed, every service instance would get a second token.
_NAMESPACE = uuid.UUID("5b0c8a52-7c1e-4f0b-9d53-2e6f41a7c9d8")


def service_accessor(node: str, service_id: str) -> str:
    """Return the AccessorID of the token that `-create-token` creates for a service instance."""
    return str(uuid.uuid5(_NAMESPACE, f"{node}/{service_id}".lower()))


def local_accessor(accessor: str) -> str:
    """Return a token's AccessorID at a secondary.

    An ID that is derived from names (UUID version 5) is hashed again, because the primary may use the same names.
    """
    with suppress(ValueError):
        if (parsed := uuid.UUID(accessor)).version == 5:
            return str(uuid.uuid5(parsed, "local"))
    return accessor
