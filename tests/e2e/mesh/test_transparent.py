"""Transparent mode with real nftables and curl, in two network namespaces: a host with web and api, and an outsider."""

import json
import os
import shutil
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.proxies.xds.program import user_ids
from tests.support.isolation import in_namespace, inside
from tests.support.mesh_entries import all_http, entry, intentions
from tests.support.processes import ROSTRA, Done, Processes, eventually, run
from tests.support.traffic import example, needs_envoy

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.netns, needs_envoy]

HOST = "10.77.0.1"
OUTSIDER = "10.77.0.2"
WEB_USER = "4242"
#: Further addresses of the outsider.
SECOND = "10.77.0.3"
THIRD = "10.77.0.4"


@dataclass
class Pair:
    """Ports can be fixed here: nobody else has these namespaces."""

    names: dict[str, str]
    units: Path

    def on(self, address: str, *argv: str, stdin: bytes = b"") -> Done:
        return run([*inside(self.names[address]), *argv], stdin=stdin)

    def get(self, url: str, on: str = HOST, user: str = WEB_USER) -> str:
        curl = ["curl", "-sg", "--noproxy", "*", "--connect-timeout", "2", f"http://{url}/name"]
        return self.on(on, "setpriv", f"--reuid={user}", *curl).out

    def put(self, path: str, body: Any) -> None:
        done = self.on(HOST, "curl", "-sfXPUT", "--noproxy", "*", "-d", json.dumps(body), f"127.0.0.1:8500/v1/{path}")
        assert done.status == 0, done

    def redirect(self, *flags: str) -> str:
        whose = "-proxy-id=web-sidecar-proxy", f"-proxy-uid={user_ids()[0]}", f"-uid={WEB_USER}"
        done = self.on(HOST, *ROSTRA, "connect", "redirect-traffic", *whose, f"-unit-dir={self.units}", *flags)
        assert done.status == 0, done
        return done.out


@pytest.fixture(scope="module")
def pair(module_processes: Processes) -> Iterator[Pair]:
    names = {HOST: f"rostra-t{os.getpid()}", OUTSIDER: f"rostra-s{os.getpid()}"}
    if (
        os.geteuid()
        or not all(map(shutil.which, ("ip", "nft", "curl", "dig")))
        or run(["unshare", "-n", "true"]).status
    ):
        pytest.skip("needs root, network namespaces, nft, curl and dig")
    pair = Pair(names, module_processes.directory / "units")
    pair.units.mkdir()
    try:
        for name in names.values():
            run(["ip", "netns", "add", name])
        pair.on(HOST, *f"ip link add eth0 type veth peer name eth0 netns {names[OUTSIDER]}".split())
        for own, other in ((HOST, OUTSIDER), (OUTSIDER, HOST)):
            lines = f"link set lo up\nlink set eth0 up\naddr add {own}/24 dev eth0\nroute add default via {other}\n"
            pair.on(own, "ip", "-batch", "-", stdin=f"{lines}addr add fd77::{own[-1]}/64 dev eth0 nodad\n".encode())
        module_processes.start(
            [*inside(names[HOST]), *ROSTRA, "agent", "-server", "-bootstrap", f"-bind={HOST}", "-data-dir=data"],
            cwd=module_processes.directory,
        )
        for address, name, port in ((HOST, "web", 80), (HOST, "api", 81), (OUTSIDER, "out", 80), (OUTSIDER, "ssh", 22)):
            (page := module_processes.directory / name).mkdir()
            (page / "name").write_text(name)
            module_processes.start([*inside(names[address]), sys.executable, "-c", _PAGE, str(port)], cwd=page)
        certificate = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=x -keyout key -out cert"
        )
        for address, name in ((HOST, "web"), (OUTSIDER, "out")):
            page = module_processes.directory / name
            run(certificate.split(), cwd=page)
            https = ["openssl", "s_server", "-WWW", "-accept", "443", "-cert", "cert", "-key", "key"]
            module_processes.start([*inside(names[address]), *https], cwd=page)
        for address in (SECOND, THIRD):
            pair.on(OUTSIDER, "ip", "addr", "add", f"{address}/24", "dev", "eth0")
        eventually("the agent takes entries", lambda: pair.put("config", all_http()) is None, 20, 0.2)  # type: ignore[func-returns-value]
        for name, port, mode in (("web", 80, "transparent"), ("api", 81, "")):
            sidecar = {"SidecarService": {"Checks": [], "Proxy": {"Mode": mode}}}
            pair.put("agent/service/register", {"Name": name, "Port": port, "Connect": sidecar})
        eventually("the outsider reaches web", lambda: pair.get(HOST, OUTSIDER) == "web")
        yield pair
    finally:
        for name in names.values():
            run(["ip", "netns", "del", name])


_PAGE = """
import http.server, socket, socketserver, sys
socketserver.TCPServer.address_family = socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET
socketserver.ThreadingTCPServer(("", int(sys.argv[1])), http.server.SimpleHTTPRequestHandler).serve_forever()
"""


def test_unconfirmed_rules_expire(pair: Pair) -> None:
    assert "redirect to :15001" in pair.redirect("-dry-run")
    assert pair.on(HOST, "nft", "list", "ruleset").out == ""
    eventually("the outsider is out", lambda: pair.redirect("-undo-after=2s") and pair.get(HOST, OUTSIDER) != "web")
    eventually("the outsider is in again", lambda: pair.get(HOST, OUTSIDER) == "web", every_s=0.2)
    assert "not confirmed" in pair.redirect("-status")
    assert list(pair.units.iterdir()) == []


def test_application_reaches_services_by_name_and_external_hosts_while_allowed(pair: Pair) -> None:
    world = [OUTSIDER, *["[fd77::2]"] * (pair.get("[fd77::2]") == "out")]
    pair.redirect("-confirm")
    virtual = pair.on(HOST, "dig", "@127.0.0.1", "-p8600", "+short", "api.virtual.consul").out.strip()
    eventually("web reaches api", lambda: pair.get(f"{virtual}:22") == "api", 20, 0.2)
    assert pair.get(virtual, user="4243") == ""
    assert pair.get("240.0.0.1") == ""
    assert pair.get("127.0.0.1:15001") == ""
    assert {*map(pair.get, world)} == {"out"}
    pair.put("config", entry("mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True}))
    eventually("the world is closed", lambda: {*map(pair.get, world)} == {""})
    assert pair.get(f"{OUTSIDER}:22") == "ssh"
    assert pair.get(virtual) == "api"
    calls = ["curl", "-s", "127.0.0.1:8500/v1/connect/flows?source=web&destination=api"]
    eventually("both ends have counted", lambda: '"both"' in pair.on(HOST, *calls).out, every_s=0.2)


@pytest.mark.parametrize("protocol", ["tcp", "http"])
def test_destination_is_reached_through_its_gateway_and_only_if_allowed(pair: Pair, protocol: str) -> None:
    def by_name(name: str) -> str:
        scheme, port = ("http", 80) if protocol == "http" else ("https", 443)
        curl = [
            "curl",
            "-sk",
            "--noproxy",
            "*",
            "-m",
            "9",
            "--connect-to",
            f"::{THIRD}:{port}",
            f"{scheme}://{name}/name",
        ]
        return pair.on(HOST, "setpriv", f"--reuid={WEB_USER}", *curl).out

    pair.redirect("-confirm")
    by_address = {"Addresses": [OUTSIDER, SECOND], "Port": 80}
    named = {"Addresses": ["localhost"], "Port": 80 if protocol == "http" else 443}
    pair.put("agent/service/register", {"Name": "exit", "Kind": "terminating-gateway", "Port": 8443})
    pair.put("config", entry("terminating-gateway", "exit", Services=[{"Name": "ext"}, {"Name": "*"}]))
    pair.put("config", entry("mesh", "mesh"))
    for name, destination in (("ext", by_address), ("named", named)):
        pair.put("config", entry("service-defaults", name, Protocol=protocol, Destination=destination))
        pair.put("config", intentions(name, web="deny"))
    virtual = eventually(
        "DNS has it", lambda: pair.on(HOST, "dig", "@127.0.0.1", "-p8600", "+short", "ext.virtual.consul").out.strip()
    )

    def reached() -> list[str]:
        found = [*map(pair.get, (OUTSIDER, SECOND, virtual, THIRD)), by_name("localhost"), by_name("other.test")]
        return [one if one in ("out", "web") else "" for one in found]

    eventually("only the others pass", lambda: reached() == ["", "", "", "out", "", "out"], 10, 0.2)
    pair.put("config", entry("mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True}))
    for name in ("ext", "named"):
        pair.put("config", intentions(name, web="allow"))
    # The gateway resolves the host name itself, to its own host.
    eventually("only destinations pass", lambda: reached() == ["out", "out", "out", "", "web", ""], 10, 0.2)
    pair.put("config/apply", {"Delete": ["service-defaults/ext", "service-defaults/named"]})


def test_expired_trial_restores_the_confirmed_rules(pair: Pair) -> None:
    pair.redirect("-confirm")
    trial = "-undo-after=2s", "-exclude-inbound-port=80"
    eventually("the trial lets the outsider in", lambda: pair.redirect(*trial) and pair.get(HOST, OUTSIDER) == "web")
    eventually("it is over", lambda: pair.redirect("-status").startswith("Redirected\n"), every_s=0.5)
    assert pair.get(HOST, OUTSIDER) == ""


def test_permissive_mode_admits_and_reports_outsiders_and_undo_cleans_up(pair: Pair) -> None:
    pair.redirect("-confirm")
    pair.on(HOST, "nft", "flush", "ruleset")  # as a boot does
    (unit,) = pair.units.glob("*.wants/*")
    assert pair.on(HOST, *unit.read_text().partition("ExecStartPre=")[2].partition("\n")[0].split()).status == 0
    assert pair.get(HOST, OUTSIDER) == ""
    pair.put("config/apply", {"Write": example("Permissive mutual TLS")})
    eventually("the outsider is admitted", lambda: pair.get(HOST, OUTSIDER) == "web")
    assert f"{OUTSIDER} connected without the mesh" in pair.redirect("-status")
    list_unknown_flows = ["curl", "-s", "127.0.0.1:8500/v1/connect/flows?source=(unknown)"]
    eventually(
        "it is a flow",
        lambda: '"Secured":false' in pair.on(HOST, *list_unknown_flows).out.replace(" ", ""),
        every_s=0.2,
    )
    pair.redirect("-undo")
    assert pair.on(HOST, "nft", "list", "ruleset").out == ""
    assert list(pair.units.rglob("rostra*")) == []


#: Prints the source port of a connection, after the other end has closed it.
_ENDED_CONNECTION = """
import encodings.idna, os, socket, sys
os.setuid(int(sys.argv[1]))
with socket.create_connection((sys.argv[2], 80), source_address=("", 0)) as client:  # shared with no other socket
    client.sendall(b"GET /name HTTP/1.0\\r\\n\\r\\n")
    while client.recv(4096):
        continue
    print(client.getsockname()[1])
"""


def test_open_connection_survives_new_rules_on_a_host_without_ss(pair: Pair, tmp_path: Path) -> None:
    pair.redirect("-undo")
    (tmp_path / "nft").symlink_to(str(shutil.which("nft")))
    redirect = "connect", "redirect-traffic", "-proxy-id=web-sidecar-proxy", f"-proxy-uid={user_ids()[0]}"
    with ExitStack() as stack:
        stack.callback(pair.redirect, "-undo")
        clients = []
        for address in (OUTSIDER, *["fd77::2"] * (pair.get("[fd77::2]") == "out")):
            connect = partial(socket.create_connection, (address, 80), 120)
            clients.append(stack.enter_context(in_namespace(pair.names[HOST], connect)))

        done = pair.on(HOST, "env", f"PATH={tmp_path}", *ROSTRA, *redirect)

        assert done.status == 0, done
        for client in clients:
            client.sendall(b"GET /name HTTP/1.0\r\n\r\n")
            assert client.recv(4) == b"HTTP"
        assert done.err == ""


def test_keeper_restores_flushed_rules_and_closes_only_the_connections_that_bypassed_them(
    pair: Pair, module_processes: Processes
) -> None:
    def connect(source: str, address: str, port: int, user: int = int(WEB_USER), own_port: int = 0) -> socket.socket:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        client = stack.enter_context(in_namespace(pair.names[source], lambda: socket.socket(family)))
        os.fchown(client.fileno(), user, -1)
        client.settimeout(120)
        client.bind(("", own_port))
        client.connect((address, port))
        return client

    with ExitStack() as stack:
        pair.redirect("-undo")
        kept = [connect(OUTSIDER, HOST, 80), connect(HOST, OUTSIDER, 80)]
        pair.redirect("-confirm", f"-exclude-outbound-cidr={SECOND}")
        redirected = sys.executable, "-c", _ENDED_CONNECTION, WEB_USER, OUTSIDER
        tracked_port = eventually("a connection has been redirected", lambda: pair.on(HOST, *redirected).out, 20)
        pair.on(HOST, "nft", "flush", "ruleset")
        bypassing = [connect(HOST, OUTSIDER, 80, own_port=int(tracked_port))]  # its predecessor is still tracked
        kept += [connect(OUTSIDER, HOST, 81), connect(HOST, HOST, 80), connect(HOST, OUTSIDER, 80, user=4243)]
        kept += [connect(HOST, OUTSIDER, 22), connect(HOST, SECOND, 80)]
        bypassing += [connect(OUTSIDER, HOST, 80), connect(HOST, OUTSIDER, 80)]
        if pair.get("[fd77::2]") == "out":
            bypassing += [connect(OUTSIDER, "fd77::1", 80), connect(HOST, "fd77::2", 80)]

        keep = [*ROSTRA, "connect", "keep-redirect", *pair.units.glob("*.nft")]
        keeper = module_processes.start([*inside(pair.names[HOST]), *keep])
        stack.callback(pair.redirect, "-undo")
        stack.callback(keeper.popen.wait)
        stack.callback(keeper.popen.kill)
        eventually("connections are closed", lambda: "Closed" in keeper.log, 30)
        for client in bypassing:
            with pytest.raises(ConnectionError):
                client.recv(1)
        for client in kept:
            client.sendall(b"GET /name HTTP/1.0\r\n\r\n")
            assert client.recv(4) == b"HTTP"

        pair.on(HOST, "nft", "flush", "ruleset")
        eventually("the rules return again", lambda: keeper.log.count("is restored") == 2, 30)
        pair.redirect("-undo-after=10m")
        assert "s more; then the confirmed rules" in pair.redirect("-status")
