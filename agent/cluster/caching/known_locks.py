"""Decides, without asking a server, whether a read of keys can concern a lock or semaphore.

The last rows of the read's watch show most locks. But a watch may miss an acquisition just before an outage, and key
names show no sessions. So the agent also remembers the keys that its own clients have tried to acquire.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from itertools import islice
from operator import itemgetter
from typing import Any

from rostra.agent.cluster.caching.row_set import RowSet
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.server.state.engine.rows import KVRow, read_row
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.key_value.semaphore import has_semaphore_name
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS

KeyQuery = GetKey | ListKeys | KeyNames

#: The memory for remembered acquisitions, and the cost of one besides its key.
BYTES_MAX = 1 << 20
_ACQUISITION_BYTES = 256
#: How many names, and how much of a value, are searched for signs of a semaphore.
_NAMES_MAX = 1024
_VALUE_BYTES_MAX = 16 << 10
#: The limit on the keys that `acquired_under` returns.
_ACQUIRED_MAX = 16
_SESSION_ID = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_session_of = itemgetter(KVRow._fields.index("session"))
_lock_index_of = itemgetter(KVRow._fields.index("lock_index"))
_flags_of = itemgetter(KVRow._fields.index("flags"))


class KnownLocks:
    def __init__(self) -> None:
        #: The size of each (key, session) that a client has tried to acquire, and has not released.
        self._acquired = LimitedMap[tuple[str, str], int](BYTES_MAX, lambda size: size)
        #: Grows with each lock operation.
        self.version = 0
        self.on_acquisition: Callable[[], None] = lambda: None
        #: To be awaited with the `?dc` of a successful acquisition, before its client learns of the success.
        self.refresh_lease: Callable[[str], Awaitable[None]] = lambda datacenter: asyncio.sleep(0)

    @property
    def has_acquisitions(self) -> bool:
        return len(self._acquired) > 0

    def note(self, command: SetKey) -> None:
        """Note a client's lock operation, before it is sent."""
        if command.acquire:
            self._acquired[command.key, command.acquire] = _ACQUISITION_BYTES + len(command.key)
            self.version += 1
            self.on_acquisition()
        elif command.release:
            self._acquired.pop((command.key, command.release), None)
            self.version += 1

    def acquired_under(self, prefix: str) -> list[str]:
        """Return the keys with this prefix that clients have most recently tried to acquire."""
        return list(dict.fromkeys(key for key, _ in self._acquired if key.startswith(prefix)))[-_ACQUIRED_MAX:]

    def may_concern(self, query: KeyQuery, watch: RowSet[Any]) -> bool:
        """Return whether the holder of a lock or semaphore may rely on `query`, whose last result is in `watch`."""
        if isinstance(query, GetKey):
            row = read_row(KVRow, watch.rows.get(query.key) or (query.key, b""))
            return bool(row.session) or any(key == row.key for key, _ in self._acquired) or self._lists_holders(row)
        if any(key.startswith(query.prefix) for key, _ in self._acquired):
            return True
        if isinstance(query, ListKeys) and any(map(_session_of, watch.rows.values())):
            return True
        return any(has_semaphore_name(str(key)) for key in islice(watch.rows, _NAMES_MAX))

    def may_concern_stored(self, query: KeyQuery, stored: RowSet[Any]) -> bool:
        """Do the same for stored rows. They may be old, so a key that has ever been locked may be locked now."""
        rows = stored.rows.values()
        if any(map(_lock_index_of, rows)) or any(map(_session_of, rows)) or SEMAPHORE_FLAGS in map(_flags_of, rows):
            return True
        return self.may_concern(query, stored)

    def _lists_holders(self, row: KVRow) -> bool:
        """Return whether this may be the key with a semaphore's holders, which is not locked itself."""
        if row.flags == SEMAPHORE_FLAGS or has_semaphore_name(row.key):
            return True
        named = {found.decode() for found in _SESSION_ID.findall(row.value, 0, _VALUE_BYTES_MAX)}
        return bool(named) and any(session in named for _, session in self._acquired)
