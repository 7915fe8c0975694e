"""Vault configurations that servers refuse before they contact Vault."""

from __future__ import annotations

import pytest

from rostra.wire.errors import BadRequest, Conflict
from tests.cluster.test_seal_keys import leaf
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.cores import Cluster
from tests.support.processes import free_port, new_host


def config(**fields):
    host = new_host()
    return {
        "Provider": "vault",
        "Config": {"Address": f"http://{host}:{free_port(host)}", "RootPKIPath": "p", **fields},
    }


async def test_credential_files_need_acl_write_and_respect_token_dirs(tmp_path):
    body = config(AuthMethod={"Type": "jwt", "Params": {"role": "r", "path": str(tmp_path / "jwt")}})
    async with acl_cluster(tmp_path, token_dirs=(str(tmp_path / "allowed"),)) as (_, (api,)):
        for n, (rules, status, text) in enumerate(
            (
                ('operator = "write"', 403, "also needs acl:write"),
                ('operator = "write" acl = "write"', 400, "token_dirs"),
            )
        ):
            await manage(api, "PUT", "acl/policy", {"Name": f"p{n}", "Rules": rules})
            token = (await manage(api, "PUT", "acl/token", {"Policies": [{"Name": f"p{n}"}]}))["SecretID"]
            reply = await api.call("PUT", "/v1/connect/ca/configuration", body, {"X-Consul-Token": token})
            assert (reply.status, text in reply.text) == (status, True), reply.text


async def test_newer_fields_wait_for_the_feature_level(tmp_path, monkeypatch):
    async with Cluster(tmp_path, size=1) as cluster:
        await leaf(cluster, "s1")
        monkeypatch.setattr("rostra.server.ca.mesh_ca.NEWER_FIELDS_SINCE", cluster.cores["s1"].node.level.in_force + 1)
        with pytest.raises(Conflict, match="TLSServerName in the CA's configuration needs level"):
            await cluster.act("ca.configure", {"config": config(Token="t", TLSServerName="v"), "force": []})


async def test_api_cannot_send_any_file_to_another_host_without_token_dirs(tmp_path, monkeypatch):
    def contacted(*args):
        raise BadRequest("Vault is contacted")

    async with Cluster(tmp_path, size=1) as cluster:
        await leaf(cluster, "s1")
        monkeypatch.setattr("rostra.server.ca.mesh_ca.new_provider", contacted)
        for address, path, expected in (
            ("https://vault.invalid", "/home/rostra/.vault-token", "set token_dirs"),
            ("https://vault.invalid", "/run/secrets/../../home/rostra/.vault-token", "set token_dirs"),
            ("https://vault.invalid", "/run/secrets-other/id", "set token_dirs"),
            ("https://vault.invalid", "/var/run/secrets/vault/id", "is contacted"),
            ("http://127.0.0.1:8200", "/etc/vault/id", "is contacted"),
        ):
            body = config(Address=address, AuthMethod={"Type": "approle", "Params": {"role_id_file_path": path}})
            with pytest.raises(BadRequest, match=expected):
                await cluster.act("ca.configure", {"config": body, "force": []})
