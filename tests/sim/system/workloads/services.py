"""A service on each host, whose check passes. It must stay registered, and other hosts must find it."""

import math
import random
import socket

from tests.sim.system.client import Client, look_up
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import REGISTERED, World
from tests.torture.promises import CURRENT_S, Promise

PORT = 9000
#: The time that a service needs to be back in DNS: its check's interval and threshold, and the agent's return.
RETURN_S = 45.0
#: The time that the servers need to notice a dead host, even if it died during an outage.
DEAD_S = 30.0


class Service:
    def __init__(self, world: World, host: Host, rng: random.Random) -> None:
        self.host = host
        self.name = f"kept-{host.name}"
        self._world = world
        self._ttl_s = rng.choice((0, 0, 20, 100, 1000, 86400))
        self._check = {"DeregisterCriticalServiceAfter": rng.choice(("0s", "1m", "1m", "10m"))}
        if self._ttl_s:
            self._check["TTL"] = f"{self._ttl_s}s"
        else:
            self._check |= {"TCP": f"127.0.0.1:{PORT}", "Interval": f"{rng.choice((3, 10))}s"}
            self._check["SuccessBeforePassing"] = rng.choice((0, 2))
        #: Since when its check has had no reason to fail, and until when that lasts.
        self._passing_since = math.inf
        self._passes_until = -math.inf
        self._passed_at = -math.inf

    def listen(self) -> None:
        listener = socket.socket()
        listener.bind(("127.0.0.1", PORT))
        listener.listen()
        while True:
            listener.accept()[0].close()

    def keep(self, rng: random.Random) -> None:
        client = Client(self.host)
        if self._passed_at <= self.host.replaced_at:
            self._passes_until = -math.inf
        if self._ttl_s and self.host.may_have_lost(self._passed_at):
            self._passes_until = -math.inf  # as in Consul, the status of a TTL check is not synced
        while True:
            if self._ttl_s and self._passed_at < self.host.clock_wrong_until:
                self._passes_until = -math.inf  # as in Consul, a restart measures the TTL by the wall clock
            if kernel.now > self._passes_until:
                self._register(client)
            elif kernel.now > self._passes_until - self._ttl_s / 2:
                self._pass(client)
            response = client.get(f"/v1/agent/service/{self.name}")
            if response.status == 404 and kernel.now < self._passes_until:
                self._passes_until = -math.inf
                excuse = "its registration was not on a disk that had failed" if self.host.disk.has_failed else ""
                self._world.violate(REGISTERED, f"{self.host} has lost its service, with {self._check}", excuse=excuse)
            sleep(rng.uniform(2, 5))

    def is_found(self) -> bool:
        """Look the service up at the running thread's host."""
        return self._look_up() == self.host.address

    def probe(self, source: Host) -> None:
        world = self._world
        began = kernel.now
        answer = self._look_up()
        world.count("progress", "lookups")
        is_passing = self._passing_since < began - RETURN_S and kernel.now < self._passes_until
        is_spared = world.is_spared(self.host, began - RETURN_S) and world.is_spared(source, began - CURRENT_S)
        if answer != self.host.address and is_passing and is_spared:
            excuse = "a restore" if world.restored_at > began - CURRENT_S else ""
            world.violate(Promise.AVAILABLE.value, f"a lookup of {self.name} at {source} got {answer}", excuse=excuse)
        is_dead = source is not self.host and self.host.reachable_at < began - DEAD_S
        is_known = source.site == self.host.site and max(world.restored_at, world.elected_at) < began - DEAD_S
        if answer == self.host.address and is_dead and is_known and world.is_spared(source, began - DEAD_S):
            world.violate(Promise.CURRENT.value, f"{source} still finds {self.name}, whose host is unreachable")

    def _look_up(self) -> str:
        return look_up(f"{self.name}.service.{self.host.site}.consul")

    def _register(self, client: Client) -> None:
        self._passing_since = math.inf
        definition = {"Name": self.name, "Port": PORT, "Check": self._check}
        if client.put("/v1/agent/service/register", definition).status == 200 and self._pass(client):
            self._passing_since = kernel.now

    def _pass(self, client: Client) -> bool:
        passes_until = kernel.now + 0.99 * self._ttl_s if self._ttl_s else math.inf
        if self._ttl_s and client.put(f"/v1/agent/check/pass/service:{self.name}").status != 200:
            return False
        self._passes_until = passes_until
        self._passed_at = kernel.now
        return True


def look_up_services(host: Host, services: list[Service], rng: random.Random) -> None:
    while True:
        sleep(rng.uniform(1, 3))
        rng.choice(services).probe(host)


def flap(host: Host, rng: random.Random) -> None:
    """Keep a service whose check often fails and recovers, with flap damping and the health guard enabled."""
    client = Client(host)
    check = {"TTL": "1m", "DisableFlapDamping": False}
    while True:
        client.put("/v1/operator/guard", {"Percent": 50})
        client.put("/v1/agent/service/register", {"Name": "flapping", "Check": check})
        for action in ("pass", "fail") * 10:
            sleep(rng.uniform(0.5, 5))
            client.put(f"/v1/agent/check/{action}/service:flapping")
