"""A real Vault that uses Consul's API as its storage, and the rate at which it reads and writes secrets."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

from bench.compare import programs, wrk
from bench.compare.cluster import PATIENCE_S, Place
from bench.compare.daemon import daemon
from bench.compare.isolation import is_isolated
from bench.compare.loads import Items, Load, Request, put_json
from bench.compare.samples import Sampler
from bench.compare.side import Side
from bench.processes import HTTP, Failure, eventually

PORT = 8200
SECRETS = 1_000
CLIENTS = 16
STORAGE_RULES = 'key_prefix "vault/" { policy = "write" }\nsession_prefix "" { policy = "write" }\n'
STORAGE_RULES += 'agent_prefix "" { policy = "read" }\n'
_POLICY = 'path "secret/*" { capabilities = ["create", "read", "update", "list"] }'


@dataclass(frozen=True, slots=True)
class Vault:
    host: str
    token: str = ""

    def send(self, request: Request) -> Any:
        with closing(http.client.HTTPConnection(self.host, PORT, timeout=PATIENCE_S)) as connection:
            connection.request(*request, {"X-Vault-Token": self.token})
            response = connection.getresponse()
            body = response.read()
        if response.status >= 300:
            raise Failure(f"Vault: {request.method} {request.path}: {response.status} {body[:200]!r}")
        return json.loads(body or "null")


def secret_reads(_: int, random: Random) -> Iterator[Request]:
    return (Request("GET", f"/v1/secret/data/app{item}") for item in Items(SECRETS).draw(random))


def secret_writes(_: int, random: Random) -> Iterator[Request]:
    return (_write(item, random) for item in Items(SECRETS).draw(random))


@dataclass(frozen=True, slots=True)
class VaultRate:
    """Vault uses the client agent. The CPU time is the cluster's, without Vault's."""

    load: Load

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        if not is_isolated():
            raise programs.Missing("Vault runs only in a network namespace: allow user namespaces, or run as root")
        cluster, token = side.cluster, str(uuid4())
        cluster.create_token(f"vault-{uuid4()}", STORAGE_RULES, token)
        agent = cluster.node(Place.CLIENT)
        storage = {"address": f"{agent.address}:{HTTP}", "token": token}
        with running_vault(agent.address, storage, cluster.fleet.directory) as vault:
            clients = wrk.Clients(self.load, wrk.token_headers([vault.token] * CLIENTS, "X-Vault-Token"))
            yield lambda run: wrk.send(clients, f"{vault.host}:{PORT}", run, cluster.pids())


@contextmanager
def running_vault(host: str, storage: Mapping[str, str], directory: Path) -> Iterator[Vault]:
    """Start a Vault with `SECRETS` secrets in a version 2 KV engine, and give it with an application's token.

    Its cache is disabled, because reads would otherwise never reach the storage.
    """
    settings = {
        "storage": {"consul": {**storage, "path": f"vault/{uuid4().hex[:8]}/", "disable_registration": "true"}},
        "listener": [{"tcp": {"address": f"{host}:{PORT}", "tls_disable": True}}],
        "api_addr": f"http://{host}:{PORT}",
        "disable_cache": True,
        "disable_mlock": True,
        "log_level": "warn",
    }
    (config := directory / "vault.json").write_text(json.dumps(settings))
    command = [str(programs.find("vault")), "server", f"-config={config}"]
    with daemon(command, directory / "vault.log", {"HOME": str(directory)}):
        yield _fill(_unseal(Vault(host)))


def _unseal(vault: Vault) -> Vault:
    eventually("Vault listens", PATIENCE_S, lambda: vault.send(Request("GET", "/v1/sys/seal-status")), every_s=0.1)
    keys = vault.send(put_json("/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1}))
    vault.send(put_json("/v1/sys/unseal", {"key": keys["keys"][0]}))
    root = replace(vault, token=keys["root_token"])
    eventually("Vault is active", PATIENCE_S, lambda: root.send(Request("GET", "/v1/sys/mounts")), every_s=0.1)
    return root


def _fill(root: Vault) -> Vault:
    root.send(put_json("/v1/sys/mounts/secret", {"type": "kv-v2"}))
    root.send(put_json("/v1/sys/policies/acl/app", {"policy": _POLICY}))
    created = root.send(put_json("/v1/auth/token/create", {"policies": ["app"]}))
    vault, random = replace(root, token=created["auth"]["client_token"]), Random(0)
    eventually("the KV engine is ready", PATIENCE_S, lambda: vault.send(_write(0, random)), every_s=0.1)
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(vault.send, [_write(item, random) for item in range(SECRETS)]))
    return vault


def _write(item: int, random: Random) -> Request:
    secret = {"username": f"app{item}", "password": random.randbytes(32).hex()}
    return put_json(f"/v1/secret/data/app{item}", {"data": secret})
