"""The declaration of an RPC method, and the permission and argument checks that several methods share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.server.state.tables import Tables
from rostra.wire.errors import BadRequest


@dataclass(frozen=True, slots=True)
class MethodHandler:
    """An RPC method: `run(peer, arguments, caller)` handles it, and `may(can, tables, arguments)` authorizes it.

    With `streams`, agents ask for it by the verb `stream`, and `run` gets the `ServedBytes` as well.
    """

    run: Callable[..., Awaitable[Any]]
    may: Callable[[Authorizer, Tables, dict[str, Any]], bool]
    streams: bool = False


def by_its_key(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    """Require no token: TLS has proved the calling node's key, and the handler checks which node it is."""
    return True


def operator_read(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return can.operator_read()


def operator_write(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return can.operator_write()


def text_in(args: dict[str, Any], name: str, chars_max: int) -> str:
    """Return a required, non-empty string argument. Raises BadRequest, or KeyError if it is missing."""
    value = args[name]
    if type(value) is not str or not value:
        raise BadRequest(f"{name} must be a string")
    if len(value) > chars_max:
        raise BadRequest(f"{name} has {len(value)} characters, at most {chars_max} are allowed")
    return value
