"""Track the connections that a Connect-native service has accepted, so that a later deny intention can close them."""

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from rostra.acl.intention import KEEP
from rostra.connect_proxy.source import AgentError, Forbidden


class Callers:
    """A thread-safe set of accepted connections.

    The callback `authorize(uri)` asks the agent whether the caller with that SPIFFE URI is allowed. It may raise
    AgentError.
    """

    def __init__(self, authorize: Callable[[str], Any]) -> None:
        self._authorize = authorize
        self._lock = threading.Lock()
        self._open: WeakKeyDictionary[object, tuple[str, Callable[[Any], None]]] = WeakKeyDictionary()
        self._denied_since: dict[str, float] = {}  # by URI

    def add[T](self, connection: T, uri: str, close: Callable[[T], None]) -> None:
        """Track a connection until it is garbage collected. `close(connection)` may be called from another thread."""
        with self._lock:
            self._open[connection] = uri, close

    def close_denied(self) -> None:
        """Reauthorize each caller and close the denied ones. During an agent or server outage, connections stay
        open.
        """
        with self._lock:
            uris = {uri for uri, _ in self._open.values()}
        before, self._denied_since = self._denied_since, {}
        due = {uri for uri in uris if self._is_due(uri, before.get(uri))}
        with self._lock:
            closing = [(connection, close) for connection, (uri, close) in self._open.items() if uri in due]
            for connection, _ in closing:
                del self._open[connection]
        for connection, close in closing:
            with suppress(OSError, RuntimeError):  # the application has closed it, or its event loop
                close(connection)

    def _is_due(self, uri: str, denied_since: float | None) -> bool:
        try:
            told = self._authorize(uri)
        except Forbidden:
            return True  # with a refused token, the service could not learn of a deny
        except AgentError:
            self._denied_since |= {uri: denied_since} if denied_since is not None else {}
            return False
        if told["Authorized"] is True:
            return False
        now = time.monotonic()
        drain_ms = told.get("DrainMs", 0)
        since = self._denied_since[uri] = now if denied_since is None else denied_since
        return now - since >= (math.inf if drain_ms == KEEP else drain_ms / 1000)
