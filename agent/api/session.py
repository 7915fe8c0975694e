"""`/v1/session/`: sessions, which hold locks.

Error messages and HTTP statuses must match Consul's, because clients such as Patroni compare them.
"""

import uuid
from typing import Any

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import given
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.datacenter import named_in_body
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import parameters, read_body, read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape, session_json, ttl_text
from rostra.mesh.fields import Many, Table
from rostra.runtime.observability import conditions
from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.engine.rows import SessionRow, read_row
from rostra.server.state.key_value.session import (
    LOCK_DELAY_MS_MAX,
    CreateSession,
    DestroySession,
    NodeSessions,
    SessionInfo,
    Sessions,
)
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_DEFAULT_S
from rostra.wire.methods.sessions import SESSION_RENEW
from rostra.wire.values.durations import HOUR, MILLISECOND, SECOND, format_duration, parse_duration

TTL_MAX_NS = 24 * HOUR

_SESSION = Table(
    fields(types.TEXT, "name node behavior ttl datacenter"),
    fields(types.LOCK_DELAY, "lock_delay"),
    fields(types.TEXTS, "checks node_checks"),
    fields(Many(Table(fields(types.TEXT, "id"), is_strict=False)), "service_checks"),
    is_strict=False,
)
_SESSIONS = Shape(lambda key, row: session_json(row)).all


async def create(request: Request, agent: Agent) -> Response:
    """Creates a session for holding locks. The body may set its node, checks, TTL and invalidation `Behavior`."""
    body = read_body(request, _SESSION, empty=True, by=given)
    agent = await named_in_body(request, agent, body.get("datacenter"))
    behavior = body.get("behavior") or "release"
    if behavior not in ("release", "delete"):
        raise HttpError(500, f"Invalid Behavior setting '{behavior}'")
    node_name = agent.node_name if body.get("node") is None else body["node"]
    if not node_name:
        raise HttpError(500, "Must provide Node")
    node_checks, checks = _checks(body)
    delay_ns = body.get("lock_delay")
    ttl = body.get("ttl") or ""
    if delay_ns is None:
        delay_ns = 15 * SECOND
    delay_ms = _round_up_ms(delay_ns)
    ttl_ms = _ttl_ms(ttl, agent)
    command = CreateSession(
        id=str(uuid.uuid4()),
        node=node_name,
        name=body.get("name") or "",
        lock_delay_ms=delay_ms,
        behavior=behavior,
        ttl_ms=ttl_ms,
        node_checks=node_checks,
        service_checks=tuple(check["id"] for check in body.get("service_checks") or ()),
        checks=checks,
        ttl="" if ttl == ttl_text(ttl_ms) else ttl,
        lock_delay_ns=-1 if delay_ns == min(delay_ms, LOCK_DELAY_MS_MAX) * MILLISECOND else max(0, delay_ns),
    )
    session_id = await write(agent.servers, command, request.caller)
    _note_node(agent, node_name)
    return json_response({"ID": session_id})


def _note_node(agent: Agent, node_name: str) -> None:
    """Keep the default lease for lock holders if a session is not one of this node, whose timeout may be longer."""
    is_own = node_name.lower() == agent.node_name.lower()
    if is_own or agent.is_remote or agent.config.session_failure_timeout_s <= SESSION_FAILURE_DEFAULT_S:
        return
    agent.contact.has_foreign_sessions = True
    conditions.report(
        "sessions of other nodes",
        "a client uses a session of another node, so lock holders here give up as without `session_failure_timeout`",
        "Let each client use the agent of its session's node, and restart this agent.",
    )


def _checks(body: dict[str, Any]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the health checks of a new session, as the pair (`NodeChecks`, legacy `Checks`).

    If the request body explicitly sets either field to an empty value, both results are empty.
    """
    if any(name in body and not body[name] for name in ("checks", "node_checks")):
        return (), ()
    checks = body.get("checks", ())
    return body.get("node_checks", (SERF_HEALTH,)), () if checks == (SERF_HEALTH,) else checks


async def destroy(request: Request, agent: Agent) -> Response:
    """Destroys a session and releases its locks. If its `Behavior` is `delete`, the locked keys are deleted."""
    command = DestroySession(_session_id(request))
    return json_response(bool(await write(agent.servers, command, request.caller)))


async def renew(request: Request, agent: Agent) -> Response:
    """Resets the TTL of a session."""
    session_id = _session_id(request)
    row = await agent.servers.call(SESSION_RENEW, {"id": session_id}, caller=request.caller)
    if row is None:
        raise HttpError(404, f"Session id '{session_id}' not found")
    _note_node(agent, read_row(SessionRow, row).node)
    return json_response([session_json(row)])


async def info(request: Request, agent: Agent) -> Response:
    """Returns a list with this session, or an empty list if it does not exist."""
    return await request.reads.answer(SessionInfo(_session_id(request)), _SESSIONS)


async def node(request: Request, agent: Agent) -> Response:
    """Lists the sessions of a node."""
    return await request.reads.answer(NodeSessions(request.require("node", "Missing node name")), _SESSIONS)


async def every(request: Request, agent: Agent) -> Response:
    """Lists the sessions."""
    return await request.reads.answer(Sessions(), _SESSIONS)


def _session_id(request: Request) -> str:
    session_id = request.require("session", "Missing session")
    if len(session_id) != 36:
        raise HttpError(500, "failed session lookup: index error: UUID must be 36 characters")
    return session_id.lower()


def _ttl_ms(text: str, agent: Agent) -> int:
    if not text:
        return 0
    try:
        ns = parse_duration(text)
    except ValueError as e:
        raise HttpError(500, f"Session TTL '{text}' invalid: {e}") from None
    min_ns = int(agent.config.session_ttl_min_s * SECOND)
    if ns and not min_ns <= ns <= TTL_MAX_NS:
        allowed = f"[{format_duration(min_ns)}={format_duration(TTL_MAX_NS)}]"
        raise HttpError(500, f"Invalid Session TTL '{ns}', must be between {allowed}")
    return _round_up_ms(ns)


def _round_up_ms(ns: int) -> int:
    """Convert a duration to milliseconds, rounding up so that a tiny lock delay does not become 0."""
    return max(0, -(-ns // MILLISECOND))


ROUTES = (
    Route("PUT", "/v1/session/create", create, at_servers, query=parameters("ns")),
    Route("PUT", "/v1/session/destroy/{session}", destroy, at_servers, query=parameters("ns")),
    Route("PUT", "/v1/session/renew/{session}", renew, at_servers, query=parameters("ns")),
    Route("GET", "/v1/session/info/{session}", info, at_servers, query=read_parameters("ns")),
    Route("GET", "/v1/session/node/{node}", node, at_servers, query=read_parameters("ns")),
    Route("GET", "/v1/session/list", every, at_servers, query=read_parameters("ns")),
)
