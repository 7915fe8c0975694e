"""One round of churn: it creates objects of every kind under new names, uses them, and removes them."""

import itertools
import socket
import time
import uuid
from contextlib import ExitStack
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.churn.site import TIMEOUT_S, Site
from tests.support.distinct_requests import get
from tests.support.processes import Api, HealthPage, eventually, free_port

PROTOCOLS = ("tcp", "http")  # served by the built-in proxy and by Envoy


class Load:
    """`app` is the application of every service. A lasting sidecar in each proxy keeps its process running."""

    def __init__(self, site: Site, app: HealthPage, size: int, *, with_processes: bool) -> None:
        """A round has `size` objects of each kind. `with_processes` adds one host and one gateway of each kind."""
        self._size = size
        self._with_processes = with_processes
        self._site = site
        self._call = site.call
        self._app = app
        self._names = (f"n{number:05}" for number in itertools.count())
        self._removals = ExitStack()
        for protocol in PROTOCOLS:
            self._add_sidecar(f"lasting-{protocol}", protocol, [])
        self._removals.pop_all()

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            self._run_round()

    def _run_round(self) -> None:
        names = list(itertools.islice(self._names, self._size))
        with self._removals:
            upstreams = [port for name in names for protocol in PROTOCOLS for port in self._add_pair(name, protocol)]
            for name in names:
                token = self._add_token(name)
                self._log_in(name)
                self._add_service(name, token)
                self._add_catalog_node(name)
                self._add_lock(name, token)
                self._abandon_queries(name, token)
                self._reload(name)
            if self._with_processes:
                upstreams.append(self._add_gateways(names[0]))
                self._join_and_leave(names[0])
            for port in upstreams:
                self._call_upstream(port)
        for name in itertools.islice(self._names, 5 * self._size):
            self._read_missing(name)

    def _at_end(self, method: str, path: str, body: Any = None) -> None:
        self._removals.callback(self._call, method, path, body)

    def _create(self, path: str, body: Any, key: str = "ID", method: str = "PUT") -> Any:
        created = self._call(method, path, body)
        self._at_end("DELETE", f"{path}/{created[key]}")
        return created

    def _register(self, service: dict[str, Any], token: str) -> None:
        self._call("PUT", "agent/service/register", {"Port": self._app.port, **service}, token=token)
        self._at_end("PUT", f"agent/service/deregister/{service.get('ID', service['Name'])}")

    def _add_token(self, name: str) -> str:
        rules = "\n".join(f'{kind}_prefix "{name}" {{ policy = "write" }}' for kind in ("key", "service", "event"))
        self._create("acl/policy", {"Name": name, "Rules": rules + '\nsession "c1" { policy = "write" }'})
        self._create("acl/role", {"Name": name, "Policies": [{"Name": name}]})
        return self._create("acl/token", {"Roles": [{"Name": name}]}, "AccessorID")["SecretID"]

    def _log_in(self, name: str) -> None:
        key = ed25519.Ed25519PrivateKey.generate()
        public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        config = {"JWTValidationPubKeys": [public], "JWTSupportedAlgs": ["EdDSA"]}
        self._create("acl/auth-method", {"Name": name, "Type": "jwt", "Config": config}, "Name")
        self._call("PUT", "acl/binding-rule", {"AuthMethod": name, "BindType": "role", "BindName": name})
        claims = {"nbf": time.time(), "exp": time.time() + 600}
        login = {"AuthMethod": name, "BearerToken": jwt.encode(claims, key, "EdDSA")}
        token = self._site.client.api.request("POST", "/v1/acl/login", login, timeout_s=TIMEOUT_S).json()["SecretID"]
        self._call("GET", f"agent/connect/ca/leaf/{name}-job", token=token)

    def _add_service(self, name: str, token: str) -> None:
        checks = [
            {"CheckID": name, "TTL": "1h"},
            {"HTTP": self._app.url + name, "Interval": "1s", "Status": "passing"},
            {"TCP": f"{self._app.host}:{self._app.port}", "Interval": "1s", "Status": "passing"},
        ]
        closed = f"{self._app.host}:1"
        targets = {"HTTP": f"http://{closed}", "UDP": closed, "GRPC": f"{self._app.host}:{self._app.port}"}
        failing = [{kind: target, "Interval": "1s"} for kind, target in targets.items()]
        self._register({"Name": f"{name}-failing", "Checks": [*failing, {"AliasNode": name}]}, token)
        self._call("PUT", f"agent/service/maintenance/{name}-failing?enable=true")
        self._register({"Name": name, "Tags": [name], "Checks": checks, "Connect": {"Native": True}}, token)
        self._register({"Name": "lasting-tcp", "ID": f"{name}-instance", "Check": {"TTL": "1h"}}, "")
        self._call("PUT", f"agent/check/pass/{name}?note={name}", token=token)
        self._call("GET", f"agent/connect/ca/leaf/{name}")  # with a token that outlives the service
        self._create("query", {"Name": name, "Service": {"Service": name}}, method="POST")
        self._call("GET", f"query/{name}/execute")
        self._resolve(f"{name}.{name}.service")
        self._resolve(f"{name}.query")

    def _add_catalog_node(self, name: str) -> None:
        service = {"Service": f"{name}-external", "Port": self._app.port}
        node = {
            "Node": name,
            "Address": self._app.host,
            "Service": service,
            "Check": {"Name": name, "Status": "passing"},
        }
        self._call("PUT", "catalog/register", node)
        self._at_end("PUT", "catalog/deregister", {"Node": name})
        self._resolve(f"{name}.node")

    def _resolve(self, name: str) -> None:
        eventually(f"DNS has {name}", lambda: self._site.client.dig(f"{name}.consul"), TIMEOUT_S)

    def _add_lock(self, name: str, token: str) -> None:
        session = {"TTL": "1h", "LockDelay": "1ms", "NodeChecks": []}
        session_id = self._call("PUT", "session/create", session, token=token)["ID"]
        self._call("PUT", f"kv/{name}/lock?acquire={session_id}", token=token)
        self._call("PUT", f"kv/{name}/{name}/key", b"value", token=token)
        self._call("PUT", f"event/fire/{name}", b"payload", token=token)
        self._at_end("DELETE", f"kv/{name}/?recurse")
        self._at_end("PUT", f"session/destroy/{session_id}")

    def _abandon_queries(self, name: str, token: str) -> None:
        """Start blocking queries, whose clients disconnect at the end of the round."""
        api = self._site.client.api
        for path in (f"kv/{name}/lock", f"health/service/{name}", f"agent/connect/ca/leaf/{name}"):
            index = api.get(self._site.target(path, token), timeout_s=TIMEOUT_S).headers["X-Consul-Index"]
            client = self._removals.enter_context(socket.create_connection((api.host, api.port)))
            client.sendall(get(self._site.target(f"{path}?index={index}", token)))

    def _reload(self, name: str) -> None:
        self._site.write_config("service", {"service": {"name": f"{name}-file", "check": {"ttl": "1h"}}})
        self._call("PUT", "agent/reload")

    def _read_missing(self, name: str) -> None:
        self._call("GET", f"health/service/{name}?cached", token=str(uuid.uuid4()), status=403)
        self._call("GET", f"health/service/{name}?cached&filter=Service.ID=={name}")
        self._call("GET", f"kv/{name}", status=404)
        self._call("PUT", f"kv/{name}", token="anonymous", status=403)
        self._call("PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": name}, status=500)
        self._site.client.dig(f"{name}.service.consul", tcp=True)

    def _join_and_leave(self, name: str) -> None:
        processes = self._site.processes
        node = f"{name}-host"
        token = self._create("operator/join-token", {})["Token"]
        host = processes.agent(node, f'-hcl=join_token = "{token}"', data_dir=processes.directory / node)
        eventually(f"{node} has joined", lambda: self._call("GET", f"health/node/{node}"), TIMEOUT_S, 0.1)
        eventually(f"{node} is running", host.answers, TIMEOUT_S, 0.1)
        host.process.stop(within_s=TIMEOUT_S)
        eventually(f"{node} is pruned", lambda: not self._call("PUT", f"agent/force-leave/{node}?prune"), TIMEOUT_S)

    def _add_pair(self, name: str, protocol: str) -> list[int]:
        """Add a service that calls a new and a lasting one. Return the ports of its upstreams."""
        caller = f"{name}-{protocol}-caller"
        callee = f"{name}-{protocol}-callee"
        host = self._site.client.host
        upstreams = []
        self._add_sidecar(callee, protocol, [])
        for destination in (callee, f"lasting-{protocol}"):
            self._allow(caller, destination)
            port = free_port(host)
            upstreams.append({"DestinationName": destination, "LocalBindAddress": host, "LocalBindPort": port})
        self._add_sidecar(caller, protocol, upstreams)
        return [upstream["LocalBindPort"] for upstream in upstreams]

    def _add_sidecar(self, name: str, protocol: str, upstreams: list[dict[str, Any]]) -> None:
        self._call("PUT", "config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})
        self._at_end("DELETE", f"config/service-defaults/{name}")
        token = self._create("acl/token", {"ServiceIdentities": [{"ServiceName": name}]}, "AccessorID")["SecretID"]
        proxy = {"LocalServiceAddress": self._app.host, "Upstreams": upstreams}
        sidecar = {"Port": free_port(self._site.client.host), "Proxy": proxy}
        # A caller's token outlives it, so that its end does not depend on a revocation.
        self._register({"Name": name, "Connect": {"SidecarService": sidecar}}, "" if upstreams else token)

    def _add_gateways(self, name: str) -> int:
        """Add a mesh gateway, and an ingress gateway that leads to a terminating gateway. Return the ingress port."""
        host = self._site.client.host
        port = free_port(host)
        services = [{"Name": f"{name}-external"}]
        entries = {
            "ingress": {"Listeners": [{"Port": port, "Services": services}]},
            "terminating": {"Services": services},
        }
        self._allow(f"{name}-ingress", f"{name}-external")
        for kind in ("mesh", *entries):
            gateway = {"Kind": f"{kind}-gateway", "Name": f"{name}-{kind}"}
            if kind in entries:
                self._call("PUT", "config", gateway | entries[kind])
                self._at_end("DELETE", f"config/{kind}-gateway/{name}-{kind}")
            self._register(gateway | {"Address": host, "Port": free_port(host)}, "")
        return port

    def _allow(self, source: str, destination: str) -> None:
        intention = f"connect/intentions/exact?source={source}&destination={destination}"
        self._call("PUT", intention, {"Action": "allow"})
        self._at_end("DELETE", intention)

    def _call_upstream(self, port: int) -> None:
        upstream = Api(self._site.client.host, port)
        eventually("a new upstream works", lambda: upstream.get("/").status == 200, TIMEOUT_S, 0.1)
