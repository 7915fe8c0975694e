"""Auth methods, binding rules and logins: `/v1/acl/auth-method`, `binding-rule`, `login`, `logout` and `oidc/`."""

import uuid

from rostra.agent.api.acl.lookups import id_to_update, row_of, rows_of, uuid_in
from rostra.agent.api.acl.rendering import deleted
from rostra.agent.api.acl.routes import routes
from rostra.agent.api.acl.tokens import token_shown
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.errors import HttpError, after_write, as_status_500, write
from rostra.agent.http.parameters import decode_body
from rostra.agent.http.revocations import SOME_ACCESS, THE_TOKEN, may_have_secondaries
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.views.api_json import Json, Shape
from rostra.mesh.fields import Table
from rostra.runtime.parsing.filter import ByName, Fields, Kind, compiled
from rostra.server.state.access.acl import TokenRow, Tokens
from rostra.server.state.access.auth_method import (
    BindingRow,
    Bindings,
    DeleteBinding,
    DeleteMethod,
    MethodRow,
    Methods,
    SetBinding,
    SetMethod,
    problem_of,
)
from rostra.server.state.engine.rows import read_row
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.methods.acl import (
    ACL_CHECK_METHOD,
    ACL_LOGIN,
    ACL_LOGOUT,
    ACL_OIDC_CALLBACK,
    ACL_OIDC_URL,
    ACL_TOKEN,
    Login,
    OidcCallback,
    OidcStart,
)
from rostra.wire.values.durations import MILLISECOND, format_duration

_MISSING_NAME = "Bad request: Missing auth method name"
_UNDECODABLE = "Failed to decode request body"
_SHOWN = fields(types.UNREAD, "create_index modify_index namespace namespace_rules")
_METHOD = Table(
    fields(types.TEXT, "name type description display_name token_locality token_name_format"),
    fields(types.DURATION, "max_token_ttl"),
    fields(types.MAP, "config"),
    _SHOWN,
)
_BINDING = Table(
    fields(types.TEXT, "id description auth_method selector bind_type bind_name"),
    fields(types.TEXT_MAP, "bind_vars"),
    _SHOWN,
)
_LOGIN = Table(fields(types.TEXT, "auth_method bearer_token"), fields(types.TEXT_MAP, "meta"))
_AUTH_URL = Table(fields(types.TEXT, "auth_method redirect_uri client_nonce"), fields(types.TEXT_MAP, "meta"))
_CALLBACK = Table(fields(types.TEXT, "auth_method state code client_nonce"))
#: Must match `server/methods/login.py`. A selector is validated here, before it reaches the Raft log.
_SELECTED = Fields(value=ByName(Kind.TEXT), list=ByName(Kind.TEXTS))


# -- auth methods ------------------------------------------------------------------------------------------------------


def _method_json(row: MethodRow, *, is_listed: bool = False) -> Json:
    return {
        "Name": row.name,
        "Type": row.type,
        **({"DisplayName": row.display_name} if row.display_name else {}),
        **({"Description": row.description} if row.description else {}),
        **({"MaxTokenTTL": format_duration(row.max_ttl_ms * MILLISECOND)} if row.max_ttl_ms else {}),
        **({"TokenLocality": row.locality} if row.locality else {}),
        **({"TokenNameFormat": row.token_name_format} if row.token_name_format else {}),
        **({} if is_listed else {"Config": row.config or {}}),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


_LISTED_METHODS = Shape(lambda key, row: _method_json(read_row(MethodRow, row), is_listed=True))


async def methods(request: Request, agent: Agent) -> Response:
    """Lists the auth methods, without their configurations."""
    return await request.reads.answer(Methods(), _LISTED_METHODS.all)


async def method(request: Request, agent: Agent) -> Response:
    """Reads an auth method, without its client secret."""
    return await _show_method(request, request.require("name", _MISSING_NAME))


async def _show_method(request: Request, name: str) -> Response:
    row = await row_of(request, Methods, name)
    if row is None:
        raise HttpError(404, "")
    return json_response(_method_json(read_row(MethodRow, row)))


async def set_method(request: Request, agent: Agent) -> Response:
    """Creates or replaces an auth method, after checking that its keys can be fetched.

    Without `MaxTokenTTL`, the tokens of an `oidc` method expire after 12 hours, and those of a `jwt` method never.
    """
    body = decode_body(request, _METHOD, "AuthMethod decoding failed")
    name = request.params.get("name") or body["name"]
    if body["name"] not in ("", name):
        raise BadRequest("Bad request: AuthMethod Name in URL and payload do not match")
    old = await row_of(request, Methods, name)
    before = read_row(MethodRow, old) if old is not None else None
    config = dict(body["config"] or {})
    ttl_ms = (body["max_token_ttl"] or 0) // MILLISECOND
    given = {
        "type": body["type"] or (before.type if before is not None else ""),
        "description": body["description"],
        "display_name": body["display_name"],
        "max_ttl_ms": ttl_ms,
        "locality": body["token_locality"],
        "config": config,
        "token_name_format": body["token_name_format"],
    }
    if before is not None and given["type"] != before.type:
        raise HttpError(500, "the Type field of an Auth Method is immutable")
    if problem := problem_of(MethodRow(name, **given)):
        shown = f"MaxTokenTTL {format_duration(ttl_ms * MILLISECOND)} cannot"
        raise HttpError(500, problem.partition(" (was")[0].replace("MaxTokenTTL cannot", shown))
    with as_status_500():
        await agent.servers.call(ACL_CHECK_METHOD, {"type": given["type"], "config": config}, caller=request.caller)
    await write(agent.servers, SetMethod(name, given), request.caller)
    with after_write():
        return await _show_method(request, name)


async def delete_method(request: Request, agent: Agent) -> Response:
    """Deletes an auth method, its binding rules, and all tokens created by its logins.

    Beyond Consul: a secondary refuses if global tokens of the method would stay valid. A primary deletes them even if
    the method is in a previous primary.
    """
    name = request.require("name", _MISSING_NAME)
    is_replicated = may_have_secondaries(agent) and await _has_global_tokens(request, name)
    existed = await write(agent.servers, DeleteMethod(name), request.caller)
    if existed and is_replicated:
        request.revoked = SOME_ACCESS
    return deleted(existed)


async def _has_global_tokens(request: Request, method: str) -> bool:
    """Return whether logins by an auth method have made global tokens, or True if the tokens cannot be read."""
    try:
        rows = await rows_of(request, Tokens())
    except RostraError:
        return True
    tokens = (read_row(TokenRow, row) for row in rows.values())
    return any(token.method == method and not token.is_local for token in tokens)


# -- binding rules -----------------------------------------------------------------------------------------------------


def _binding_json(row: BindingRow) -> Json:
    return {
        "ID": row.id,
        "Description": row.description,
        "AuthMethod": row.method,
        "Selector": row.selector,
        "BindType": row.bind_type,
        "BindName": row.bind_name,
        **({"BindVars": row.variables} if row.variables else {}),
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


_BINDINGS = Shape(lambda key, row: _binding_json(read_row(BindingRow, row)))


async def bindings(request: Request, agent: Agent) -> Response:
    """Lists the binding rules."""
    wanted = request.query.get("authmethod")
    view = _BINDINGS.view(wanted, keep=lambda key, row: wanted in ("", read_row(BindingRow, row).method))
    return await request.reads.answer(Bindings(), view)


async def binding(request: Request, agent: Agent) -> Response:
    """Reads a binding rule."""
    return await _show_binding(request, uuid_in(request, "binding rule"))


async def _show_binding(request: Request, binding_id: str) -> Response:
    row = await row_of(request, Bindings, binding_id)
    if row is None:
        raise HttpError(404, "")
    return json_response(_binding_json(read_row(BindingRow, row)))


async def set_binding(request: Request, agent: Agent) -> Response:
    """Creates or replaces a binding rule, which grants permissions to logins that match its `Selector`."""
    body = decode_body(request, _BINDING, "BindingRule decoding failed")
    wanted = id_to_update(request, body["id"], "binding rule")
    if wanted and len(wanted) != 36:
        raise HttpError(500, "Binding Rule ID invalid UUID")
    if body["selector"]:
        with as_status_500("invalid Binding Rule: Selector is invalid: "):
            compiled(body["selector"], _SELECTED)
    given: dict[str, object] = {name: body[name] for name in ("description", "selector", "bind_type", "bind_name")}
    given |= {"method": body["auth_method"], "variables": dict(body["bind_vars"] or {})}
    command = SetBinding(wanted.lower() or str(uuid.uuid4()), given, exists=bool(wanted))
    await write(agent.servers, command, request.caller)
    with after_write():
        return await _show_binding(request, command.id)


async def delete_binding(request: Request, agent: Agent) -> Response:
    """Deletes a binding rule. Tokens that were issued through it stay valid until they expire."""
    return deleted(await write(agent.servers, DeleteBinding(uuid_in(request, "binding rule")), request.caller))


# -- logins ------------------------------------------------------------------------------------------------------------


async def login(request: Request, agent: Agent) -> Response:
    """Exchanges a JWT from an identity provider for an ACL token, with the permissions that the binding rules grant.

    Any ACL token sent with the request is ignored, so that a client whose token has expired can log in again.
    """
    body = decode_body(request, _LOGIN, _UNDECODABLE)
    bearer = body["bearer_token"].removeprefix("\ufeff").strip()  # clients often send a whole file
    asked: Login = {"method": body["auth_method"], "bearer": bearer, "meta": dict(body["meta"] or {})}
    made = await agent.servers.call(ACL_LOGIN, asked, once=True)
    return await token_shown(request, agent, made["token"], made["secret"])


async def logout(request: Request, agent: Agent) -> Response:
    """Deletes the request's own token, which must have been created by a login."""
    if not request.own_token:  # never log out the agent's default token
        raise HttpError(403, "Permission denied")
    is_replicated = may_have_secondaries(agent) and await _is_own_token_global(request, agent)
    await agent.servers.call(ACL_LOGOUT, {}, caller=request.caller)
    if is_replicated:
        request.revoked = THE_TOKEN
    return json_response(True)


async def _is_own_token_global(request: Request, agent: Agent) -> bool:
    """Return whether the request's token is global, or True if it cannot be read."""
    try:
        found = await agent.servers.call(ACL_TOKEN, {}, caller=request.caller)
    except RostraError:
        return True
    return not read_row(TokenRow, found["token"]).is_local


async def auth_url(request: Request, agent: Agent) -> Response:
    """Returns the identity provider's URL at which a browser starts an OIDC login."""
    body = decode_body(request, _AUTH_URL, _UNDECODABLE)
    asked: OidcStart = {"method": body["auth_method"], "redirect": body["redirect_uri"], "nonce": body["client_nonce"]}
    asked["meta"] = dict(body["meta"] or {})
    return json_response({"AuthURL": await agent.servers.call(ACL_OIDC_URL, asked)})


async def callback(request: Request, agent: Agent) -> Response:
    """Completes an OIDC login: exchanges the authorization code for a token."""
    body = decode_body(request, _CALLBACK, _UNDECODABLE)
    asked = OidcCallback(method=body["auth_method"], nonce=body["client_nonce"], state=body["state"], code=body["code"])
    made = await agent.servers.call(ACL_OIDC_CALLBACK, asked, once=True)
    return await token_shown(request, agent, made["token"], made["secret"])


ROUTES = routes(
    ("GET", "/v1/acl/auth-methods", methods, at_servers, ""),
    ("PUT", "/v1/acl/auth-method", set_method, at_servers, ""),
    ("GET", "/v1/acl/auth-method/{name}", method, at_servers, ""),
    ("PUT", "/v1/acl/auth-method/{name}", set_method, at_servers, ""),
    ("DELETE", "/v1/acl/auth-method/{name}", delete_method, at_servers, ""),
    ("GET", "/v1/acl/binding-rules", bindings, at_servers, "authmethod"),
    ("PUT", "/v1/acl/binding-rule", set_binding, at_servers, ""),
    ("GET", "/v1/acl/binding-rule/{id}", binding, at_servers, ""),
    ("PUT", "/v1/acl/binding-rule/{id}", set_binding, at_servers, ""),
    ("DELETE", "/v1/acl/binding-rule/{id}", delete_binding, at_servers, ""),
    ("POST", "/v1/acl/login", login, anybody, ""),
    ("POST", "/v1/acl/logout", logout, anybody, ""),
    ("POST", "/v1/acl/oidc/auth-url", auth_url, anybody, ""),
    ("POST", "/v1/acl/oidc/callback", callback, anybody, ""),
)
