"""The HTTP server on the front ports, which sends each request to Consul or to Rostra's own handlers.

| Requests | Go to |
| --- | --- |
| `/v1/agent/`, and those for other datacenters | Consul, until the host is retired |
| Others that Consul has | The home |

The agent's access rules and size limits apply first. There is no fast path, because it would bypass this choice.
"""

import asyncio
import gzip
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from rostra.agent.api.agent.services import settled
from rostra.agent.context import Agent
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.http.consul_api import respond
from rostra.agent.http.errors import HttpError, error_response
from rostra.agent.http.routing import Request, Response, Route
from rostra.agent.http.server.app import HttpServer
from rostra.agent.http.server.connection import Connection
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.comparison import BODY_BYTES_MAX, Comparison, http_facts
from rostra.agent.migration.consul import PROBE_HEADER, ConsulAgent
from rostra.agent.migration.home import Home, Send, without
from rostra.agent.migration.services import FollowedServices
from rostra.agent.migration.tokens import DefaultToken
from rostra.runtime import fast_json
from rostra.runtime.migration.front import RELAY_HEADER
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError

_OF_ROSTRA = ("/v1/agent/migration", "/v1/operator/migration", "/v1/internal/page/", "/v1/rostra/")
_REGISTRATIONS = ("/v1/agent/service/", "/v1/agent/check/", "/v1/agent/maintenance")
_SET_TOKENS = ("/v1/agent/token/", "/v1/agent/reload")
#: Both clusters have these, so they need no confirmation of the home.
_OF_CATALOG = ("/v1/health/", "/v1/catalog/", "/v1/status/", "/v1/coordinate/")
_COMPARED = ("/v1/health/", "/v1/catalog/service", "/v1/catalog/connect/", "/v1/catalog/nodes")
#: How long a request waits for the leader to copy a token to Consul, or to delete it there.
TOKEN_COPY_S = 8.0
_LOGOUT = "/v1/acl/logout"
TOKEN_ROUTES = ("/v1/acl/login", "/v1/acl/oidc/callback", "/v1/acl/token", "/v1/acl/token/{id}/clone", _LOGOUT)


class FrontServer(HttpServer):
    def __init__(
        self,
        agent: Agent,
        routes: Iterable[Route],
        attachment: Attachment,
        consul: ConsulAgent,
        home: Home,
        services: FollowedServices,
        default_token: DefaultToken,
    ) -> None:
        super().__init__(agent, routes=routes)
        self._attachment = attachment
        self._consul = consul
        self._home = home
        self._services = services
        self._default_token = default_token
        self.comparison = Comparison()

    def _measure(self) -> None:
        """Leave the gauges to the server on the agent's own ports."""

    def _update_fast_path(self) -> None:
        self.fast_reads.enabled = False
        self.fast_writes.enabled = False

    async def _serve(self, connection: Connection, request: Request, route: Route) -> Response:
        if PROBE_HEADER in request.headers:
            return Response(headers={PROBE_HEADER: "1"})
        if request.query.has("index") or request.query.has("hash"):
            self._deadlines.extend(self._blocking_s)
        to_rostra = partial(super()._serve, connection, route=route)
        to_consul = partial(self._relay, route=route)
        if RELAY_HEADER in request.headers:
            return await to_consul(request)
        if route.path.startswith(_OF_ROSTRA):
            return await to_rostra(request)
        if request.method != "GET" and route.path.startswith(_REGISTRATIONS):
            return await self._register(request, route) or await to_rostra(request)
        if self._stays_with_consul(request, route):
            if request.method != "GET":
                relayed = await to_consul(request)
                if relayed.status == 200 and route.path.startswith(_SET_TOKENS):
                    await self._default_token.settle()
                return relayed
            while self._stays_with_consul(request, route):
                if response := await self._home.unless_moved(to_consul(request)):
                    return response
        return await self._at_home(request, route, to_consul, to_rostra)

    def _needs_servers(self, request: Request, route: Route) -> bool:
        return RELAY_HEADER not in request.headers and not self._stays_with_consul(request, route)

    def _stays_with_consul(self, request: Request, route: Route) -> bool:
        if self._attachment.is_retired:
            return False
        if route.path.startswith("/v1/agent/connect/"):  # Consul's intentions are stale once the migration is final
            return not self._home.is_final
        return route.path.startswith("/v1/agent/") or request.query.get("dc") not in ("", self._agent.datacenter)

    async def _at_home(self, request: Request, route: Route, to_consul: Send, to_rostra: Send) -> Response:
        if request.method != "GET" and not route.path.startswith("/v1/session/renew/"):
            response = await self._home.write(request, to_consul, to_rostra)
            if route.path in TOKEN_ROUTES and not self._attachment.is_retired:
                return await settle_token(self._consul, self._home, route.path, request, response, to_rostra)
            return response
        may_be_stale = request.method == "GET" and (request.query.has("stale") or route.path.startswith(_OF_CATALOG))
        response = await self._home.read(request, to_consul, to_rostra, confirms=not may_be_stale)
        if route.path.startswith(_COMPARED) and response.status == 200 and len(response.body) <= BODY_BYTES_MAX:
            # The name lacks the query, which may hold a token. Each cluster lists its own servers as "consul".
            name = request.target.partition("?")[0]
            if not name.endswith("/consul") and "Content-Encoding" not in response.headers:
                self.comparison.offer("http", f"GET {name}", partial(self._sample, request, route))
        return response

    async def _relay(self, request: Request, route: Route) -> Response:
        if route.streams == "body":
            raise Conflict("a snapshot cannot be restored through a fronted host: run `rostra migrate front -undo`")
        return await self._consul.relay(request, is_streamed=route.streams == "answer")

    async def _register(self, request: Request, route: Route) -> Response | None:
        """Relay a change of a local service or check, and copy its effect. Return None if the host is retired."""
        if request.query.has("create-token") and not self._attachment.is_retired:
            raise BadRequest("Consul's agent has this host's services until it is retired, and cannot create tokens")
        is_service = route.path == "/v1/agent/service/register"
        may_be_new = request.own_token and not self._home.is_consul and self._agent.authorize is not None
        if may_be_new and route.path.endswith("/register") and not self._attachment.is_retired:
            await await_token(self._consul, request.own_token)
        async with self._services.changing:
            if self._attachment.is_retired:
                return None
            response = await self._consul.relay(request)
            if response.status != 200:
                return response
            service_id = self._keep_token(request) if is_service else request.params.get("id", "")
        await self._services.copy()
        if not self._home.is_consul:  # the client's next read goes to Rostra
            check = self._agent.local.checks.get(service_id) if "/check/" in route.path else None
            response.headers |= (await settled(self._agent, check.row.service_id if check else service_id)).headers
        return response

    def _keep_token(self, request: Request) -> str:
        """Remember the token of a service that Consul has accepted, and return the service's ID."""
        with suppress(BadRequest):
            fields = {name.lower(): value for name, value in request.json_object().items()}
            service_id = str(fields.get("id") or fields.get("name"))
            self._attachment.service_tokens[service_id] = request.token
            self._attachment.service_tokens.pop(service_id + SIDECAR_SUFFIX, None)
            return service_id
        return ""

    async def _sample(self, original: Request, route: Route) -> tuple[set[str], set[str]]:
        request = without(original, "index", "wait", "cached", "dc")
        of_consul = await self._consul.relay(request)
        if of_consul.status >= 500:
            raise NoLeader("Consul is unavailable")
        try:
            of_rostra = await respond(request, route, self._agent, self._allowed_answer)
        except (HttpError, BadRequest, Denied) as error:
            of_rostra = error_response(error)
        return http_facts(of_consul), http_facts(of_rostra)


# Makes new tokens and logouts work in both clusters, although the leader copies them only a moment later.


async def settle_token(
    consul: ConsulAgent, home: Home, path: str, request: Request, response: Response, to_rostra: Send
) -> Response:
    """Return the response for one of `TOKEN_ROUTES` once Consul agrees with it. `response` is that of the home."""
    if path != _LOGOUT and not home.is_consul and response.status == 200:
        body = gzip.decompress(response.body) if "Content-Encoding" in response.headers else response.body
        await await_token(consul, fast_json.loads(body)["SecretID"])
    elif path == _LOGOUT and home.is_consul and response.status == 403:
        # After the way back, only Rostra knows that the token is from a login. The leader then deletes the copy.
        with suppress(HttpError, RostraError):
            of_rostra = await to_rostra(request)
            if of_rostra.status == 200 and await await_token(consul, request.own_token, exists=False):
                return of_rostra
    return response


async def await_token(consul: ConsulAgent, token: str, *, exists: bool = True) -> bool:
    """Wait until Consul's servers have, or no longer have, a token. Return False if that cannot be confirmed.

    Consul's agent would cache a token as unknown if it were used any earlier.
    """
    before, after = (403, 200) if exists else (200, 403)
    until = time.monotonic() + TOKEN_COPY_S
    with suppress(RostraError):
        while (status := (await consul.ask("/v1/acl/token/self", token)).status) == before and time.monotonic() < until:
            await asyncio.sleep(0.1)
        return status == after
    return False
