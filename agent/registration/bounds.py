"""Size limits and reserved IDs of registrations, and how a service and its checks are split into commands.

`anti_entropy.py` sends the commands. A registration that the servers would always refuse is rejected immediately with
its limit, over HTTP (`local.py`) and in files (`agent/config/check_definitions.py`). The limits come from
`wire/bounds.py`, which the servers also use.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration.inventory import Inventory, upstream_listeners
from rostra.agent.registration.proxy_choice import service_of, wants_supervision
from rostra.agent.registration.registered import LocalService
from rostra.server.state.discovery.catalog import SERF_HEALTH, Register, is_reserved
from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.wire.bounds import INSTANCE_BYTES_MAX, ITEMS_MAX, check_arguments
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, TooLarge
from rostra.wire.feature_level import Hold, newer_fields
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX, pack

#: Maximum checks in one command.
CHECKS_AT_ONCE = 64
#: Maximum characters of checks in one command. A single larger check is sent alone.
CHECK_CHARS_AT_ONCE = 32 << 10
SERVICE_BYTES_MAX = RPC_FRAME_BYTES_MAX // 2
CHECK_BYTES_MAX = RPC_FRAME_BYTES_MAX // 4
#: The service through which servers are discovered. The leader registers it.
SERVERS_SERVICE = "consul"
#: Put before the reserved ID of a check in a file.
RENAMED = "renamed:"
_SERVICE_ITEMS_MAX = ITEMS_MAX - CHECKS_AT_ONCE * len(CheckRow._fields) - len(Register.__struct_fields__)
_EXPECTED_STATUSES_LEVEL = 12


def service_fields(row: ServiceRow) -> dict[str, object]:
    """Return the fields of a service that a Register command carries. The servers fill in the rest.

    Newer fields are left out while they are empty, so that the command needs no higher feature level.
    """
    left_out = ("node", "create_index", "modify_index")
    newer = newer_fields(ServiceRow)
    return {n: v for n, v in row._asdict().items() if n not in left_out and (v or n not in newer)}


def check_fields(row: CheckRow) -> dict[str, object]:
    """Return the fields of a check that a Register command carries, without the service's name and tags."""
    left_out = ("node", "service_name", "service_tags", "create_index", "modify_index")
    return {n: v for n, v in row._asdict().items() if n not in left_out}


def in_commands(checks: Iterable[CheckRow]) -> Iterator[tuple[CheckRow, ...]]:
    """Yield the checks in batches that each fit into one command."""
    some: list[CheckRow] = []
    chars = 0
    for check in checks:
        own = len(check.id) + len(check.name) + len(check.notes) + len(check.output)
        if some and (len(some) >= CHECKS_AT_ONCE or chars + own > CHECK_CHARS_AT_ONCE):
            yield tuple(some)
            some = []
            chars = 0
        some.append(check)
        chars += own
    if some:
        yield tuple(some)


def refuse_reserved(service_id: str, checks: Iterable[CheckSpec], *, is_server: bool, from_file: bool = False) -> None:
    """Raise BadRequest for a service or check ID that is reserved for the servers or for the agent itself.

    With `from_file`, the agent's reserved check IDs are allowed, because Consul accepts them. The function
    `renamed` gives such checks another ID.
    """
    if is_server and service_id.lower() == SERVERS_SERVICE:
        raise BadRequest(
            f"service ID {service_id!r} is taken on this node: it identifies the servers; give the service another ID"
        )
    for spec in checks:
        if spec.id.lower() == SERF_HEALTH.lower():
            raise BadRequest(f"check ID {spec.id!r} is taken: the servers use it for this node's liveness")
        if is_reserved(spec.id) and not from_file:
            raise BadRequest(
                f"check ID {spec.id!r} is taken: the agent uses it for maintenance or for the problems of a proxy; "
                "give the check another ID"
            )


def refuse_while_held(checks: Iterable[CheckSpec], hold: Hold | None) -> None:
    """Raise BadRequest for a check to be stored that the release of the held level would judge differently."""
    if hold is not None and hold.level < _EXPECTED_STATUSES_LEVEL and any(spec.expected_statuses for spec in checks):
        raise BadRequest(
            f"ExpectedStatuses needs feature level {_EXPECTED_STATUSES_LEVEL}, and this agent has {hold}:"
            " remove the setting and restart it"
        )


def renamed(spec: CheckSpec, warn: Callable[[str], object]) -> CheckSpec:
    """Return the check with an ID that is not reserved. Call `warn` if it had to be renamed."""
    if not is_reserved(spec.id):
        return spec
    warn(f"check ID {spec.id!r} is reserved, so the check runs as {RENAMED + spec.id!r}; give it another ID")
    return replace(spec, id=RENAMED + spec.id)


def check_bytes(node: str, spec: CheckSpec) -> int:
    """Return the bytes that a check takes in the catalog when its output has the maximum length. Raise BadRequest if
    the check is too large.
    """
    row = CheckRow(node, spec.id, spec.name, spec.status, spec.notes, service_id=spec.service_id, type=spec.type)
    command = Register(node, checks=(check_fields(row),))
    return _bytes(command, f"check {spec.id[:64]!r}", CHECK_BYTES_MAX) + spec.output_bytes_max


def refuse_too_large(
    node: str, service: ServiceRow | None, checks: Collection[CheckSpec], *, others: int = 0, others_bytes: int = 0
) -> None:
    """Raise BadRequest, naming the limit, if a service with all its checks is too large.

    If `service` is None, the checks belong to the node. `others` is the number of existing checks that are not in
    `checks`, and `others_bytes` is their total size.
    """
    total = others_bytes
    if service is not None:
        total += _bytes(Register(node, service=service_fields(service)), "the service", SERVICE_BYTES_MAX)
        total += len(pack(service.tags)) * (len(checks) + others)
    total += sum(check_bytes(node, spec) for spec in checks)
    if total > INSTANCE_BYTES_MAX:
        what = f"service {service.id[:64]!r} and its checks" if service is not None else "the checks of the node"
        raise BadRequest(
            f"{what} take {total} bytes, with the tags and the longest output of each check; "
            f"at most {INSTANCE_BYTES_MAX} are possible"
        )


def _bytes(command: Register, what: str, bytes_max: int) -> int:
    kind, arguments = encode_value(command)
    try:
        check_arguments(arguments, _SERVICE_ITEMS_MAX)
        size = len(pack((kind, arguments)))
    except TooLarge as error:
        raise BadRequest(f"{what}: {error.message}") from None
    except (ValueError, OverflowError, TypeError) as error:
        raise BadRequest(f"{what} cannot be sent to the servers: {error}") from None
    if size > bytes_max:
        raise BadRequest(f"{what} takes {size} bytes; at most {bytes_max} are possible")
    return size


def ports_of(row: ServiceRow) -> list[tuple[str, int]]:
    """Return the addresses and ports of a service, followed by those of its upstreams."""
    named = [(row.address, one["port"]) for one in row.ports if not one["default"]]
    return [(row.address, row.port), *named, *upstream_listeners(row)]


def refuse_taken_ports(sidecar: LocalService, present: Inventory) -> None:
    """Raise BadRequest if an upstream port of `sidecar` is used by the sidecar of another service.

    After a restart either sidecar could bind the port, and would receive the other application's traffic.
    """
    own = sidecar.row
    for host, port in upstream_listeners(own) if wants_supervision(sidecar) else ():
        for other_id in present.services_by_upstream_port[port]:
            other = present.services[other_id]
            if other_id == own.id or service_of(other.row) == service_of(own) or not wants_supervision(other):
                continue
            hosts = {its for its, same in upstream_listeners(other.row) if same == port}
            if host in hosts or {host, *hosts} & {"0.0.0.0", "::", "localhost"}:
                raise BadRequest(f"an upstream of {other_id} uses port {port}: choose another local_bind_port")
