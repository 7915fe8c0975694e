"""Changes that an operator makes again and again, each of which must then apply at every host within the limit.

Every host keeps using the object before its change, so that all caches hold it.
"""

import random
from dataclasses import dataclass

from tests.sim.system.client import Client, look_up
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import PRIMARY, World
from tests.torture.promises import CURRENT_S, Promise

#: A probe asks whether the host *serves* outdated data, so one that waits is not judged.
PROBE_TIMEOUT_S = 2.0
#: For how long after an outage an agent waits for a failed TTL check to recover, before it updates the catalog.
DOUBT_S = 30.0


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

    def is_binding(self, version: Version, since: float) -> bool:
        """Return whether a host that has been spared since that time must serve this version."""
        return version.epoch == self._world.epoch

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
            since = began - CURRENT_S
            if versions := [one for one in self._versions if one.acknowledged_at < since and one.epoch % 2 == 0]:
                due = rng.choice((versions[-1], versions[-1], rng.choice(versions)))  # an old object may come back
                world.count("progress", f"probes of {self.name}")
                if (
                    self.is_outdated(client, due.number)
                    and self.is_binding(due, since)
                    and world.is_spared(host, since)
                ):
                    detail = f"{host} ignores {self.name} {began - due.acknowledged_at:.1f} s after it was acknowledged"
                    world.violate(Promise.CURRENT.value, detail)
            if self._versions:
                self.warm_up(client, self._versions[-1].number + 1)

    def warm_up(self, client: Client, number: int) -> None:
        """Use the object that this version will withdraw."""
        self.is_outdated(client, number)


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


class Withdrawal(Change):
    """An agent deregisters an instance, or fails its check. The agent must then update the catalog."""

    name = "the withdrawal of an instance at its agent"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._hosts: dict[int, Host] = {}

    def make(self, client: Client, number: int) -> bool:
        if number + 1 not in self._hosts:  # a repetition could take effect after the withdrawal
            self._hosts[number + 1] = client.host
            service = {"Name": f"local-{number + 1}", "Check": {"TTL": "1h", "Status": "passing"}}
            if client.put("/v1/agent/service/register", service).status != 200:
                del self._hosts[number + 1]
        if number not in self._hosts:
            return True
        path = f"service/deregister/local-{number}" if number % 2 else f"check/fail/service:local-{number}"
        response = Client(self._hosts[number]).put(f"/v1/agent/{path}")
        return response.status in (200, 404) or b"does not have associated TTL" in response.body

    def is_outdated(self, client: Client, number: int) -> bool:
        host = self._hosts.get(number)
        return host is not None and look_up(f"local-{number}.service.{PRIMARY}.consul") == host.address

    def is_binding(self, version: Version, since: float) -> bool:
        world = self._world
        host = self._hosts[version.number]
        if host.disk.has_failed or world.restored_at > since:
            return False
        if version.number % 2:
            return world.is_spared(host, since)
        # As in Consul, the status of a TTL check is not synced.
        if host.may_have_lost(version.acknowledged_at):
            return False
        return world.is_spared(host, since - DOUBT_S)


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
