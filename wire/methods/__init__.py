"""Declarations of the RPC methods: each one's wire name, request type and reply type. There is one module per subject.

Agents and servers import the declarations. A server registers a handler for each method (`server/rpc/method.py`).

The types are TypedDicts, so their keys are exactly what is sent. Old and new nodes run side by side, so never rename a
key, and declare a key `NotRequired` for as long as a supported release lacks it. Only mypy checks these types, so a
handler must validate what a peer sends.
"""

from asyncio import Future
from collections.abc import Callable
from typing import Never, Self, TypedDict

from rostra.wire.own_server import OwnServer
from rostra.wire.rpc import RpcClient

#: The type of a request parameter beside its method. It accepts only `Request`. The callable, which no request is,
#: makes mypy infer `Request` from the method first, so that it can check a dict literal against that TypedDict.
type RequestOf[Request] = Request | Callable[[Request], Never]

NoArguments = TypedDict("NoArguments", {})
#: The reply of a method that has no result.
Done = tuple[()]
#: The fields of a row of the state, in order. Decode it with `read_row`.
RowFields = tuple[object, ...]


class _Declaration(str):
    """A method's wire name. `own_server` is set if it is meant for the server on the caller's host."""

    own_server: OwnServer | None

    def __new__(cls, name: str, own_server: OwnServer | None = None) -> Self:
        method = super().__new__(cls, name)
        method.own_server = own_server
        return method


class Method[Request, Reply](_Declaration):
    """The name of a request-response RPC method, typed with its request and reply. Agents call it with `Servers.call`.

    On the wire, such a call has the verb "act".
    """

    def call(self, server: RpcClient, request: Request, *caller: object) -> Future[Reply]:
        """Call this method on another server, and return a future of the reply.

        To forward a client's token, pass `on_behalf_of(...)` as `caller`.
        """
        return server.call("act", self, request, *caller)


class ReadMethod[Request, Reply](Method[Request, Reply]):
    """A method that changes nothing. If it times out, its outcome is not in doubt, and the caller may simply retry."""


class StreamMethod[Request, Reply](_Declaration):
    """The name of an RPC method that transfers a byte stream. Agents call it with `Servers.download` or
    `Servers.upload`.

    On the wire, such a call has the verb "stream".
    """
