"""The load on the HTTP API and DNS: few requests, but ever new tokens, keys, services, watches and names.

Every object is deleted or expires within minutes, so the cluster's state has a constant size. The rates are chosen so
that the large caches and retention windows are full within an hour: see `intervals_s`.
"""

import asyncio
import base64
import random
import socket
import struct
import time
import uuid
from collections import deque
from contextlib import suppress
from itertools import batched
from urllib.parse import quote

import jwt
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from tests.soak.cluster import CLIENTS, NODES, TIMEOUT_S, Client, UnexpectedResponse
from tests.soak.schedule import Activity
from tests.support.traffic import App

RULES = """
key_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
service_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
"""
LARGE_KEYS = 4
LARGE_BYTES = 256 << 10
#: New keys per transaction.
BATCH_KEYS = 63
#: The number of transactions after which they are deleted.
BATCHES_KEPT = 10
#: Several caches have 4,096 entries, with one for each token or service identity.
FILLING_TOKENS = 4608
A = 1
SRV = 33
NOERROR = 0
NXDOMAIN = 3


class ApiLoad:
    """Call `fill_caches` and `prepare`, and then run the activities of `intervals_s`. Health checks go to `app`."""

    def __init__(self, client: Client, app: App) -> None:
        self._client = client
        self._app = app
        self._signing_key = ed25519.Ed25519PrivateKey.generate()
        self._tokens: deque[str] = deque(maxlen=8)  # of the latest logins
        self._services: deque[str] = deque(["consul"], maxlen=8)  # the latest registrations
        self._batch = 0

    def intervals_s(self) -> dict[Activity, float]:
        return {
            self.login: 5.0,
            self.policy_and_token: 30.0,
            self.unknown_token: 10.0,
            self.service: 10.0,
            self.dns_query: 0.5,
            self.key_batch: 2.5,  # fills an agent's 65,536 invalidated watch keys in 43 minutes
            self.key_read: 1.0,
            self.large_write: 2.5,  # a Raft snapshot every 4 minutes; fills the audit log's 256 MiB in 42 minutes
            self.large_read: 5.0,
            self.watch: 2.5,
            self.lock: 2.5,  # fills the history of 1,024 locks in 43 minutes
            self.event: 10.0,  # fills the 256 kept events in 43 minutes
        }

    async def prepare(self) -> None:
        send = self._client.request
        public_key = self._signing_key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        config = {
            "JWTValidationPubKeys": [public_key.decode()],
            "JWTSupportedAlgs": ["EdDSA"],
            "ClaimMappings": {"job": "job"},
        }
        await send("s1", "PUT", "/v1/acl/policy", {"Name": "jobs", "Rules": RULES})
        method = {"Name": "jobs", "Type": "jwt", "MaxTokenTTL": "3m", "Config": config}
        await send("s1", "PUT", "/v1/acl/auth-method", method)
        for kind, name in (("policy", "jobs"), ("service", "${value.job}")):
            await send("s1", "PUT", "/v1/acl/binding-rule", {"AuthMethod": "jobs", "BindType": kind, "BindName": name})
        self._tokens.append(await self._log_in("s1", "first"))

    async def fill_caches(self) -> None:
        """Use more tokens and service identities than any cache holds. The logins alone would need many hours."""

        async def use_token(number: int) -> None:
            identity = {"ServiceIdentities": [{"ServiceName": f"filler-{number}"}]}
            token = await self._client.json("s1", "PUT", "/v1/acl/token", identity)
            for node in NODES:
                path = f"/v1/health/service/filler-{number}"
                await self._client.request(node, "GET", path, token=token["SecretID"])
            await self._client.request("s1", "DELETE", f"/v1/acl/token/{token['AccessorID']}")

        for numbers in batched(range(FILLING_TOKENS), 32, strict=True):
            await asyncio.gather(*map(use_token, numbers))

    # -- tokens

    async def login(self, number: int) -> None:
        """Log in and fetch a leaf certificate. Every other token logs out, and the rest expire."""
        node = random.choice(NODES)
        job = f"job-{number}"
        token = await self._log_in(node, job)
        self._tokens.append(token)
        if number % 3 == 0:
            await self._client.request(node, "GET", f"/v1/agent/connect/ca/leaf/{job}", token=token)
        if number % 2:
            await asyncio.sleep(120)
            await self._client.request(node, "POST", "/v1/acl/logout", token=token)

    async def policy_and_token(self, number: int) -> None:
        node = random.choice(NODES)
        send = self._client.json
        rules = f'key_prefix "team-{number}/" {{ policy = "write" }}'
        policy = await send(node, "PUT", "/v1/acl/policy", {"Name": f"team-{number}", "Rules": rules})
        token = await send(node, "PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}], "ExpirationTTL": "1m"})
        await self._client.request(node, "GET", f"/v1/kv/team-{number}/a", token=token["SecretID"], expect=(404,))
        await asyncio.sleep(30)
        await send(node, "DELETE", f"/v1/acl/policy/{policy['ID']}")

    async def unknown_token(self, number: int) -> None:
        await self._client.request(random.choice(NODES), "GET", "/v1/kv/a", token=str(uuid.uuid4()), expect=(403,))

    async def _log_in(self, node: str, job: str) -> str:
        bearer = jwt.encode({"job": job, "exp": time.time() + 120}, self._signing_key, "EdDSA")
        login = {"AuthMethod": "jobs", "BearerToken": bearer}
        return (await self._client.json(node, "POST", "/v1/acl/login", login, token=""))["SecretID"]

    # -- services

    async def service(self, number: int) -> None:
        """Register a service with a TTL, an HTTP and a TCP check, change its health, and deregister it."""
        node = random.choice(NODES)
        name = f"service-{number}"
        send = self._client.request
        target = f"{self._app.host}:{self._app.port}"
        checks = [
            {"CheckID": name, "TTL": "20s", "Status": "passing"},
            {"HTTP": f"http://{target}/health", "Interval": "15s", "Status": "passing"},
            {"TCP": target, "Interval": "15s", "Status": "passing"},
        ]
        service = {"Name": name, "Port": 80, "Tags": [f"v{number}"], "Checks": checks}
        await send(node, "PUT", "/v1/agent/service/register", service)
        self._services.append(name)
        await asyncio.sleep(25)  # the TTL expires
        await send(node, "PUT", f"/v1/agent/check/pass/{name}?note={number}")
        await asyncio.sleep(15)
        await send(node, "PUT", f"/v1/agent/service/deregister/{name}")

    async def dns_query(self, number: int) -> None:
        """Query the name of a recent service, or a name that never exists, over UDP or TCP."""
        service = random.choice(self._services)
        labels = random.choice(
            (f"{service}.service", f"t{number}.{service}.service", f"no-{number}.service", "c1.node")
        )
        name = b"".join(bytes([len(label)]) + label.encode() for label in f"{labels}.consul.".split("."))
        query = (
            struct.pack("!6H", number % 65536, 0, 1, 0, 0, 0) + name + struct.pack("!2H", random.choice((A, SRV)), 1)
        )
        agent = self._client.cluster.agents[random.choice(NODES)]
        loop = asyncio.get_running_loop()
        is_tcp = number % 8 == 0
        length = struct.pack("!H", len(query)) if is_tcp else b""
        with socket.socket(type=socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as connection:
            connection.setblocking(False)
            async with asyncio.timeout(TIMEOUT_S):
                await loop.sock_connect(connection, (agent.host, agent.ports.dns))
                await loop.sock_sendall(connection, length + query)
                response = (await loop.sock_recv(connection, 4096))[len(length) :]
        if (code := response[3] & 15) not in (NOERROR, NXDOMAIN):
            raise UnexpectedResponse(f"{labels} at {agent.name}: DNS response code {code}")

    # -- keys

    async def key_batch(self, number: int) -> None:
        """Write new keys and delete old ones in one transaction."""
        value = base64.b64encode(b"%d" % number).decode()
        operations = [{"Verb": "set", "Key": f"batches/{number}/{i}", "Value": value} for i in range(BATCH_KEYS)]
        operations.append({"Verb": "delete-tree", "Key": f"batches/{number - BATCHES_KEPT}/"})
        await self._as_job("PUT", "/v1/txn", [{"KV": operation} for operation in operations])
        self._batch = number

    async def key_read(self, number: int) -> None:
        """Read a key that exists, was deleted or does not exist yet."""
        key = f"batches/{self._batch + random.randint(-2 * BATCHES_KEPT, 2)}/{random.randrange(BATCH_KEYS)}"
        mode = random.choice(("", "", "?stale", "?consistent"))
        await self._as_job("GET", f"/v1/kv/{key}{mode}", expect=(200, 404))

    async def large_write(self, number: int) -> None:
        await self._as_job("PUT", f"/v1/kv/large/{number % LARGE_KEYS}", random.randbytes(LARGE_BYTES))

    async def large_read(self, number: int) -> None:
        await self._as_job("GET", f"/v1/kv/large/{number % LARGE_KEYS}")

    async def watch(self, number: int) -> None:
        """Follow a new query with blocking queries, and then disconnect in the middle of one."""
        node = random.choice(NODES)
        token = random.choice(self._tokens)
        service = random.choice(self._services)
        selector = quote(f'Service.ID != "{number}"')
        paths = (
            f"/v1/health/service/{service}?passing&",
            f"/v1/health/service/{service}?filter={selector}&",
            f"/v1/health/service/{service}?cached&",
            f"/v1/catalog/service/{service}?",
            f"/v1/kv/batches/{self._batch + 2}/?recurse&",
            f"/v1/kv/batches/{self._batch}/{number % BATCH_KEYS}?",
        )
        path = random.choice(paths)
        index = 0
        with suppress(TimeoutError):
            async with asyncio.timeout(25):
                while True:
                    url = f"{path}index={index}&wait=15s"
                    _, index = await self._client.request(node, "GET", url, token=token, expect=(200, 404))

    async def lock(self, number: int) -> None:
        """Lock a new key. Every other session is destroyed and the rest expire, which deletes the key."""
        node = random.choice(CLIENTS)
        token = random.choice(self._tokens)
        session = {"TTL": "15s", "Behavior": "delete"}
        session_id = (await self._client.json(node, "PUT", "/v1/session/create", session, token=token))["ID"]
        await self._client.request(node, "PUT", f"/v1/kv/locks/{number}?acquire={session_id}", token=token)
        if number % 2:
            await asyncio.sleep(5)
            await self._client.request(node, "PUT", f"/v1/session/destroy/{session_id}", token=token)

    async def event(self, number: int) -> None:
        await self._client.request(random.choice(NODES), "PUT", f"/v1/event/fire/deploy-{number}", b"payload")

    async def _as_job(self, method: str, path: str, body: object = None, expect: tuple[int, ...] = (200,)) -> None:
        """Send a request to any agent, with the token of a recent login."""
        token = random.choice(self._tokens)
        await self._client.request(random.choice(NODES), method, path, body, token=token, expect=expect)
