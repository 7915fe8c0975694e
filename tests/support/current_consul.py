"""The stand-in for a current Consul: a proxy that gives the HTTP responses of Consul 1.8.7 their current shapes.

It remembers the newer fields of tokens, roles and proxies, which 1.8.7 would refuse, and returns them in responses.
They have no effect there. DNS and gRPC are not proxied.
"""

import http.client
import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from tests.support.real_consul import Asked

VERSION = "1.21.0"
_NOT_RELAYED = ("accept-encoding", "connection", "content-length", "date", "transfer-encoding")


class CurrentConsul(ThreadingHTTPServer):
    def __init__(self, consul: tuple[str, int] | None, port: int) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.consul = consul
        self.address = f"127.0.0.1:{self.server_port}"
        #: Added to `DebugConfig`. `DefaultIntentionPolicy` also decides the checks that no intention matches.
        self.settings: dict[str, Any] = {
            "HTTPAddrs": [f"tcp://{self.address}"],
            "GRPCTLSAddrs": [],
            "DefaultIntentionPolicy": "",
            "ACLTokens": {"ACLDNSToken": "hidden"},  # hidden whether or not it is set
        }
        #: The `consul-virtual` address of each service with a sidecar, assigned when it is first shown.
        self.virtual: dict[str, str] = {}
        self.fixed: dict[tuple[str, str], tuple[int, Any]] = {}
        self._templates: dict[str, Any] = {}  # by the ID of a token or role
        self._proxies: dict[str, dict[str, Any]] = {}  # by destination

    def on(self, method: str, path: str, body: Any, status: int = 200) -> None:
        """Give this response, as bytes or JSON, instead of asking Consul."""
        self.fixed[method, path] = status, body

    def respond(self, method: str, target: str, headers: dict[str, str], data: bytes) -> tuple[int, Any, Any]:
        """Return the status, the body and the headers."""
        path = urlsplit(target).path
        if (method, path) in self.fixed or self.consul is None:
            return *self.fixed.get((method, path), (404, b"")), {}
        templates = None
        if data and path.startswith(("/v1/acl/token", "/v1/acl/role")):
            body = json.loads(data)
            templates = body.pop("TemplatedPolicies", None) or []
            data = json.dumps(body).encode()
        elif path.endswith("/register"):
            data = json.dumps(self._without_new_proxy_fields(json.loads(data))).encode()
        with closing(http.client.HTTPConnection(*self.consul, timeout=660)) as connection:
            connection.request(method, target, data or None, headers)
            reply = connection.getresponse()
            data = reply.read()
        if reply.status != 200 or path.startswith("/v1/kv/") or not data.startswith((b"{", b"[")):
            return reply.status, data, reply.headers
        body = json.loads(data, object_hook=self._reshaped)
        if templates is not None:
            self._templates[body.get("AccessorID") or body["ID"]] = [_template(one) for one in templates]
            self._reshaped(body)
        if path == "/v1/connect/intentions/check" and (policy := self.settings["DefaultIntentionPolicy"]):
            body = body if self._has_intention(target, headers) else {"Allowed": policy == "allow"}
        return 200, body, reply.headers

    def _without_new_proxy_fields(self, body: Any) -> Any:
        service = body.get("Service") or body
        sidecar = (service.get("Connect") or {}).get("SidecarService") or service
        if proxy := sidecar.get("Proxy"):
            fields = {name: proxy.pop(name) for name in ("Mode", "TransparentProxy") if name in proxy}
            self._proxies[proxy.get("DestinationServiceName") or service.get("Name")] = fields
        return body

    def _has_intention(self, target: str, headers: dict[str, str]) -> bool:
        assert self.consul is not None
        query = dict(parse_qsl(urlsplit(target).query))
        name = query["destination"]
        with closing(Asked(*self.consul)) as ask:
            status, matches = ask("GET", f"/v1/connect/intentions/match?by=destination&name={name}", **headers)
        return status != 200 or any(one["SourceName"] in ("*", query["source"]) for one in matches[name] or ())

    def _reshaped(self, one: dict[str, Any]) -> dict[str, Any]:
        if config := one.get("DebugConfig"):
            one["Config"]["Version"] = VERSION
            config["ACLResolverSettings"] = {"ACLDefaultPolicy": config.pop("ACLDefaultPolicy")}
            config.update(self.settings)
        if "Hash" in one and (templates := self._templates.get(one.get("AccessorID") or one.get("ID", ""))):
            one["TemplatedPolicies"] = templates
        if one.get("Reason") == "Default behavior configured by ACLs" and self.settings["DefaultIntentionPolicy"]:
            one["Authorized"] = self.settings["DefaultIntentionPolicy"] == "allow"
        for prefix in ("", "Service"):
            if one.get(f"{prefix}Kind") == "connect-proxy":
                proxy = one[f"{prefix}Proxy"]
                name = proxy["DestinationServiceName"]
                proxy.update({"Mode": ""} | self._proxies.get(name, {}))
                address = self.virtual.setdefault(name, f"240.0.0.{len(self.virtual) + 1}")
                virtual = {"consul-virtual": {"Address": address, "Port": one[f"{prefix}Port"]}}
                one[f"{prefix}TaggedAddresses"] = (one.get(f"{prefix}TaggedAddresses") or {}) | virtual
        return one


@contextmanager
def current_consul(consul: tuple[str, int] | None = None, port: int = 0) -> Iterator[CurrentConsul]:
    """Run the proxy on loopback, in front of the agent at `consul`. Without one, it has only fixed responses."""
    with CurrentConsul(consul, port) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()


def _template(given: dict[str, Any]) -> dict[str, Any]:
    """Return a templated policy as Consul shows it, with its variables in lower case."""
    variables = {name.lower(): value for name, value in (given.get("TemplateVariables") or {}).items()}
    return given | {"TemplateVariables": variables} if variables else given


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: CurrentConsul

    def handle(self) -> None:
        with suppress(OSError, http.client.HTTPException):  # the client or Consul is gone
            super().handle()

    def do_GET(self) -> None:
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body, headers = self.server.respond(self.command, self.path, _relayed(self.headers), data)
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response_only(status)
        for name, value in (_relayed(headers) | {"Content-Length": str(len(data))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    do_PUT = do_POST = do_DELETE = do_GET


def _relayed(headers: Any) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _NOT_RELAYED}
