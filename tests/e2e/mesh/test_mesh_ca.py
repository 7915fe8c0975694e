"""The mesh's CA as an operator changes it: providers on one agent, and a rotation under load in a cluster."""

import json
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from rostra.runtime.tls.secret import generate_secret
from rostra.server.ca.issue import create_root
from tests.support.ca.verification import is_good
from tests.support.mesh.two_services import Mesh, register
from tests.support.outside_ca import A_CA, OutsideCa
from tests.support.processes import (
    Agent,
    Done,
    EchoServer,
    ProcessCluster,
    Processes,
    command_line,
    eventually,
    free_port,
    send,
)
from tests.support.real_vault import real_vault
from tests.support.repeating import repeating

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def ca(agent: Agent, *words: str, given: str = "") -> Done:
    return agent.rostra("connect", "ca", *words, stdin=given.encode())


def status(agent: Agent) -> Any:
    return agent.api.get("/v1/connect/ca/status").json()


def configure(agent: Agent, provider: str = "consul", **config: Any) -> Done:
    return ca(agent, "set-config", "-config-file=-", given=json.dumps({"Provider": provider, "Config": config}))


def active(agent: Agent) -> Any:
    """Once no other root waits."""
    eventually("the root signs", lambda: status(agent)["Step"] != "distributing", 30)
    return next(root for root in agent.api.get("/v1/connect/ca/roots").json()["Roots"] if root["Active"])


def new_leaf_is_good_under(agent: Agent, root_pem: str) -> bool:
    leaf = agent.api.get(f"/v1/agent/connect/ca/leaf/s{uuid4().hex}").json()
    return is_good(leaf["CertPEM"], root_pem, int(time.time() * 1000))


@pytest.fixture
def agent(processes: Processes) -> Agent:
    agent = processes.server("s1", f"-encrypt={generate_secret()}")
    eventually("its CA", lambda: agent.api.get("/v1/connect/ca/health").text == "passing")
    return agent


def test_ttl_change_keeps_the_root_and_key_change_rotates_it(agent: Agent, tmp_path: Path) -> None:
    first = active(agent)
    assert configure(agent, LeafCertTTL="2h").out == "Configuration updated!\n"
    shown = ca(agent, "get-config").out
    assert json.loads(shown)["Config"]["LeafCertTTL"] == "2h"
    assert ca(agent, "set-config", "-config-file=-", given=shown).status == 0
    ends = agent.api.get("/v1/agent/connect/ca/leaf/web").json()["ValidBefore"]
    assert ends < time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(time.time() + 3 * 3600))
    assert active(agent) == first

    assert "A rotation" in configure(agent, PrivateKeyType="rsa", PrivateKeyBits=2048).out
    second = active(agent)
    assert second["PrivateKeyType"] == "rsa"
    assert second["PrivateKeyBits"] == 2048
    assert [new_leaf_is_good_under(agent, root["RootCert"]) for root in (first, second)] == [True, True]

    saved = str(tmp_path / "saved")
    agent.said("snapshot", "save", saved)
    assert ca(agent, "rotate", "-rollback").status == 0
    assert active(agent)["ID"] == first["ID"]
    assert json.loads(ca(agent, "get-config").out)["Config"]["LeafCertTTL"] == "2h"
    assert ca(agent, "rotate", "-finish", "-force=s1").out == "No rotation is under way.\n"
    agent.said("snapshot", "restore", saved)
    found = status(agent)
    assert [root["Role"] for root in found["Roots"]] == ["former", "active"]
    assert found["Health"] == "passing"
    assert new_leaf_is_good_under(agent, second["RootCert"])


def test_rotate_prints_its_steps_and_ends_when_no_node_is_pending(agent: Agent) -> None:
    first = active(agent)
    done = ca(agent, "rotate")
    assert done.status == 0, done.out
    assert "Rotation complete. The old root stays trusted until 2" in done.out.splitlines()[-1], done.out
    assert active(agent)["ID"] != first["ID"]


@pytest.mark.long
def test_custom_root_is_accepted_once_and_its_key_is_never_shown(agent: Agent, tmp_path: Path) -> None:
    outside = OutsideCa(tmp_path / "ca")
    assert "PrivateKey must be an unencrypted EC or RSA key" in configure(agent, PrivateKey="x").err
    for said in ("A rotation", "updated!\n"):
        assert said in configure(agent, PrivateKey=outside.key_pem, RootCert=outside.root_pem).out
        assert active(agent)["RootCert"] == outside.root_pem
    assert "you supplied the active root" in ca(agent, "rotate").err
    assert configure(agent, PrivateKey="x", RootCert=outside.root_pem).status == 1
    assert "PRIVATE" not in ca(agent, "get-config").out + agent.process.log


@pytest.mark.long
def test_expiring_root_is_a_warning_and_then_critical(agent: Agent) -> None:
    for days_old, code in ((600, 429), (950, 503)):
        root, key_pem = create_root("old.consul", int(time.time() - days_old * 86400) * 1000, 1, ttl_s=1000 * 86400)
        assert configure(agent, PrivateKey=key_pem, RootCert=root["cert_pem"]).status == 0
        assert active(agent)["RootCert"] == root["cert_pem"]
        assert agent.api.get("/v1/connect/ca/health").status == code
        assert ca(agent, "status").status == 2


@pytest.mark.long
def test_external_root_is_validated_before_use(agent: Agent, tmp_path: Path) -> None:
    outside = OutsideCa(tmp_path / "ca")
    first = active(agent)
    assert "create one with `rostra connect ca csr`" in ca(agent, "import", "-", given=outside.root_pem).err
    request = ca(agent, "csr").out
    root = outside.root_pem
    for chain, told in (
        ("nothing", "expected a chain"),
        (outside.sign(request), "add the certificate of CN=corp-1"),
        (root, "does not match the request"),
        (outside.sign(request, days=1) + root, "needs a longer life"),
        (outside.sign(request) + first["RootCert"], "proxies would refuse"),
        (outside.sign(request, "basicConstraints=CA:false") + root, "proxies would refuse"),
        (outside.sign(request, A_CA + "extendedKeyUsage=serverAuth") + root, "proxies would refuse"),
        (outside.sign(request, A_CA + "nameConstraints=permitted;URI:.corp") + root, "proxies would refuse"),
    ):
        answer = agent.api.put("/v1/connect/ca/chain", {"Chain": chain})
        assert answer.status == 400, answer.text
        assert told in answer.text, answer.text
    assert "A rotation" in ca(agent, "import", "-", given=outside.sign(request) + root).out
    assert active(agent)["RootCert"] == root
    assert (
        ca(agent, "import", "-", given=outside.sign(ca(agent, "csr").out) + root).out
        == "The new intermediate certificate is now signing.\n"
    )
    assert [new_leaf_is_good_under(agent, one) for one in (first["RootCert"], root)] == [True, True]
    assert "the root is external" in ca(agent, "rotate").err


def test_vault_signs_the_intermediate_and_its_token_goes_nowhere_else(agent: Agent, tmp_path: Path) -> None:
    with real_vault(tmp_path) as vault:
        path, root_pem = vault.mount_with_root("768h")
        token = vault.token(vault.documented_policy(path))
        where = {"Address": vault.address, "RootPKIPath": path + "/"}
        refused = configure(agent, "vault", **where, Token="x").err
        assert f"Vault answers 403 to {path}/root/sign-intermediate" in refused
        done = configure(agent, "vault", **where, Token=token)
        assert done.status == 0
        assert "Warning: the intermediate is valid for only 76" in done.err
        assert active(agent)["RootCert"] == root_pem
        assert "the same as before" in ca(agent, "rotate").out
        assert (
            "must provide a Vault token" in configure(agent, "vault", **where | {"Address": vault.address + "/x"}).err
        )
        assert "Provider is missing" in configure(agent, "", LeafCertTTL="24h").err
        assert token not in ca(agent, "get-config").out + agent.process.log
        assert configure(agent).status == 0
        assert active(agent)["RootCert"] != root_pem
        assert new_leaf_is_good_under(agent, root_pem)  # Vault has cross-signed
        assert ca(agent, "rotate", "-rollback").status == 0
    assert status(agent)["Provider"] == "vault"
    assert new_leaf_is_good_under(agent, root_pem) is True
    assert "the request to Vault failed" in ca(agent, "rotate").err


@pytest.mark.long
def test_cluster_bootstraps_ca_and_entries_from_files_and_renews_vault_token(
    processes: Processes, tmp_path: Path
) -> None:
    with real_vault(tmp_path) as vault:
        token = vault.token("late")  # its policy does not exist yet
        hcl = f"""
        connect {{
          ca_provider = "vault"
          ca_config {{ address = "{vault.address}", token = "{token}", root_pki_path = "pki", leaf_cert_ttl = "2h" }}
        }}
        config_entries {{
          bootstrap {{ kind = "service-splitter", name = "api", splits = [{{ weight = 100 }}] }}
          bootstrap {{ kind = "proxy-defaults", name = "global", config {{ protocol = "http" }} }}
        }}"""
        agent = processes.server("s1", f"-encrypt={generate_secret()}", f"-hcl={hcl}")
        both = "proxy-defaults/global\nservice-splitter/api\n"
        eventually("the entries", lambda: agent.said("config", "list") == both)
        eventually("it says why there is no CA", lambda: "Vault answers 403" in agent.process.log)
        rules = [f'path "{path}" {{ capabilities = ["read", "update"] }}' for path in ("sys/mounts/pki", "pki/*")]
        vault.write("sys/policies/acl/late", policy="\n".join(rules))
        eventually("its CA", lambda: agent.api.get("/v1/connect/ca/health").text == "passing", 20)
        assert active(agent)["RootCert"].strip() == vault.call("GET", "pki/ca/pem").strip()
        assert json.loads(ca(agent, "get-config").out)["Config"]["LeafCertTTL"] == "2h"
        eventually(
            "a renewal", lambda: vault.call("GET", "auth/token/lookup-self", token=token)["data"]["last_renewal"]
        )
        assert token not in agent.process.log + agent.api.get("/v1/agent/self").text

        agent.api.done("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "grpc"}})
        agent.said("config", "delete", "-kind=service-splitter", "-name=api")
        agent.process.stop()
        processes.restart(agent)
        eventually("the missing one is back", lambda: agent.said("config", "list") == both, 20)
        assert agent.api.get("/v1/config/proxy-defaults/global").json()["Config"] == {"protocol": "grpc"}


@contextmanager
def load(meshes: list[Mesh]) -> Iterator[Callable[[int], None]]:
    """Keep 64 connections open, and open up to 20 new ones a second. None may fail. Yields as `repeating` does."""
    results: list[bool] = []

    def call(mesh: Mesh) -> None:
        results.append(mesh.greeted())

    with ExitStack() as stack:
        held = [stack.enter_context(meshes[n % len(meshes)].connect()) for n in range(64)]
        assert {connection.recv(3) for connection in held} == {b"api"}
        with repeating(*(partial(call, mesh) for mesh in meshes * 4), pause_s=0.4) as wait_for_rounds:
            yield wait_for_rounds
        assert all(results), Counter(results)
        for connection in held:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"


@pytest.mark.long
def test_a_rotation_waits_for_stragglers_outlives_kills_and_fails_no_handshake(processes: Processes) -> None:
    """`bench/mesh/rotation.py` does the same with a real partition and 500 connections a second."""
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"], ["c1", "c2", "c3"])
    cluster.start()
    cluster.wait_until_healthy(60)
    c1, c2, c3 = (cluster.agents[name] for name in cluster.client_names)

    def behind() -> set[tuple[str, str]]:
        return {(one["Node"], one["Holder"]) for one in status(c1)["Stragglers"]}

    def kill(agent: Agent) -> None:
        agent.process.kill_tree()
        cluster.start(agent.name)

    with closing(EchoServer(c1.host, "api")) as api1, closing(EchoServer(c2.host, "api")) as api2:
        meshes = [register(c1, api1), register(c2, api2)]
        port = free_port(c1.host)
        for agent in (c1, c3):
            sidecar = {"SidecarService": {"Port": port}}
            agent.api.done("/v1/agent/service/register", {"Name": "idle", "Port": 1, "Connect": sidecar})
        eventually("both instances", lambda: len(c1.api.get("/v1/health/connect/api?passing").json()) == 2, 40)
        eventually("all get through", lambda: all(mesh.greeted() for mesh in meshes * 8), 30)
        (idle,) = eventually("its proxy", lambda: [pid for pid in c1.proxy_pids() if "idle" in command_line(pid)])
        eventually("it has the present root", lambda: socket.create_connection((c1.host, port))).close()
        first = active(c1)

        def hosts_with_connections() -> set[str]:
            return {row["Node"] for row in c3.api.get("/v1/connect/connections", timeout_s=60).json()["Connections"]}

        with load(meshes) as wait_for_rounds:
            eventually("any host lists those of all", lambda: hosts_with_connections() == {"c1", "c2"}, 30)
            for pid in (idle, c2.process.pid):
                send(pid, signal.SIGSTOP)
            assert ca(c1, "rotate", "-detach").status == 0
            eventually("both are named", lambda: behind() == {("c1", "idle-sidecar-proxy"), ("c2", "")}, 30)
            kill(cluster.leading())
            kill(c3)
            eventually("c2 has failed", lambda: "c2: its agent cannot be reached" in ca(c1, "rotate", "-plan").out, 60)
            send(c2.process.pid, signal.SIGCONT)
            eventually("one is left", lambda: behind() == {("c1", "idle-sidecar-proxy")}, 60)
            assert status(c1)["Step"] == "distributing"
            wait_for_rounds(3)
            assert "is paused" in ca(c1, "rotate", "-pause").out
            send(idle, signal.SIGCONT)
            eventually("all trust it", lambda: not behind(), 30)
            assert active(c1)["ID"] == first["ID"]
            assert ca(c1, "rotate", "-resume", "-detach").status == 0
            assert active(c1)["ID"] != first["ID"]
            kill(cluster.others(cluster.leading())[0])
            eventually("all have new leaves", lambda: status(c1)["Step"] == "retiring", 90, 0.5)
            wait_for_rounds(3)
            eventually("the former root goes", lambda: ca(c1, "rotate", "-finish").status == 0, 30)
            wait_for_rounds(3)
            assert not new_leaf_is_good_under(c1, first["RootCert"])
            assert all(mesh.greeted() for mesh in meshes * 8)
