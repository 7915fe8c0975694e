"""Persist the registrations that came over HTTP, and the states of all checks, so that they survive a restart."""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration.local_files import STATES, Files
from rostra.agent.registration.registered import LocalService
from rostra.mesh.fields import Json
from rostra.runtime import log as _log
from rostra.wire.errors import Internal

log = _log.get("agent.local")

#: Marks a check file whose service may be registered later, from a configuration file. Earlier releases dropped such
#: checks but left their files, and those files must not put a service back into maintenance.
_WAITS = "waits_for_service"


class RegistrationStore(Files):
    """Reads and writes the files of services and checks, and holds loaded data until its service or check is
    registered.
    """

    def __init__(self, directory: Path | None) -> None:
        super().__init__(directory)
        self.states: dict[str, Json] = {}  # by check ID; removed when the check starts
        #: By service ID, then check ID: stored checks whose service is not registered (yet).
        self.orphans: dict[str, dict[str, Json]] = {}
        self.misnamed: list[tuple[str, CheckSpec]] = []  # (reserved ID that its file still has, the renamed check)

    async def load_states(self) -> None:
        self.states = {kept.get("id", ""): kept for kept in await self.load(STATES)}

    def add_orphan(self, service_id: str, stored: Json, kept: Json) -> None:
        """Keep a check that was loaded from disk until its service is registered.

        `stored` is the check, and `kept` is the whole contents of its file. A file that an earlier release wrote lacks
        the key `_WAITS`, and its check is ignored.
        """
        if kept.get(_WAITS):
            self.orphans.setdefault(service_id, {})[stored["id"]] = kept

    async def remove_orphans(self, registered: Container[str]) -> None:
        """Delete the files of the stored checks whose service was never registered, except for the check IDs in
        `registered`.
        """
        orphans, self.orphans = self.orphans, {}
        gone = [i for checks in orphans.values() for i in checks if i not in registered]
        with suppress(Internal):  # the next start tries again
            await self.remove(*((kind, i) for i in gone for kind in ("checks", STATES)))

    async def save_service(self, service: LocalService, specs: Sequence[CheckSpec]) -> None:
        await self.save(
            "services",
            service.row.id,
            {
                "service": service.row._asdict(),
                "token": service.token,
                "sidecar_of": service.sidecar_of,
                "checks": [asdict(spec) for spec in specs],
            },
        )
        service.saved_checks = frozenset(spec.id for spec in specs)

    async def save_check(self, check_id: str, **content: object) -> None:
        await self.save("checks", check_id, {**content, _WAITS: True})

    async def rename_files(self) -> None:
        """Store the checks that were renamed because of a reserved ID under their new IDs, and delete their old files.

        Otherwise deregistering such a check would leave its file behind, and a maintenance check could overwrite the
        file.
        """
        while self.misnamed:
            stored_id, spec = self.misnamed.pop()
            try:
                await self.save_check(spec.id, spec=asdict(spec))
                await self.remove(("checks", stored_id), (STATES, stored_id))
            except Internal as error:
                log.err("cannot store a renamed check", check=spec.id, error=error.message)
