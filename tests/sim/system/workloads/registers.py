"""Writes and reads of a few keys at every host, whose history must be linearizable."""

import base64
import itertools
import random

from tests.sim.system.client import REFUSED, Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import PRIMARY, World
from tests.torture import checker
from tests.torture.history import CAS, DEFAULT, DONE, NEVER, NOT_DONE, PUT, READ, STALE, UNKNOWN, History, Op
from tests.torture.promises import CURRENT_S, Promise

KEYS = 2


class Registers:
    def __init__(self, world: World) -> None:
        self._world = world
        self._history = History()
        self._values = itertools.count(1)
        #: By key: the result of the latest read.
        self._latest: dict[str, Op] = {}

    def use(self, host: Host, rng: random.Random, pause_s: float) -> None:
        client = Client(host)
        while True:
            sleep(rng.expovariate(1 / pause_s))
            key = self.draw_key(rng)
            if rng.random() < 0.4:
                self.write(client, key, rng.choice((None, self._latest.get(key))))
            self.read(client, key, rng.choice(("", "", "&consistent", "&stale")))

    def draw_key(self, rng: random.Random) -> str:
        return f"register/{self._world.epoch}/{rng.randrange(KEYS)}"

    def write(self, client: Client, key: str, replaced: Op | None = None) -> bool:
        """Write a new value, with a check-and-set if it must replace the result of a read."""
        op = Op(PUT, key, _now_ns(), value=str(next(self._values)), client=client.host.name)
        condition = ""
        if replaced is not None:
            op.kind = CAS
            op.expected = replaced.value
            condition = f"&cas={replaced.version}"
        self._history.begin(op)
        response = client.put(f"/v1/kv/{key}?dc={PRIMARY}{condition}", op.value.encode())
        if not self._is_judged(key):
            return response.is_true
        if response.is_true:
            self._world.count("progress", "acknowledged writes")
            self._history.end(op, DONE, _now_ns())
        elif response.status in (REFUSED, 200, 403, 429) or response.body == b"No cluster leader":
            self._history.end(op, NOT_DONE, _now_ns())
        return response.is_true

    def read(self, client: Client, key: str, mode: str = "") -> bool:
        world = self._world
        began = kernel.now
        op = Op(READ, key, _now_ns(), client=client.host.name)
        response = client.get(f"/v1/kv/{key}?dc={PRIMARY}{mode}")
        if response.status == 429:
            world.count("log", "a request got 429")
        if response.status not in (200, 404):
            if world.is_spared(client.host, began - CURRENT_S):
                excuse = world.excuse_by_setting(str(response))
                detail = f"a read{mode} at {client.host} since {began:.1f} s got {response}"
                world.violate(Promise.AVAILABLE.value, detail, excuse=excuse)
            return False
        is_offline = response.headers.get("x-consul-knownleader") == "false"
        op.mode = STALE if mode == "&stale" or is_offline else DEFAULT
        if response.status == 200:
            op.value = base64.b64decode(response.json[0]["Value"]).decode()
            op.version = response.json[0]["ModifyIndex"]
        if self._is_judged(key):
            self._latest[key] = op
            self._history.begin(op)
            self._history.end(op, DONE, _now_ns())
        return True

    def read_all(self, client: Client) -> bool:
        return all(self.read(client, f"register/{self._world.epoch}/{number}") for number in range(KEYS))

    def judge(self) -> None:
        for key, ops in self._history.keys.items():
            seen = {op.value for op in ops if op.kind == READ}
            # A write without a response that nobody has seen explains nothing, and would only widen the search.
            relevant = [op for op in ops if op.outcome != UNKNOWN or op.value in seen]
            if violation := checker.check(relevant):
                near = [op for op in relevant if op.call <= violation.op.end and op.end != NEVER][-6:]
                detail = f"{key}: {violation.reason}: {violation.op}\n" + "\n".join(map(str, near))
                self._world.violate(Promise.DURABLE.value, detail)

    def _is_judged(self, key: str) -> bool:
        """Return whether no restore has intervened since the key was first used."""
        epoch = self._world.epoch
        return key.startswith(f"register/{epoch}/") and epoch % 2 == 0


def write_large_values(host: Host, rng: random.Random) -> None:
    """Write enough to fill the buffers towards a server that takes nothing."""
    client = Client(host)
    for _ in range(rng.randint(1, 5)):
        client.put(f"/v1/kv/large/{rng.randrange(3)}", rng.randbytes(8).ljust(rng.randrange(100_000, 500_000)))


def _now_ns() -> int:
    return int(kernel.now * 1e9)
