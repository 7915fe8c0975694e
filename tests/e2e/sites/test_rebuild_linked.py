"""A primary is rebuilt from a snapshot that lacks a revocation, which its secondary has."""

import json
import shutil

import pytest

from rostra.agent.cluster.access import tokens
from tests.support.federation.tokens import new_token, status_of
from tests.support.hosts.init import Host
from tests.support.hosts.rebuild import api_of, rebuild, said, secrets_in
from tests.support.processes import ROSTRA, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def lose_disk(host, agent):
    agent.kill_tree()
    shutil.rmtree(host.directory / "data")


def agent_token(host):
    return json.loads((host.directory / "data" / tokens.FILE_NAME).read_text())["agent"]


def lose_primary(processes, tmp_path):
    """Save a snapshot of dc1, revoke one token and create another, and lose dc1's disk."""
    primary = Host.new(processes, "p1")
    secondary = Host.new(processes, "f1")
    key = tmp_path / "recovery.key"
    snapshot = tmp_path / "backup.snap"
    admin, _ = secrets_in(primary.init(f"-recovery-key={key}"))
    agent = primary.start()
    revoked = eventually("the primary runs", lambda: new_token(primary, admin), 90)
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
    environment = {"XDG_STATE_HOME": str(secondary.directory)}
    processes.start([*ROSTRA, "agent", f"-config-dir={secondary.directory}/config"], env=environment)
    eventually("the secondary has the token", lambda: status_of(secondary, revoked["SecretID"]) == 200, 90)
    grant = {"Policies": [{"Name": "builtin/global-read-only"}]}  # which the agent's next token inherits
    own = api_of(primary).get(f"/v1/acl/token/self?token={agent_token(primary)}").json()
    assert api_of(primary).put(f"/v1/acl/token/{own['AccessorID']}?token={admin}", own | grant).status == 200
    said(primary, "snapshot", "save", str(snapshot), token=admin)
    api_of(primary).request("DELETE", f"/v1/acl/token/{revoked['AccessorID']}?token={admin}")
    newer = new_token(primary, admin)
    eventually("the secondary has both changes", lambda: status_of(secondary, newer["SecretID"]) == 200)
    lose_disk(primary, agent)
    return primary, secondary, key, snapshot, admin, revoked, newer


@pytest.mark.long
def test_rebuild_of_a_primary_undoes_no_revocation_at_its_secondary(processes, tmp_path):
    primary, secondary, key, snapshot, admin, revoked, newer = lose_primary(processes, tmp_path)

    # Without -force, nothing is written.
    refused = rebuild(primary, key, snapshot)
    assert refused.status == 1
    assert f"In dc1, these would appear or come back:\n  token {revoked['AccessorID']}" in refused.err
    assert f"In dc1, these would disappear or change:\n  token {newer['AccessorID']}" in refused.err
    assert not (primary.directory / "data").exists()

    # With it, the secondary keeps its data and waits.
    secrets_in(rebuild(primary, key, snapshot, "-force"))
    agent = primary.start()
    eventually("the secondary stops", lambda: "newer data" in api_of(secondary).get("/v1/acl/replication").text, 90)
    assert [status_of(secondary, token["SecretID"]) for token in (revoked, newer)] == [403, 200]

    # After a promotion, the same snapshot loses nothing.
    lose_disk(primary, agent)
    said(secondary, "link", "promote", "-force", token=admin)
    rebuilt = rebuild(primary, key, snapshot)
    assert "It follows dc2" in rebuilt.out, rebuilt.err
    primary.start()
    eventually("dc1 runs", lambda: status_of(primary, admin) == 200, 90)
    assert [status_of(primary, token["SecretID"]) for token in (revoked, newer)] == [403, 200]
    created = eventually("dc1 writes at dc2", lambda: new_token(primary, admin), 90)
    assert status_of(secondary, created["SecretID"]) == 200


@pytest.mark.long
def test_rebuilt_primary_keeps_its_agent_token_when_it_follows_its_secondary(processes, tmp_path):
    primary, secondary, key, snapshot, admin, revoked, newer = lose_primary(processes, tmp_path)
    secrets_in(rebuild(primary, key, snapshot, "-force"))
    primary.start()
    eventually("the secondary stops", lambda: "newer data" in api_of(secondary).get("/v1/acl/replication").text, 90)
    said(secondary, "link", "promote", "-force", token=admin)

    listed = eventually("dc1 follows", lambda: said(primary, "link", "follow", "-force", "dc2", token=admin), 90)

    eventually("dc1 has the newer data", lambda: status_of(primary, newer["SecretID"]) == 200, 90)
    assert status_of(primary, agent_token(primary)) == 200
    assert "agent of p1, from a rebuild" not in listed
    assert status_of(primary, revoked["SecretID"]) == 403
