"""The handlers of roles."""

from rostra.agent.api.acl.lookups import (
    LINK_FIELDS,
    SHOWN_FIELDS,
    cas_in,
    id_to_update,
    identities_in,
    linked_ids,
    row_named,
    row_of,
    rows_among,
    rows_for_list,
    rows_of,
    uuid_in,
)
from rostra.agent.api.acl.rendering import REMARKS_MAX, deleted, role_json
from rostra.agent.api.copied import new_id
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.errors import HttpError, after_write, write
from rostra.agent.http.parameters import (
    decode_body,
)
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, json_response
from rostra.mesh.fields import Table
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.access.acl import (
    DeleteRole,
    Policies,
    RoleRow,
    Roles,
    SetRole,
    Tokens,
)
from rostra.server.state.engine.rows import read_row

_ROLE = Table(fields(types.TEXT, "id name description"), *LINK_FIELDS, SHOWN_FIELDS)


async def roles(request: Request, agent: Agent) -> Response:
    """Lists the roles."""
    wanted = request.query.get("policy")
    rows = [read_row(RoleRow, row) async for _, row in await request.reads.rows(Roles(linked_to=wanted))]
    known = await rows_for_list(request, Policies, {one async for row in each_in_slices(rows) for one in row.policies})
    return json_response(role_json(row, known) async for row in each_in_slices(rows))


async def role(request: Request, agent: Agent) -> Response:
    """Reads a role."""
    return await _role_shown(request, await row_of(request, Roles, uuid_in(request, "role")))


async def role_by_name(request: Request, agent: Agent) -> Response:
    """Reads a role by its name."""
    return await _role_shown(
        request, await row_named(request, Roles, request.require("name", "Bad request: Missing role Name"))
    )


async def _role_shown(request: Request, row: Row | None) -> Response:
    if row is None:
        raise HttpError(404, "")
    role = read_row(RoleRow, row)
    return json_response(role_json(role, await rows_among(request, Policies, role.policies)))


async def set_role(request: Request, agent: Agent) -> Response:
    """Creates a role, or replaces the one whose ID is in the path."""
    body = decode_body(request, _ROLE, "Role decoding failed")
    role_id = id_to_update(request, body["id"], "role")
    given = {
        "name": body["name"],
        "description": body["description"],
        "policies": await linked_ids(request, body["policies"], Policies, "policy"),
        "identities": identities_in(body),
    }
    command = SetRole(role_id or new_id(request), given, exists=bool(role_id), cas=cas_in(request))
    await write(agent.servers, command, request.caller)
    if command.exists:
        request.revoked = SOME_ACCESS
    with after_write():
        return await _role_shown(request, await row_of(request, Roles, command.id))


async def delete_role(request: Request, agent: Agent) -> Response:
    """Deletes a role. A warning names the tokens that used it."""
    role_id = uuid_in(request, "role")
    tokens = await rows_of(request, Tokens(linked_to=role_id, limit=REMARKS_MAX + 1))
    users = [f"token {row[0]}" for row in tokens.values()]
    existed = await write(agent.servers, DeleteRole(role_id, cas=cas_in(request)), request.caller)
    if existed:
        request.revoked = SOME_ACCESS
    return deleted(existed, users)
