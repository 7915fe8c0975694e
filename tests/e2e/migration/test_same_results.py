"""`front`, `sidecar` and `own-ports` keep what clients get, or refuse. Each test has its own network namespace."""

import json
import ssl
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.migration.front import RELAY_NETWORK
from tests.support.current_consul import current_consul
from tests.support.migration.host import (
    HOST,
    MANAGEMENT,
    OF_CACHE,
    UPSTREAM_PORT,
    Host,
    ask,
    is_fronted,
    is_redirected,
    mesh_call,
)
from tests.support.migration.host import namespace as namespace
from tests.support.processes import Ports, Processes, dig_short, eventually, run
from tests.support.real_consul import CONSUL, needs_consul

pytestmark = [pytest.mark.long, pytest.mark.e2e, needs_consul]


@pytest.fixture
def host(namespace: None, processes: Processes, tmp_path: Path) -> Host:
    host = Host(processes, tmp_path)
    (tmp_path / "consul.d").mkdir()
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "global-management"}]})
    tokens = {"acl": {"tokens": {"default": OF_CACHE}}}
    (tmp_path / "consul.d/tokens.json").write_text(json.dumps(tokens))
    ask("PUT", "/v1/agent/token/default", {"Token": OF_CACHE})
    host.migrate("follow", *host.source)
    return host


def restart_consul(host: Host, **settings: Any) -> None:
    host.consul.stop()
    (host.directory / "consul.d/more.json").write_text(json.dumps(settings))
    argv = dict.fromkeys([*host.consul.popen.args, f"-config-dir={host.directory}/consul.d"])
    host.consul = host.processes.start(list(argv))
    eventually("Consul accepts writes", lambda: ask("GET", "/v1/acl/policies") and ask("PUT", "/v1/kv/a", "b"), 30)


def refusal(host: Host, *words: str) -> str:
    done = host.attempt(*words)
    assert done.status == 1, done
    return done.err


def test_rostra_owns_the_ports_after_consuls_restart_and_gives_them_back(host: Host) -> None:
    def own_ports(*words: str) -> str:
        return host.migrate("own-ports", f"-from-config={host.directory}/consul.d", *words)

    def take() -> None:
        assert "next restart" in own_ports()
        restart_consul(host)
        assert "need no redirect" in own_ports()
        assert f"https://{HOST}:28511" in host.attempt("host").out

    host.migrate("front", *host.source, *host.files)
    take()
    run(["nft", "flush", "ruleset"])
    host.agent.process.stop()
    host.processes.restart(host.agent)
    eventually("a write is relayed", lambda: ask("PUT", "/v1/kv/a", "c"), 30)
    eventually("DNS answers", lambda: dig_short(HOST, 8600, "o.node.consul") == [HOST])
    assert "already fronted" in host.migrate("front", *host.source)
    assert is_fronted()
    assert not is_redirected()

    own_ports("-undo")
    assert ask("GET", "/v1/kv/a?raw") == "c"
    assert "restart it" in refusal(host, "front", "-undo")
    restart_consul(host)
    host.migrate("front", "-undo")
    assert not is_fronted()

    host.migrate("front", *host.source)
    take()
    for step in ("cut-over", "finalize"):
        eventually(step, lambda step=step: host.migrate(step), 30, 0.5)
    host.migrate("retire", *host.source, *host.files)
    assert host.consul.wait(10) == 0
    assert ask("GET", "/v1/kv/a?raw") == "b"


def test_front_refuses_a_write_restriction_and_undoes_itself_behind_a_firewall(host: Host) -> None:
    flags = [*host.source, *host.files, f"-from-config={host.directory}/consul.d"]
    restart_consul(host, http_config={"allow_write_http_from": ["127.0.0.1/32"]})
    assert RELAY_NETWORK in host.processes.rostra("migrate", "rehearse", *flags).out
    assert RELAY_NETWORK in refusal(host, "front", *flags)
    restart_consul(host, http_config={"allow_write_http_from": ["127.0.0.1/32", RELAY_NETWORK]})

    firewall = "table inet f { chain c { type filter hook input priority 0; ct status dnat reject; }; }"
    assert not run(["nft", firewall]).err
    error = refusal(host, "front", *flags)

    assert "was undone" in error
    assert "a write succeeds with Consul" in error
    assert "a lookup of o.node.consul" in error
    assert not is_fronted()
    run(["nft", "delete table inet f"])
    host.migrate("front", *flags)
    assert ask("PUT", "/v1/kv/a", "c")


def test_sidecar_returns_to_consul_if_an_intention_check_changes(host: Host) -> None:
    sidecar = {"Proxy": {"Upstreams": [{"DestinationName": "web", "LocalBindPort": UPSTREAM_PORT}]}}
    ask("PUT", "/v1/agent/service/register", {"Name": "web", "Port": 8500, "Connect": {"SidecarService": sidecar}})
    for source in ("web", "api"):
        ask("POST", "/v1/connect/intentions", {"SourceName": source, "DestinationName": "web", "Action": "allow"})
    host.migrate("attach", *host.source, *host.files)
    proxy = f"{CONSUL} connect proxy -sidecar-for=web -http-addr={HOST}:8500"
    first = host.processes.start(proxy.split())
    started = host.directory / "started"
    host.processes.start(["sh", "-c", f"until [ -e {started} ]; do sleep 0.1; done; exec {proxy}"])
    stop = (
        f"kill -9 {first.pid}; {CONSUL} intention delete -http-addr={HOST}:8500 api web;"
        f" while {CONSUL} intention check -token={MANAGEMENT} api web; do sleep 0.2; done"
    )

    error = refusal(host, "sidecar", f"-stop={stop}", f"-start=touch {started}", "web")

    assert "was undone" in error
    assert "call from api to web is allowed with Consul" in error
    assert host.status()["Sidecars"] == {"web": "consul"}
    eventually("Consul's proxy works", mesh_call, 30)


def test_newer_settings_are_copied_or_refused_before_the_first_change(host: Host) -> None:
    (host.directory / "dns.json").write_text(json.dumps({"acl": {"tokens": {"dns": MANAGEMENT}}}))
    with current_consul((HOST, 8500)) as consul:
        flags = [f"-from={consul.address}", host.source[1], *host.files, f"-from-config={host.directory}/dns.json"]
        for name, mode in (("web", "transparent"), ("api", "")):
            service = {"Name": name, "Port": 80, "Connect": {"SidecarService": {"Proxy": {"Mode": mode}}}}
            ask("PUT", "/v1/agent/service/register", service, port=consul.server_port)
        consul.settings["DefaultIntentionPolicy"] = "allow"

        assert "virtual addresses" in host.processes.rostra("migrate", "rehearse", *flags).out
        host.migrate("attach", *flags)
        assert json.loads((host.directory / "ours/from-consul.json").read_text())["acl"]["tokens"] == {
            "dns": MANAGEMENT
        }
        error = refusal(host, "front", *flags, "-preview")
        assert "default_intention_policy" in error
        assert "web-sidecar-proxy needs Consul's virtual addresses" in error
        assert "virtual addresses" in refusal(host, "sidecar", "-preview", "web")
        assert "default_intention_policy" in refusal(host, "sidecar", "-preview", "api")


def test_auto_encrypt_client_keeps_serving_https(namespace: None, processes: Processes, tmp_path: Path) -> None:
    def start_consul(name: str, address: str, **settings: Any) -> None:
        settings |= {"ca_file": cert, "data_dir": str(tmp_path / name), "disable_update_check": True}
        (tmp_path / f"{name}.json").write_text(json.dumps(settings))
        flags = f"-node={name} -bind={address} -client={address} -config-file={tmp_path}/{name}.json"
        processes.start([CONSUL, "agent", *flags.split()])

    cert = str(tmp_path / "cert.pem")
    key = str(tmp_path / "key.pem")
    other = "127.0.0.2"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s"
    run([*request.split(), "-addext", "subjectAltName=DNS:server.dc1.consul", "-out", cert, "-keyout", key])
    of_server = {"server": True, "bootstrap": True, "connect": {"enabled": True}, "performance": {"raft_multiplier": 1}}
    start_consul("s", other, cert_file=cert, key_file=key, auto_encrypt={"allow_tls": True}, **of_server)
    secret = f"-encrypt={processes.rostra('keygen').out.strip()}"
    server = processes.server("s", secret, "-hcl=auto_encrypt { allow_tls = true }", host=other)
    eventually("the root is shared", lambda: server.said("migrate", "share-root", f"-from={other}:8500"), 30, 1)
    automatic = {"tls": True, "ip_san": ["10.0.0.7"]}
    start_consul("c", HOST, auto_encrypt=automatic, ports={"https": 8501}, retry_join=[other])
    flags = [
        secret,
        f"-retry-join={other}:{server.ports.serf}",
        '-hcl=auto_encrypt { tls = true, ip_san = ["10.0.0.7"] }',
    ]
    client = processes.agent("c", *flags, host=HOST, ports=Ports.free(HOST), data_dir=processes.directory / "c")
    eventually("both clients have joined", lambda: client.is_registered() and ask("GET", "/v1/health/node/c"), 60)
    roots = tmp_path / "roots.pem"
    roots.write_text("\n".join(root["RootCert"] for root in ask("GET", "/v1/connect/ca/roots")["Roots"]))
    server.said("migrate", "follow", f"-from={other}:8500")

    client.said(
        "migrate", "front", f"-from=https://{HOST}:8501", f"-from-ca-file={roots}", f"-from-config={tmp_path}/c.json"
    )

    context = ssl.create_default_context(cafile=roots)
    for route in ("rostra/features", "agent/self"):
        with urllib.request.urlopen(f"https://{HOST}:8501/v1/{route}", context=context) as reply:
            assert reply.status == 200
