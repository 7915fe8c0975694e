"""Declarations of the RPC methods: each one's wire name, request type and reply type. There is one module per subject.

Agents and servers import the declarations. A server registers a handler for each (`server/rpc/method.py`).

The types are TypedDicts, so the keys are exactly what is sent. Old and new nodes run side by side: never rename a key,
and declare a new one `NotRequired`. Only mypy checks these types, so a handler must validate what a peer sends.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable
from typing import Generic, Never, TypeAlias, TypedDict, TypeVar

from rostra.wire.rpc import RpcClient

Request = TypeVar("Request")
Reply = TypeVar("Reply")
#: The type of a request parameter beside its method. It accepts only `Request`. The callable, which no request is,
#: makes mypy infer `Request` from the method first, so that it can check a dict literal against that TypedDict.
RequestOf: TypeAlias = Request | Callable[[Request], Never]

NoArguments = TypedDict("NoArguments", {})
#: The reply of a method that has no result.
Done = tuple[()]
#: The fields of a row of the state, in order. Decode it with `read_row`.
RowFields = tuple[object, ...]


class Method(str, Generic[Request, Reply]):
    """The wire name of a method that is called with the verb "act". Agents call it with `Servers.call`."""

    def call(self, server: RpcClient, request: Request, *caller: object) -> Future[Reply]:
        """Call the method on another server. To pass a token on, `caller` is the result of `on_behalf_of`."""
        return server.call("act", self, request, *caller)


class StreamMethod(str, Generic[Request, Reply]):
    """The wire name of a method with a byte stream (verb "stream"). Use `Servers.download` or `Servers.upload`."""
