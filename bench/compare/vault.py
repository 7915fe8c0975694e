"""A real Vault that uses Consul's API as its storage, and the rate at which it reads and writes secrets."""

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
from bench.compare.loads import Items, Load, Request, put_json
from bench.compare.samples import Run, Sample, Sampler
from bench.compare.side import Side
from bench.processes import HTTP, Failure, eventually
from tests.support.isolation import is_isolated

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


def secret_write(item: int, random: Random) -> Request:
    secret = {"username": f"app{item}", "password": random.randbytes(32).hex()}
    return put_json(f"/v1/secret/data/app{item}", {"data": secret})


def secret_reads(_: int, random: Random) -> Iterator[Request]:
    return (Request("GET", f"/v1/secret/data/app{item}") for item in Items(SECRETS).draw(random))


def secret_writes(_: int, random: Random) -> Iterator[Request]:
    return (secret_write(item, random) for item in Items(SECRETS).draw(random))


@dataclass(frozen=True, slots=True)
class VaultRate:
    """Vault uses the client agent. The CPU time is the cluster's, without Vault's."""

    load: Load

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        vault = side.start_once(_filled_vault)
        cluster = side.cluster
        clients = wrk.Clients(self.load, wrk.token_headers([vault.token] * CLIENTS, "X-Vault-Token"))

        def sample(run: Run) -> Sample:
            found = wrk.send(clients, f"{vault.host}:{PORT}", run.only_for(side.name), cluster.pids())
            if found.errors:  # wrk shows no response, so raise Vault's reason if the error persists
                vault.send(next(self.load(0, Random(0))))
            return found

        yield sample


@contextmanager
def running_vault(host: str, storage: Mapping[str, str], directory: Path, *, has_cache: bool) -> Iterator[Vault]:
    """Start a Vault with a version 2 KV engine and the policy `app`, and give it with its root token."""
    if not is_isolated():
        raise programs.Missing("Vault runs only in a network namespace: allow user namespaces, or run as root")
    settings = {
        "storage": {"consul": {**storage, "disable_registration": "true"}},
        "listener": [{"tcp": {"address": f"{host}:{PORT}", "tls_disable": True}}],
        "api_addr": f"http://{host}:{PORT}",
        "disable_cache": not has_cache,
        "disable_mlock": True,
        "log_level": "warn",
    }
    (config := directory / "vault.json").write_text(json.dumps(settings))
    command = [str(programs.find("vault")), "server", f"-config={config}"]
    with daemon(command, directory / "vault.log", {"HOME": str(directory)}):
        root = _unseal(Vault(host))
        root.send(put_json("/v1/sys/mounts/secret", {"type": "kv-v2"}))
        root.send(put_json("/v1/sys/policies/acl/app", {"policy": _POLICY}))
        eventually("the KV engine is ready", PATIENCE_S, lambda: root.send(secret_write(0, Random(0))), every_s=0.1)
        yield root


def log_in(root: Vault) -> Vault:
    """Return the same Vault with a new token of an application."""
    created = root.send(put_json("/v1/auth/token/create", {"policies": ["app"]}))
    return replace(root, token=created["auth"]["client_token"])


@contextmanager
def _filled_vault(side: Side) -> Iterator[Vault]:
    """Give a Vault with `SECRETS` secrets. Its cache is disabled, or reads would never reach the storage."""
    cluster = side.cluster
    token = str(uuid4())
    random = Random(0)
    cluster.create_token(f"vault-{uuid4()}", STORAGE_RULES, token)
    agent = cluster.node(Place.CLIENT)
    storage = {"address": f"{agent.address}:{HTTP}", "token": token, "path": f"vault/{uuid4().hex[:8]}/"}
    with running_vault(agent.address, storage, cluster.fleet.directory, has_cache=False) as root:
        vault = log_in(root)
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(vault.send, [secret_write(item, random) for item in range(SECRETS)]))
        yield vault


def _unseal(vault: Vault) -> Vault:
    eventually("Vault listens", PATIENCE_S, lambda: vault.send(Request("GET", "/v1/sys/seal-status")), every_s=0.1)
    keys = vault.send(put_json("/v1/sys/init", {"secret_shares": 1, "secret_threshold": 1}))
    vault.send(put_json("/v1/sys/unseal", {"key": keys["keys"][0]}))
    root = replace(vault, token=keys["root_token"])
    eventually("Vault is active", PATIENCE_S, lambda: root.send(Request("GET", "/v1/sys/mounts")), every_s=0.1)
    return root
