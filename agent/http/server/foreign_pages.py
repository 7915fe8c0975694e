"""Requires a token from foreign web pages, because a request on loopback need not be one that the user has chosen."""

import asyncio

from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request
from rostra.agent.http.server.connection import Connection
from rostra.agent.settings.table import Config
from rostra.runtime.network.web_pages import foreign_origin, is_local_name, rebindable_name
from rostra.server.state.access.acl import ANONYMOUS_SECRET
from rostra.wire.values.address import split_optional_port

_SHOWN_CHARS_MAX = 100
_ALLOW_IT = "set Access-Control-Allow-Origin in http_config.response_headers"


class ForeignPages:
    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        #: Ports that a firewall rule redirects to the server's listeners.
        self.redirected_ports: set[int] = set()
        self._origins: frozenset[str] = frozenset()
        self._names: frozenset[str] = frozenset()
        self._domains: tuple[str, ...] = ()

    def follow(self, config: Config) -> None:
        headers = {name.lower(): value.lower() for name, value in config.http_response_headers.items()}
        self._origins = frozenset(headers.get("access-control-allow-origin", "").replace(",", " ").split())
        named = (split_optional_port(origin.partition("://")[2])[0] for origin in self._origins)
        self._names = frozenset((config.node_name.lower(), *named))
        self._domains = tuple(domain.lower().strip(".") for domain in (config.domain, config.alt_domain) if domain)

    async def check(self, connection: Connection, request: Request) -> None:
        """Raise a 403 if a browser's request comes from a foreign page and has no valid token of its own."""
        if name := await self._rebindable_name(connection, request):
            problem = f"a browser has reached loopback under the unknown name {name[:_SHOWN_CHARS_MAX]!r}"
            remedy = f"use localhost, list the name in /etc/hosts, or {_ALLOW_IT}"
        elif origin := foreign_origin(request.method, request.headers, self._origins):
            problem = f"the request comes from a web page of another origin, {origin[:_SHOWN_CHARS_MAX]!r}"
            remedy = _ALLOW_IT
        else:
            return
        authorize = self._agent.authorize
        if authorize is None:  # a page could make up any token
            raise HttpError(403, f"Permission denied: {problem}. If you trust it, {remedy}")
        if request.own_token in ("", ANONYMOUS_SECRET):
            raise HttpError(403, f"Permission denied: {problem}. Send a token, or {remedy}")
        await authorize(request.caller)

    async def _rebindable_name(self, connection: Connection, request: Request) -> str:
        """Over TLS, the certificate proves the name. From other hosts, the operator's own names are unknown here."""
        transport = connection.transport
        if not connection.remote or connection.client or transport.get_extra_info("sslcontext") is not None:
            return ""
        if transport.is_closing():
            raise ConnectionResetError("the client has gone")
        ports = {transport.get_extra_info("sockname")[1], *self.redirected_ports}
        name = rebindable_name(request.headers, ports, self._domains)
        return "" if not name or name in self._names or await asyncio.to_thread(is_local_name, name) else name
