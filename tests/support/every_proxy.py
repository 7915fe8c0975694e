"""One agent that runs a real proxy of each kind in `mesh.support.Proxy`, except a mesh gateway.

Each proxy has its own service and entries, which are named after it. All applications speak HTTP, also behind a TCP
listener. Sidecars and the ingress and API gateways call a native service, whose TLS settings a test can choose.
"""

import http.client
import json
import socket
import ssl
import tempfile
from contextlib import ExitStack, closing
from copy import deepcopy
from pathlib import Path

from rostra.mesh.support import HTTP, INGRESS_GATEWAYS, RECEIVERS, SIDECARS, TERMINATING_GATEWAYS, Proxy
from tests.support.processes import free_port, run
from tests.support.traffic import App, mesh_client, serve, write

HOST_NAME = "shop.example.com"


def name_of(proxy):
    return proxy.name.lower().replace("_", "-")


def protocol_of(proxy):
    return "http" if proxy in HTTP else "tcp"


def restricted(context, version=None, cipher=None, curve="prime256v1"):
    """Let a TLS context offer only one version, cipher suite or curve."""
    if cipher:
        context.set_ciphers(cipher)
        version = ssl.TLSVersion.TLSv1_2
    if version:
        context.minimum_version = context.maximum_version = version
    context.set_ecdh_curve(curve)
    return context


def _set(document, path, value):
    """Set a field. A list on its path stands for each of its items."""
    if isinstance(document, list):
        for item in document:
            _set(item, path, value)
    elif len(path) == 1:
        document[path[0]] = deepcopy(value)
    else:
        _set(document.setdefault(path[0], {}), path[1:], value)


class EveryProxy(ExitStack):
    """`files` has the self-signed certificates `shop.pem` and `other.pem`. `secure_app` presents the first."""

    def __init__(self, agent):
        super().__init__()
        self.agent = agent
        self.files = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.app = self.enter_context(closing(App(agent.host, "app")))
        self.secure_app = self.enter_context(closing(App(agent.host, "secure", self._certificates())))
        self.apps = [self.app]
        self.trust_domain = agent.api.get("/v1/connect/ca/roots").json()["TrustDomain"]
        self.ports = {proxy: free_port(agent.host) for proxy in ~Proxy.MESH_GATEWAY}
        self._upstream_ports = {proxy: free_port(agent.host) for proxy in SIDECARS}
        self._backends = self.enter_context(ExitStack())
        self.configure(SIDECARS, {})
        self.replace_backends()
        self.terminate_at(self.app)
        for proxy in self.ports:
            self._register(proxy)

    def _certificates(self):
        for name in ("shop", "other"):
            key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
            names = f"-subj /CN={name} -addext subjectAltName=DNS:{HOST_NAME},IP:{self.agent.host}"
            assert run(f"openssl req -x509 {key} {names} -out {name}.pem".split(), cwd=self.files).status == 0
        for path in (self.files, *self.files.iterdir()):
            path.chmod(0o755)  # Envoy has another user
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.files / "shop.pem", self.files / "shop.key")
        return restricted(context)

    def _service(self, name, **fields):
        self.agent.api.done("/v1/agent/service/register", {"Name": name, "Address": self.agent.host, **fields})

    def _register(self, proxy):
        name = name_of(proxy)
        if proxy in SIDECARS:
            upstream = {"DestinationName": f"native-{protocol_of(proxy)}", "LocalBindAddress": self.agent.host}
            upstream["LocalBindPort"] = self._upstream_ports[proxy]
            config = {"engine": name.partition("-")[0]}
            app = self.enter_context(closing(App(self.agent.host, name)))
            self.apps.append(app)
            _, self.ports[proxy] = serve(self.agent, name, app, Upstreams=[upstream], Config=config)
        elif proxy in TERMINATING_GATEWAYS:
            self._service(f"{name}-gateway", Kind="terminating-gateway", Port=self.ports[proxy])
        else:
            self._service(name, Kind=name.partition("-")[0] + "-gateway", Port=self.ports[proxy])

    def terminate_at(self, app):
        """Put this application behind the terminating gateways."""
        for proxy in TERMINATING_GATEWAYS:
            self._service(name_of(proxy), Port=app.port)

    def replace_backends(self, **tls):
        """Start the native services again, with the restrictions `tls`."""
        self._backends.close()
        for name in ("native-tcp", "native-http"):
            leaf = self.agent.api.get(f"/v1/agent/connect/ca/leaf/{name}").json()
            (self.files / name).write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.files / name)
            app = self._backends.enter_context(closing(App(self.agent.host, name, restricted(context, **tls))))
            self.apps.append(app)
            self._service(name, Port=app.port, Connect={"Native": True})

    def _entries_of(self, proxy):
        name = name_of(proxy)
        protocol = protocol_of(proxy)
        backend = [{"Name": f"native-{protocol}"}]
        listener = {"Port": self.ports[proxy], "Protocol": protocol}
        entries = {"service-defaults": {"Protocol": protocol}}
        if proxy in TERMINATING_GATEWAYS:
            entries["terminating-gateway"] = {"Name": f"{name}-gateway", "Services": [{"Name": name}]}
        elif proxy in INGRESS_GATEWAYS:
            backend[0]["Hosts"] = [HOST_NAME] if proxy in HTTP else []
            entries["ingress-gateway"] = {"Listeners": [listener | {"Services": backend}]}
        elif proxy not in SIDECARS:
            entries["api-gateway"] = {"Listeners": [listener | {"Name": "only"}]}
            target = {"Rules": [{"Services": backend}]} if proxy in HTTP else {"Services": backend}
            entries[f"{protocol}-route"] = {"Parents": [{"Name": name}], **target}
        return entries

    def configure(self, proxies, fields):
        """Write the plain entries, with `fields` ({"KIND:Field.Path": value}) in those that concern `proxies`."""
        own = {proxy: self._entries_of(proxy) for proxy in self.ports}
        certificate = {"Certificate": str(self.files / "shop.pem"), "PrivateKey": str(self.files / "shop.key")}
        shared = {
            "mesh": {"Name": "mesh"},
            "proxy-defaults": {"Name": "global"},
            "exported-services": {"Name": "default"},
            "file-system-certificate": {"Name": "shop", **certificate},
        }
        for field, value in fields.items():
            kind, _, path = field.partition(":")
            if kind in shared or kind == "jwt-provider":
                _set(shared.setdefault(kind, {"Name": "sso"}), path.split("."), value)
                continue
            for proxy in proxies:
                if kind in own[proxy] or kind in ("rate-limit", "service-intentions"):
                    _set(own[proxy].setdefault(kind, {}), path.split("."), value)
        entries = [{"Kind": kind, **entry} for kind, entry in shared.items()]
        entries.append({"Kind": "service-defaults", "Name": "native-http", "Protocol": "http"})
        for proxy, kinds in own.items():
            entries += [{"Kind": kind, "Name": name_of(proxy), **entry} for kind, entry in kinds.items()]
        write(self.agent, *entries, only=True)

    def shares_a_port(self):
        """Return whether a sidecar is changing its proxy, so that the old or the new one may accept a connection."""
        proxies = self.agent.api.get("/v1/agent/connect/proxies").json()
        notes = [note for proxy in proxies for note in proxy["Handovers"]]
        return any("is moving to" in note or "is starting to listen" in note for note in notes)

    def envoys_are_current(self):
        proxies = self.agent.api.get("/v1/agent/connect/proxies").json()
        return all(proxy["Envoy"]["Current"] for proxy in proxies if proxy["Envoy"])

    def connect(self, proxy, *, tls=None, source="web", site=None, has_sni=True, outgoing=False):
        """Connect to the proxy's public listener, or to that of its upstream. `site` is the agent of the caller."""
        port = self._upstream_ports[proxy] if outgoing and proxy in SIDECARS else self.ports[proxy]
        connection = http.client.HTTPConnection(HOST_NAME)
        connection.auto_open = 0
        connection.sock = socket.create_connection((self.agent.host, port), 20)
        is_mesh = proxy in RECEIVERS and not outgoing
        if is_mesh or tls is not None:
            name = f"{name_of(proxy)}.default.dc1.internal.{self.trust_domain}" if is_mesh else HOST_NAME
            context = restricted(mesh_client(site or self.agent, source), **tls or {})
            connection.sock = context.wrap_socket(connection.sock, server_hostname=name if has_sni else None)
        return connection

    def passes(self, proxy, *, path="/", headers=None, connections=1, requests=1, **how):
        """Return whether the application gets this path in each request, on several concurrent connections."""
        try:
            with ExitStack() as stack:
                for _ in range(connections):
                    connection = stack.enter_context(closing(self.connect(proxy, **how)))
                    for _ in range(requests):
                        connection.request("GET", path, headers=headers or {})
                        response = connection.getresponse()
                        if not response.headers["x-app"] or json.load(response)["path"] != path:
                            return False
        except OSError, http.client.HTTPException:
            return False
        return True
