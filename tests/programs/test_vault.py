"""Vault with Rostra as its storage, and Vault's Consul secrets engine.

Vault as the mesh's CA is tested in tests/cluster/test_vault_ca.py and tests/e2e/mesh/test_mesh_ca.py.
"""

import os
from pathlib import Path

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import PREFIX, WAIT_S, Client, grant, needs
from tests.support.processes import eventually, free_port
from tests.support.real_vault import real_vault

pytestmark = [pytest.mark.programs, needs("bin/vault")]


def start_vault(site, token):
    """Start a sealed Vault server; return its process and its port."""
    port = free_port(HOST)
    cluster_port = free_port(HOST)
    consul = {"address": site.address, "scheme": "https", "tls_ca_file": site.ca_file, "token": token}
    listener = {"address": f"{HOST}:{port}", "cluster_address": f"{HOST}:{cluster_port}", "tls_disable": True}
    config = {
        # The session outlasts the test, so a stalled machine causes no failover.
        "storage": {"consul": {**consul, "path": "vault/", "session_ttl": "600s"}},
        "service_registration": {"consul": consul},
        "listener": [{"tcp": listener}],
        "api_addr": f"http://{HOST}:{port}",
        "cluster_addr": f"https://{HOST}:{cluster_port}",
        "disable_mlock": True,
    }
    process = site.start([PREFIX / "bin/vault", "server", "-config", site.write(f"vault{port}.json", config)])
    eventually("Vault listens", lambda: Client(port).get("sys/seal-status"), WAIT_S)
    return process, port


def test_standby_takes_over_with_the_stored_secrets(site):
    token = site.token(
        {
            "key_prefix": grant("write", "vault/"),
            "service": grant("write", "vault"),
            "session_prefix": grant("write"),
            "agent_prefix": grant("read"),
        }
    )
    first_process, first_port = start_vault(site, token)
    _, second_port = start_vault(site, token)

    def ports(tag=""):
        return [service["Port"] for service in site.passing("vault", tag)]

    eventually("both servers are registered", lambda: len(site.api.get("health/checks/vault")) == 2, WAIT_S)
    assert ports() == [], "sealed servers are not healthy"

    keys = Client(first_port).put("sys/init", {"secret_shares": 1, "secret_threshold": 1})
    first, second = (Client(port, {"X-Vault-Token": keys["root_token"]}) for port in (first_port, second_port))
    first.put("sys/unseal", {"key": keys["keys"][0]})
    eventually("the first server is active", lambda: ports("active") == [first_port], WAIT_S)
    second.put("sys/unseal", {"key": keys["keys"][0]})
    eventually("the second server is the standby", lambda: ports("standby") == [second_port], WAIT_S)

    secrets = {"plain": "1", "nested/deeply/x": "2", "caf%C3%A9%20au%20lait": "3", "large": "x" * 250_000}
    eventually("the first server takes requests", lambda: first.get("sys/mounts"), WAIT_S)
    first.put("sys/mounts/secret", {"type": "kv"})
    for name, value in {**secrets, "deleted": "4"}.items():
        first.put(f"secret/{name}", {"value": value})
    first.call("DELETE", "secret/deleted")

    first_process.stop(within_s=WAIT_S)
    eventually("the second server is active", lambda: ports("active") == [second_port], WAIT_S)
    listed = eventually("the second server takes requests", lambda: second.get("secret?list=true"), WAIT_S)
    assert sorted(listed["data"]["keys"]) == ["café au lait", "large", "nested/", "plain"]
    assert {name: second.get(f"secret/{name}")["data"]["value"] for name in secrets} == secrets


@pytest.fixture(scope="module")
def engine(site):
    """A Vault with the secrets engine mounted at consul/."""
    site.api.put("acl/policy", {"Name": "app", "Rules": 'key_prefix "app/" { policy = "write" }'})
    site.api.put("acl/role", {"Name": "app", "Policies": [{"Name": "app"}]})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(PREFIX / "bin"), prepend=os.pathsep)
        with real_vault(site.directory) as vault:
            vault.write("sys/mounts/consul", type="consul")
            tls = {"scheme": "https", "ca_cert": Path(site.ca_file).read_text()}
            vault.write("consul/config/access", address=site.address, token=site.token({"acl": "write"}), **tls)
            yield vault


@pytest.mark.parametrize(
    ("field", "value", "path", "body"),
    [
        ("consul_policies", "app", "kv/app/key", b"value"),
        ("consul_roles", "app", "kv/app/key", b"value"),
        ("service_identities", "web:dc1", "agent/service/register", {"Name": "web"}),
        ("node_identities", "external:dc1", "catalog/register", {"Node": "external", "Address": HOST}),
    ],
    ids=["policy", "role", "service identity", "node identity"],
)
def test_secrets_engine_issues_renews_and_revokes_tokens(site, engine, field, value, path, body):
    engine.write(f"consul/roles/{field}", **{field: [value]})
    lease = engine.call("GET", f"consul/creds/{field}")
    holder = site.client(lease["data"]["token"])

    engine.write("sys/leases/renew", lease_id=lease["lease_id"])
    holder.put(path, body)
    assert holder.request("PUT", "/v1/kv/elsewhere", b"value").status == 403

    engine.write("sys/leases/revoke", lease_id=lease["lease_id"], sync=True)
    eventually("the token is refused", lambda: holder.request("PUT", f"/v1/{path}", body).status == 403, WAIT_S)
