"""Lets a migration copy Consul's objects as they are, including the fields that the API otherwise assigns."""

import uuid

from rostra.agent.http.routing import Request
from rostra.wire.conventions.copies import COPIED
from rostra.wire.errors import BadRequest
from rostra.wire.methods.migration import COPIED_ID, COPIED_METHOD


def is_copy(request: Request) -> bool:
    """Return whether a write copies stored data, which is not refused for a protection that never worked."""
    return COPIED in request.headers


def new_id(request: Request) -> str:
    """Return the ID for a new object. It can be chosen only through a Unix socket."""
    chosen = "" if request.remote else request.headers.get(COPIED_ID, "")
    try:
        return str(uuid.UUID(chosen) if chosen else uuid.uuid4())
    except ValueError:
        raise BadRequest(f"{COPIED_ID} must be a UUID") from None


def login_fields(request: Request) -> dict[str, str]:
    """Return the fields that mark a copied token as the result of a login."""
    method = "" if request.remote else request.headers.get(COPIED_METHOD, "")
    return {"method": method} if method else {}
