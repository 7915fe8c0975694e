"""Computes the catalog writes that make a node's rows match the agent's local state. No I/O."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.fields import frozen
from rostra.agent.registration.bounds import SERVERS_SERVICE, check_fields, in_commands, service_fields
from rostra.server.state.discovery.catalog import (
    REPORTED,
    SERF_HEALTH,
    Deregister,
    Register,
)
from rostra.server.state.engine.normalize import is_worse
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row

if TYPE_CHECKING:
    pass


#: The last stage. It takes instances out of service, after those that replace them have been written.
_WITHDRAWAL = 3
#: The position of `create_index`, which `modify_index` follows, in each row type.
_INDEXES_AT: dict[type, int] = {row: row._fields.index("create_index") for row in (NodeRow, ServiceRow, CheckRow)}


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The node's own data, as the agent registers it in the catalog."""

    name: str
    id: str
    address: str
    datacenter: str
    tagged_addresses: Mapping[str, str] = field(default_factory=dict)
    meta: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class NodeView:
    """The services and checks of one node, in the agent or in the catalog. `node` is None if it is not registered."""

    node: NodeRow | None
    services: Mapping[str, ServiceRow]
    checks: Mapping[str, CheckRow]

    @classmethod
    def of(cls, node_rows: Mapping[Key, Row], check_rows: Mapping[Key, Row]) -> NodeView:
        """Build a `NodeView` from the results of the queries `catalog.node` and `health.node`."""
        node = node_rows.get(("",))
        services = (read_row(ServiceRow, row) for key, row in node_rows.items() if key[0] == "s")
        checks = (read_row(CheckRow, row) for row in check_rows.values())
        return cls(
            read_row(NodeRow, node) if node is not None else None,
            {s.id: s for s in services},
            {c.id: c for c in checks},
        )

    def lists(self, service_id: str) -> bool:
        """Return whether this instance is present, in any letter case. "" stands for the node."""
        return service_id.lower() in self._folded_ids if service_id else self.node is not None

    @cached_property
    def _folded_ids(self) -> set[str]:
        return set(map(str.lower, self.services))


@dataclass(frozen=True, slots=True)
class Step:
    """One catalog write. `token_of` is the ID of the service whose token it needs, or "" for the agent's token."""

    command: Register | Deregister
    token_of: str = ""
    what: str = ""
    stage: int = 1  # the steps of one stage are written concurrently; later stages depend on them
    removed_checks: tuple[str, ...] = ()  # IDs, including those that go with a removed service

    @property
    def check_ids(self) -> tuple[str, ...]:
        """Return the IDs of the checks that the command writes or removes."""
        if isinstance(self.command, Register):
            return tuple(check["id"] for check in self.command.checks)
        return self.removed_checks


def plan(
    identity: NodeIdentity,
    services: Mapping[str, ServiceRow],
    checks: Mapping[str, CheckRow],
    catalog: NodeView,
    *,
    is_server: bool = False,
    deferred: frozenset[str] = frozenset(),
) -> list[Step]:
    """Return the writes that make `catalog` match the local node, services and checks.

    A check whose ID is in `deferred` is not written if only its output differs.
    """
    services, checks = _of_each_id(services, checks)
    node_is_known = catalog.node is not None and _same_node(identity, catalog.node)
    due: dict[str, list[CheckRow]] = {}  # by service
    for check_id, row in checks.items():
        if not _same_check(row, catalog.checks.get(check_id), ignore_output=check_id in deferred):
            due.setdefault(row.service_id, []).append(row)
    steps: list[Step] = []
    if not node_is_known:
        steps.append(Step(_register(identity, False), what="node", stage=0))
    for service_id, service in services.items():
        commands = in_commands(due.get(service_id, ()))
        if not _same_service(service, catalog.services.get(service_id)):
            first = _register(identity, True, service, next(commands, ()))
            steps.append(Step(first, service_id, f"service {service_id}"))
        for some in commands:
            fails = any(is_worse(row.status, catalog.checks.get(row.id, row).status) for row in some)
            stage = _WITHDRAWAL if fails else 2
            steps.append(Step(_register(identity, True, None, some), service_id, f"checks of {service_id}", stage))
    for some in in_commands(due.get("", ())):
        steps.append(Step(_register(identity, True, None, some), "", "checks of the node"))
    return [*steps, *_removals(identity, services, checks, catalog, is_server)]


def _of_each_id(
    services: Mapping[str, ServiceRow], checks: Mapping[str, CheckRow]
) -> tuple[Mapping[str, ServiceRow], Mapping[str, CheckRow]]:
    """Among services or checks whose IDs differ only by case, keep the last, as the catalog does.

    Otherwise they would overwrite each other in the catalog at every sync.
    """
    last = {i.lower(): i for i in services}
    last_check = {i.lower(): i for i in checks}
    if len(last) < len(services):
        services = {i: services[i] for i in last.values()}
    if len(last_check) < len(checks):
        checks = {i: checks[i] for i in last_check.values()}
    respelled = {
        i: row._replace(service_id=last[row.service_id.lower()])
        for i, row in checks.items()
        if row.service_id not in services and row.service_id.lower() in last
    }
    return services, {**checks, **respelled} if respelled else checks


def tags_to_adopt(services: Mapping[str, ServiceRow], catalog: NodeView) -> dict[str, tuple[str, ...]]:
    """Return the catalog's tags for services with EnableTagOverride whose local tags differ."""
    return {
        service_id: catalog.services[service_id].tags
        for service_id, service in services.items()
        if service.enable_tag_override
        and service_id in catalog.services
        and tuple(catalog.services[service_id].tags) != service.tags
    }


def _removals(
    identity: NodeIdentity,
    services: Mapping[str, ServiceRow],
    checks: Mapping[str, CheckRow],
    catalog: NodeView,
    is_server: bool,
) -> Iterable[Step]:
    # A service whose local ID differs only by case is not removed: registering it updates the catalog's spelling.
    ids = {i.lower() for i in services}
    check_ids = {i.lower() for i in checks}
    gone: dict[str, list[str]] = {  # service ID -> its checks
        i: [] for i in catalog.services if i.lower() not in ids and not (is_server and i == SERVERS_SERVICE)
    }
    stray: list[CheckRow] = []
    for check_id, check in catalog.checks.items():
        is_ours = check_id != SERF_HEALTH and not (is_server and check.service_id == SERVERS_SERVICE)
        if check.service_id in gone:
            gone[check.service_id].append(check_id)
        elif is_ours and check_id.lower() not in check_ids:
            stray.append(check)
    names = {row.name for row in services.values()}
    for service_id, its_checks in gone.items():
        command = Deregister(identity.name, service_id=service_id)
        stage = _WITHDRAWAL if catalog.services[service_id].name in names else 1
        yield Step(command, service_id, f"service {service_id}", stage, tuple(its_checks))
    for check in stray:
        command = Deregister(identity.name, check_id=check.id)
        yield Step(command, check.service_id, f"check {check.id}", removed_checks=(check.id,))


def _register(
    identity: NodeIdentity, node_is_known: bool, service: ServiceRow | None = None, checks: tuple[CheckRow, ...] = ()
) -> Register:
    return Register(
        node=identity.name,
        address=identity.address,
        node_id=identity.id,
        datacenter=identity.datacenter,
        tagged_addresses=dict(identity.tagged_addresses),
        node_meta=dict(identity.meta),
        skip_node_update=node_is_known,
        service=service_fields(service) if service is not None else None,
        checks=tuple(check_fields(check) for check in checks),
    )


def _same_node(identity: NodeIdentity, row: NodeRow) -> bool:
    return (
        row.id == identity.id
        and row.address == identity.address
        and dict(row.tagged_addresses) == dict(identity.tagged_addresses)
        and dict(row.meta) == dict(identity.meta)
    )


def _same_service(ours: ServiceRow, theirs: ServiceRow | None) -> bool:
    return theirs is not None and same_but_for_indexes(ours, theirs)


def same_but_for_indexes(ours: tuple[object, ...], theirs: tuple[object, ...]) -> bool:
    ours = _without_indexes(ours)
    theirs = _without_indexes(theirs)
    return ours == theirs or bool(frozen(ours) == frozen(theirs))


def _without_indexes(row: tuple[object, ...]) -> tuple[object, ...]:
    at = _INDEXES_AT[type(row)]
    return tuple(row[:at] + row[at + 2 :])


def _same_check(ours: CheckRow, theirs: CheckRow | None, *, ignore_output: bool) -> bool:
    if theirs is None:
        return False
    if ignore_output and not theirs.output.endswith(REPORTED):
        theirs = theirs._replace(output=ours.output)
    return _without_indexes(ours) == _without_indexes(theirs)
