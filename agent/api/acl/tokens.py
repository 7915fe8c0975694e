"""The handlers of tokens, including the bootstrap.

A token's secret is in the response that creates the token. Later responses show the secret only if the servers store it
encrypted (`acl.token_secrets = "sealed"`), and only to callers with `acl:write`. A caller can always read its own
token.
"""

import time
import uuid
from contextlib import suppress
from datetime import datetime

from rostra.agent.api.acl.lookups import (
    LINK,
    LINK_FIELDS,
    NOT_FOUND,
    SHOWN_FIELDS,
    cas_in,
    identities_in,
    linked_ids,
    row_of,
    rows_among,
    rows_for_list,
    uuid_in,
)
from rostra.agent.api.acl.rendering import (
    deleted,
    policy_json,
    role_json,
    synthetic_policy,
    token_json,
    with_warning,
)
from rostra.agent.api.copied import login_fields
from rostra.agent.cluster.interface import Key, Mode, Row
from rostra.agent.cluster.sites.replication import replication_status
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.errors import HttpError, after_write, write
from rostra.agent.http.parameters import (
    WARNING_HEADER,
    decode_body,
    read_body,
)
from rostra.agent.http.revocations import SOME_ACCESS, THE_TOKEN, may_have_secondaries
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.views.api_json import Json
from rostra.mesh.fields import Many, Table
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.access.acl import (
    ANONYMOUS,
    ANONYMOUS_SECRET,
    HIDDEN,
    MANAGEMENT,
    SECRETS_AT_ONCE_MAX,
    AclIndex,
    BootstrapAcls,
    DeleteToken,
    Policies,
    PolicyRow,
    RoleRow,
    Roles,
    SetToken,
    TokenRow,
    Tokens,
)
from rostra.server.state.engine.rows import read_row
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, RostraError
from rostra.wire.methods.acl import ACL_SECRETS, ACL_TOKEN, Accessors
from rostra.wire.values.durations import MILLISECOND, SECOND, format_duration, format_time

_TTL_MIN_S = 60
_TTL_MAX_S = 24 * 3600
#: Minimum length of a secret that a client chooses. Shorter ones can be guessed.
SECRET_CHARS_MIN = 16
ACCESSOR_CHARS_MAX = 256
#: A day before the year 10000, which RFC 3339 cannot show. A token's clone may expire slightly later.
_TIME_MAX_MS = 253_402_214_400_000
#: Built-in objects have the IDs that begin with this.
_RESERVED = "00000000-0000-0000-0000-0000000000"
_ONLY_HASHED = (
    "Only the hash of this token's secret is available. Replace the token, or update it once with its own SecretID"
)
_BOOTSTRAP = Table(fields(types.TEXT, "bootstrap_secret"))
_TOKEN = Table(
    fields(types.TEXT, "accessor_id secret_id name description"),
    fields(types.SWITCH, "local"),
    fields(types.DURATION, "expiration_ttl"),
    fields(Many(LINK), "roles"),
    *LINK_FIELDS,
    tuple(field for field in SHOWN_FIELDS if field.name != "expiration_time"),
    fields(types.TEXT, "expiration_time"),
)


async def _token_in_path(request: Request) -> Row:
    """Return the token that the path names. An AccessorID that is no UUID is an error only if no token has it."""
    row = await row_of(request, Tokens, request.require("id", "Bad request: Missing token ID").lower())
    if row is None:
        uuid_in(request, "token")
        raise HttpError(403, NOT_FOUND)
    return row


async def tokens(request: Request, agent: Agent) -> Response:
    """Lists the tokens. With `acl.token_secrets = "sealed"`, callers with `acl:write` also get the tokens' secrets."""
    policy_id = request.query.get("policy")
    role_id = request.query.get("role")
    found = await request.reads.rows(Tokens(linked_to=policy_id or role_id))
    rows = [read_row(TokenRow, row) async for _, row in found]
    known = await rows_for_list(request, Policies, {one async for row in each_in_slices(rows) for one in row.policies})
    groups = await rows_for_list(request, Roles, {one async for row in each_in_slices(rows) for one in row.roles})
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
        token_json(row, known, groups, "" if secrets is None else secrets.get(row.accessor, HIDDEN)) for row in rows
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
        except Denied:
            return None  # the caller has just lost acl:write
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
    of_roles = await rows_among(request, Roles, token.roles)
    linked = [read_row(RoleRow, of_roles[one]) for one in token.roles if one in of_roles]
    holders: list[TokenRow | RoleRow] = [token, *linked]
    policy_ids = dict.fromkeys(one for holder in holders for one in holder.policies)
    known = await rows_for_list(request, Policies, set(policy_ids))
    rows = [read_row(PolicyRow, known[one]) for one in policy_ids if one in known]
    rows += dict.fromkeys(synthetic_policy(*one) for holder in holders for one in holder.identities)
    return {
        "ExpandedPolicies": [policy_json(row) for row in rows],
        "ExpandedRoles": [role_json(row, known) for row in linked],
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": agent.config.acl_default_policy,
        "AgentACLDownPolicy": agent.config.acl_down_policy,
        "ResolvedByAgent": agent.node_name,
    }


async def own_token(request: Request, agent: Agent) -> Response:
    """Reads the request's own token. It needs no permission."""
    reads = request.reads
    mode: Mode = "consistent" if reads.options.mode == "consistent" else "stale"
    with suppress(Denied):  # an unknown token, which the next call reports
        await reads.rows(AclIndex(), mode=mode)
    found = await agent.servers.call(ACL_TOKEN, {}, caller=request.caller)
    row = read_row(TokenRow, found["token"])
    names: dict[Key, Row] = {i: (i, name) for i, name in found["names"].items()}
    return json_response(token_json(row, names, names, request.token or ANONYMOUS_SECRET))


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
                **await rows_among(request, Policies, token.policies),
                **await rows_among(request, Roles, token.roles),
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
    return json_response(token_json(token, named, named, secret) | more, headers=headers)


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
        "policies": await linked_ids(request, body["policies"], Policies, "policy"),
        "roles": await linked_ids(request, body["roles"], Roles, "role"),
        "identities": identities_in(body),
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
        cas=cas_in(request),
    )
    row = await write(agent.servers, command, request.caller)
    if command.exists and not read_row(TokenRow, row).is_local:
        request.revoked = SOME_ACCESS
    with after_write():
        return with_warning(await token_shown(request, agent, row, secret or HIDDEN), warning)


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
    return f"an update cannot extend a token: it still expires at {format_time(stored.expires_ms)}"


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
    existed = await write(agent.servers, DeleteToken(accessor.lower(), cas=cas_in(request)), request.caller)
    if existed and (row is None or not read_row(TokenRow, row).is_local):  # a secondary may lack a global token
        request.revoked = THE_TOKEN
    return deleted(existed)


async def bootstrap(request: Request, agent: Agent) -> Response:
    """Creates the initial management token. It works only once, unless the bootstrap is reset."""
    secret = read_body(request, _BOOTSTRAP, empty=True)["bootstrap_secret"]
    _check_chosen_ids("", secret)
    command = BootstrapAcls(str(uuid.uuid4()), secret or str(uuid.uuid4()))
    row = await write(agent.servers, command, request.caller)
    return await token_shown(request, agent, row, command.secret, ID=command.secret)  # Consul's clients read ID


async def legacy_token(request: Request, agent: Agent) -> Response:
    """410 with ACLs: legacy tokens from before Consul 1.4 are not supported."""
    raise HttpError(410, "ACL tokens of Consul before 1.4 are not supported: use /v1/acl/token and /v1/acl/policy")
