"""Clients that change what the primary owns through any site, and watchers of other sites, with their final checks."""

import asyncio
import json
import random
import uuid
from collections import Counter
from collections.abc import Sequence

from tests.torture.clients import Connection, Lost, NeverSent, is_not_done
from tests.torture.hosts import Answer, Host

#: The kinds of replicated objects: where they are listed, and the field that has the name which a client gave.
KINDS = {
    "policy": ("/v1/acl/policies", "Name"),
    "token": ("/v1/acl/tokens", "Description"),
    "entry": ("/v1/config/service-defaults", "Name"),
    "intention": ("/v1/connect/intentions", "SourceName"),
}
_PER_SITE = ("CreateIndex", "ModifyIndex", "SecretID")


class Changes:
    """Creates and deletes replicated objects, each once, and notes which must and must not exist at the end."""

    def __init__(self) -> None:
        self.present: set[str] = set()
        self.absent: set[str] = set()
        self.outcomes: Counter[str] = Counter()
        self.ending = False

    async def run(self, host: Host, rng: random.Random) -> None:
        connection = Connection(host)
        deletable = []
        while not self.ending:
            await asyncio.sleep(rng.uniform(0.2, 1.0))
            if deletable and rng.random() < 0.45:
                name, path = deletable.pop(rng.randrange(len(deletable)))
                self.present.remove(name)
                answer = await self._send(connection, "DELETE", path, None)
                if answer is not None and answer.status == 200:
                    self.absent.add(name)
                elif answer is not None and is_not_done(answer):
                    self.present.add(name)
                continue
            kind = rng.choice(list(KINDS))
            name = f"{kind}-{uuid.UUID(int=rng.getrandbits(128))}"
            path, body = _creation(kind, name)
            answer = await self._send(connection, "PUT", path, body)
            if answer is not None and answer.status == 200:
                self.present.add(name)
                deletable.append((name, _deletion(kind, name, answer)))
            elif answer is not None and is_not_done(answer):
                self.absent.add(name)
        connection.close()

    async def _send(self, connection: Connection, method: str, path: str, body: object) -> Answer | None:
        try:
            answer = await connection.ask(method, path, json.dumps(body).encode() if body else b"", timeout_s=15)
        except Lost, NeverSent:
            self.outcomes["no response"] += 1
            return None
        self.outcomes["done" if answer.status == 200 else answer.outcome or str(answer.status)] += 1
        return answer

    def converged(self, hosts: Sequence[Host]) -> int:
        """Assert that all hosts list the same objects, as the clients were told. Return the number of objects."""
        names: set[str] = set()
        for kind, (path, field) in KINDS.items():
            listed = {host.name: sorted(_comparable(row) for row in host.get(path, timeout_s=30)) for host in hosts}
            sizes = ", ".join(f"{name} has {len(rows)}" for name, rows in listed.items())
            assert len({tuple(rows) for rows in listed.values()}) == 1, f"the sites differ in {kind}: {sizes}"
            names |= {json.loads(row)[field] for row in listed[hosts[0].name]}
        assert not self.present - names, f"acknowledged, but missing: {sorted(self.present - names)[:5]}"
        assert not self.absent & names, f"deleted or not done, but present: {sorted(self.absent & names)[:5]}"
        return len(names)


def _creation(kind: str, name: str) -> tuple[str, dict[str, object]]:
    return {
        "policy": ("/v1/acl/policy", {"Name": name, "Rules": f'key "{name}" {{ policy = "read" }}'}),
        "token": ("/v1/acl/token", {"Description": name, "ServiceIdentities": [{"ServiceName": "web"}]}),
        "entry": ("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"}),
        "intention": (f"/v1/connect/intentions/exact?source={name}&destination=db", {"Action": "allow"}),
    }[kind]


def _deletion(kind: str, name: str, created: Answer) -> str:
    if kind in ("policy", "token"):
        return f"/v1/acl/{kind}/{json.loads(created.body)['ID' if kind == 'policy' else 'AccessorID']}"
    return f"/v1/config/service-defaults/{name}" if kind == "entry" else _creation(kind, name)[0]


def _comparable(row: dict[str, object]) -> str:
    return json.dumps({field: value for field, value in row.items() if field not in _PER_SITE}, sort_keys=True)


class Watcher:
    """Follows the key `beat` of another datacenter with blocking queries, and notes if its index ever decreases."""

    def __init__(self, host: Host, datacenter: str) -> None:
        self.host = host
        self.datacenter = datacenter
        self.index = self.changes = 0
        self.violations: list[str] = []

    async def run(self) -> None:
        connection = Connection(self.host, self.datacenter)
        try:
            while True:
                try:
                    answer = await connection.ask("GET", f"/v1/kv/beat?index={self.index}&wait=5m", timeout_s=330)
                except Lost, NeverSent:
                    answer = None
                if answer is None or answer.status != 200:
                    await asyncio.sleep(0.3)
                    continue
                if answer.index < self.index:
                    self.violations.append(
                        f"the index of {self.datacenter} at {self.host.name} went from {self.index} to {answer.index}"
                    )
                self.index = answer.index
                self.changes = self.changes + 1
        finally:
            connection.close()
