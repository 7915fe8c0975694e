"""Keep the host names of a gateway's endpoints resolved, without waiting for a lookup.

Another site chooses some of these names, so a slow lookup must delay neither connections nor the next snapshot. A name
keeps its last address while lookups fail.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from rostra.connect_proxy.log import Log
from rostra.runtime import names

REFRESH_S: Final = 30.0


class HostNames:
    """The addresses of host names. Call its methods on the event loop that `call_later` belongs to."""

    def __init__(self, log: Log, call_later: Callable[[float, Callable[[], None]], object]) -> None:
        self._log = log
        self._call_later = call_later
        self._addresses: dict[str, str] = {}
        self._has_timer = False

    def follow(self, hosts: tuple[str, ...]) -> None:
        """Keep these names resolved, and no others."""
        self._addresses = {host: self._addresses.get(host, host) for host in hosts}
        for host in hosts:
            self.address_of(host)
        if hosts and not self._has_timer:
            self._has_timer = True
            self._call_later(names.RETRY_S, self._refresh)

    def address_of(self, host: str) -> str:
        """Return the address of `host`, or `host` itself if it is an address or is not resolved."""
        if host in self._addresses and (found := names.recent(host, REFRESH_S).addresses):
            self._addresses[host] = found[0]
        return self._addresses.get(host, host)

    def _refresh(self) -> None:
        self._has_timer = False
        for host in self._addresses:
            if problem := names.resolver.last_answer(names.Query(host)).problem:
                self._log.limited("warn", "host name cannot be resolved", "", host=host, error=problem)
        self.follow(tuple(self._addresses))
