"""Declares that an RPC method or a command is meant for the server on the calling agent's own host."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rostra.wire.errors import Denied


@dataclass(frozen=True, slots=True)
class OwnServer:
    """A server's agent sends such a request to its own server process, even while it uses another server."""

    #: The error for a caller on another host; `{node}` is its name. If empty, client agents may send the request too.
    refusal: str = ""
    #: Selects the local requests by their arguments.
    applies_to: Callable[[Any], object] = lambda args: True
    #: True if another server may forward the request.
    is_forwarded: bool = False
    #: True if that applies only after the process has exited. The request then waits until the agent has returned.
    is_for_restarts: bool = False

    def check_remote(self, args: object, node: str, role: str) -> None:
        """Raise Denied if a server must not accept this request from `node`, which is on another host."""
        if self.refusal and self.applies_to(args) and not (self.is_forwarded and role == "server"):
            raise Denied(self.refusal.format(node=node))
