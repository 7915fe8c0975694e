"""Proxies follow host names, and try both address families. The agent resolves names only from its own /etc/hosts."""

import socket
from contextlib import closing

import pytest

from rostra.runtime.network import names
from tests.support.hosts.doctor import why_not
from tests.support.marks import long_except
from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, Agent, Ports, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, App, ask, caller, mesh_client, needs_envoy, reaches, serve, status, write

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    needs_envoy,
    pytest.mark.skipif("::1" not in names.loopbacks(), reason="needs IPv6"),
]


def app_at(host, name, port=0):
    app = App("127.0.0.1", name)
    app.close()
    app.host = host
    app.port = port or app.port
    app.start()
    return app


@pytest.fixture(scope="module")
def agent(module_processes):
    if reason := why_not():
        pytest.skip(reason)
    directory = module_processes.directory
    host = new_host()
    ports = Ports.free(host)
    files = {"hosts": "", "nsswitch.conf": "hosts: files", "host.conf": "multi on", "resolv.conf": f"nameserver {host}"}
    for name, text in files.items():
        (directory / name).write_text(text + "\n")
    mounts = "".join(f"mount --bind {directory}/{name} /etc/{name}; " for name in files)
    argv = ["unshare", "-m", "sh", "-ec", mounts + 'exec "$@"', "sh", *ROSTRA, "agent", "-dev", ONE_THREAD]
    argv += ["-node=n1", f"-bind={host}", f"-client={host}", *ports.flags]
    agent = Agent("n1", host, ports, module_processes.start(argv), argv, None, module_processes.env)
    eventually("the agent is ready", agent.is_registered, 15)
    return agent


@pytest.mark.parametrize("engine", long_except(["builtin", "envoy", "http"], "envoy"))
def test_localhost_is_either_loopback_address(agent, engine):
    config = {"protocol": "http"} if engine == "http" else {"engine": engine}
    exposed = agent.host, free_port(agent.host)
    with closing(app_at("::1", engine)) as app:
        paths = [{"Path": "/", "ListenerPort": exposed[1], "LocalPathPort": app.port}] * (engine == "http")
        public = serve(agent, engine, app, LocalServiceAddress="localhost", Config=config, Expose={"Paths": paths})
        ways = caller(agent, f"to-{engine}", engine) + [exposed] * len(paths)
        for at in ways:
            reaches(at, engine)
        assert "accepts connections on localhost" in agent.rostra("mesh", "check", engine).out
        app.close()
        with socket.create_connection(public, 60) as plain, pytest.raises(OSError, match=r"EOF|reset"):
            mesh_client(agent, "web").wrap_socket(plain)  # the probe finds no application
        app.host = "127.0.0.1"
        app.start()
        for at in ways:
            reaches(at, engine)


@pytest.mark.long
def test_authorization_server_on_localhost_may_listen_on_ipv6(agent):
    with closing(app_at("::1", "authz")) as authz, closing(App(agent.host, "guarded")) as app:
        server = {"HttpService": {"Target": {"URI": f"localhost:{authz.port}", "Timeout": "20s"}}}
        extension = {"Name": "builtin/ext-authz", "Arguments": {"Config": server}}
        write(agent, entry("service-defaults", "guarded", Protocol="http", EnvoyExtensions=[extension]))
        serve(agent, "guarded", app)
        reaches(*caller(agent, "to-guarded", "guarded"), "guarded")
        assert authz.seen
        eventually("the check passes", lambda: agent.said("mesh", "check", "guarded"), 20, 0.5)


@pytest.mark.long
def test_external_service_follows_its_name(agent, module_processes):
    hosts = module_processes.directory / "hosts"
    with closing(app_at("::1", "old")) as old, closing(app_at(new_host(), "new", old.port)) as new:
        hosts.write_text(f"{new_host()} pay.test\n::1 pay.test\n")
        link = entry("terminating-gateway", "exit", Services=[{"Name": "pay"}])
        write(agent, link, entry("service-defaults", "pay", Protocol="http"))
        gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
        for service in (gateway, {"Name": "pay", "Address": "pay.test", "Port": old.port}):
            agent.api.done("/v1/agent/service/register", service)
        (at,) = caller(agent, "to-pay", "pay")
        reaches(at, "old")
        assert ask(at).json()["headers"]["host"][0].startswith("pay.test")

        hosts.write_text(f"{new.host} pay.test\n")
        eventually("the new address is used", lambda: ask(at).headers["x-app"] == "new", 30, 0.2)

        hosts.write_text("")
        eventually("the lookup fails", lambda: "previous addresses" in str(status(agent, "exit")["Notes"]), 30, 0.2)
        reaches(at, "new")


@pytest.mark.long
def test_envoy_does_not_resolve_a_name_during_the_agents_first_lookup(agent, module_processes):
    """The agent asks a name server that never responds. Envoy's resolver would find the name in /etc/hosts."""
    files = module_processes.directory
    with closing(App(agent.host, "slow")) as app, socket.socket(type=socket.SOCK_DGRAM) as name_server:
        write(agent, entry("terminating-gateway", "out", Services=[{"Name": "slow"}]))
        write(agent, entry("service-defaults", "slow", Protocol="http"))
        gateway = {"Name": "out", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
        agent.api.done("/v1/agent/service/register", gateway)
        (at,) = caller(agent, "to-slow", "slow")
        eventually("the gateway is called", lambda: "x-envoy-upstream-service-time" in ask(at).headers, 30)
        name_server.bind((agent.host, 53))
        (files / "hosts").write_text(f"{app.host} slow.test\n")
        (files / "nsswitch.conf").write_text("hosts: files [SUCCESS=continue] dns\n")
        (files / "resolv.conf").write_text(f"nameserver {agent.host}\noptions timeout:2 attempts:1\n")
        agent.api.done("/v1/agent/service/register", {"Name": "slow", "Address": "slow.test", "Port": app.port})
        eventually("the lookup fails", lambda: ask(at) and "no traffic" in str(status(agent, "out")["Notes"]), 30)
        (files / "nsswitch.conf").write_text("hosts: files\n")
        assert not app.seen
        reaches(at, "slow")


def test_envoy_listens_on_a_host_name(agent, module_processes):
    with (module_processes.directory / "hosts").open("a") as hosts:
        hosts.write(f"{agent.host} bound.test\n")
    with closing(App(agent.host, "bound")) as app:
        serve(agent, "bound", app, Config={"protocol": "http", "bind_address": "bound.test"})
        [at] = caller(agent, "to-bound", "bound")
        reaches(at, "bound")
        assert status(agent, "bound")["Problems"] == []
