"""Vault configurations that servers refuse before they contact Vault."""

import asyncio
import os
import socket

import pytest

from rostra.server.ca.secret_files import check_named_by_api
from rostra.wire.errors import BadRequest
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.ca.signing import leaf
from tests.support.processes import free_port, new_host
from tests.support.servers import Cluster
from tests.support.waiting import eventually


def config(**fields):
    host = new_host()
    return {
        "Provider": "vault",
        "Config": {"Address": f"http://{host}:{free_port(host)}", "RootPKIPath": "p", **fields},
    }


def with_login_file(path, **fields):
    return config(AuthMethod={"Type": "jwt", "Params": {"role": "r", "path": path}}, **fields)


def with_client_certificate(path, **fields):
    return config(Token="t", CertFile=path, KeyFile=path, **fields)


@pytest.mark.parametrize("with_file", [with_login_file, with_client_certificate])
async def test_credential_files_need_acl_write_and_respect_token_dirs(tmp_path, with_file):
    body = with_file(str(tmp_path / "credential"), Address="https://vault.invalid")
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
            assert reply.status == status, reply.text
            assert text in reply.text, reply.text


async def test_token_renewal_is_started_with_token_dirs(tmp_path, monkeypatch):
    allowed = (str(tmp_path / "allowed"),)
    started_with = []

    async def renew(node, keys, token_dirs=()):
        started_with.append(token_dirs)
        await asyncio.Event().wait()

    monkeypatch.setattr("rostra.server.wiring.server.keep_tokens", renew)
    async with acl_cluster(tmp_path, token_dirs=allowed):
        await eventually(lambda: started_with)

    assert started_with == [allowed]


async def test_api_cannot_name_any_file_or_address_without_token_dirs(tmp_path, monkeypatch):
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
            ("https://localhost:1", "/etc/vault/id", "set token_dirs"),
            (config()["Config"]["Address"], "/etc/vault/id", "set token_dirs"),  # anybody could open this port
            ("http://vault.invalid", "/run/secrets/id", "must be https"),
        ):
            for with_file in (with_login_file, with_client_certificate):
                with pytest.raises(BadRequest, match=expected):
                    await cluster.call("ca.configure", {"config": with_file(path, Address=address), "force": []})


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can open a socket for another user")
def test_only_a_listener_of_root_or_the_servers_user_may_get_any_file():
    host = new_host()
    files = {"KeyFile": "/etc/vault/key.pem"}
    with socket.create_server((host, 0)) as listener:
        address = f"http://{host}:{listener.getsockname()[1]}"
        check_named_by_api(files, address)
        os.fchown(listener.fileno(), 65534, 65534)
        with pytest.raises(BadRequest, match="set token_dirs"):
            check_named_by_api(files, address)
