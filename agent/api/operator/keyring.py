"""`/v1/operator/keyring`: responds as a Consul cluster without gossip encryption does, because Rostra has no gossip.

Nodes use TLS with their own certificates instead. docs/operate/shared-secret.md explains what the `encrypt` setting
means in Rostra, and how to rotate that secret.
"""

import binascii
import re

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import operator_read, operator_write
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import decode_body, parameters
from rostra.agent.http.routing import Request, Response
from rostra.agent.views.wan import remote_servers
from rostra.mesh.fields import Table
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.parsing.flags import BOOLEANS
from rostra.server.state.engine.rows import MemberRow, read_row
from rostra.server.state.membership.cluster import Members
from rostra.wire.errors import BadRequest

RELAYS_MAX = 5
#: Maximum number of nodes that an error lists per pool. All nodes report the same text.
NODES_SHOWN_MAX = 8
_KEY = Table(fields(types.TEXT, "key"))


async def keys(request: Request, agent: Agent) -> Response:
    """500 for a valid, permitted request, as in a Consul cluster without gossip encryption: Rostra has no gossip."""
    raise await _refusal(request, agent, "Keyring is empty (encryption not enabled)", is_local=_is_local(request))


async def change(request: Request, agent: Agent) -> Response:
    """500 for a valid, permitted request: there is no gossip key to change."""
    if _is_local(request):
        raise BadRequest("Bad request: Invalid use of local-only: local-only can only be set for list requests")
    key = decode_body(request, _KEY)["key"]
    try:
        binascii.a2b_base64(key.encode(), strict_mode=True)
    except binascii.Error:
        pools = ("WAN", f"{agent.datacenter} (LAN)")
        raise HttpError(500, _errors([f"{pool} error: illegal base64 data" for pool in pools])) from None
    raise await _refusal(request, agent, "No keyring to modify (encryption not enabled)", is_local=False)


def _is_local(request: Request) -> bool:
    query = request.query
    relays = query.get("relay-factor") or "0"
    is_local = query.get("local-only") or "false"
    if not re.fullmatch(r"[+-]?[0-9]{1,9}", relays):
        raise BadRequest(f'Bad request: Error parsing relay factor: "{relays}" is no number')
    if not 0 <= int(relays) <= RELAYS_MAX:
        raise BadRequest(f"Bad request: Invalid relay-factor: Relay factor must be in range: [0, {RELAYS_MAX}]")
    if is_local not in BOOLEANS:
        raise BadRequest(f'Bad request: Error parsing local-only: "{is_local}" is neither true nor false')
    return BOOLEANS[is_local]


async def _refusal(request: Request, agent: Agent, why: str, *, is_local: bool) -> HttpError:
    found = await request.reads.fetch(Members())
    rows = (read_row(MemberRow, row) async for _, row in found)
    alive = [row async for row in rows if row.status == "alive"]
    servers = [f"{row.name}.{agent.datacenter}" async for row in each_in_slices(alive) if row.role == "server"]
    servers += [f"{row.name}.{name}" for name, row in remote_servers(agent.datacenters) if row.status == "alive"]
    lines = [] if is_local else _of_pool("WAN", servers, why)
    return HttpError(
        500,
        _errors(lines + _of_pool(f"{agent.datacenter} (LAN)", [row.name async for row in each_in_slices(alive)], why)),
    )


def _of_pool(pool: str, names: list[str], why: str) -> list[str]:
    counted = f"{pool} error: {len(names)}/{len(names)} nodes reported failure"
    return [counted, *(f"{name}: {why}" for name in sorted(names)[:NODES_SHOWN_MAX])]


def _errors(lines: list[str]) -> str:
    """Format several errors as Consul does."""
    return f"{len(lines)} errors occurred:\n" + "".join(f"\t* {line}\n" for line in lines) + "\n"


_QUERY = parameters("relay-factor local-only")
ROUTES = (
    no_dc_route("GET", "/v1/operator/keyring", keys, operator_read, query=_QUERY),
    *(
        no_dc_route(method, "/v1/operator/keyring", change, operator_write, query=_QUERY)
        for method in ("POST", "PUT", "DELETE")
    ),
)
