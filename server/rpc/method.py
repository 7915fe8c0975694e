"""Registration of handlers for the RPC methods of `wire/methods/`, and the checks that several handlers share.

A handler returns the reply or raises RostraError. LookupError, TypeError and ValueError mean malformed arguments.
"""

from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.rpc.arguments import Peer
from rostra.server.state.engine.lookups import Lookups
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest
from rostra.wire.methods import Method, ReadMethod, StreamMethod
from rostra.wire.own_server import OwnServer
from rostra.wire.rpc import ServedBytes

#: A request as it arrived, not yet validated.
Arguments = Mapping[str, object]
Authorize = Callable[[Authorizer, Lookups, Arguments], bool]


class MethodHandler(Struct, frozen=True):
    """A registered RPC method: `may` authorizes a request, and `run` serves it. Create one with `handle`."""

    run: Callable[..., Awaitable[object]]
    may: Authorize
    streams: bool = False
    own_server: OwnServer | None = None
    is_read: bool = False


def handle[Request, Reply](
    method: Method[Request, Reply], run: Callable[[Peer, Request, Caller | None], Awaitable[Reply]], may: Authorize
) -> tuple[str, MethodHandler]:
    """Pair an RPC method with its handler `run` and its authorization check `may`, as an entry for `method_table`.

    mypy checks the signature of `run` against the method's declaration.
    """
    return method, MethodHandler(run, may, own_server=method.own_server, is_read=isinstance(method, ReadMethod))


def handle_stream[Request, Reply](
    method: StreamMethod[Request, Reply],
    run: Callable[[Peer, Request, Caller | None, ServedBytes], Awaitable[Reply]],
    may: Authorize,
) -> tuple[str, MethodHandler]:
    """Return an entry for `method_table` whose handler also gets a byte stream."""
    return method, MethodHandler(run, may, streams=True, own_server=method.own_server)


def method_table(*entries: tuple[str, MethodHandler]) -> dict[str, MethodHandler]:
    """Build a table that maps RPC method names to their handlers. `server/wiring/` merges all such tables."""
    return dict(entries)


def anyone(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require no permission: the reply is public, or concerns only the credential that the caller presents."""
    return True


def checked_by_handler(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Leave authorization to the handler, which typically filters its reply by the caller's permissions."""
    return True


def acl_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.acl_read()


def acl_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.acl_write()


def by_node_key(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require no ACL token. The calling node is authenticated by its TLS key, and the handler checks which node
    it is.
    """
    return True


def operator_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.operator_read()


def operator_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.operator_write()


def operator_and_acl_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    """Require both permissions, for an operation on the cluster that also grants access.

    A node that joins gets an ACL token, a linked site may replicate the ACLs, and the primary decides all permissions.
    The recovery key and a snapshot together reveal every secret of the cluster.
    """
    return can.operator_write() and can.acl_write()


def text_in(args: Arguments, name: str, chars_max: int) -> str:
    """Return a required, non-empty string argument. Raises KeyError if it is missing, and BadRequest if it is
    invalid.
    """
    value = args[name]
    if type(value) is not str or not value:
        raise BadRequest(f"{name} must be a string")
    if len(value) > chars_max:
        raise BadRequest(f"{name} has {len(value)} characters, at most {chars_max} are allowed")
    return value
