"""Compares this server's access policy with those of the other servers.

A less strict server opens the cluster to all who reach it, so a difference makes `rostra doctor` fail. The others'
policy is also stored, and applies at this server's next start to each setting that its files lack.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial, reduce
from pathlib import Path

from rostra.runtime.observability import conditions
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.stored_policy import PREFIX, write_policy
from rostra.server.node.forwarding import Spawn
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy

PART = "access policy"
_REMEDY = "Give all servers the same settings, and restart those that change. Until then, that server is open."


class PolicyAgreement:
    """`others()` returns the names of the other servers by their IDs. `directory` is None for a development server."""

    def __init__(
        self,
        name: str,
        own: AccessPolicy,
        others: Callable[[], Mapping[str, str]],
        directory: Path | None,
        spawn: Spawn,
    ) -> None:
        self._name = name
        self._own = own
        self._others = others
        self._directory = directory
        self._spawn = spawn
        self._writer = BackgroundWriter(Path(directory or "", PREFIX))
        self._heard: dict[str, AccessPolicy] = {}
        self._stored: AccessPolicy | None = None

    def note_hello(self, server_id: str, hello: Mapping[str, object]) -> None:
        self._heard[server_id] = self._own.after(hello)
        self.compare()

    def compare(self) -> None:
        """Report and store the result. Call this also after the list of servers has changed."""
        others = self._others()
        heard = {name: self._heard[server_id] for server_id, name in others.items() if server_id in self._heard}
        of_others = reduce(AccessPolicy.or_stricter, heard.values(), OPEN)
        strictest = of_others.or_stricter(self._own)
        missing = {name: strictest.missing_in(policy) for name, policy in (heard | {self._name: self._own}).items()}
        if lacks := [f"{name} lacks {' and '.join(keys)}" for name, keys in sorted(missing.items()) if keys]:
            conditions.report(PART, f"the servers' ACL settings differ: {'; '.join(lacks)}", _REMEDY, is_critical=True)
        else:
            conditions.clear(PART)
        is_known = bool(heard) or not others
        if self._directory is not None and is_known and of_others != self._stored:
            self._stored = of_others
            self._spawn(self._store(self._directory, of_others))

    async def _store(self, directory: Path, policy: AccessPolicy) -> None:
        with suppress(OSError):  # the journal reports a failing disk
            await self._writer.write(partial(write_policy, directory, policy))
