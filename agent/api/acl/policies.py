"""The handlers of policies and templated policies."""

import re
from typing import NamedTuple

from rostra.acl.lost_restrictions import lost_restrictions
from rostra.acl.rules import BadRule, read_rules
from rostra.acl.templates import DESCRIPTIONS, IDENTITIES, NAMELESS, TEMPLATES, problem, rules_of
from rostra.agent.api.acl.lookups import (
    NOT_FOUND,
    SHOWN_FIELDS,
    cas_in,
    id_to_update,
    row_named,
    row_of,
    rows_of,
    uuid_in,
)
from rostra.agent.api.acl.rendering import REMARKS_MAX, deleted, policy_json, synthetic_policy, with_warning
from rostra.agent.api.copied import is_copy, new_id
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.errors import HttpError, after_write, write
from rostra.agent.http.parameters import (
    decode_body,
    read_body,
)
from rostra.agent.http.revocations import SOME_ACCESS
from rostra.agent.http.routing import Request, Response, dump_json, json_response
from rostra.agent.views.api_json import Json, Shape
from rostra.mesh.fields import Table
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries
from rostra.server.state.access.acl import (
    DeletePolicy,
    Policies,
    PolicyRow,
    Roles,
    SetPolicy,
    Tokens,
    check_rules_size,
)
from rostra.server.state.engine.rows import read_row
from rostra.wire.errors import BadRequest

_POLICY_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_INLINE_RULES_CHARS_MAX = 4096
_PARSER = SideThreads(1, "ACL rules")
_VARIABLES = Table(fields(types.TEXT, "name"))
_POLICY = Table(fields(types.TEXT, "id name description rules"), fields(types.TEXTS, "datacenters"), SHOWN_FIELDS)


class _Checked(NamedTuple):
    """The findings about valid rules."""

    warnings: str
    #: Why the rules are refused if they are new, or "".
    refusal: str = ""


async def _check_rules_of_any_size(request: Request, text: str) -> _Checked:
    """Return `_check_rules(text)`. Large rules take up to a second, so they are parsed in a thread."""
    if len(text) <= _INLINE_RULES_CHARS_MAX:
        return _check_rules(text)
    await row_of(request, Policies, "")  # refuses a caller without access to ACLs before the work
    return await _PARSER.run(_check_rules, text)


def _check_rules(text: str) -> _Checked:
    """Parse a policy's rules. Raises HttpError if they are invalid."""
    try:
        document = parse_entries(text, "rules")
        rules = read_rules(document.entries)
    except SyntaxProblem as e:
        raise HttpError(500, f"Failed to parse ACL rules: {e}") from None
    except BadRule as e:
        raise HttpError(500, f"{e} ({document.where(e.container, e.key)})") from None
    warnings = [f"{document.where(one.container, one.key)}: {one.text}" for one in rules.remarks[:REMARKS_MAX]]
    if not rules.grants and not warnings:
        warnings = ["it has no rules, and grants nothing"]
    lost = (f"{document.where(one.container, one.key)}: {one.text}" for one in lost_restrictions(rules)[:REMARKS_MAX])
    return _Checked("; ".join(warnings), "\n".join(lost))


_LISTED = Shape(lambda key, row: policy_json(read_row(PolicyRow, row), is_listed=True))


async def policies(request: Request, agent: Agent) -> Response:
    """Lists the policies, without their rules."""
    return await request.reads.answer(Policies(), _LISTED.all)


async def policy(request: Request, agent: Agent) -> Response:
    """Reads a policy."""
    return _policy_shown(await row_of(request, Policies, uuid_in(request, "policy")))


async def policy_by_name(request: Request, agent: Agent) -> Response:
    """Reads a policy by its name."""
    return _policy_shown(
        await row_named(request, Policies, request.require("name", "Bad request: Missing policy Name"))
    )


def _policy_shown(row: Row | None) -> Response:
    if row is None:
        raise HttpError(403, NOT_FOUND)
    return json_response(policy_json(read_row(PolicyRow, row)))


async def set_policy(request: Request, agent: Agent) -> Response:
    """Creates a policy, or replaces the one whose ID is in the path. A warning names any rules that have no effect.

    Beyond Consul: changed rules are refused if [a restriction has no effect](acl.md#restrictions-without-effect).
    With an ID in the path and `?cas=0`, it creates a deleted policy again.
    """
    body = decode_body(request, _POLICY, "Policy decoding failed")
    policy_id = id_to_update(request, body["id"], "policy")
    check_rules_size(body["rules"])
    try:
        checked = await _check_rules_of_any_size(request, body["rules"])
    except HttpError as error:
        if not await _are_stored(request, policy_id, body["rules"]):
            raise
        checked = _Checked(f"the unchanged rules have an error: {error.message!a}")  # an earlier release accepted them
    remarks, refusal = checked
    if refusal and not is_copy(request) and not await _are_stored(request, policy_id, body["rules"]):
        raise HttpError(500, refusal)
    given = {name: body[name] for name in ("name", "description", "rules")} | {
        "datacenters": tuple(body["datacenters"])
    }
    cas = cas_in(request)
    is_restored = cas == 0 and bool(_POLICY_ID.fullmatch(policy_id))
    exists = bool(policy_id) and not is_restored
    command = SetPolicy(policy_id or new_id(request), given, exists, cas, is_restored=is_restored)
    await write(agent.servers, command, request.caller)
    if command.exists:
        request.revoked = SOME_ACCESS
    with after_write():
        return with_warning(_policy_shown(await row_of(request, Policies, command.id)), remarks)


async def _are_stored(request: Request, policy_id: str, rules: str) -> bool:
    stored = await row_of(request, Policies, policy_id) if policy_id else None
    return stored is not None and read_row(PolicyRow, stored).rules == rules


async def delete_policy(request: Request, agent: Agent) -> Response:
    """Deletes a policy. A warning names the tokens and roles that used it."""
    policy_id = uuid_in(request, "policy")
    tokens = await rows_of(request, Tokens(linked_to=policy_id, limit=REMARKS_MAX + 1))
    roles = await rows_of(request, Roles(linked_to=policy_id, limit=REMARKS_MAX + 1))
    users = [f"role {row[1]}" for row in roles.values()]
    users += [f"token {row[0]}" for row in tokens.values()]
    existed = await write(agent.servers, DeletePolicy(policy_id, cas=cas_in(request)), request.caller)
    if existed:
        request.revoked = SOME_ACCESS
    return deleted(existed, users)


async def templates(request: Request, agent: Agent) -> Response:
    """Lists the templated policies."""
    return json_response({name: _template_json(name) for name in TEMPLATES})


async def template(request: Request, agent: Agent) -> Response:
    """Reads a templated policy."""
    name = request.params["name"]
    if name not in TEMPLATES:
        raise HttpError(404, f'Invalid templated policy Name: "{name}"')
    return json_response(_template_json(name))


async def preview_template(request: Request, agent: Agent) -> Response:
    """Renders a templated policy with the `Name` in the body."""
    template_name = request.params["name"]
    name = read_body(request, _VARIABLES, empty=True)["name"]
    if why := problem(template_name, name):
        raise BadRequest(f"Bad request: {why}")
    return json_response(policy_json(synthetic_policy(template_name, name)))


def _template_json(name: str) -> Json:
    rules = dump_json(rules_of(name, "" if name in NAMELESS else "${name}")).decode()
    return {"TemplateName": name, "Schema": "", "Template": rules, "Description": DESCRIPTIONS[name]}


assert set(IDENTITIES.values()) <= set(TEMPLATES)
