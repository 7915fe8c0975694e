"""Two sidecar proxies with mutual TLS between them, in front of one backend: built-in proxies or Envoys."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench.compare import programs
from bench.compare.cluster import PATIENCE_S, ComparedCluster
from bench.compare.daemon import daemon
from bench.compare.side import Side
from bench.processes import ENVIRONMENT, HTTP, Failure, eventually

#: The caller's upstream listener. All three ports are on one address.
ENTRY_PORT = 19_000
#: The backend's sidecar.
SIDECAR_PORT = 21_000
#: The backend.
BACKEND_PORT = 28_000
_CALLER_SIDECAR_PORT = 21_001
#: Rostra's proxy has no setting for this, because only a benchmark wants it.
_WITHOUT_RESUMPTION = """
import sys
from rostra.cli.main import main
from rostra.connect_proxy.tls import TlsContexts
assert TlsContexts.remember
TlsContexts.remember = lambda *_: True
sys.exit(main())
"""
_EXTENSIONS = "type.googleapis.com/envoy.extensions."


@contextmanager
def built_in(side: Side, host: str, resumes_sessions: bool) -> Iterator[list[int]]:
    """Run the side's own proxies, configured by its client agent. Give their PIDs, the caller's first."""
    side.cluster.load(_intention)
    agent = side.cluster.fleet.clients[0]
    upstream = {"DestinationName": "backend", "LocalBindAddress": host, "LocalBindPort": ENTRY_PORT}
    program: list[str | Path] = [side.program]
    if not resumes_sessions:
        program = [side.program.with_name("python"), "-P", "-c", _WITHOUT_RESUMPTION]
    environment = ENVIRONMENT | {"CONSUL_HTTP_ADDR": f"{agent.address}:{HTTP}", "CONSUL_HTTP_TOKEN": agent.token}
    with ExitStack() as stack:
        pids = []
        for name, port, upstreams in (("caller", _CALLER_SIDECAR_PORT, [upstream]), ("backend", SIDECAR_PORT, [])):
            proxy = {
                "DestinationServiceName": name,
                "LocalServiceAddress": host,
                "LocalServicePort": BACKEND_PORT,
                "Upstreams": upstreams,
                "Config": {"bind_address": host, "supervise": False},
            }
            service = {"Kind": "connect-proxy", "Name": f"{name}-proxy", "Address": host, "Port": port, "Proxy": proxy}
            agent.put("/v1/agent/service/register", service)
            stack.callback(agent.put, f"/v1/agent/service/deregister/{name}-proxy")
            command = [*program, "connect", "proxy", f"-proxy-id={name}-proxy", "-log-level=warn"]
            pids.append(stack.enter_context(daemon(command, agent.directory / f"{name}-proxy.log", environment)))
        yield pids


@contextmanager
def envoy(side: Side, host: str, resumes_sessions: bool) -> Iterator[list[int]]:
    """Run two TCP proxies with a static configuration, one worker each, and certificates of the side's mesh."""
    agent = side.cluster.fleet.clients[0]
    roots = "".join(root["RootCert"] for root in agent.get("/v1/agent/connect/ca/roots")["Roots"])
    with ExitStack() as stack:
        pids = []
        for name in ("caller", "backend"):
            leaf = eventually(name, PATIENCE_S, lambda name=name: agent.get(f"/v1/agent/connect/ca/leaf/{name}"))
            config = agent.directory / f"{name}-envoy.json"
            config.write_text(json.dumps(_envoy_config(host, name == "caller", leaf, roots, resumes_sessions)))
            command = [str(programs.find("envoy")), "-c", str(config), "--concurrency", "1", "--disable-hot-restart"]
            pids.append(stack.enter_context(daemon([*command, "-l", "warn"], config.with_suffix(".log"))))
        yield pids


def _intention(cluster: ComparedCluster) -> None:
    intention = {"SourceName": "caller", "DestinationName": "backend", "SourceType": "consul", "Action": "allow"}
    status, body, _ = cluster.leader().ask("POST", "/v1/connect/intentions", intention)
    if status != 200:
        raise Failure(f"cannot create the intention: {status} {body[:200]!r}")


def _envoy_config(host: str, is_caller: bool, leaf: dict[str, str], roots: str, resumes_sessions: bool) -> Any:
    def address(port: int) -> Any:
        return {"socket_address": {"address": host, "port_value": port}}

    def tls(kind: str, **more: Any) -> Any:
        chain, key = ({"inline_string": leaf[name]} for name in ("CertPEM", "PrivateKeyPEM"))
        common = {
            "tls_params": {"tls_maximum_protocol_version": "TLSv1_3"},
            "tls_certificates": [{"certificate_chain": chain, "private_key": key}],
            "validation_context": {"trusted_ca": {"inline_string": roots}},
        }
        context = {"@type": f"{_EXTENSIONS}transport_sockets.tls.v3.{kind}TlsContext", "common_tls_context": common}
        return {"name": "tls", "typed_config": context | more}

    listens, connects = (ENTRY_PORT, SIDECAR_PORT) if is_caller else (SIDECAR_PORT, BACKEND_PORT)
    proxy = {"@type": f"{_EXTENSIONS}filters.network.tcp_proxy.v3.TcpProxy", "stat_prefix": "tcp", "cluster": "next"}
    chain = {"filters": [{"name": "tcp", "typed_config": proxy}]}
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address(connects)}}]}]
    cluster = {"name": "next", "load_assignment": {"cluster_name": "next", "endpoints": endpoints}}
    if is_caller:
        cluster["transport_socket"] = tls("Upstream", max_session_keys=int(resumes_sessions))
    else:
        chain["transport_socket"] = tls("Downstream", require_client_certificate=True)
    listener = {"name": "entry", "address": address(listens), "filter_chains": [chain]}
    return {"static_resources": {"listeners": [listener], "clusters": [cluster]}}
