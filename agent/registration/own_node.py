"""The requests that anti-entropy makes with the node's key when the servers refuse an ACL token, or it is paused.

They read this node's catalog rows, and take its instances out of service: see `server/methods/own_node.py`.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from rostra.agent.cluster.interface import Servers
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.errors import RostraError
from rostra.wire.methods.own_node import (
    CHECK_TEXT_CHARS_MAX,
    OWN_DEREGISTER,
    OWN_FAIL_CHECK,
    OWN_ROWS,
    FailedCheck,
    Table,
)

log = _log.get("agent.sync")


@contextmanager
def unless_refused() -> Iterator[None]:
    """Continue after the block if the server refuses a request. An outage is still raised."""
    try:
        yield
    except RostraError as error:
        if error.code in ("no_leader", "timeout"):
            raise
        log.debug("the servers refuse a fallback request", error=error.message)


async def read_table[R: (NodeRow, ServiceRow, CheckRow)](
    servers: Servers, table: Table, row_type: type[R]
) -> dict[str, R]:
    """Return this node's rows of one table, by ID."""
    rows: dict[str, R] = {}
    after = ""
    while page := await servers.call(OWN_ROWS, {"table": table, "after": after}):
        rows |= {row_id: read_row(row_type, row) for row_id, row in page}
        after = page[-1][0]
    return rows


async def fail_check(servers: Servers, row: CheckRow) -> bool:
    """Report a check that is warning or critical. Return whether the catalog has changed."""
    end = CHECK_TEXT_CHARS_MAX
    check = FailedCheck(
        id=row.id,
        service_id=row.service_id,
        status=row.status,
        name=row.name[:end],
        type=row.type,
        notes=row.notes[:end],
        output=row.output[:end],
    )
    return await servers.call(OWN_FAIL_CHECK, check)


async def deregister(servers: Servers, service_id: str) -> bool:
    """Remove an instance from the catalog. Return False if the server refuses that."""
    with unless_refused():
        await servers.call(OWN_DEREGISTER, {"service_id": service_id})
        return True
    return False
