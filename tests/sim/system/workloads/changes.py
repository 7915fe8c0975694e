"""Changes that an operator makes again and again, each of which must then apply at every host within the limit.

Every host keeps using the object before its change, so that all caches hold it.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

from tests.sim.system.client import Client, look_up
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import PRIMARY, World
from tests.torture.promises import CURRENT_S, Promise

#: A probe asks whether the host *serves* outdated data, so one that waits is not judged.
PROBE_TIMEOUT_S = 2.0


@dataclass
class Version:
    number: int
    acknowledged_at: float
    epoch: int


class Change:
    """Version N creates object N + 1, and withdraws object N."""

    name: str

    def __init__(self, world: World) -> None:
        self._world = world
        self._versions: list[Version] = []

    def make(self, client: Client, number: int) -> bool:
        """Make this version, and return whether it was acknowledged. It is repeated until then."""
        raise NotImplementedError

    def is_outdated(self, client: Client, number: int) -> bool:
        """Return whether the host evidently serves a state before this version."""
        raise NotImplementedError

    def repeat(self, rng: random.Random) -> None:
        world = self._world
        for number in range(1, 250):
            epoch = world.epoch
            while not self.make(Client(rng.choice(world.primary)), number):
                sleep(1)
                epoch = world.epoch
            self._versions.append(Version(number, kernel.now, epoch))
            world.trace(f"version {number} of {self.name} is acknowledged")
            sleep(rng.uniform(3, 12))

    def probe(self, host: Host, rng: random.Random) -> None:
        world = self._world
        client = Client(host)
        while True:
            sleep(rng.uniform(2, 6))
            began = kernel.now
            if due := self._latest_before(began - CURRENT_S):
                world.count("progress", f"probes of {self.name}")
                is_late = self.is_outdated(client, due.number)
                if is_late and due.epoch == world.epoch and world.is_spared(host, began - CURRENT_S):
                    detail = f"{host} ignores {self.name} {began - due.acknowledged_at:.1f} s after it was acknowledged"
                    world.violate(Promise.CURRENT.value, detail)
            if self._versions:
                self.warm_up(client, self._versions[-1].number + 1)

    def warm_up(self, client: Client, number: int) -> None:
        """Use the object that this version will withdraw."""
        self.is_outdated(client, number)

    def _latest_before(self, time: float) -> Version | None:
        versions = (one for one in reversed(self._versions) if one.acknowledged_at < time and one.epoch % 2 == 0)
        return next(versions, None)


class Revocation(Change):
    name = "a token's deletion"

    def make(self, client: Client, number: int) -> bool:
        token = {"AccessorID": _uuid(1, number + 1), "SecretID": _uuid(2, number + 1)}
        token["Policies"] = [{"Name": "global-management"}]
        client.put("/v1/acl/token", token)
        deleted = client.request("DELETE", f"/v1/acl/token/{_uuid(1, number)}")
        return deleted.is_true or b"not found" in deleted.body or b"Cannot find" in deleted.body

    def is_outdated(self, client: Client, number: int) -> bool:
        response = client.get("/v1/kv/beat?stale", token=_uuid(2, number), timeout_s=PROBE_TIMEOUT_S)
        return response.status in (200, 404)


class Deny(Change):
    name = "a deny"

    def make(self, client: Client, number: int) -> bool:
        sources = [{"Name": f"caller-{number + 1}", "Action": "allow"}, {"Name": "*", "Action": "deny"}]
        path = "/v1/config/service-intentions/guarded"
        current = client.get(path)  # with a check-and-set, a write without a response cannot undo a later one
        index = current.json["ModifyIndex"] if current.status == 200 else 0
        entry = {"Kind": "service-intentions", "Name": "guarded", "Sources": sources}
        return client.put(f"/v1/config?cas={index}", entry).is_true

    def is_outdated(self, client: Client, number: int) -> bool:
        path = f"/v1/connect/intentions/check?source=caller-{number}&destination=guarded&stale"
        response = client.get(path, timeout_s=PROBE_TIMEOUT_S)
        return response.status == 200 and response.json["Allowed"]


class Deregistration(Change):
    name = "a deregistration"

    def make(self, client: Client, number: int) -> bool:
        service = {"Service": f"moving-{number + 1}"}
        client.put("/v1/catalog/register", {"Node": "external", "Address": "192.0.2.1", "Service": service})
        return client.put("/v1/catalog/deregister", {"Node": "external", "ServiceID": f"moving-{number}"}).is_true

    def is_outdated(self, client: Client, number: int) -> bool:
        return look_up(f"moving-{number}.service.{PRIMARY}.consul") == "192.0.2.1"


class WatchedKey(Change):
    name = "a write of a watched key"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._indexes: dict[int, int] = {}
        self._seen: dict[Host, int | None] = {}

    def make(self, client: Client, number: int) -> bool:
        response = client.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "beat", "Flags": number}}])
        if response.status == 200:
            self._indexes[number] = response.json["Results"][0]["KV"]["ModifyIndex"]
        return response.status == 200

    def is_outdated(self, client: Client, number: int) -> bool:
        seen = self._seen.get(client.host)
        return seen is not None and seen < self._indexes.get(number, 0)

    def watch(self, host: Host) -> None:
        client = Client(host)
        index = 0
        self._seen[host] = None
        while True:
            response = client.get(f"/v1/kv/beat?dc={PRIMARY}&index={index}", timeout_s=700)
            if response.status in (200, 404):
                index = self._seen[host] = response.index
            else:
                self._seen[host] = None
                sleep(1)


def _uuid(kind: int, number: int) -> str:
    return f"00000000-0000-4000-800{kind}-{number:012d}"
