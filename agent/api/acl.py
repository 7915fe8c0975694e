"""`/v1/acl/`: policies, roles, tokens and permission checks.

If ACLs are disabled, every route responds with an error that says so, as in Consul. A token's secret is in the response
that creates the token. Later responses show the secret only if the servers store it encrypted (`acl.token_secrets =
"sealed"`), and only to callers with `acl:write`. A caller can always read its own token.
"""

from __future__ import annotations

import asyncio
import base64
import re
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import wraps
from hashlib import blake2b

from msgspec.structs import replace

from rostra.acl.rules import RESOURCES, BadRule, read_rules
from rostra.acl.templates import DESCRIPTIONS, IDENTITIES, NAMELESS, TEMPLATES, problem, rules_of
from rostra.agent.api.copied import login_fields, new_id
from rostra.agent.cluster.interface import Key, Mode, Row
from rostra.agent.cluster.sites.replication import replication_status
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import May, anybody, at_servers, once_read
from rostra.agent.http.blocking.driver import POLL_S
from rostra.agent.http.errors import HttpError, after_write, write
from rostra.agent.http.parameters import (
    WARNING_HEADER,
    checked_uuid,
    decode_body,
    parameters,
    read_body,
    read_parameters,
)
from rostra.agent.http.reading.read_headers import consistency_headers
from rostra.agent.http.revocations import SOME_ACCESS, THE_TOKEN, may_have_secondaries
from rostra.agent.http.routing import Request, Response, Route, dump_json, json_response, load_json
from rostra.agent.views.api_json import Json
from rostra.mesh.fields import Many, Table
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.parsing.hcl import SyntaxProblem, parse_entries, parse_hcl
from rostra.server.state.access.acl import (
    ANONYMOUS,
    ANONYMOUS_SECRET,
    HIDDEN,
    LINKS_MAX,
    MANAGEMENT,
    RULES_BYTES_MAX,
    SECRETS_AT_ONCE_MAX,
    AclIndex,
    BootstrapAcls,
    DeletePolicy,
    DeleteRole,
    DeleteToken,
    Identity,
    Policies,
    PolicyRow,
    RoleRow,
    Roles,
    SetPolicy,
    SetRole,
    SetToken,
    TokenRow,
    Tokens,
    check_rules_size,
)
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import read_row
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, RostraError
from rostra.wire.methods.acl import ACL_EXPLAIN, ACL_SECRETS, ACL_TOKEN, ACL_WHO_CAN, Accessors, Permission
from rostra.wire.reasons import Reason
from rostra.wire.values.durations import MILLISECOND, SECOND, format_duration

_NEVER = "0001-01-01T00:00:00Z"
_TTL_MIN_S = 60
_TTL_MAX_S = 24 * 3600
#: Minimum length of a secret that a client chooses. Shorter ones can be guessed.
SECRET_CHARS_MIN = 16
ACCESSOR_CHARS_MAX = 256
#: A day before the year 10000, which RFC 3339 cannot show. A token's clone may expire slightly later.
_TIME_MAX_MS = 253_402_214_400_000
#: Built-in objects have the IDs that begin with this.
_RESERVED = "00000000-0000-0000-0000-0000000000"
_POLICY_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_NOT_FOUND = "ACL not found"
_OLD_PARSER = (
    "Older servers would misread these rules. Until all are upgraded, write keywords and levels in lower case, and"
    " avoid repeated keys, empty levels, byte escapes and trailing commas"
)
_ONLY_HASHED = (
    "Only the hash of this token's secret is available. Replace the token, or update it once with its own SecretID"
)
_QUESTIONS_MAX = 64
_REMARKS_MAX = 8
_INLINE_RULES_CHARS_MAX = 4096
_PARSER = SideThreads(1, "ACL rules")
#: JSON may take six bytes for each byte of the rules.
_POLICY_BODY_BYTES_MAX = 8 * RULES_BYTES_MAX

_LINK = Table(fields(types.TEXT, "id name"), is_strict=False)
_LINKS = (
    fields(Many(_LINK), "policies"),
    fields(Many(Table(fields(types.TEXT, "service_name"), fields(types.TEXTS, "datacenters"))), "service_identities"),
    fields(Many(Table(fields(types.TEXT, "node_name datacenter"))), "node_identities"),
    fields(
        Many(
            Table(
                fields(types.TEXT, "template_name"),
                fields(Table(fields(types.TEXT, "name")), "template_variables"),
                fields(types.TEXTS, "datacenters"),
            )
        ),
        "templated_policies",
    ),
)
_SHOWN = fields(types.UNREAD, "hash create_index modify_index create_time expiration_time auth_method legacy namespace")
_POLICY = Table(fields(types.TEXT, "id name description rules"), fields(types.TEXTS, "datacenters"), _SHOWN)
_ROLE = Table(fields(types.TEXT, "id name description"), *_LINKS, _SHOWN)
_TOKEN = Table(
    fields(types.TEXT, "accessor_id secret_id name description"),
    fields(types.SWITCH, "local"),
    fields(types.DURATION, "expiration_ttl"),
    fields(Many(_LINK), "roles"),
    *_LINKS,
    tuple(field for field in _SHOWN if field.name != "expiration_time"),
    fields(types.TEXT, "expiration_time"),
)

_Linkable = type[Policies] | type[Roles]
Handler = Callable[[Request, Agent], Awaitable[Response]]


def _enabled(handler: Handler) -> Handler:
    @wraps(handler)
    async def handle(request: Request, agent: Agent) -> Response:
        if not agent.config.acl_enabled:
            raise HttpError(401, "ACL support disabled")
        return await handler(request, agent)

    return handle


# -- JSON of responses -------------------------------------------------------------------------------------------------


def _hash(*values: object) -> str:
    """Return the `Hash` field that Consul's clients expect: a digest that changes with the object."""
    return base64.b64encode(blake2b(dump_json(values), digest_size=32).digest()).decode()


def _policy_json(row: PolicyRow, *, is_listed: bool = False) -> Json:
    shown: Json = {"ID": row.id, "Name": row.name, "Description": row.description}
    if not is_listed:
        shown["Rules"] = row.rules
    if row.datacenters or is_listed:
        shown["Datacenters"] = row.datacenters or None
    indexes = {"CreateIndex": row.create_index, "ModifyIndex": row.modify_index}
    return {**shown, "Hash": _hash(row.name, row.description, row.rules, row.datacenters), **indexes}


def _links(row: RoleRow | TokenRow, policies: Mapping[Key, Row], roles: Mapping[Key, Row]) -> Json:
    """Return the JSON fields that list the policies, roles and identities of a token or role.

    Empty fields, and links to deleted policies and roles, are omitted.
    """
    shown: dict[str, list[Json]] = {
        "Policies": [{"ID": i, "Name": policies[i][1]} for i in row.policies if i in policies],
        "Roles": [{"ID": i, "Name": roles[i][1]} for i in getattr(row, "roles", ()) if i in roles],
        "ServiceIdentities": [],
        "NodeIdentities": [],
        "TemplatedPolicies": [],
    }
    for template, name, datacenters in row.identities:
        only = {"Datacenters": datacenters} if datacenters else {}
        if template == "service":
            shown["ServiceIdentities"].append({"ServiceName": name, **only})
        elif template == "node":
            shown["NodeIdentities"].append({"NodeName": name, "Datacenter": datacenters[0] if datacenters else ""})
        else:
            variables = {"TemplateVariables": {"Name": name}} if name else {}
            shown["TemplatedPolicies"].append({"TemplateName": template, **variables, **only})
    return {name: links for name, links in shown.items() if links}


def _role_json(row: RoleRow, policies: Mapping[Key, Row]) -> Json:
    links = _links(row, policies, {})
    return {
        "ID": row.id,
        "Name": row.name,
        "Description": row.description,
        **links,
        "Hash": _hash(row.name, row.description, links),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


def _token_json(row: TokenRow, policies: Mapping[Key, Row], roles: Mapping[Key, Row], secret: str = "") -> Json:
    """Return a token's JSON. If `secret` is "", SecretID is omitted."""
    links = _links(row, policies, roles)
    return {
        "AccessorID": row.accessor,
        **({"SecretID": secret} if secret else {}),
        **({"Name": row.name} if row.name else {}),
        "Description": row.description,
        **links,
        "Local": row.is_local,
        **({"AuthMethod": row.method} if row.method else {}),
        **({"ExpirationTime": _time(row.expires_ms)} if row.expires_ms else {}),
        "CreateTime": _time(row.created_ms),
        "Hash": _hash(row.description, links, *filter(None, [row.name])),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


def _time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


# -- lookups and request parsing ---------------------------------------------------------------------------------------


async def rows_of(request: Request, query: Query[object]) -> Mapping[Key, Row]:
    return (await request.reads.rows(query)).rows


async def row_of(request: Request, of: Callable[..., Query[object]], key: str) -> Row | None:
    """Return the row with this key, or None. `of` is the type of query, such as `Policies`."""
    return (await rows_of(request, of(only=(key,)))).get(key)


async def _among(request: Request, of: _Linkable, wanted: Iterable[str]) -> Mapping[Key, Row]:
    """Return the rows of the policies or roles whose ID or name is in `wanted`, keyed by ID.

    An older server cannot filter this query, so the result may also contain all other policies or roles.
    """
    only = tuple(sorted(set(wanted)))
    return await rows_of(request, of(only=only)) if only else {}


async def _named(request: Request, of: _Linkable, name: str) -> Row | None:
    """Return the row of the policy or role with this name, or None."""
    return next((row for row in (await _among(request, of, [name])).values() if row[1] == name), None)


async def _ids(request: Request, given: Iterable[Json] | None, of: _Linkable, what: str) -> tuple[str, ...]:
    """Return the IDs of the linked policies or roles, deduplicated. Raises HttpError for an unknown name."""
    given = list(given or ())
    rows = await _among(request, of, (link["name"] for link in given if not link["id"]))
    ids = {row[1]: row[0] for row in rows.values()}
    found = []
    for link in given:
        if link["id"]:
            found.append(link["id"])
        elif link["name"] in ids:
            found.append(ids[link["name"]])
        else:
            raise HttpError(500, f'No such ACL {what} with name "{link["name"]}"')
    return tuple(dict.fromkeys(found))


def _identities(body: Json) -> tuple[Identity, ...]:
    return (
        *(("service", one["service_name"], tuple(one["datacenters"])) for one in body["service_identities"] or ()),
        *(
            ("node", one["node_name"], (one["datacenter"],) if one["datacenter"] else ())
            for one in body["node_identities"] or ()
        ),
        *(
            (one["template_name"], (one["template_variables"] or {}).get("name", ""), tuple(one["datacenters"]))
            for one in body["templated_policies"] or ()
        ),
    )


async def _check_rules_of_any_size(request: Request, text: str) -> tuple[str, bool]:
    """Return `_check_rules(text)`. Large rules take up to a second, so they are parsed in a thread."""
    if len(text) <= _INLINE_RULES_CHARS_MAX:
        return _check_rules(text)
    await row_of(request, Policies, "")  # refuses a caller without access to ACLs before the work
    return await _PARSER.run(_check_rules, text)


def _check_rules(text: str) -> tuple[str, bool]:
    """Parse a policy's rules, and return (warnings, needs_new_parser). Raises HttpError if the rules are invalid.

    `needs_new_parser` is true if older servers would reject the rules or read them differently.
    """
    try:
        document = parse_entries(text, "rules")
        rules = read_rules(document.entries)
    except SyntaxProblem as e:
        raise HttpError(500, f"Failed to parse ACL rules: {e}") from None
    except BadRule as e:
        raise HttpError(500, f"{e} ({document.where(e.container, e.key)})") from None
    warnings = [f"{document.where(one.container, one.key)}: {one.text}" for one in rules.remarks[:_REMARKS_MAX]]
    if not rules.grants and not warnings:
        warnings = ["it has no rules, and grants nothing"]
    try:  # feature level 3 parses rules like a configuration file, in which a repeated key replaces the earlier one
        is_same = set(read_rules(parse_hcl(text).value).grants) == set(rules.grants)
    except (SyntaxProblem, BadRule):
        is_same = False
    return "; ".join(warnings), rules.has_loose_spelling or not is_same


def id_to_update(request: Request, given: str, what: str) -> str:
    """Return the object ID in the path, or "" if the request creates an object.

    `given` is the ID in the request body. Raises BadRequest if the body sets an ID for a new object, or if the two IDs
    differ.
    """
    wanted = request.params.get("id", "")
    if not wanted and given:
        raise BadRequest(f"Bad request: Cannot specify the ID when creating a new {what}")
    if wanted and given not in ("", wanted):
        raise BadRequest(f"Bad request: {what.title().replace(' ', '')} ID in URL and payload do not match")
    return wanted


def _cas(request: Request) -> int | None:
    text = request.query.get("cas")
    if request.query.has("cas") and not (text.isdecimal() and len(text) < 19):
        raise BadRequest("Bad request: ?cas takes a ModifyIndex")
    return int(text) if text else None


def uuid_in(request: Request, what: str) -> str:
    return checked_uuid(request.require("id", f"Bad request: Missing {what} ID"), f"failed acl {what} lookup")


async def _token_in_path(request: Request) -> Row:
    """Return the token that the path names. An AccessorID that is no UUID is an error only if no token has it."""
    row = await row_of(request, Tokens, request.require("id", "Bad request: Missing token ID").lower())
    if row is None:
        uuid_in(request, "token")
        raise HttpError(403, _NOT_FOUND)
    return row


# -- policies ----------------------------------------------------------------------------------------------------------


async def policies(request: Request, agent: Agent) -> Response:
    """Lists the policies, without their rules."""
    rows = await request.reads.rows(Policies())
    return json_response(_policy_json(read_row(PolicyRow, row), is_listed=True) async for _, row in rows)


async def policy(request: Request, agent: Agent) -> Response:
    """Reads a policy."""
    return _policy_shown(await row_of(request, Policies, uuid_in(request, "policy")))


async def policy_by_name(request: Request, agent: Agent) -> Response:
    """Reads a policy by its name."""
    return _policy_shown(await _named(request, Policies, request.require("name", "Bad request: Missing policy Name")))


def _policy_shown(row: Row | None) -> Response:
    if row is None:
        raise HttpError(403, _NOT_FOUND)
    return json_response(_policy_json(read_row(PolicyRow, row)))


async def set_policy(request: Request, agent: Agent) -> Response:
    """Creates a policy, or replaces the one whose ID is in the path. A warning names any rules that have no effect.

    Beyond Consul: with an ID in the path and `?cas=0`, it creates a deleted policy again.
    """
    body = decode_body(request, _POLICY, "Policy decoding failed")
    policy_id = id_to_update(request, body["id"], "policy")
    check_rules_size(body["rules"])
    try:
        remarks, needs_new_parser = await _check_rules_of_any_size(request, body["rules"])
    except HttpError as error:
        stored = await row_of(request, Policies, policy_id) if policy_id else None
        if stored is None or read_row(PolicyRow, stored).rules != body["rules"]:
            raise
        remarks = f"the unchanged rules have an error: {error.message!a}"  # an earlier release accepted them
        needs_new_parser = False
    given = {name: body[name] for name in ("name", "description", "rules")} | {
        "datacenters": tuple(body["datacenters"])
    }
    cas = _cas(request)
    is_restored = cas == 0 and bool(_POLICY_ID.fullmatch(policy_id))
    exists = bool(policy_id) and not is_restored
    command = SetPolicy(policy_id or new_id(request), given, exists, cas, needs_new_parser, is_restored)
    try:
        await write(agent.servers, command, request.caller)
    except Conflict as e:
        if needs_new_parser and e.reason is Reason.LEVEL_TOO_LOW:
            raise Conflict(f"{e.message}. {_OLD_PARSER}") from None
        raise
    if command.exists:
        request.revoked = SOME_ACCESS
    with after_write():
        return _warning(_policy_shown(await row_of(request, Policies, command.id)), remarks)


async def delete_policy(request: Request, agent: Agent) -> Response:
    """Deletes a policy. A warning names the tokens and roles that used it."""
    policy_id = uuid_in(request, "policy")
    tokens = await rows_of(request, Tokens(linked_to=policy_id, limit=_REMARKS_MAX + 1))
    roles = await rows_of(request, Roles(linked_to=policy_id, limit=_REMARKS_MAX + 1))
    users = [f"role {row[1]}" for row in roles.values() if policy_id in read_row(RoleRow, row).policies]
    users += [f"token {row[0]}" for row in tokens.values() if policy_id in read_row(TokenRow, row).policies]
    existed = await write(agent.servers, DeletePolicy(policy_id, cas=_cas(request)), request.caller)
    if existed:
        request.revoked = SOME_ACCESS
    return deleted(existed, users)


def deleted(existed: bool, users: Sequence[str] = ()) -> Response:
    """Return the response to a deletion. `users` are the tokens and roles that linked to the object."""
    response = json_response(True)
    response.found_nothing = not existed
    more = " and others" if len(users) > _REMARKS_MAX else ""
    return _warning(response, f"{', '.join(users[:_REMARKS_MAX])}{more} had it" if users else "")


def _warning(response: Response, text: str) -> Response:
    if text:
        response.headers = {**response.headers, WARNING_HEADER: text.encode("ascii", "backslashreplace").decode()}
    return response


# -- roles -------------------------------------------------------------------------------------------------------------


async def roles(request: Request, agent: Agent) -> Response:
    """Lists the roles."""
    wanted = request.query.get("policy")
    rows = [read_row(RoleRow, row) async for _, row in await request.reads.rows(Roles(linked_to=wanted))]
    known = await _for_list(request, Policies, {one async for row in each_in_slices(rows) for one in row.policies})
    return json_response(
        _role_json(row, known) async for row in each_in_slices(rows) if not wanted or wanted in row.policies
    )


async def _for_list(request: Request, of: _Linkable, linked: set[str]) -> Mapping[Key, Row]:
    """Fetch the policies or roles that a list response links to, keyed by ID.

    `linked` holds their IDs. If there are more than `LINKS_MAX` IDs, all policies or roles are fetched instead.
    """
    return await (rows_of(request, of()) if len(linked) > LINKS_MAX else _among(request, of, linked))


async def role(request: Request, agent: Agent) -> Response:
    """Reads a role."""
    return await _role_shown(request, await row_of(request, Roles, uuid_in(request, "role")))


async def role_by_name(request: Request, agent: Agent) -> Response:
    """Reads a role by its name."""
    return await _role_shown(
        request, await _named(request, Roles, request.require("name", "Bad request: Missing role Name"))
    )


async def _role_shown(request: Request, row: Row | None) -> Response:
    if row is None:
        raise HttpError(404, "")
    role = read_row(RoleRow, row)
    return json_response(_role_json(role, await _among(request, Policies, role.policies)))


async def set_role(request: Request, agent: Agent) -> Response:
    """Creates a role, or replaces the one whose ID is in the path."""
    body = decode_body(request, _ROLE, "Role decoding failed")
    role_id = id_to_update(request, body["id"], "role")
    given = {
        "name": body["name"],
        "description": body["description"],
        "policies": await _ids(request, body["policies"], Policies, "policy"),
        "identities": _identities(body),
    }
    command = SetRole(role_id or new_id(request), given, exists=bool(role_id), cas=_cas(request))
    await write(agent.servers, command, request.caller)
    if command.exists:
        request.revoked = SOME_ACCESS
    with after_write():
        return await _role_shown(request, await row_of(request, Roles, command.id))


async def delete_role(request: Request, agent: Agent) -> Response:
    """Deletes a role. A warning names the tokens that used it."""
    role_id = uuid_in(request, "role")
    tokens = await rows_of(request, Tokens(linked_to=role_id, limit=_REMARKS_MAX + 1))
    users = [f"token {row[0]}" for row in tokens.values() if role_id in read_row(TokenRow, row).roles]
    existed = await write(agent.servers, DeleteRole(role_id, cas=_cas(request)), request.caller)
    if existed:
        request.revoked = SOME_ACCESS
    return deleted(existed, users)


# -- tokens ------------------------------------------------------------------------------------------------------------


async def tokens(request: Request, agent: Agent) -> Response:
    """Lists the tokens. With `acl.token_secrets = "sealed"`, callers with `acl:write` also get the tokens' secrets."""
    policy_id = request.query.get("policy")
    role_id = request.query.get("role")
    found = await request.reads.rows(Tokens(linked_to=policy_id or role_id))
    rows = [read_row(TokenRow, row) async for _, row in found]
    known = await _for_list(request, Policies, {one async for row in each_in_slices(rows) for one in row.policies})
    groups = await _for_list(request, Roles, {one async for row in each_in_slices(rows) for one in row.roles})
    method = request.query.get("authmethod")
    service = request.query.get("servicename").lower()
    rows = [
        row
        async for row in each_in_slices(rows)
        if (not policy_id or policy_id in row.policies)
        and (not role_id or role_id in row.roles)
        and (not method or method == row.method)
        and (not service or any(one[:2] == ("service", service) for one in row.identities))
    ]
    secrets = await _secrets(request, agent, [row.accessor async for row in each_in_slices(rows)])
    return json_response(
        _token_json(row, known, groups, "" if secrets is None else secrets.get(row.accessor, HIDDEN)) for row in rows
    )


async def _secrets(request: Request, agent: Agent, accessors: list[str]) -> dict[str, str] | None:
    """Fetch the secrets of these tokens from the servers, keyed by AccessorID.

    Return None if the cluster stores only hashes of secrets, or if the caller lacks `acl:write`.
    """
    if agent.authorize is not None and not (await agent.authorize(request.caller)).can.acl_write():
        return None
    secrets = {ANONYMOUS: ANONYMOUS_SECRET}
    for at in range(0, len(accessors), SECRETS_AT_ONCE_MAX):
        asked: Accessors = {"accessors": accessors[at : at + SECRETS_AT_ONCE_MAX]}
        try:
            found = await agent.servers.call(ACL_SECRETS, asked, caller=request.caller)
        except (BadRequest, Conflict, Denied):
            return None  # an older server; or the caller has just lost acl:write
        if found is None:
            return None
        secrets |= found
    return secrets


async def token(request: Request, agent: Agent) -> Response:
    """Reads a token by its AccessorID. Its secret is shown only with `acl.token_secrets = "sealed"`, and only to
    callers with `acl:write`.
    """
    row = await _token_in_path(request)
    more = await _expansion(request, agent, read_row(TokenRow, row)) if request.query.flag("expanded") else {}
    return await token_shown(request, agent, row, HIDDEN, **more)


async def _expansion(request: Request, agent: Agent, token: TokenRow) -> Json:
    """Return the fields that `?expanded` adds to a token: every role and policy that applies to the token.

    This includes the synthetic policies of service identities, node identities and templated policies.
    """
    of_roles = await _among(request, Roles, token.roles)
    linked = [read_row(RoleRow, of_roles[one]) for one in token.roles if one in of_roles]
    holders: list[TokenRow | RoleRow] = [token, *linked]
    policy_ids = dict.fromkeys(one for holder in holders for one in holder.policies)
    known = await _for_list(request, Policies, set(policy_ids))
    rows = [read_row(PolicyRow, known[one]) for one in policy_ids if one in known]
    rows += dict.fromkeys(_synthetic_policy(*one) for holder in holders for one in holder.identities)
    return {
        "ExpandedPolicies": [_policy_json(row) for row in rows],
        "ExpandedRoles": [_role_json(row, known) for row in linked],
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": agent.config.acl_default_policy,
        "AgentACLDownPolicy": agent.config.acl_down_policy,
        "ResolvedByAgent": agent.node_name,
    }


def _synthetic_policy(template: str, name: str, datacenters: Iterable[str] = ()) -> PolicyRow:
    """Return the policy that an identity or a templated policy stands for."""
    rules = dump_json(rules_of(template, name))
    digest = blake2b(rules, digest_size=16).hexdigest()
    description = f"synthetic policy generated from templated policy: {IDENTITIES.get(template, template)}"
    return PolicyRow(digest, f"synthetic-policy-{digest}", description, rules.decode(), tuple(datacenters))


async def own_token(request: Request, agent: Agent) -> Response:
    """Reads the request's own token. It needs no permission."""
    reads = request.reads
    mode: Mode = "consistent" if reads.options.mode == "consistent" else "stale"
    headers = {}
    try:
        await reads.rows(AclIndex(), mode=mode)
    except (BadRequest, Denied):  # an older server; or an unknown token, which the next call reports
        headers = await _poll_own_token(request, agent, mode)
    found = await agent.servers.call(ACL_TOKEN, {}, caller=request.caller)
    row = read_row(TokenRow, found["token"])
    names: dict[Key, Row] = {i: (i, name) for i, name in found["names"].items()}
    return json_response(_token_json(row, names, names, request.token or ANONYMOUS_SECRET), headers=headers)


async def _poll_own_token(request: Request, agent: Agent, mode: Mode) -> dict[str, str]:
    """Block by polling, because a server before feature level 6 has nothing to watch. Return the response's headers."""
    options = request.reads.options
    deadline = time.monotonic() + options.wait_s
    while True:
        barrier = await request.reads.source.barrier(mode)
        found = await agent.servers.call(ACL_TOKEN, {}, caller=request.caller)
        index = read_row(TokenRow, found["token"]).modify_index
        if index > options.index or time.monotonic() >= deadline:
            return consistency_headers(options.mode, index, barrier)
        await asyncio.sleep(min(POLL_S, deadline - time.monotonic()))


async def token_shown(request: Request, agent: Agent, row: Row, secret: str, **more: object) -> Response:
    """Respond with a token and the names of its policies and roles. `more` holds additional JSON fields.

    `secret` is the secret of a newly created token, or the placeholder `HIDDEN` for an existing token.

    For a new token, the names are read using that token's secret, because a client that logs in or bootstraps may have
    no permission to read ACLs. If reading the names fails, the response shows IDs instead, so that the client still
    receives the new secret.
    """
    token = read_row(TokenRow, row)
    try:
        if secret == HIDDEN:
            named = {
                **await _among(request, Policies, token.policies),
                **await _among(request, Roles, token.roles),
            }
        else:
            await request.reads.source.barrier("default")  # a follower may not have the token yet
            found = await agent.servers.call(ACL_TOKEN, {}, caller=Caller(secret))
            named = {i: (i, name) for i, name in found["names"].items()}
    except RostraError:
        named = {i: (i, "global-management" if i == MANAGEMENT else i) for i in (*token.policies, *token.roles)}
    headers = {}
    if secret == HIDDEN and (secrets := await _secrets(request, agent, [token.accessor])) is not None:
        secret = secrets.get(token.accessor, HIDDEN)
        headers = {WARNING_HEADER: await _why_hidden(agent, token)} if secret == HIDDEN else {}
    return json_response(_token_json(token, named, named, secret) | more, headers=headers)


async def _why_hidden(agent: Agent, token: TokenRow) -> str:
    """Explain why a cluster that seals secrets cannot show this token's."""
    with suppress(RostraError):
        status = None if token.is_local else await replication_status(agent.servers, Caller())
        if status is not None and status["is_follower"]:
            return (
                f"Secrets are not replicated. Read this token in the primary datacenter, with ?dc={status['primary']}"
            )
    return _ONLY_HASHED


async def set_token(request: Request, agent: Agent) -> Response:
    """Creates a token, or updates the one in the path. By default, only the creating response contains its secret."""
    body = decode_body(request, _TOKEN, "Token decoding failed")
    accessor = request.params.get("id", "").lower()
    if accessor and body["accessor_id"].lower() not in ("", accessor):
        raise BadRequest("Bad request: Token Accessor ID in URL and payload do not match")
    warning = ""
    if accessor:
        warning = await _check_immutable_fields(request, agent, accessor, body)
    else:
        _check_chosen_ids(body["accessor_id"], body["secret_id"])
    ttl_ms, expires_ms = (0, 0) if accessor else _expiration(body)
    given = {
        "description": body["description"],
        "is_local": body["local"],
        "policies": await _ids(request, body["policies"], Policies, "policy"),
        "roles": await _ids(request, body["roles"], Roles, "role"),
        "identities": _identities(body),
        **({"expires_ms": expires_ms} if expires_ms else {}),
        **({"name": body["name"]} if body["name"] else {}),
        **login_fields(request),
    }
    secret = "" if accessor else body["secret_id"] or str(uuid.uuid4())
    repeated = body["secret_id"] if accessor and body["secret_id"] != HIDDEN else ""  # resent for sealing
    command = SetToken(
        accessor or body["accessor_id"].lower() or str(uuid.uuid4()),
        given,
        exists=bool(accessor),
        secret=secret or repeated,
        ttl_ms=ttl_ms,
        cas=_cas(request),
    )
    row = await write(agent.servers, command, request.caller)
    if command.exists and not read_row(TokenRow, row).is_local:
        request.revoked = SOME_ACCESS
    with after_write():
        return _warning(await token_shown(request, agent, row, secret or HIDDEN), warning)


def _check_chosen_ids(accessor: str, secret: str) -> None:
    """Check the AccessorID and SecretID that a client has chosen for a new token. Either may be empty."""
    is_segment = accessor.isprintable() and "/" not in accessor and accessor.lower() not in (".", "..", "self")
    if not is_segment or len(accessor) > ACCESSOR_CHARS_MAX:
        raise HttpError(
            500,
            "Invalid Token: AccessorID is not a valid UUID, and cannot be part of the URL that deletes the token."
            f" Use at most {ACCESSOR_CHARS_MAX} printable characters without a slash, and not 'self', '.' or '..'",
        )
    if secret.startswith(_RESERVED):
        raise HttpError(500, f'Invalid Token: UUIDs with the prefix "{_RESERVED}" are reserved')
    if 0 < len(secret) < SECRET_CHARS_MIN:
        raise HttpError(
            500,
            f"Invalid Token: SecretID is not a valid UUID, and a secret of fewer than {SECRET_CHARS_MIN} characters"
            " can be guessed. Use a random UUID, or omit the secret to have one generated",
        )
    if secret != secret.strip() or not secret.isprintable():
        raise HttpError(
            500,
            "Invalid Token: SecretID has a control character, or a space at its start or end, which an HTTP header"
            " cannot carry. Remove it",
        )
    if secret and secret.lower() == accessor.lower():
        raise HttpError(500, "Invalid Token: SecretID must differ from AccessorID, which is shown in lists and logs")


def _expiration(body: Json) -> tuple[int, int]:
    """Return a new token's (TTL, ExpirationTime) in milliseconds. Raises HttpError if the body's values are invalid.

    Both are 0 for a token that never expires. If the body sets only a TTL, ExpirationTime is 0. If it sets both, the
    earlier one applies.
    """
    ttl_ns = body["expiration_ttl"] or 0
    expires_ms = _expiration_time_ms(body)
    if ttl_ns and not _TTL_MIN_S * SECOND <= ttl_ns <= _TTL_MAX_S * SECOND:
        bound = "less than 1m0s" if ttl_ns < _TTL_MIN_S * SECOND else "more than 24h0m0s"
        raise HttpError(500, f"ExpirationTime cannot be {bound} in the future (was {format_duration(ttl_ns)})")
    ttl_ms = ttl_ns // MILLISECOND
    left_ms = expires_ms - int(time.time() * 1000)
    if not expires_ms or 0 < ttl_ms < left_ms:
        return ttl_ms, 0
    if left_ms <= 0:
        raise HttpError(500, "ExpirationTime cannot be before CreateTime")
    return left_ms, expires_ms


def _expiration_time_ms(body: Json) -> int:
    """Return ExpirationTime in milliseconds since 1970, or 0 if it is absent or Go's zero time."""
    if not body["expiration_time"]:
        return 0
    try:
        at = datetime.fromisoformat(body["expiration_time"])
    except ValueError:
        at = None
    if at is None or at.tzinfo is None:
        raise BadRequest("Bad request: ExpirationTime must be an RFC 3339 time, such as 2030-01-02T15:04:05Z")
    return 0 if at.year == 1 else min(max(1, round(at.timestamp() * 1000)), _TIME_MAX_MS)


async def _check_immutable_fields(request: Request, agent: Agent, accessor: str, body: Json) -> str:
    """Refuse an update that names another secret, or a time that the token would outlive.

    A later expiration has no effect, so that a client can repeat the body that created the token. Return a warning in
    that case, and otherwise "".
    """
    secret = "" if body["secret_id"] == HIDDEN else body["secret_id"]
    expires_ms = _expiration_time_ms(body)
    if not (secret or expires_ms or body["expiration_ttl"]):
        return ""
    # Only a caller with acl:write may learn whether a secret is right. The servers refuse the update of any other.
    if agent.authorize is not None and not (await agent.authorize(request.caller)).can.acl_write():
        return ""
    row = await row_of(request, Tokens, accessor)
    if row is None:
        return ""  # the servers will report the unknown token
    if secret and await _accessor_of(agent, secret) != accessor:
        raise HttpError(500, "Changing a token's SecretID is not permitted")
    stored = read_row(TokenRow, row)
    wanted = [expires_ms] if expires_ms else []
    if ttl_ns := body["expiration_ttl"]:
        wanted.append(max(stored.created_ms, int(time.time() * 1000)) + ttl_ns // MILLISECOND)
    if not wanted or abs(min(wanted) - stored.expires_ms) < 1000:  # clients may drop the fraction of a second
        return ""
    if not 0 < stored.expires_ms < min(wanted):
        raise HttpError(500, f"Cannot change expiration time of {accessor}")
    return f"an update cannot extend a token: it still expires at {_time(stored.expires_ms)}"


async def _accessor_of(agent: Agent, secret: str) -> str:
    """Ask the servers for the AccessorID of the token with this secret. Return "" if there is no such token.

    The agent cannot look it up itself, because only the servers have the hashes of the secrets.
    """
    try:
        found = await agent.servers.call(ACL_TOKEN, {}, caller=Caller(secret))
    except Denied:
        return ""
    return read_row(TokenRow, found["token"]).accessor


async def clone_token(request: Request, agent: Agent) -> Response:
    """Creates a token with the same permissions and a new secret."""
    row = await _token_in_path(request)
    old = read_row(TokenRow, row)
    body = read_body(request, _TOKEN, empty=True)
    if old.method:
        raise HttpError(500, "Cannot clone a token created from an auth method")
    given = {name: getattr(old, name) for name in ("policies", "roles", "identities", "is_local")}
    given["description"] = body["description"] or old.description
    if name := body["name"] or old.name:
        given["name"] = name
    left_ms = max(1, old.expires_ms - int(time.time() * 1000)) if old.expires_ms else 0
    command = SetToken(str(uuid.uuid4()), given, secret=str(uuid.uuid4()), ttl_ms=left_ms)
    return await token_shown(request, agent, await write(agent.servers, command, request.caller), command.secret)


async def delete_token(request: Request, agent: Agent) -> Response:
    """Deletes a token. Its secret stops working immediately in this datacenter.

    Beyond Consul: a warning names the secondaries that do not have the deletion of a global token after a second.
    """
    accessor = request.require("id", "Bad request: Missing token ID")
    # A chosen AccessorID need not be a UUID.
    if len(accessor) != 36 and await row_of(request, Tokens, accessor.lower()) is None:
        raise HttpError(500, "Accessor ID is missing or an invalid UUID")
    row = await row_of(request, Tokens, accessor.lower()) if may_have_secondaries(agent) else None
    existed = await write(agent.servers, DeleteToken(accessor.lower(), cas=_cas(request)), request.caller)
    if existed and (row is None or not read_row(TokenRow, row).is_local):  # a secondary may lack a global token
        request.revoked = THE_TOKEN
    return deleted(existed)


async def bootstrap(request: Request, agent: Agent) -> Response:
    """Creates the initial management token. It works only once, unless the bootstrap is reset."""
    secret = read_body(request, Table(fields(types.TEXT, "bootstrap_secret")), empty=True)["bootstrap_secret"]
    _check_chosen_ids("", secret)
    command = BootstrapAcls(str(uuid.uuid4()), secret or str(uuid.uuid4()))
    row = await write(agent.servers, command, request.caller)
    return await token_shown(request, agent, row, command.secret, ID=command.secret)  # older scripts read ID


# -- permission checks and templated policies --------------------------------------------------------------------------


async def authorize(request: Request, agent: Agent) -> Response:
    """Reports which of the listed permissions the caller has. The body is `[{"Resource", "Access", "Segment"}]`."""
    asked = load_json(request.body)
    if not isinstance(asked, list) or len(asked) > _QUESTIONS_MAX:
        raise BadRequest(f"Bad request: Failed to decode request body: a list of at most {_QUESTIONS_MAX} questions")
    answers = []
    for one in asked:
        question = {str(name).lower(): str(value) for name, value in one.items()} if isinstance(one, dict) else {}
        resource, access, name = (question.get(word, "") for word in ("resource", "access", "segment"))
        if resource not in RESOURCES:
            raise BadRequest(f'Bad request: Invalid ACL resource requested: "{resource}"')
        if access not in ("read", "write", "list"):
            raise BadRequest(f'Bad request: Invalid access level: "{access}"')
        answers.append({**one, "Allow": request.can.may(access, resource, name)})  # type: ignore[attr-defined]
    return json_response(answers)


async def explain(request: Request, agent: Agent) -> Response:
    """Reports whether a token has a permission, and lists every rule that applies.

    Beyond Consul: Consul reports only the result.
    """
    accessor, resource, verb, name = map(request.query.get, ("accessor", "resource", "verb", "name"))
    asked = Permission(accessor=accessor, resource=resource, verb=verb, name=name)
    return json_response(await agent.servers.call(ACL_EXPLAIN, asked, caller=request.caller))


async def who_can(request: Request, agent: Agent) -> Response:
    """Lists the tokens and roles that have a permission, at most 1,000 of each, and what grants it.

    Beyond Consul: Consul has no equivalent.
    """
    resource, verb, name = map(request.query.get, ("resource", "verb", "name"))
    asked = Permission(resource=resource, verb=verb, name=name)
    found = await agent.servers.call(ACL_WHO_CAN, asked, caller=request.caller, timeout_s=30.0)
    tokens = ({"AccessorID": i, "Description": text, "Source": source} for i, text, source in found["tokens"])
    roles = ({"ID": i, "Name": name, "Source": source} for i, name, source in found["roles"])
    return json_response({"Tokens": tokens, "Roles": roles, "NotShown": found["more"]})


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
    name = read_body(request, Table(fields(types.TEXT, "name")), empty=True)["name"]
    if why := problem(template_name, name):
        raise BadRequest(f"Bad request: {why}")
    return json_response(_policy_json(_synthetic_policy(template_name, name)))


def _template_json(name: str) -> Json:
    rules = dump_json(rules_of(name, "" if name in NAMELESS else "${name}")).decode()
    return {"TemplateName": name, "Schema": "", "Template": rules, "Description": DESCRIPTIONS[name]}


async def replication(request: Request, agent: Agent) -> Response:
    """Reports the state of replication from the primary datacenter.

    Beyond Consul: `LagSeconds` is the age of the local copy. `Problem` says why replication has stopped; it names
    policies and tokens only to a caller with `acl:read`.
    """
    status = await replication_status(agent.servers, request.caller)
    is_secondary = status is not None and status["is_follower"]
    indexes = ("ReplicatedIndex", "ReplicatedRoleIndex", "ReplicatedTokenIndex")
    shown: Json = {"Enabled": is_secondary, "Running": False, "SourceDatacenter": "", "ReplicationType": ""}
    shown |= {**dict.fromkeys(indexes, 0), "LastSuccess": _NEVER, "LastError": _NEVER, "LastErrorMessage": ""}
    if status is not None and is_secondary:
        shown |= {
            "Running": not status["problem"],
            "SourceDatacenter": status["primary"],
            "ReplicationType": "tokens",
            **dict.fromkeys(indexes, status["index"]),
            "LastSuccess": _time(status["success_ms"]) if status["success_ms"] else _NEVER,
            "LastError": _time(status["error_ms"]) if status["error_ms"] else _NEVER,
            "LastErrorMessage": status["error"],
            "LagSeconds": round(status["lag_s"], 3),
            "Problem": status["problem"],
        }
    return json_response(shown)


async def legacy_token(request: Request, agent: Agent) -> Response:
    """410 with ACLs: legacy tokens from before Consul 1.4 are not supported."""
    raise HttpError(410, "ACL tokens of Consul before 1.4 are not supported: use /v1/acl/token and /v1/acl/policy")


assert set(IDENTITIES.values()) <= set(TEMPLATES)


#: Bootstrapping needs access to the datacenter itself. So does an OIDC login, which keeps state on a server.
_NOT_FORWARDED = ("/v1/acl/bootstrap", "/v1/acl/oidc/")


def routes(*table: tuple[str, str, Handler, May, str]) -> tuple[Route, ...]:
    """Return the ACL routes, built from (method, path, handler, permission check, parameters)."""
    found = []
    for method, path, handler, may, names in table:
        is_read = method == "GET" and may is at_servers and handler not in (explain, who_can)
        query = read_parameters(names) if is_read else parameters(names)
        route = Route(method, path, _enabled(handler), may, query=query, forwards=not path.startswith(_NOT_FORWARDED))
        found.append(replace(route, body_bytes_max=_POLICY_BODY_BYTES_MAX) if handler is set_policy else route)
    return tuple(found)


ROUTES = routes(
    ("PUT", "/v1/acl/bootstrap", bootstrap, at_servers, ""),
    ("GET", "/v1/acl/replication", replication, anybody, ""),
    ("GET", "/v1/acl/policies", policies, at_servers, ""),
    ("PUT", "/v1/acl/policy", set_policy, at_servers, ""),
    ("GET", "/v1/acl/policy/{id}", policy, at_servers, ""),
    ("PUT", "/v1/acl/policy/{id}", set_policy, at_servers, "cas"),
    ("DELETE", "/v1/acl/policy/{id}", delete_policy, at_servers, "cas"),
    ("GET", "/v1/acl/policy/name/{name}", policy_by_name, at_servers, ""),
    ("GET", "/v1/acl/roles", roles, at_servers, "policy"),
    ("PUT", "/v1/acl/role", set_role, at_servers, ""),
    ("GET", "/v1/acl/role/{id}", role, at_servers, ""),
    ("PUT", "/v1/acl/role/{id}", set_role, at_servers, "cas"),
    ("DELETE", "/v1/acl/role/{id}", delete_role, at_servers, "cas"),
    ("GET", "/v1/acl/role/name/{name}", role_by_name, at_servers, ""),
    ("GET", "/v1/acl/tokens", tokens, at_servers, "authmethod policy role servicename"),
    ("PUT", "/v1/acl/token", set_token, at_servers, ""),
    ("GET", "/v1/acl/token/self", own_token, at_servers, ""),
    ("GET", "/v1/acl/token/{id}", token, at_servers, "expanded"),
    ("PUT", "/v1/acl/token/{id}", set_token, at_servers, "cas"),
    ("DELETE", "/v1/acl/token/{id}", delete_token, at_servers, "cas"),
    ("PUT", "/v1/acl/token/{id}/clone", clone_token, at_servers, ""),
    ("GET", "/v1/acl/templated-policies", templates, anybody, ""),
    ("GET", "/v1/acl/templated-policy/name/{name}", template, anybody, ""),
    ("POST", "/v1/acl/templated-policy/preview/{name}", preview_template, anybody, ""),
    ("GET", "/v1/acl/explain", explain, at_servers, "accessor resource verb name"),
    ("GET", "/v1/acl/who-can", who_can, at_servers, "resource verb name"),
    ("POST", "/v1/internal/acl/authorize", authorize, once_read, ""),
    ("POST", "/v1/acl/rules/translate", legacy_token, anybody, ""),
    ("GET", "/v1/acl/rules/translate/{id}", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/create", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/update", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/destroy/{id}", legacy_token, anybody, ""),
    ("GET", "/v1/acl/info/{id}", legacy_token, anybody, ""),
    ("PUT", "/v1/acl/clone/{id}", legacy_token, anybody, ""),
    ("GET", "/v1/acl/list", legacy_token, anybody, ""),
)
