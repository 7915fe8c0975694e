"""Rostra's error types: eight codes, independent of HTTP and DNS, that are sent over RPC as (code, message, reason).

`agent/http/errors.py` maps each code to an HTTP status. These errors never reach DNS clients, because
`agent/views/dns_source.py` keeps serving its last results. A program that cannot start prints the message, and the CLI
prints the HTTP response. `message` is written for the operator: what failed, where, and what to do. `reason`
is for code: see `reasons.py`.
"""

from typing import ClassVar, Self

from rostra.wire.reasons import Reason, received_reason


class RostraError(Exception):
    """The base of all errors that may be shown to users. `str(e)` is the message for the operator."""

    code: ClassVar[str] = "internal"

    def __init__(self, message: str, reason: Reason = Reason.NONE) -> None:
        super().__init__(message)
        self.message = message
        self.reason = reason

    def detached(self) -> Self:
        """Return a copy without a traceback. Store and raise such copies: a traceback leads back to whoever stores the
        error, which makes a reference cycle, and it grows each time that the error is raised.
        """
        copy = type(self).__new__(type(self), *self.args)
        vars(copy).update(vars(self))
        return copy

    def to_wire(self) -> tuple[str, str, str]:
        """Return the arguments of `from_wire`."""
        return self.code, self.message, self.reason.value


#: Consul's answer while `connect.enabled` is false. Its clients compare the text.
MESH_DISABLED = "Connect must be enabled in order to use this endpoint"
#: Consul's error for a datacenter that is not linked. Its clients compare the text.
NO_PATH = "No path to datacenter"


class BadRequest(RostraError):
    """The request is invalid, so retrying it unchanged cannot succeed."""

    code = "bad_request"


class Denied(RostraError):
    """Permission is denied: the caller's ACL token, certificate or enrolment does not allow the request."""

    code = "denied"


class NotFound(RostraError):
    code = "not_found"


class Conflict(RostraError):
    """The request conflicts with the current state, for example a node name that belongs to another node's key."""

    code = "conflict"


class TooLarge(RostraError):
    code = "too_large"


class NoLeader(RostraError):
    """There is no leader, so the request was definitely not carried out. It is safe to retry."""

    code = "no_leader"

    def __init__(self, message: str = "No cluster leader", reason: Reason = Reason.NONE) -> None:
        super().__init__(message, reason)


def overloaded(detail: str) -> NoLeader:
    """Return the error for a request that a server has not carried out because of its load. HTTP clients get 429."""
    return NoLeader(f"The server is overloaded: {detail}", Reason.OVERLOADED)


class Timeout(RostraError):
    """The request timed out, and may or may not have been carried out.

    Retry a write only with the same client ID and sequence number, by which the servers detect a duplicate.
    """

    code = "timeout"


class Internal(RostraError):
    """A bug in Rostra, already logged where it happened."""

    code = "internal"


_BY_CODE: dict[str, type[RostraError]] = {
    c.code: c for c in (BadRequest, Denied, NotFound, Conflict, TooLarge, NoLeader, Timeout, Internal)
}


def from_wire(code: str, message: str, reason: object = None) -> RostraError:
    """Rebuild the error that a peer sent. An unknown code becomes Internal."""
    return _BY_CODE.get(code, Internal)(message, received_reason(reason))
