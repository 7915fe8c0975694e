"""Copies the services and check results of this host's Consul agent to the local registry.

Consul's agent runs every check until the host is retired. So both catalogs show the same health, and no script runs
twice. Here each check is a TTL check, which keeps its last result while Consul's agent cannot be read.

The host token may register any service, so it is used only for those that Consul's catalog has accepted.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from urllib.parse import quote

from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.definitions.schema import SERVICE
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ATTACH_AGAIN, ConsulAgent
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import NOMAD_PREFIX
from rostra.mesh.fields import Json
from rostra.server.state.engine.rows import is_maintenance
from rostra.wire.errors import BadRequest, NotFound, RostraError

#: An unusual value, by which the copies are recognized.
TTL_S = 307
NEW_SERVICE_S = 10.0
#: The time that Consul's agent gets to finish a reload, during which its lists are incomplete.
RELOAD_S = 0.1
#: A sidecar's definition must not set these.
_NOT_OF_SIDECAR = ("ID", "Kind", "Connect")


class FollowedServices:
    def __init__(
        self, local: LocalAgent, consul: ConsulAgent, attachment: Attachment, save: Callable[[], Awaitable[None]]
    ) -> None:
        self._local = local
        self._consul = consul
        self._attachment = attachment
        self._save = save
        #: Held while a registration is relayed or copied.
        self.changing = asyncio.Lock()
        self.problems = ["the services of Consul's agent have not been read yet"]
        self._registered: dict[tuple[str, str], object] = {}  # the last definition of each service and check
        self._accepted: dict[str, object] = {}  # the `_identity` of each service in Consul's catalog
        self._renewed_at = 0.0
        self._began_at = 0.0
        self._new_until = 0.0

    @property
    def with_sidecar(self) -> list[str]:
        """IDs of the services whose sidecars this agent could run. They are known even while Consul is unreadable."""
        ids = set(self._attachment.services)
        return sorted(one for one in ids if one + SIDECAR_SUFFIX in ids and not one.startswith(NOMAD_PREFIX))

    @property
    def has_new_service(self) -> bool:
        return time.monotonic() < self._new_until

    async def copy(self) -> None:
        """Make the registry match Consul's agent, and update `problems`. Concurrent callers share a pass."""
        asked_at = time.monotonic()
        async with self.changing:
            if self._began_at > asked_at or self._attachment.is_retired:
                return
            self._began_at = time.monotonic()
            problems: list[str] = []
            with _noting(problems, "cannot follow Consul's agent, so the checks keep their last results"):
                await self._apply(*await self._read(), problems)
            await self._renew()
            self.problems = problems

    async def remove_all(self) -> None:
        async with self.changing:
            await self._remove_missing({}, {})

    def copied_checks(self) -> list[str]:
        """Return the IDs of the checks that depend on Consul's agent for their results."""
        specs = (check.spec for check in self._local.checks.values() if check.spec and not check.from_file)
        return sorted(spec.id for spec in specs if spec.ttl_s == TTL_S and spec.disable_flap_damping)

    def forget(self) -> None:
        """Register everything again in the next pass, because others may have changed the registry."""
        self._registered.clear()

    async def _read(self) -> tuple[Json, Json]:
        """Return Consul's services and checks. Its lists silently omit what ACLs hide, so removals are confirmed."""
        services, checks, missing = await self._read_lists()
        if any(missing):
            await asyncio.sleep(RELOAD_S)
            if (await self._read_lists())[2] != missing:
                raise BadRequest("its services changed during the copy, which is repeated")
        missing_services, missing_checks = missing
        for service_id in missing_services:
            path = f"/v1/agent/service/{quote(service_id, safe='')}"
            status = (await self._consul.ask(path, self._attachment.token)).status
            if status == 200:
                raise BadRequest(f"service {service_id} was registered during the copy, which is repeated")
            if status in (403, 429) or status >= 500:
                raise BadRequest(f"Consul hides service {service_id}. {ATTACH_AGAIN}")
        if missing_checks:
            await self._consul.read("/v1/agent/self")  # it is refused while Consul cannot resolve the token
        return services, checks

    async def _read_lists(self) -> tuple[Json, Json, tuple[set[str], set[str]]]:
        """Return Consul's services and checks, and the IDs of those that they lack since the last pass."""
        # In this order, a new service cannot appear without its checks, and so look healthy.
        services = await self._consul.read("/v1/agent/services")
        checks = await self._consul.read("/v1/agent/checks")
        known = self._attachment
        return services, checks, (set(known.services) - services.keys(), set(known.checks) - checks.keys())

    async def _renew(self) -> None:
        if time.monotonic() - self._renewed_at < TTL_S / 5:
            return
        self._renewed_at = time.monotonic()
        for check_id in self._attachment.checks:
            if (check := self._local.checks.get(check_id)) is not None and check.ttl is not None:
                await self._local.set_ttl_status(check_id, check.row.status, check.row.output)

    async def _read_catalog(self, services: Json) -> None:
        """Learn which new or changed services Consul's catalog has accepted."""
        if all(self._is_accepted(row) for row in services.values()):
            return
        node = await self._consul.read(f"/v1/catalog/node/{quote(self._local.node, safe='')}?stale") or {}
        self._accepted = {key: _identity(row) for key, row in (node.get("Services") or {}).items()}

    def _is_accepted(self, row: Json) -> bool:
        return not self._local.has_acls or self._accepted.get(row["ID"]) == _identity(row)

    async def _apply(self, services: Json, checks: Json, problems: list[str]) -> None:
        with _noting(problems, "cannot read Consul's catalog, so new services may be missing"):
            await self._read_catalog(services)
        for service_id, row in services.items():
            if self._is_accepted(row):
                self._attachment.service_tokens.pop(service_id, None)
        await self._remove_missing(services, checks)
        checks_of: dict[str, list[Json]] = {}
        for check in checks.values():
            if not is_maintenance(check["CheckID"]):
                checks_of.setdefault(check["ServiceID"], []).append(check)
        moved = {one + SIDECAR_SUFFIX for one in self.with_sidecar if one in self._attachment.sidecars}
        for service_id in sorted(services.keys() - moved):
            with _noting(problems, f"service {service_id}"):
                await self._put_service(service_id, services, checks_of, service_id + SIDECAR_SUFFIX in moved)
        for check_id, check in checks.items():
            if not check["ServiceID"] or check["ServiceID"] in self._local.services:
                with _noting(problems, f"check {check_id}"):
                    await self._put_check(check)
        problems += [
            f"service {one} is missing from Consul's catalog: register it on Consul's port, or deregister it here"
            for one in sorted(self._local.services.keys() - services.keys())
            if not self._local.services[one].from_file  # such as this agent's own metrics
        ]

    async def _remove_missing(self, services: Json, checks: Json) -> None:
        attachment = self._attachment
        local = self._local
        for service_id in set(attachment.services) - services.keys():
            attachment.service_tokens.pop(service_id, None)
            self._accepted.pop(service_id, None)
            self._registered.pop(("service", service_id), None)
            if service_id in local.services and not local.services[service_id].from_file:
                await local.deregister_service(service_id)
        for check_id in set(attachment.checks) - checks.keys():
            self._registered.pop(("check", check_id), None)
            if check_id in local.checks and not local.checks[check_id].from_file:
                await local.deregister_check(check_id)
        attachment.services = sorted(services)
        attachment.checks = sorted(checks)
        await self._save()

    async def _put_service(
        self, service_id: str, services: Json, checks_of: dict[str, list[Json]], runs_sidecar: bool
    ) -> None:
        present = self._local.services.get(service_id)
        if present is not None and present.from_file:
            return
        sidecar_id = service_id + SIDECAR_SUFFIX
        token = self._token_of(services[service_id])
        sidecar_token = self._token_of(services[sidecar_id]) if runs_sidecar else ""
        if token is None or sidecar_token is None:
            return
        if present is not None and present.sidecar_of:  # it has moved back to Consul's proxy
            await self._local.deregister_service(service_id)
            present = None
        wanted = (services[service_id], runs_sidecar and services[sidecar_id], token, sidecar_token)
        if present is not None and self._registered.get(("service", service_id)) == wanted:
            return
        definition = _service(services[service_id], checks_of)
        if runs_sidecar:
            sidecar: Json = _service(services[sidecar_id], checks_of) | {"Token": sidecar_token}
            if "Address" not in sidecar:  # Consul's proxy then listens on all addresses, and its check uses loopback
                config = {"bind_address": "0.0.0.0"} | (sidecar["Proxy"].get("Config") or {})
                sidecar["Proxy"] = sidecar["Proxy"] | {"Config": config}
            definition["Connect"] = {"SidecarService": {k: v for k, v in sidecar.items() if k not in _NOT_OF_SIDECAR}}
        await self._local.register_service(definition, token=token)
        self._registered["service", service_id] = wanted
        self._new_until = time.monotonic() + NEW_SERVICE_S

    async def _put_check(self, check: Json) -> None:
        local = self._local
        check_id = check["CheckID"]
        service_id = check["ServiceID"]
        token = self._attachment.token
        present = local.checks.get(check_id)
        if is_maintenance(check_id):
            if service_id:
                await local.service_maintenance(service_id, True, check["Notes"], token=token)
            else:
                await local.node_maintenance(True, check["Notes"], token=token)
            return
        if present is not None and present.from_file:
            if present.ttl is not None:  # its updates still go to Consul
                await local.set_ttl_status(check_id, check["Status"], check["Output"])
            return
        if not service_id and present is not None and present.token != token:
            present = None
        wanted = (check["Name"] or check_id, check["Notes"], service_id)
        row = present.row if present is not None and present.ttl is not None else None
        if row is None or (row.name, row.notes, row.service_id) != wanted:
            await local.register_check(_check(check) | {"ServiceID": service_id}, token=token)
        result = (check["Status"], check["Output"])
        if row is None or row.status != check["Status"] or self._registered.get(("check", check_id)) != result:
            with suppress(NotFound):
                await local.set_ttl_status(check_id, *result)
            self._registered["check", check_id] = result

    def _token_of(self, row: Json) -> str | None:
        """Return the token that registers a service, or None if the service must wait for Consul's catalog."""
        if self._is_accepted(row):
            return self._attachment.token
        tokens = self._attachment.service_tokens
        return tokens.get(row["ID"], tokens.get(row["ID"].removesuffix(SIDECAR_SUFFIX)))


def _identity(row: Json) -> object:
    """Return the fields of a service that decide whose traffic goes where."""
    destination = (row.get("Proxy") or {}).get("DestinationServiceName")
    return [value or None for value in (*map(row.get, ("Service", "Kind", "Address", "Port")), destination)]


def _service(row: Json, checks_of: dict[str, list[Json]]) -> Json:
    definition = {name: value for name, value in row.items() if value and name != "Service" and SERVICE.find(name)}
    if row.get("Kind", "").endswith("-gateway"):  # its present proxy has the ports
        proxy = row.get("Proxy") or {}
        definition["Proxy"] = proxy | {"Config": (proxy.get("Config") or {}) | {"supervise": False}}
    return definition | {"Name": row["Service"], "Checks": [_check(one) for one in checks_of.get(row["ID"], ())]}


def _check(row: Json) -> Json:
    copied = {name: row[name] for name in ("CheckID", "Notes", "Status")}
    return copied | {"Name": row["Name"] or row["CheckID"], "TTL": f"{TTL_S}s", "DisableFlapDamping": True}


@contextmanager
def _noting(problems: list[str], subject: str) -> Iterator[None]:
    try:
        yield
    except RostraError as error:
        problems.append(f"{subject}: {error.message}")
