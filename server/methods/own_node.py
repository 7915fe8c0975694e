"""Handlers that let a node read its own catalog rows, and take its own instances out of service, without an ACL token.

A node could do the same harm by disconnecting, so this grants it nothing new. It cannot add or change an instance, or
improve its health. The handlers write ordinary commands, so the health guard, sessions and the timeline treat
their writes like any other.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial

from rostra.server.methods.members import calling_node
from rostra.server.node.home import check_home
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table, text_in
from rostra.server.state.discovery.catalog import REPORTED, SERF_HEALTH, Deregister, Register, find, is_reserved
from rostra.server.state.engine.normalize import STATUSES, is_worse
from rostra.server.state.engine.rows import NODE_MAINTENANCE, SERVICE_MAINTENANCE, CheckRow, ServiceRow
from rostra.server.state.tables import Tables
from rostra.wire.bounds import TEXT_CHARS_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods import RowFields
from rostra.wire.methods.own_node import (
    CHECK_TEXT_CHARS_MAX,
    OWN_DEREGISTER,
    OWN_FAIL_CHECK,
    OWN_ROWS,
    FailedCheck,
    PageRequest,
    ServiceId,
)
from rostra.wire.transport.frames import pack

PAGE_ROWS_MAX = 128
#: A page ends with the row that exceeds this size.
PAGE_BYTES = 128 << 10


class OwnNodeMethods:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self.table = method_table(
            handle(OWN_ROWS, self.rows, by_node_key),
            handle(OWN_FAIL_CHECK, self.fail_check, by_node_key),
            handle(OWN_DEREGISTER, self.deregister, by_node_key),
        )

    async def rows(self, peer: Peer, args: PageRequest, caller: Caller | None) -> Sequence[tuple[str, RowFields]]:
        return await self._read(peer, partial(_page, args))

    async def fail_check(self, peer: Peer, args: FailedCheck, caller: Caller | None) -> bool:
        return await self._write(peer, partial(_failure, _checked(args)))

    async def deregister(self, peer: Peer, args: ServiceId, caller: Caller | None) -> None:
        await self._write(peer, partial(_removal, text_in(args, "service_id", TEXT_CHARS_MAX)))

    async def _read[T](self, peer: Peer, read: Callable[[Tables, str], T]) -> T:
        """Call `read` with the current tables and the calling node's name in the catalog."""

        def of_caller(tables: Tables) -> T:
            member = tables.members.rows[calling_node(self._node, peer, {})["name"]]
            name = tables.node_name(member.name)
            listed = tables.nodes.get(name)
            if listed is not None and listed.id not in ("", member.node_id.lower()):
                raise Denied(f"the catalog lists {name} with another node ID")
            return read(tables, name)

        await self._node.barrier("default")
        return await self._node.read(of_caller)

    async def _write(self, peer: Peer, build: Callable[[Tables, str], Register | Deregister | None]) -> bool:
        def allowed(tables: Tables, node: str) -> Register | Deregister | None:
            if tables.migration.rows:  # until a host is attached, its rows are Consul's
                check_home(tables, Deregister(node), is_of_client=True, is_of_copier=False)
            return build(tables, node)

        command = await self._read(peer, allowed)
        return command is not None and await self._node.own_write(command, for_node=command.node)


def _page(request: PageRequest, tables: Tables, node: str) -> list[tuple[str, RowFields]]:
    after = request["after"]
    rows: Sequence[ServiceRow | CheckRow]
    match request["table"]:
        case "nodes":
            return [(node, tables.nodes.rows[node])] if node in tables.nodes.rows and not after else []
        case "services":
            ids = tables.services_on.get(node, [])
            start = bisect_right(ids, after)
            rows = [tables.services.rows[node, each] for each in ids[start : start + PAGE_ROWS_MAX]]
        case "checks":
            keys = tables.checks_on.get(node, [])
            start = bisect_right(keys, (node, after))
            rows = [tables.checks.rows[key] for key in keys[start : start + PAGE_ROWS_MAX]]
        case _:
            raise BadRequest("table must be nodes, services or checks")
    page: list[tuple[str, RowFields]] = []
    size = 0
    for row in rows:
        page.append((row.id, row))
        size += len(pack(row))
        if size > PAGE_BYTES:
            break
    return page


def _checked(args: FailedCheck) -> dict[str, str]:
    fields = {}
    for name in FailedCheck.__annotations__:
        chars_max = TEXT_CHARS_MAX if name in ("id", "service_id") else CHECK_TEXT_CHARS_MAX
        fields[name] = "" if name != "id" and args.get(name) == "" else text_in(args, name, chars_max)
    if fields["status"] not in STATUSES[1:]:
        raise BadRequest("status must be warning or critical")
    return fields


def _failure(given: dict[str, str], tables: Tables, node: str) -> Register | None:
    """Return the command that records a failed check, or None if the check would make nothing worse.

    An unknown check is added only if it makes its instance or node worse, or is for maintenance mode. So a node can add
    at most three checks to each.
    """
    owner = find(tables, node, given["service_id"])
    if owner is None:
        return None
    service_id = owner.id if isinstance(owner, ServiceRow) else ""
    _refuse_servers_service(tables, node, service_id)
    maintenance_id = SERVICE_MAINTENANCE + service_id if service_id else NODE_MAINTENANCE
    is_maintenance = given["id"].lower() == maintenance_id.lower()
    if is_reserved(given["id"]) and not is_maintenance:
        raise Denied(f"the check's ID is reserved, like {SERF_HEALTH}")
    result = {"status": given["status"], "output": given["output"] + REPORTED}
    old = find(tables, node, check_id=given["id"])
    if isinstance(old, CheckRow):
        if old.service_id != service_id:
            raise Denied("the catalog lists this check for another instance")
        if not is_worse(given["status"], old.status):
            return None
        kept = {name: getattr(old, name) for name in (*given, "definition")}
        return Register(node, skip_node_update=True, checks=(kept | result,), cas=old.modify_index)
    if is_maintenance or all(is_worse(given["status"], one.status) for one in tables.checks_for((node, service_id))):
        return Register(node, skip_node_update=True, checks=(given | result,), cas=0)
    return None


def _removal(service_id: str, tables: Tables, node: str) -> Deregister | None:
    _refuse_servers_service(tables, node, service_id)
    return Deregister(node, service_id) if find(tables, node, service_id) else None


def _refuse_servers_service(tables: Tables, node: str, service_id: str) -> None:
    member = tables.members.get(node)
    if service_id.lower() == "consul" and member is not None and member.role == "server":
        raise Denied("only the leader changes the service consul")
