"""The servers of a live migration from a real Consul, with a simulated host."""

import asyncio
import base64
import json
import threading
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.server.state.transfer.migration import CurrentPhase
from rostra.wire.errors import RostraError
from rostra.wire.methods.migration import MIGRATION_REPORT
from rostra.wire.rpc import RpcClient, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from tests.support.acl.default_deny import MANAGEMENT
from tests.support.migration.sides import FIRST, Ask, asking, secret
from tests.support.processes import Agent, Done, eventually
from tests.support.real_consul import Asked

RULES = {
    "app": '# ours\nkey_prefix "" { policy = "write" }\nservice "web" { policy = "write" intentions = "write" }'
    '\nacl = "read"',
    "json": '{"key": {"caf\u00e9": {"policy": "write"}}, "session_prefix": {"": {"policy": "write"}}}',
}
APP = secret(1)


class Host(threading.Thread):
    """Reports to the server as the agent of a fronted host does."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(daemon=True)
        self.data_dir = data_dir
        self.is_attached = False
        self.acknowledges_holds = True
        self.is_stopped = False

    def run(self) -> None:
        while not self.is_stopped:
            with suppress(OSError, RostraError):
                asyncio.run(self._report())

    async def _report(self) -> None:
        await asyncio.sleep(0.1)  # the interval between connection attempts
        connection = FrameConnection()
        first = connection.first_frame()
        socket = (self.data_dir / "server/socket").read_text()
        node_id = (self.data_dir / "node-id").read_text().strip()
        await asyncio.get_running_loop().create_unix_connection(lambda: connection, socket)
        with closing(connection):
            connection.send(
                hello("rpc", name="o", node_id=node_id, datacenter="dc1", address="127.0.0.1", serf_port=8301)
            )
            client = RpcClient(connection, check_hello(await first))
            connection.on_frame = client.on_frame
            connection.on_lost = client.on_lost
            while not self.is_stopped:
                chunk: Any = await client.stream("read", CurrentPhase.kind, {}, 0, {}).next()
                phase, epoch = chunk.rows[0][1]
                is_silent = phase in ("cutting-over", "going-back") and not self.acknowledges_holds
                report: Any = dict.fromkeys(("problems", "differences", "consul_sidecars"), ())
                report |= {"attached": self.is_attached, "fronted": True, "compared": 0}
                await MIGRATION_REPORT.call(client, report | {"acknowledged": 0 if is_silent else epoch}, {})
                await asyncio.sleep(0.05)  # the interval between reports


class Pair:
    def __init__(self, agent: Agent, consul: tuple[str, int], directory: Path) -> None:
        assert agent.data_dir is not None
        self.agent = agent
        self.address = consul
        self.directory = directory
        self.consul = asking(*consul, FIRST)
        self.rostra = asking(agent.host, agent.ports.http, MANAGEMENT)
        self.host = Host(agent.data_dir)

    def source(self, token: str = FIRST) -> list[str]:
        (self.directory / token).write_text(token)
        return ["-from={}:{}".format(*self.address), f"-from-token-file={self.directory / token}"]

    def migrate(self, step: str, *words: str) -> Done:
        return self.agent.rostra("migrate", step, f"-token={MANAGEMENT}", *words)

    def obstacles(self, step: str, **body: object) -> str:
        return "\n".join(self.rostra("PUT", f"/v1/operator/migration/{step}", body)["Obstacles"])

    def move(self, step: str, **body: object) -> None:
        """Repeat a step until it is done, because on a busy machine it may undo itself."""

        def is_done() -> bool:
            outcome = self.rostra("PUT", f"/v1/operator/migration/{step}", body)
            print(step, outcome)
            assert outcome["Obstacles"] == []
            return True

        eventually(step, is_done, every_s=0.5)

    def status(self) -> Any:
        return self.rostra("GET", "/v1/operator/migration")

    def status_in_consul(self, method: str, path: str, token: str = APP) -> int:
        with closing(Asked(*self.address)) as ask:
            return ask(method, path, **{"X-Consul-Token": token})[0]

    def rules_in_consul(self) -> dict[str, str]:
        return {name: self.consul("GET", f"/v1/acl/policy/name/{name}")["Rules"] for name in RULES}


def log_in(ask: Ask) -> str:
    key = rsa.generate_private_key(65537, 2048)
    public = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    method = {"Name": "ci", "Type": "jwt", "MaxTokenTTL": "1h", "Config": {"JWTValidationPubKeys": [public]}}
    ask("PUT", "/v1/acl/auth-method", method)
    ask("PUT", "/v1/acl/binding-rule", {"AuthMethod": "ci", "BindType": "service", "BindName": "task"})

    def encoded(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"sub": "task", "iat": int(time.time()), "exp": int(time.time()) + 600}
    signed = encoded(b'{"alg":"RS256"}') + b"." + encoded(json.dumps(claims).encode())
    return (signed + b"." + encoded(key.sign(signed, padding.PKCS1v15(), hashes.SHA256()))).decode()


def active_root(ask: Ask) -> tuple[str, str]:
    roots = ask("GET", "/v1/connect/ca/roots")
    return roots["TrustDomain"], next(one["RootCert"].strip() for one in roots["Roots"] if one["Active"])
