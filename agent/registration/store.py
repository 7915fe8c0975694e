"""Persist the registrations that came over HTTP, and the states of all checks, so that they survive a restart."""

import asyncio
import os
from collections.abc import Container, Sequence
from contextlib import suppress
from pathlib import Path

from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration import last_run
from rostra.agent.registration.last_run import Gap
from rostra.agent.registration.local_files import STATES, Files, validate_kept
from rostra.agent.registration.registered import LocalService
from rostra.mesh.fields import Json
from rostra.runtime.storage.data_files import SET_ASIDE_SUFFIX
from rostra.server.state.engine.normalize import STATUSES
from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.wire.errors import Internal

#: In every check file. Without it, 0.7.0 would drop a check whose service is registered later, from a file.
WAITS = "waits_for_service"


class RegistrationStore(Files):
    """Reads and writes the files of services and checks, and holds loaded data until its service or check is
    registered.
    """

    def __init__(self, directory: Path | None) -> None:
        super().__init__(directory)
        self.states: dict[str, Json] = {}  # by check ID; removed when the check starts
        #: By service ID, then check ID: stored checks whose service is not registered (yet).
        self.orphans: dict[str, dict[str, Json]] = {}
        #: Applies to the checks that start before `end_gap` is called.
        self.gap = Gap.RESTART

    async def load_states(self) -> None:
        self.states = {kept["id"]: kept for kept in await self.load(STATES, _validate_state)}
        if self._directory is not None:
            self.gap = await self._run(last_run.read_gap, self._directory)

    async def end_gap(self) -> None:
        """Record this run, once the stored checks have started. The worker thread first writes their new states."""
        if self.gap is not Gap.RESTART:
            self.states.clear()
        self.gap = Gap.RESTART
        if self._directory is not None:
            await self._run(last_run.note_boot, self._directory)

    async def keep_noting_run(self) -> None:
        """Record that the agent still runs, until cancelled."""
        while True:
            await asyncio.sleep(last_run.TOUCH_EVERY_S)
            if self._directory is not None:
                await self._run(last_run.touch, self._directory)

    async def load_services(self) -> list[Json]:
        return await self.load("services", _validate_service)

    async def load_checks(self) -> list[Json]:
        return await self.load("checks", _validate_check)

    async def set_aside_rest(self) -> None:
        """Set aside the damaged files that nothing has replaced during startup."""
        await self.set_aside(STATES)
        for kind in ("services", "checks"):
            await self.set_aside(
                kind, f"Compare /v1/agent/{kind} with what should run here, and register what is missing."
            )

    def add_orphan(self, service_id: str, stored: Json, kept: Json) -> None:
        """Keep a check that was loaded from disk until its service is registered.

        `stored` is the check, and `kept` is the whole contents of its file.
        """
        self.orphans.setdefault(service_id, {})[stored["id"]] = kept

    async def remove_orphans(self, registered: Container[str]) -> None:
        """Delete the files of the stored checks whose service was never registered, except for the check IDs in
        `registered`. If the service's file was damaged, its checks keep waiting, so that maintenance mode is not lost.
        """
        orphans = [self.orphans.pop(i) for i in list(self.orphans) if not self._was_damaged(i)]
        gone = [i for checks in orphans for i in checks if i not in registered]
        with suppress(Internal):  # the next start tries again
            await self.remove(*((kind, i) for i in gone for kind in ("checks", STATES)))

    def _was_damaged(self, service_id: str) -> bool:
        was_set_aside = os.path.lexists(self._path("services", service_id) + SET_ASIDE_SUFFIX)
        return was_set_aside or self.is_damaged("services", service_id)

    async def save_service(
        self,
        service: LocalService,
        specs: Sequence[CheckSpec],
        *,
        retry: bool = False,
        tags: tuple[str, ...] | None = None,
    ) -> None:
        """Store a service with these checks. `tags` are those of its definition, if they may have been overridden."""
        save = self.save_or_retry if retry else self.save
        await save(
            "services",
            service.row.id,
            {
                "service": service.row._asdict() | ({} if tags is None else {"tags": tags}),
                "token": service.token,
                "sidecar_of": service.sidecar_of,
                "checks": specs,
            },
        )
        service.saved_checks = frozenset(spec.id for spec in specs)

    async def save_check(self, check_id: str, **content: object) -> None:
        await self.save("checks", check_id, {**content, WAITS: True})

    async def save_critical_check(self, check_id: str, **content: object) -> None:
        """Store a check that takes an instance out of service, now or when the disk allows it."""
        await self.save_or_retry("checks", check_id, {**content, WAITS: True}, fails_closed=True)


def _validate_state(kept: Json) -> None:
    if not all(isinstance(kept[name], str) for name in ("id", "service_id", "output")):
        raise TypeError("expected a string")
    if kept["status"] not in STATUSES or kept.get("expires_at", 0) < 0:
        raise ValueError("invalid status or expiry")


def _validate_service(kept: Json) -> None:
    validate_kept(ServiceRow, kept["service"])
    for spec in kept.get("checks", ()):
        _validate_check({"spec": spec})


def _validate_check(kept: Json) -> None:
    if "maintenance" in kept:
        validate_kept(CheckRow, kept["maintenance"])
    else:
        validate_kept(CheckSpec, kept["spec"])
