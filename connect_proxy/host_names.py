"""Keep the host names that a sidecar or a mesh gateway dials resolved, without waiting for a lookup.

Another site chooses some of these names, so a slow lookup must delay neither connections nor the next snapshot. The
`check_targets` setting is applied to each address, whenever it is about to be dialed.
"""

import errno
import time
from collections.abc import Callable, Iterable
from functools import lru_cache
from itertools import chain, zip_longest
from typing import Final

from rostra.connect_proxy.log import Log
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.network import names
from rostra.runtime.network.targets import Targets

#: How many addresses of one name a connection tries.
TRIED_MAX: Final = 4


class HostNames:
    """The addresses of host names. Call its methods on the event loop that `call_later` belongs to."""

    def __init__(self, log: Log, call_later: Callable[[float, Callable[[], None]], object]) -> None:
        self._log = log
        self._call_later = call_later
        self._hosts: frozenset[str] = frozenset()
        self._targets: tuple[str, ...] = ()
        self._failed_at: LimitedMap[tuple[str, int], float] = LimitedMap(1024)
        self._has_timer = False

    def follow(self, hosts: Iterable[str], targets: tuple[str, ...] = ()) -> None:
        """Keep these names resolved, and no others. `targets` are the networks of `check_targets`."""
        self._hosts = frozenset(hosts)
        self._targets = targets
        for host in self._hosts:
            names.followed(host)
        if self._hosts and not self._has_timer:
            self._has_timer = True
            self._call_later(names.RETRY_S, self._refresh)

    def addresses_of(self, host: str, port: int) -> tuple[str, ...]:
        """Return the addresses to try, in order: the families alternate, and addresses that have failed come last.

        Raises OSError if there is none that may be dialed.
        """
        found = names.followed(host) if host in self._hosts else (host,)
        if not found:
            raise OSError(errno.EHOSTUNREACH, f"{host} is not resolved")
        allowed = [one for one in found if not _refusal(self._targets, one)]
        if not allowed:
            raise OSError(errno.EACCES, _refusal(self._targets, found[0]))
        if len(allowed) > 1:
            families: dict[bool, list[str]] = {}
            for one in allowed:
                families.setdefault(":" in one, []).append(one)
            allowed = [one for one in chain(*zip_longest(*families.values())) if one]
            allowed.sort(key=lambda one: self._failed_at.get((one, port), 0.0))
        return tuple(allowed[:TRIED_MAX])

    def failed(self, address: str, port: int) -> None:
        """Record a failed connection attempt, so that a silent address does not delay every connection."""
        self._failed_at[address, port] = time.monotonic()

    def _refresh(self) -> None:
        self._has_timer = False
        for host in self._hosts - {names.LOCALHOST}:
            last = names.resolver.last_answer(names.Query(host))
            if last.problem:
                kept = ",".join(last.addresses) or "-"
                self._log.limited("warn", "host name cannot be resolved", "", host=host, error=last.problem, kept=kept)
        self.follow(self._hosts, self._targets)


@lru_cache(maxsize=16_384)
def _refusal(networks: tuple[str, ...], address: str) -> str:
    return Targets(networks).refusal(address)
