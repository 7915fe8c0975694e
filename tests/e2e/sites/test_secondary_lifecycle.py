"""A secondary datacenter with real agents: nodes join it, and it is rebuilt after it loses its server."""

import json
from pathlib import Path

import pytest

from tests.support.federation.tokens import new_token, status_of
from tests.support.hosts.init import Host
from tests.support.hosts.rebuild import api_of, rebuild, said, secrets_in
from tests.support.processes import ROSTRA, Processes, eventually
from tests.support.releases import VERSIONS, release

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long]


def test_secondary_admits_nodes_and_is_rebuilt_from_its_snapshot(processes: Processes, tmp_path: Path) -> None:
    primary, secondary, client = (Host.new(processes, name) for name in ("p1", "f1", "c1"))
    key = tmp_path / "recovery.key"
    snapshot = tmp_path / "backup.snap"
    admin, _ = secrets_in(primary.init())
    primary.start()
    eventually("the primary runs", lambda: status_of(primary, admin) == 200, 90)
    for number in range(100):  # the primary's indexes are then above the secondary's
        api_of(primary).done(f"/v1/kv/a?token={admin}", str(number).encode())
    revoked = new_token(primary, admin)
    settings = {
        "server": True,
        "bootstrap_expect": 1,
        "node_name": secondary.name,
        "bind_addr": secondary.address,
        "data_dir": str(secondary.directory / "data"),
        "datacenter": "dc2",
        "primary_datacenter": "dc1",
        "link_token": said(primary, "link", "create", "dc2", token=admin).strip(),
        "acl": {"enabled": True, "default_policy": "deny"},
    }
    (secondary.directory / "config" / "site.json").write_text(json.dumps(settings))
    server = secondary.start()
    eventually("the secondary has the tokens", lambda: status_of(secondary, revoked["SecretID"]) == 200, 90)

    # A node joins with a join token, and then runs an older release.
    done = client.init("-join=-", stdin=said(secondary, "join-token", "create", token=admin))
    assert done.status == 0, done.err
    command = [*ROSTRA, "agent", f"-config-dir={client.directory}/config"]
    processes.start(command, env=release(VERSIONS[0], processes.directory))
    eventually("the client's local token works", lambda: client.finds("c1"), 90)
    created = new_token(client, admin)
    assert [status_of(host, created["SecretID"]) for host in (primary, client)] == [200, 200]
    api_of(primary).request("DELETE", f"/v1/acl/token/{created['AccessorID']}?token={admin}")
    eventually("the client refuses the deleted token", lambda: status_of(client, created["SecretID"]) == 403)

    said(secondary, "recovery-key", "create", str(key), token=admin)
    said(secondary, "snapshot", "save", str(snapshot), token=admin)
    server.kill_tree()
    (secondary.directory / "data").rename(secondary.directory / "lost")
    (secondary.directory / "config" / "site.json").unlink()
    api_of(primary).request("DELETE", f"/v1/acl/token/{revoked['AccessorID']}?token={admin}")
    local_admin, _ = secrets_in(rebuild(secondary, key, snapshot))
    secondary.start()

    eventually("the secondary has the revocation", lambda: status_of(secondary, revoked["SecretID"]) == 403, 90)
    assert [status_of(secondary, secret) for secret in (admin, local_admin)] == [200, 200]
    created = eventually("the client writes at the primary again", lambda: new_token(client, admin), 90)
    assert status_of(primary, created["SecretID"]) == 200
