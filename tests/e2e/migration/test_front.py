"""One host with a real Consul agent goes through every step of a live migration, in a network namespace of its own."""

import base64
import shutil
import socket
import ssl
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from rostra.wire.methods.migration import HOLD_S_MAX
from tests.support.migration.host import (
    HOST,
    MANAGEMENT,
    OF_CACHE,
    OF_ROSTRA,
    UPSTREAM_PORT,
    Host,
    ask,
    ask_consul,
    is_fronted,
    mesh_call,
    namespace,
)
from tests.support.processes import Processes, dig, dig_short, eventually, run
from tests.support.real_consul import CONSUL, Asked, needs_consul
from tests.support.traffic import needs_envoy

__all__ = ["namespace"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_consul, needs_envoy]


def watch_until(key: str, value: str) -> None:
    index = "0"
    with closing(Asked(HOST, 8500)) as connection:
        while True:
            status, rows = connection("GET", f"/v1/kv/{key}?index={index}", **{"X-Consul-Token": MANAGEMENT})
            assert status == 200, rows
            if base64.b64decode(rows[0]["Value"]).decode() == value:
                return
            index = connection.headers["X-Consul-Index"]


@pytest.mark.long
def test_host_is_fronted_cut_over_moved_back_and_retired(namespace: None, processes: Processes, tmp_path: Path) -> None:
    host = Host(processes, tmp_path)
    rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
    ask("PUT", "/v1/acl/policy", {"Name": "dns", "Rules": rules})
    default = ask("PUT", "/v1/acl/token", {"Policies": [{"Name": "dns"}]})["SecretID"]
    ask("PUT", "/v1/agent/token/default", {"Token": default})
    sidecar = {"Port": 19000, "Proxy": {"Upstreams": [{"DestinationName": "web", "LocalBindPort": UPSTREAM_PORT}]}}
    web = {"Name": "web", "Port": 8500, "Check": {"TTL": "10m", "Status": "passing"}}
    check = {"TCP": f"{HOST}:19000", "Interval": "1s", "Timeout": "10s"}
    ask("PUT", "/v1/agent/service/register", web | {"Connect": {"SidecarService": sidecar | {"Check": check}}})
    ask("POST", "/v1/connect/intentions", {"SourceName": "web", "DestinationName": "web", "Action": "allow"})
    ask("PUT", "/v1/kv/watched", "first")
    ask(
        "PUT",
        "/v1/acl/policy",
        {"Name": "cache", "Rules": 'node "o" { policy = "write" } service "cache" { policy = "write" }'},
    )
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "cache"}]})
    ask("PUT", "/v1/agent/check/pass/disk?note=synced")
    assert "rostra migrate follow" in host.attempt("attach", *host.source).err
    host.migrate("follow", *host.source)
    _front_and_undo(host)
    _registrations_reach_both_catalogs(host)
    _differences_are_reported(host)
    _restart(host)
    _move_sidecar(host)
    _cut_over_and_back(host)
    _retire(host)


def _front_and_undo(host: Host) -> None:
    assert "lacks Consul's node_meta" in host.attempt("front", *host.source).err
    host.migrate("attach", *host.source, *host.files)
    assert MANAGEMENT not in (host.processes.directory / "o/consul-agent.json").read_text()
    assert "would be redirected" in host.migrate("front", *host.source, "-preview")
    assert not is_fronted()
    with socket.create_connection((HOST, 8500), timeout=20) as older:
        host.migrate("front", *host.source)
        with pytest.raises(ConnectionResetError):
            older.recv(1)
    assert is_fronted()
    assert is_fronted("::1")
    context = ssl.create_default_context(cafile=host.cert)
    context.set_alpn_protocols(["h2", "http/1.1"])
    with urllib.request.urlopen(f"https://{HOST}:8501/v1/kv/watched?raw&token={MANAGEMENT}", context=context) as reply:
        assert reply.read() == b"first"
    with closing(Asked(HOST, 8500)) as anonymous:
        assert anonymous("PUT", "/v1/kv/watched", "refused")[0] == 403
    with ThreadPoolExecutor() as pool:
        watcher = pool.submit(watch_until, "watched", "direct")
        host.migrate("front", "-undo")
        assert not is_fronted()
        ask("PUT", "/v1/kv/watched", "direct")
        watcher.result()
    host.migrate("attach", "-undo")
    assert not run(["nft", "list", "ruleset"]).out
    assert not run(["ss", "-Hltun", "sport >= :28500 and sport <= :28502"]).out
    assert not host.ask("/v1/agent/services")
    host.migrate("front", *host.source)
    assert "already fronted" in host.migrate("front", *host.source)


def _registrations_reach_both_catalogs(host: Host) -> None:
    def expect_passing(count: int) -> None:
        path = "/v1/health/service/db?passing"
        eventually("both catalogs agree", lambda: len(host.ask(path)) == len(ask_consul(path)) == count)

    ask("PUT", "/v1/agent/service/register", {"Name": "db", "Address": "10.0.0.7", "Check": {"TTL": "10m"}})
    ask("PUT", "/v1/agent/check/pass/service:db")
    expect_passing(1)
    assert dig_short(HOST, 8600, "db.service.consul") == ["10.0.0.7"]
    ask("PUT", "/v1/agent/service/maintenance/db?enable=true")
    expect_passing(0)
    ask("PUT", "/v1/agent/service/maintenance/db?enable=false")
    expect_passing(1)
    ask("PUT", "/v1/agent/service/deregister/db")
    expect_passing(0)


def _differences_are_reported(host: Host) -> None:
    def differences() -> list[str]:
        ask("GET", "/v1/health/service/web")
        dig_short(HOST, 8600, "web.service.consul", "SRV", "+nocookie")
        return list(host.status()["Differences"])

    own = host.agent.ports.http
    ask("PUT", "/v1/agent/service/register", {"Name": "web", "ID": "stray", "Port": 4711}, port=own)
    eventually("HTTP and DNS differ", lambda: len(differences()) == 2, 30, 0.5)
    assert all("only Rostra has" in one and "4711" in one for one in differences())
    assert "service stray is missing from Consul's catalog" in host.attempt("host").out
    ask("PUT", "/v1/agent/service/deregister/stray", port=own)
    eventually("nothing differs", lambda: not differences(), 30, 0.5)


def _restart(host: Host) -> None:
    host.agent.process.kill_tree()
    with pytest.raises(ConnectionRefusedError):
        ask("PUT", "/v1/kv/watched", "bypassed")
    host.migrate("front", "-undo", "-force")
    assert not is_fronted()
    host.processes.restart(host.agent)
    eventually("the agent misses the redirect", lambda: "was removed" in str(host.status()["Problems"]), 30)
    assert host.attempt("cut-over").status == 2
    host.migrate("front", *host.source)
    assert ask("GET", "/v1/kv/watched?raw") == "direct"


def _move_sidecar(host: Host) -> None:
    proxy = host.processes.start([CONSUL, "connect", "proxy", "-sidecar-for=web", f"-token={MANAGEMENT}"])
    eventually("Consul's sidecar works", mesh_call, 30)
    assert "-stop" in host.attempt("sidecar", "web").err
    with ThreadPoolExecutor() as pool:
        moving = pool.submit(host.migrate, "sidecar", f"-stop=kill -9 {proxy.pid}", "web")
        proxy.wait(30)
        assert mesh_call(), "a call waits while no proxy listens"
        moving.result()
    host.migrate("sidecar", "-undo", "web")
    with pytest.raises(ConnectionRefusedError):
        mesh_call()
    ask("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
    eventually("the entry is copied", lambda: host.ask("/v1/config/service-defaults/web"))
    host.migrate("sidecar", "web")
    eventually("Rostra's sidecar works", mesh_call, 30)
    assert "envoy" in run(["ss", "-Htlnp", f"sport = :{UPSTREAM_PORT}"]).out


def _cut_over_and_back(host: Host) -> None:
    session = ask("PUT", "/v1/session/create", {"TTL": "5m"})["ID"]
    assert ask("PUT", f"/v1/kv/lock?acquire={session}")
    for step, command in enumerate(("cut-over", "go-back", "cut-over")):
        eventually(
            "the step is possible", lambda command=command: not host.attempt(command, "-preview").status, 30, 0.5
        )
        with ThreadPoolExecutor() as pool:
            watcher = pool.submit(watch_until, "watched", command)
            # The step undoes itself at this limit. The default of 3 s is too short on a busy machine.
            moving = pool.submit(host.migrate, command, f"-hold={HOLD_S_MAX:g}s")
            written = 0
            while not moving.done():
                assert ask("PUT", f"/v1/kv/during/{step}/{written}?cas=0")
                written += 1
            moving.result()
            ask("PUT", "/v1/kv/watched", command)
            watcher.result()
        assert len(ask("GET", f"/v1/kv/during/{step}/?keys")) == written
        assert ask("PUT", f"/v1/session/renew/{session}")
        assert ask("GET", "/v1/kv/lock")[0]["Session"] == session
    assert "Rostra is the home" in host.attempt("front", "-undo").err


def _retire(host: Host) -> None:
    flags = [*host.source, *host.files]
    token = ask("PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "job"}]})
    ask("PUT", f"/v1/agent/service/register?token={token['SecretID']}", {"Name": "job"})
    ask("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    assert "the token of service job no longer exists" in host.attempt("retire", *flags, "-preview").err
    ask("PUT", "/v1/agent/service/deregister/job")
    assert "not final" in host.attempt("retire", *flags).err
    host.migrate("finalize")
    host.migrate("retire", *flags)
    assert host.consul.wait(10) == 0
    assert "dnat" not in run(["nft", "list", "ruleset"]).out
    assert not host.status()["Attached"]
    ask("PUT", "/v1/agent/check/pass/service:web")
    assert mesh_call()
    socket.create_connection((HOST, 8502)).close()
    host.agent.process.stop()
    assert "task exited" not in host.agent.process.log
    assert "internal error" not in host.agent.process.log
    host.agent.argv = [word for word in host.agent.argv if not word.startswith(("-http-port", "-dns-port"))]
    host.processes.restart(host.agent, wait=False)  # it now has Consul's ports
    eventually("DNS answers on Consul's port", lambda: dig_short(HOST, 8600, "web.service.consul") == [HOST], 10)
    assert eventually("the server is back", lambda: ask("GET", "/v1/kv/watched?raw"), 30) == "cut-over"
    assert ask("GET", "/v1/agent/service/web-sidecar-proxy")["Port"] == 19000
    kinds = {check_id: check["Type"] for check_id, check in ask("GET", "/v1/agent/checks").items()}
    assert kinds == {"disk": "ttl", "service:web": "ttl", "service:web-sidecar-proxy": "tcp"}


@pytest.fixture
def following(namespace: None, processes: Processes, tmp_path: Path) -> Host:
    """A host whose Consul shows DNS clients only the node, and whose Rostra agent has a token as after a join."""
    host = Host(processes, tmp_path, keeps_tokens=True)
    ask(
        "PUT",
        "/v1/agent/token/agent",
        {"Token": OF_ROSTRA},
        port=host.agent.ports.http,
        **{"X-Consul-Token": OF_ROSTRA},
    )
    ask("PUT", "/v1/acl/token", {"SecretID": OF_CACHE, "Policies": [{"Name": "global-management"}]})
    ask("PUT", "/v1/acl/policy", {"Name": "nodes", "Rules": 'node_prefix "" { policy = "read" }'})
    ask("PUT", "/v1/acl/token/00000000-0000-0000-0000-000000000002", {"Policies": [{"Name": "nodes"}]})
    ask("PUT", "/v1/agent/service/register", {"Name": "hidden"})
    host.migrate("follow", *host.source)
    return host


@pytest.mark.long
def test_front_relays_no_request_of_a_foreign_page_without_a_token(following: Host) -> None:
    following.migrate("front", *following.source, *following.files)
    rebound = {"Host": "page.test:8500", "Origin": "http://page.test:8500"}
    for page in ({"Origin": "http://page.test"}, rebound, rebound | {"X-Rostra-Relay": "consul"}):
        with closing(Asked(HOST, 8500)) as connection:
            assert connection("GET", "/v1/catalog/nodes", **page)[0] == 403
        assert ask("GET", "/v1/catalog/nodes", **page)
    with closing(Asked(HOST, 8500)) as connection:
        assert connection("GET", "/v1/catalog/nodes", Host="page.test:8500")[0] == 200


@pytest.mark.long
def test_names_that_consul_hides_stay_hidden(following: Host) -> None:
    def is_hidden() -> bool:
        eventually("DNS answers", lambda: dig_short(HOST, 8600, "o.node.consul") == [HOST], 30)
        response = dig(HOST, 8600, "hidden.service.consul")
        assert "status: NXDOMAIN" in response or "ANSWER: 1," in response, response
        return "status: NXDOMAIN" in response

    host = following
    assert is_hidden()
    host.migrate("front", *host.source, *host.files)
    assert is_hidden()
    ask("PUT", "/v1/agent/token/default", {"Token": OF_CACHE})
    assert not is_hidden()
    ask("PUT", "/v1/agent/token/default", {"Token": ""})
    assert is_hidden()
    host.agent.process.stop()
    host.processes.restart(host.agent)
    assert is_hidden()
    for step in ("cut-over", "finalize"):
        eventually(step, lambda step=step: host.migrate(step), 60, 0.5)
    host.migrate("retire", *host.source, *host.files)
    assert is_hidden()


def set_rules(*rules: str) -> None:
    chain = f"chain c {{ type nat hook output priority -100; {'; '.join(rules)}; }}"
    assert not run(["nft", f"add table inet own; delete table inet own; table inet own {{ {chain}; }}"]).err


@pytest.mark.long
def test_retire_fails_for_a_rule_whose_clients_would_lose_hosts_or_their_port(following: Host) -> None:
    host = following
    flags = [*host.source, *host.files]
    host.migrate("front", *flags)
    set_rules("udp dport 53 redirect to :8600")

    preview = host.attempt("retire", *flags, "-preview")

    assert preview.status == 1
    assert "bypasses Rostra's redirect" in preview.err
    host.migrate("retire", *flags, "-preview", "-force")
    set_rules("udp dport 53 redirect to :28502")
    host.migrate("retire", *flags, "-preview")
    for step in ("cut-over", "finalize"):
        eventually(step, lambda step=step: host.migrate(step), 60, 0.5)

    retired = host.attempt("retire", *flags)

    assert "Retired:" in retired.out
    assert retired.status == 1
    assert "change its target to port 8600 now" in retired.err


@pytest.mark.long
def test_front_names_the_hosts_rules_that_bypass_it(following: Host) -> None:
    def named(*words: str) -> list[str]:
        done = following.attempt("front", *words)
        assert done.status == 0, done
        return [line.split("`")[1] for line in done.err.splitlines() if line.startswith("Warning")]

    bypassing = ["udp dport 53 redirect to :8600", "tcp dport 80 dnat ip6 to [::1]:8500"]
    set_rules(*bypassing, "udp dport 54 dnat ip to 192.0.2.1:8600", "udp dport 55 redirect to :860")
    assert named(*following.source, *following.files) == bypassing

    set_rules("udp dport 53 redirect to :28502")
    assert named(*following.source, "-preview") == []
    assert dig_short(HOST, 53, "o.node.consul") == [HOST]
    assert named("-undo") == ["udp dport 53 redirect to :28502"]

    for number, program in enumerate(filter(shutil.which, ("iptables", "iptables-legacy")), 56):
        rule = f"-A OUTPUT -p udp -m udp --dport {number} -j REDIRECT --to-ports 8600"
        assert not run([program, "-t", "nat", *rule.split()]).status
        assert rule in named(*following.source, "-preview")
