"""`rostra connect envoy`: executes Envoy for one proxy, or prints its bootstrap. The flags are Consul's."""

import json
import os
import re
from urllib.parse import urlsplit

from rostra.cli.api import Json, path
from rostra.cli.command import Call, Command, Flag, unsupported
from rostra.cli.commands.service_mesh.proxy import of_envoy
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import as_json, say, tabbed_json
from rostra.runtime.parsing.pem import read_ca_directory, read_pem
from rostra.runtime.process import signals, syscalls


def _run(call: Call) -> None:
    from rostra.agent.proxies.xds.program import altered, features_of, find_envoy, unusable

    proxy = call.client.get(path("agent", "service", _proxy_id(call)))
    if call["dump"]:
        return say(tabbed_json(call.client.get(of_envoy("config", proxy["ID"]))))
    try:
        if call["bootstrap"]:
            start = _bootstrap(call, proxy, features_of(call["envoy-binary"] or ""))
            return say(as_json(start, 2, ensure_ascii=True))
        program = call["envoy-binary"] or find_envoy()
        start = _bootstrap(call, proxy, features_of(program))
        if why := altered(program) if program and call["ignore-envoy-compatibility"] else unusable(program):
            raise Failed(why)
        file = syscalls.memfd_create("bootstrap", 0)  # in memory, because it contains the token
        os.write(file, json.dumps(start).encode())
        restarts = any(word.startswith("--restart-epoch") or word == "--disable-hot-restart" for word in call.args)
        signals.restore_for_exec()
        os.execvp(program, [program, "-c", f"/dev/fd/{file}", *["--disable-hot-restart"] * (not restarts), *call.args])  # noqa: S606
    except (OSError, ValueError) as error:
        raise Failed(f"cannot start Envoy: {error}") from None


def _proxy_id(call: Call) -> str:
    proxy_id = call["proxy-id"] or os.environ.get("CONNECT_PROXY_ID", "")
    beside = call["sidecar-for"] or os.environ.get("CONNECT_SIDECAR_FOR", "")
    if call["mesh-gateway"] and call["gateway"] not in (None, "", "mesh"):
        raise UsageError("-mesh-gateway means -gateway=mesh: give only one of them")
    kind = "mesh-gateway" if call["mesh-gateway"] else call["gateway"] and f"{call['gateway']}-gateway"
    if call["register"] and not kind:
        raise UsageError("-register is for gateways: give -gateway")
    if call["register"]:
        return _register(call, kind, proxy_id or call["service"] or kind)
    if not (proxy_id or beside or kind):
        raise UsageError("give one of -sidecar-for, -proxy-id and -gateway")

    def is_meant(one: Json) -> bool:
        if kind:
            return one.get("Kind") == kind and call["service"] in (None, one["Service"])
        return one.get("Kind") == "connect-proxy" and one["Proxy"].get("DestinationServiceID") == beside

    ids = (
        [proxy_id]
        if proxy_id
        else [i for i, one in call.client.get(path("agent", "services")).items() if is_meant(one)]
    )
    if len(ids) != 1:
        what = kind or f"sidecar proxy for {beside}"
        raise Failed(f"more than one {what} is registered: give -proxy-id" if ids else f"no {what} is registered here")
    return str(ids[0])


def _register(call: Call, kind: str, proxy_id: str) -> str:
    at = _host_port(call["address"] or ":8443")
    binds = {name: _host_port(text) for name, text in call["bind-address"].items()}
    config = {"supervise": False, "envoy_gateway_bind_addresses": binds, "envoy_gateway_no_default_bind": bool(binds)}
    check = {"Name": f"{kind} listening", "TCP": _checked_address(call), "Interval": "10s"}
    check["DeregisterCriticalServiceAfter"] = call["deregister-after-critical"]
    service = {
        "Kind": kind,
        "ID": proxy_id,
        "Name": call["service"] or kind,
        "Proxy": {"Config": config},
        "Check": check,
    }
    if kind == "mesh-gateway":
        tagged = {"lan": at} | ({"wan": _host_port(call["wan-address"])} if call["wan-address"] else {})
        service["TaggedAddresses"] = {tag: one for tag, one in tagged.items() if one["Address"] or tag == "wan"}
    call.client.put(path("agent", "service", "register"), service | at)
    return proxy_id


def _checked_address(call: Call) -> str:
    """Return the address for a gateway's health check."""
    text = _expanded(next(iter(call["bind-address"].values()), call["address"] or ":8443"))
    host = call.client.get(path("agent", "self"))["Member"]["Addr"] if text.startswith(":") else ""
    return str((f"[{host}]" if ":" in host else host) + text)


def _expanded(text: str) -> str:
    """Evaluate a go-sockaddr template."""
    if "{{" not in text:
        return text
    from rostra.agent.settings.addresses import expand_address

    try:
        return expand_address(text, only_one=True)
    except ValueError as e:
        raise UsageError(f"{text}: {e}") from None


def _host_port(text: str) -> Json:
    text = _expanded(text)
    found = re.fullmatch(r"\[?([^\[\]{]*?)\]?:([0-9]{1,5})", text)
    if found is None:
        raise UsageError(f'"{text}" must have the form host:port')
    return {"Address": found[1], "Port": int(found[2])}


def _bootstrap(call: Call, proxy: Json, features: tuple[str, ...]) -> object:
    from rostra.agent.proxies.xds.bootstrap import Start, bootstrap
    from rostra.mesh.gateways import API, INGRESS
    from rostra.mesh.proxy_config import PROXY, usable

    if not proxy.get("Kind"):
        raise Failed(f"{proxy['ID']} is neither a sidecar nor a gateway; did you mean -sidecar-for?")
    settings = proxy.get("Proxy", {})
    config = {} if call["no-central-config"] else usable(PROXY, settings.get("Config"))
    config |= {key: os.path.expandvars(value) for key, value in config.items() if key.endswith("statsd_url")}
    service = settings.get("DestinationServiceName") or proxy["Service"]
    datacenter = call.client.get(path("catalog", "datacenters"))[0]
    agent = _grpc_address(call)
    start = Start(proxy["ID"], service, datacenter, agent, call["admin-bind"], config, call.client.secret)
    start = start._replace(is_mesh_only=proxy["Kind"] not in (API, INGRESS))
    if roots := _roots(call, is_needed=agent.startswith("https://")):
        name = call["tls-server-name"] or os.environ.get("CONSUL_TLS_SERVER_NAME")
        start = start._replace(agent_roots=roots, agent_name=name or _host_of(agent))
    if call["envoy-ready-bind-port"]:
        start = start._replace(ready=f"{call['envoy-ready-bind-address']}:{call['envoy-ready-bind-port']}")
    elif call["gateway"] in ("ingress", "api") and (call["register"] or call["address"]):
        start = start._replace(ready=_checked_address(call))
    return bootstrap(start._replace(scrape_path=call["prometheus-scrape-path"], features=features))


def _host_of(address: str) -> str:
    """Return the host name to expect in the agent's certificate.

    Return "" for a Unix socket. In that case only the certificate's CA is verified.
    """
    return "" if address.startswith("unix://") else urlsplit("//" + address.split("//")[-1]).hostname or ""


def _grpc_address(call: Call) -> str:
    if given := call["grpc-addr"] or os.environ.get("CONSUL_GRPC_ADDR"):
        return str(given)
    answer = call.client.request("GET", path("agent", "self"))
    if answer.status == 403:  # a service's token may lack agent:read
        return "127.0.0.1:8502"
    about = call.client.decoded(answer)["DebugConfig"]
    for key, scheme in (("GRPCAddrs", "http"), ("GRPCTLSAddrs", "https")):
        for address in about.get(key) or ():
            if address.startswith("unix://"):
                return str(address)
            return str(address).replace("tcp", scheme, 1).replace("//0.0.0.0", "//127.0.0.1").replace("[::]", "[::1]")
    raise Failed(
        "the agent has no gRPC port for a manually started Envoy: set ports { grpc = 8502 } in its configuration"
    )


def _roots(call: Call, *, is_needed: bool) -> str:
    file = call["grpc-ca-file"] or os.environ.get("CONSUL_GRPC_CACERT")
    directory = call["grpc-ca-path"] or os.environ.get("CONSUL_GRPC_CAPATH")
    if is_needed and not (file or directory) and not (file := call["ca-file"] or os.environ.get("CONSUL_CACERT")):
        raise Failed("the agent's gRPC port uses TLS: give the CA of its certificate with -grpc-ca-file")
    if file:
        return read_pem(file)
    return read_ca_directory(directory) if directory else ""


_IDLE = "Accepted for compatibility; has no effect."
_FLAGS = (
    Flag("sidecar-for", "ID of the service to be the sidecar of. Default: CONNECT_SIDECAR_FOR."),
    Flag("proxy-id", "Service ID of the proxy itself. Default: CONNECT_PROXY_ID."),
    Flag(
        "gateway",
        "Run a gateway of this kind.",
        values=("api", "ingress", "terminating", "mesh"),
    ),
    Flag("service", "Service name of the gateway."),
    Flag("register", "Register the gateway before starting it.", "switch"),
    Flag("address", "host:port to register the gateway with. Default: the node's address and port 8443."),
    Flag("wan-address", "With -register: host:port at which other sites reach a mesh gateway. Default: its -address."),
    Flag("bind-address", "With -register: address for the gateway to listen on instead, as name=host:port.", "pairs"),
    Flag(
        "deregister-after-critical",
        "With -register: deregister the gateway after its check has been critical for this long.",
        default="6h",
    ),
    Flag("bootstrap", "Print Envoy's bootstrap configuration, which contains the token, and exit.", "switch"),
    Flag("dump", "Print the xDS resources for Envoy, without private keys, and exit.", "switch"),
    Flag("admin-bind", "Address of Envoy's admin API: host:port or unix://PATH.", default="localhost:19000"),
    Flag("grpc-addr", "The agent's gRPC address: host:port, https://host:port or unix://PATH. Also CONSUL_GRPC_ADDR."),
    Flag("grpc-ca-file", "File of CA certificates to trust for gRPC. Also CONSUL_GRPC_CACERT."),
    Flag("grpc-ca-path", "Directory of CA certificates to trust for gRPC. Also CONSUL_GRPC_CAPATH."),
    Flag(
        "envoy-binary",
        "Path of the Envoy binary. Default: ROSTRA_ENVOY, the one installed with Rostra, or envoy on the PATH.",
    ),
    Flag("ignore-envoy-compatibility", "Accept any Envoy version.", "switch"),
    Flag("no-central-config", "Leave the keys of proxy.config out of the bootstrap configuration.", "switch"),
    Flag(
        "envoy-ready-bind-address",
        "With -envoy-ready-bind-port: address of the listener that serves /ready.",
        default="127.0.0.1",
    ),
    Flag("envoy-ready-bind-port", "Port of the listener that serves /ready.", "whole"),
    Flag("prometheus-scrape-path", "Path of the metrics at envoy_prometheus_bind_addr.", default="/metrics"),
    Flag("mesh-gateway", "The same as -gateway=mesh.", "switch"),
    Flag("expose-servers", "Accepted for compatibility: every mesh gateway passes links to the servers.", "switch"),
    *unsupported("node-name", "proxies belong to an agent; name that agent with -http-addr"),
    *unsupported("prometheus-backend-port", "metrics are not merged; scrape Envoy and the application separately"),
    *unsupported(
        "prometheus-ca-file prometheus-ca-path prometheus-cert-file prometheus-key-file",
        "envoy_prometheus_bind_addr has no TLS; bind it to loopback, behind a proxy that has",
    ),
    *(Flag(name, _IDLE) for name in ("admin-access-log-path", "envoy-version", "partition")),
    *(Flag(name, _IDLE, "switch") for name in ("enable-config-gen-logging", "omit-deprecated-tags")),
)
_TEXT = (
    "The agent normally starts Envoy itself. While a manually started Envoy is connected, the agent"
    " runs none for that proxy. Options after -- are passed to Envoy."
)
COMMAND = Command(
    "connect envoy [options] [-- ENVOY'S OPTIONS]",
    "Start Envoy manually",
    _run,
    _FLAGS,
    "server",
    _TEXT,
    child_at=0,
    max_args=None,
    example="rostra connect envoy -sidecar-for=web -- -l debug",
)
