"""A cluster made by `rostra init` loses all servers, and is rebuilt from a snapshot and its recovery key."""

import json
import re
import shutil
import socket
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from rostra.runtime.storage.recovery_key import RecoveryKey
from rostra.wire.archive import Archive
from tests.support.hosts.init import Host
from tests.support.hosts.rebuild import api_of, rebuild, said, secrets_in
from tests.support.processes import EchoServer, Process, Processes, eventually, free_port

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

DNS = {"TemplateName": "builtin/dns"}


def joined(host: Host, invitation: str) -> Process:
    done = host.init("-join=-", stdin=invitation)
    assert done.status == 0, done.err
    return host.start()


def seal_secrets(host: Host) -> None:
    (host.directory / "config" / "sealed.hcl").write_text('acl { token_secrets = "sealed" }\n')


def lose(host: Host, agent: Process) -> None:
    """Leave an empty host, with the test's ports only."""
    agent.kill_tree()
    shutil.rmtree(host.directory / "data")
    for name in ("rostra.hcl", "sealed.hcl"):
        (host.directory / "config" / name).unlink()


def echoes(host: Host, port: int) -> bool:
    with socket.create_connection((host.address, port), 10) as connection:
        connection.sendall(b"ping")
        return connection.recv(64).endswith(b"ping")


def test_a_lost_cluster_is_rebuilt_and_its_clients_reconnect(processes: Processes, tmp_path: Path) -> None:
    # Given two servers, a client with two mesh services, and a snapshot.
    s1, s2, c1, late = (Host.new(processes, name) for name in ("s1", "s2", "c1", "late"))
    seal_secrets(s1)
    seal_secrets(s2)
    key = tmp_path / "recovery.key"
    snapshot = tmp_path / "backup.snap"
    founded = s1.init(f"-recovery-key={key}")
    admin, _ = secrets_in(founded)
    assert str(key) in founded.out
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    servers = [s1.start()]
    asks = f"token={admin}"
    eventually("s1 leads", lambda: api_of(s1).get(f"/v1/kv/none?{asks}").status == 404, 20)

    def invitation(role: str) -> str:
        return str(api_of(s1).put(f"/v1/operator/join-token?{asks}", {"Role": role}).json()["Token"])

    def peers() -> list[str]:
        return sorted(
            one["Node"] for one in api_of(s1).get(f"/v1/operator/raft/configuration?{asks}").json()["Servers"]
        )

    def new_token(body: dict[str, object]) -> dict[str, str]:
        return dict(api_of(s1).put(f"/v1/acl/token?{asks}", body).json())

    servers.append(joined(s2, invitation("server")))
    client = joined(c1, invitation("client"))
    eventually("s2 is a server", lambda: peers() == ["s1", "s2"], 30)
    mesh = new_token({"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db"}]})
    api_of(s1).done(f"/v1/connect/intentions/exact?source=web&destination=db&{asks}", {"Action": "allow"})
    api_of(s1).done(f"/v1/kv/a?{asks}", b"saved")
    db = EchoServer(c1.address)
    upstream = free_port(c1.address)
    to_db = {"DestinationName": "db", "LocalBindAddress": c1.address, "LocalBindPort": upstream}
    eventually("c1 runs", lambda: api_of(c1).get(f"/v1/kv/a?{asks}").status == 200, 20)
    for name, proxy in (("db", {"LocalServiceAddress": c1.address}), ("web", {"Upstreams": [to_db]})):
        sidecar = {"Port": free_port(c1.address), "Proxy": proxy}
        service = {"Name": name, "Port": db.port, "Connect": {"SidecarService": sidecar}}
        api_of(c1).done(f"/v1/agent/service/register?token={mesh['SecretID']}", service)
    eventually("web reaches db", lambda: echoes(c1, upstream), 30)
    roots = api_of(s1).get("/v1/connect/ca/roots").json()
    said(s1, "snapshot", "save", str(snapshot), token=admin)
    with snapshot.open("rb") as file:
        content = b"".join(Archive(file).state())
    assert not any(secret.encode() in content for secret in ("PRIVATE KEY", admin, mesh["SecretID"]))

    # A running cluster is not rebuilt a second time.
    refused = rebuild(late, key, snapshot)
    assert "still has a running server: s1" in refused.err
    assert not (late.directory / "data").exists()

    # When a node joins, a key changes, and then all servers are lost.
    joined(late, invitation("client"))
    api_of(s1).done(f"/v1/kv/a?{asks}", b"lost")
    seen = api_of(c1).get(f"/v1/kv/a?raw&{asks}")
    assert seen.text == "lost"
    index = int(seen.headers["X-Consul-Index"])
    for host, agent in zip((s1, s2), servers):
        lose(host, agent)

    other = RecoveryKey.generate("another-cluster")
    (tmp_path / "other.key").write_bytes(other.line())
    refused = rebuild(s1, tmp_path / "other.key", snapshot)
    found = json.loads(said(s1, "snapshot", "verify", f"-recovery-key={key}", "-format=json", str(snapshot)))
    assert refused.status == 1
    assert f"belongs to cluster {found['ClusterID']}" in refused.err
    assert "belongs to cluster another-cluster" in refused.err
    assert [path.name for path in s1.directory.glob("[cd]*/*")] == ["ports.hcl"]

    def watched() -> str:
        answer = api_of(c1).get(f"/v1/kv/a?raw&index={index}&wait=60s&{asks}", timeout_s=70)
        return answer.text if answer.status == 200 and int(answer.headers["X-Consul-Index"]) > index else ""

    # Then one command rebuilds the cluster, and a blocking query at the client learns the restored value.
    with ThreadPoolExecutor(1) as pool:
        watch = pool.submit(eventually, "the watch returns", watched, 60)
        new_admin, for_servers = secrets_in(rebuild(s1, key, snapshot))
        assert echoes(c1, upstream)
        rebuilt = s1.start()
        assert watch.result() == "saved"
    eventually("the new token works", lambda: api_of(s1).get(f"/v1/kv/a?raw&token={new_admin}").text == "saved", 20)
    assert "no lock can be acquired" in rebuilt.log
    assert api_of(s1).get("/v1/connect/ca/roots").json() == roots
    assert api_of(s1).get(f"/v1/acl/token/{mesh['AccessorID']}?{asks}").json()["SecretID"] == mesh["SecretID"]
    assert api_of(c1).get(f"/v1/agent/connect/ca/leaf/new?{asks}").status == 200
    seal_secrets(s2)
    joined(s2, for_servers)
    eventually("s2 is a server again", lambda: peers() == ["s1", "s2"], 30)
    eventually("the agents' tokens work", lambda: s1.finds("c1", "s2", "late") and c1.finds("s1"), 30)
    assert echoes(c1, upstream)
    assert "proxy closed" not in client.log

    # The node that joined later needs only a token.
    own = new_token({"NodeIdentities": [{"NodeName": "late", "Datacenter": "dc1"}], "TemplatedPolicies": [DNS]})
    said(late, "acl", "set-agent-token", "agent", own["SecretID"], token=admin)
    eventually("it resolves names", lambda: late.finds("c1"), 20)

    # The rebuilt cluster has the same recovery key. Replacing it needs a management token and a server, and is audited.
    assert found["RecoveryKeyID"] in said(s1, "recovery-key", "status", token=admin)
    second = tmp_path / "second.key"
    operator = api_of(s1).put(f"/v1/acl/policy?{asks}", {"Name": "operator", "Rules": 'operator = "write"'}).json()
    for host, token, words, reason in (
        (s1, admin, [str(second)], "use -replace"),
        (s1, admin, ["-replace", str(key)], "never overwritten"),
        (c1, admin, ["-replace", str(second)], "on a server's host"),
        (s1, new_token({"Policies": [{"ID": operator["ID"]}]})["SecretID"], ["-replace", str(second)], "acl:write"),
    ):
        assert reason in host.rostra("recovery-key", "create", *words, token=token).err
        assert not second.exists()
    said(s1, "recovery-key", "create", "-replace", str(second), token=admin)
    accessor = api_of(s1).get(f"/v1/acl/token/self?{asks}").json()["AccessorID"]
    assert re.search(f"{accessor}.*recovery-key.set", said(s1, "audit", "tail", token=admin))
    said(s1, "snapshot", "save", str(snapshot), token=admin)
    assert "Verified" in said(s1, "snapshot", "verify", f"-recovery-key={second}", str(snapshot))
    assert "Restored" in said(s1, "snapshot", "restore", str(snapshot), token=admin)
    db.close()
