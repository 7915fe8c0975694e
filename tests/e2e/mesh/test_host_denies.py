"""Root acts on its own host through the agent's private socket, with and without servers."""

import json
import os
import socket
import sys
import uuid
from contextlib import ExitStack, closing
from http.client import HTTPResponse

import pytest

from rostra.cli.commands.shared import local_agent
from rostra.cli.main import main
from rostra.mesh.support import RECEIVERS
from tests.support import every_proxy
from tests.support.ansible import IS_HERE, Ansible
from tests.support.every_proxy import EveryProxy
from tests.support.mesh.connections import UPGRADE, echoes, gets_closed
from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, ProcessCluster, eventually, free_port
from tests.support.releases import VERSIONS, release
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    caller,
    mesh_client,
    needs_envoy,
    over_tls,
    serve,
    status,
    who,
    write,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

NOBODY = 65534
DENY = "/v1/connect/host-denies?source=web&destination=db"
ALLOW_ALL = entry("service-intentions", "*", Sources=[{"Name": "*", "Action": "allow"}])


def started(processes, *flags):
    """Return a cluster with ACLs, whose default token is a management token."""
    secret = uuid.uuid4()
    tokens = f'tokens {{ initial_management = "{secret}", default = "{secret}" }}'
    acl = f'-hcl=acl {{ enabled = true, default_policy = "deny", {tokens} }}'
    cluster = ProcessCluster(processes, ["s1"], ["c1"], acl, ONE_THREAD, *flags)
    cluster.start()
    cluster.wait_until_healthy()
    write(cluster.agents["c1"], ALLOW_ALL)
    return cluster


def as_root(processes, agent, command, statuses=(0,)):
    """Run a command on the private socket, with an unknown token in the environment."""
    environment = {"CONSUL_HTTP_ADDR": f"unix://{agent.data_dir}/agent.sock", "CONSUL_HTTP_TOKEN": str(uuid.uuid4())}
    done = processes.rostra(*command.split(), timeout_s=60, **environment)
    assert done.status in statuses, done
    return done


def on_socket(agent, request, user=0):
    """Return the status and body of a request with an unknown token. The socket is made accessible to `user`."""
    path = agent.data_dir / "agent.sock"
    os.chown(path, user, -1)
    descriptor = os.open(path, os.O_PATH)
    with socket.socket(socket.AF_UNIX) as connection:
        os.seteuid(user)
        try:
            connection.connect(f"/proc/self/fd/{descriptor}")
        finally:
            os.seteuid(0)
            os.close(descriptor)
        connection.sendall(f"{request} HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {uuid.uuid4()}\r\n\r\n".encode())
        with HTTPResponse(connection) as response:
            response.begin()
            return response.status, response.read()


def responder(address):
    try:
        return who(ask(address))
    except OSError:
        return None


def websocket(connection):
    connection.sendall(UPGRADE + b"\r\n")
    assert connection.recv(4096).startswith(b"HTTP/1.1 101")
    return connection


def test_only_root_can_act_and_other_hosts_show_the_deny(processes):
    cluster = started(processes)
    client = cluster.agents["c1"]
    server = cluster.agents["s1"]
    uri = client.api.get("/v1/agent/connect/ca/leaf/web").json()["ServiceURI"]
    client.api.done("/v1/agent/service/register", {"Name": "db"})

    def is_authorized():
        body = {"Target": "DB", "ClientCertURI": uri}
        return client.api.request("POST", "/v1/agent/connect/authorize", body).json()["Authorized"]

    assert is_authorized()
    assert client.api.put(DENY).status == 403
    assert on_socket(client, "GET /v1/connect/connections")[0] == 403
    for request in (
        f"DELETE {DENY}",
        f"PUT {DENY}",
        f"GET {DENY}&local",
        "PUT /v1/agent/maintenance?enable=true",
        "PUT /v1/agent/service/maintenance/db?enable=true",
        "GET /v1/agent/checks",
        "GET /v1/connect/connections?local",
        "DELETE /v1/connect/connections?local&source=web",
    ):
        assert [on_socket(client, request, user)[0] for user in (NOBODY, 0)] == [403, 200], request
    assert not is_authorized()
    eventually("it is reported", lambda: "c1 denies web => db" in server.api.get("/v1/agent/conditions").text, 30)
    checked = server.rostra("intention", "check", "web", "db")
    assert checked.status == 1
    assert "web => db on c1" in checked.err
    powerless = server.api.put("/v1/acl/token", {}).json()["SecretID"]
    for agent in (client, server):
        assert agent.api.get(f"{DENY}&token={powerless}").json()["Denies"] == []
    assert json.loads(on_socket(client, f"DELETE {DENY}")[1])["Changed"]
    assert is_authorized()
    eventually("the removal is reported", lambda: "host denies" not in server.api.get("/v1/agent/conditions").text, 40)


@needs_envoy
@pytest.mark.long
def test_every_proxy_denies_through_a_reboot_and_the_return_of_the_servers(processes, monkeypatch):
    cluster = started(processes, "-hcl=offline_start { mesh = true }")
    client = cluster.agents["c1"]
    callers = {name: mesh_client(client, name) for name in ("web", "intruder")}
    monkeypatch.setattr(every_proxy, "mesh_client", lambda agent, source: callers[source])
    with EveryProxy(client) as proxies:
        by_path = {"Name": "intruder", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
        write(client, ALLOW_ALL, entry("service-intentions", "envoy-http", Sources=[by_path]))

        def passes(source):
            return {proxies.passes(proxy, source=source) for proxy in RECEIVERS}

        def streams(source):
            return [websocket(proxies.enter_context(proxies.connect(one, source=source).sock)) for one in RECEIVERS]

        eventually("all proxies work", lambda: passes("web") == passes("intruder") == {True}, 60, 0.2)
        eventually("no listener moves", lambda: not proxies.shares_a_port(), 60, 0.2)
        kept = streams("web")
        closed = streams("intruder")
        cluster.agents["s1"].process.kill_tree()
        as_root(processes, client, "intention block intruder *")
        assert all(map(gets_closed, closed))
        assert passes("intruder") == {False}
        assert all(map(echoes, kept))
        assert "rostra intention block" in client.rostra("intention", "create", "-deny", "a", "b").err

        client.process.kill_tree()
        cluster.start("c1")
        eventually("all proxies work again", lambda: passes("web") == {True}, 60, 0.2)
        assert passes("intruder") == {False}
        assert "(host deny)" in as_root(processes, client, "intention explain intruder builtin", [1]).out
        killed = streams("web")
        as_root(processes, client, "connections kill -local -source=web")
        assert all(map(gets_closed, killed))

        cluster.start("s1")
        eventually("it is reported", lambda: "intruder" in cluster.agents["s1"].said("intention", "blocks"), 60, 1)
        assert passes("intruder") == {False}
        as_root(processes, client, "intention unblock intruder *")
        eventually("the caller is allowed", lambda: passes("intruder") == {True}, 20)


@needs_envoy
@pytest.mark.long
@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_maintenance_reaches_dns_and_mesh_callers_without_servers(processes, protocol):
    cluster = started(processes)
    client = cluster.agents["c1"]
    write(client, entry("service-defaults", "db", Protocol=protocol))
    (upstream,) = caller(client, "web", "db")
    seen = set()

    def only(*names):
        found = {responder(upstream) for _ in range(30)}
        seen.update(found)
        return found == set(names)

    with ExitStack() as stack:
        for name in ("db-1", "db-2"):
            serve(client, "db", stack.enter_context(closing(App(client.host, name))))
        eventually("both respond", lambda: only("db-1", "db-2"), 30)
        streams = [websocket(stack.enter_context(socket.create_connection(upstream, 20))) for _ in range(8)]
        assert len(client.dig("db.service.consul", "SRV")) == 2
        seen.clear()
        cluster.agents["s1"].process.kill_tree()
        as_root(processes, client, "maint -enable -service=db-2")
        eventually("one responds", lambda: only("db-1"), 30)
        eventually("DNS has one", lambda: len(client.dig("db.service.consul", "SRV")) == 1, 30, 0.2)
        assert all(map(echoes, streams))
        as_root(processes, client, "maint -disable -service=db-2")
        eventually("both respond again", lambda: only("db-1", "db-2"), 60, 0.2)
        assert seen == {"db-1", "db-2"}
        as_root(processes, client, "maint -enable")
        eventually("none responds", lambda: responder(upstream) in (None, 503), 30)
        eventually("DNS has none", lambda: not client.dig("db.service.consul"), 30, 0.2)
        assert "c1" in as_root(processes, client, "maint").out
        cluster.start("s1")
        eventually("listeners open", lambda: "refuse new" not in client.api.get("/v1/agent/conditions").text, 60, 0.5)


@pytest.mark.long
def test_proxies_for_which_the_agent_has_no_snapshot(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"], "-hcl=offline_start { dns = false }")
    cluster.start()
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    context = mesh_client(client, "web")
    ports = [free_port(client.host) for _ in range(2)]
    with ExitStack() as stack:
        app = stack.enter_context(closing(App(client.host, "db")))
        proxy = {"DestinationServiceName": "db", "LocalServiceAddress": app.host, "LocalServicePort": app.port}
        service = {"Kind": "connect-proxy", "Name": "p", "Address": client.host, "Port": ports[0], "Proxy": proxy}
        client.api.done("/v1/agent/service/register", service)
        ad_hoc = ["-service=db", f"-listen={client.host}:{ports[1]}", f"-service-addr={app.host}:{app.port}"]
        for flags in (["-proxy-id=p"], ad_hoc):
            processes.start([*ROSTRA, "connect", "proxy", f"-http-addr={client.api.address}", *flags])

        def opened(port):
            connection = socket.create_connection((client.host, port), 60)
            return websocket(stack.enter_context(context.wrap_socket(connection)))

        streams = eventually("both proxies work", lambda: [*map(opened, ports)], 30, 0.2)
        cluster.agents["s1"].process.kill_tree()
        client.process.kill_tree()
        cluster.start("c1")
        eventually("the agent responds", lambda: client.api.get(f"{DENY}&local").status == 200, 30)
        assert all(map(echoes, streams))
        assert "have not confirmed it: p." in as_root(processes, client, "intention block web db", [2]).err
        assert all(map(gets_closed, streams))


@needs_envoy
@pytest.mark.long
def test_proxies_of_an_earlier_release_obey_also_after_the_agent_has_stopped(processes):
    previous = release(VERSIONS[0], processes.directory / "previous")
    data = processes.directory / "data"
    processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}"], env=previous)
    eventually("the unit runs", (data / "proxies.lock").exists, 30)
    agent = processes.server("s1", ONE_THREAD, data_dir=data)
    eventually("the agent is ready", agent.is_registered, 30)
    write(agent, entry("service-defaults", "api", Protocol="http"))
    with ExitStack() as stack:
        for name in ("db", "api"):
            serve(agent, name, stack.enter_context(closing(App(agent.host, name))))
        upstreams = caller(agent, "web", "db", "api")
        eventually("both respond", lambda: [*map(responder, upstreams)] == ["db", "api"], 60, 0.2)
        streams = [websocket(stack.enter_context(socket.create_connection(one, 20))) for one in upstreams]
        as_root(processes, agent, "intention block web *")
        assert all(map(gets_closed, streams))
        assert "host deny web => *" in agent.rostra("mesh", "check", "web", "db").out
        agent.process.stop()
        assert {"db", "api"}.isdisjoint(map(responder, upstreams))


@pytest.mark.long
@pytest.mark.skipif(not IS_HERE, reason="needs Ansible: the extra `lab`")
def test_the_play_works_without_servers_and_names_unreachable_hosts(processes, tmp_path, monkeypatch, capsys):
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("c1")
    agent = cluster.agents["c1"]
    eventually("the agent responds", lambda: agent.api.get(f"{DENY}&local").status == 200, 30)
    failing_ssh = tmp_path / "ssh"
    failing_ssh.write_text("#!/bin/sh\nexit 255\n")
    failing_ssh.chmod(0o700)
    here = {"ansible_connection": "local", "ansible_become": False, "ansible_python_interpreter": sys.executable}
    inventory = tmp_path / "hosts.json"
    groups = {
        "rostra_servers": {"hosts": {"s1": {"ansible_ssh_executable": str(failing_ssh)}}},
        "rostra_agents": {"hosts": {"c1": here | {"rostra_data_dir": str(agent.data_dir)}}},
    }
    inventory.write_text(json.dumps(groups))
    ansible = Ansible(tmp_path)

    def play(variable, *flags):
        variables = f"rostra_block_source=web rostra_block_{variable}"
        return ansible.run("ansible-playbook", "-i", inventory, "rostra.rostra.block", "-e", variables, *flags)

    done = play("state=present")
    assert done.returncode != 0
    assert "s1 could not be reached" in done.stdout, done.stdout
    assert "changed: [c1]" in done.stdout, done.stdout
    assert agent.api.get(f"{DENY}&local").json()["Denies"]
    assert play("state=absent", "--limit=c1").returncode == 0
    assert not agent.api.get(f"{DENY}&local").json()["Denies"]

    directory = tmp_path / "rostra.d"
    directory.mkdir()
    settings = {"data_dir": str(agent.data_dir), "bind_addr": agent.host, "client_addr": agent.host}
    (directory / "a.json").write_text(json.dumps(settings | {"ports": {"http": agent.ports.http}}))
    monkeypatch.setattr(local_agent, "CONFIG_DIR", str(directory))
    assert main(["intention", "block", f"-http-addr={agent.api.address}", "a", "b"]) == 0, capsys.readouterr()


@needs_envoy
@pytest.mark.parametrize("shared", ["true", pytest.param("false", marks=pytest.mark.long)])
def test_envoy_denies_although_its_agent_has_restarted_without_servers(processes, shared):
    flags = ONE_THREAD, f'-hcl=proxy {{ tcp_engine = "envoy", shared = {shared} }}'
    cluster = ProcessCluster(processes, ["s1"], ["c1"], *flags)
    cluster.start()
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    client.process.stop()
    processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={client.data_dir}", f"-bind={client.host}"])
    eventually("the unit runs", (client.data_dir / "proxies.lock").exists, 30)
    cluster.start("c1")
    eventually("the agent is ready", cluster.agents["c1"].is_registered, 30)
    write(client, entry("service-defaults", "api", Protocol="http"))
    contexts = {name: mesh_client(client, name) for name in ("web", "intruder")}
    with ExitStack() as stack:
        sidecars = [serve(client, name, stack.enter_context(closing(App(client.host, name)))) for name in ("api", "db")]

        def opened(source):
            return [stack.enter_context(closing(over_tls(at, contexts[source], "sidecar"))) for at in sidecars]

        def served(source):
            return [responder(connection) for connection in opened(source)]

        def restart_agent():
            cluster.agents["c1"].process.kill_tree()
            cluster.start("c1")
            eventually("the agent responds", lambda: client.api.get(f"{DENY}&local").status == 200, 30)

        eventually("both respond", lambda: served("intruder") == ["api", "db"], 60, 0.2)
        idle = opened("intruder")[0]
        assert responder(idle) == "api"
        kept, closed = ([websocket(one.sock) for one in opened(source)] for source in ("web", "intruder"))
        cluster.agents["s1"].process.kill_tree()
        restart_agent()
        as_root(processes, client, "intention block intruder *")
        assert responder(idle) == 403
        assert served("intruder") == [403, None]
        assert all(map(gets_closed, closed))
        assert served("web") == ["api", "db"]
        assert all(map(echoes, kept))
        as_root(processes, client, "intention unblock intruder *")
        assert served("intruder") == ["api", "db"]

        as_root(processes, client, "intention block intruder db")
        restart_agent()
        assert served("intruder") == ["api", None]
        cluster.start("s1")
        eventually("the proxies are configured", lambda: (status(client, "db")["Envoy"] or {}).get("Current"), 60, 0.2)
        as_root(processes, client, "intention unblock intruder db")
        assert served("intruder") == ["api", "db"]
        assert all(map(echoes, kept))
