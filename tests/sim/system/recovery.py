"""The oracles that need the whole cluster: it recovers by itself, and `rostra doctor` tells the truth meanwhile."""

import json
import math
import threading
from collections.abc import Callable, Iterator

from tests.sim.system.client import Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.workloads.locks import Lock
from tests.sim.system.workloads.registers import Registers
from tests.sim.system.workloads.services import Service
from tests.sim.system.world import PRIMARY, World
from tests.torture.promises import NOTICED_S, Promise


class Recovery:
    def __init__(self, world: World, registers: Registers, lock: Lock, services: list[Service]) -> None:
        self._world = world
        self._registers = registers
        self._lock = lock
        self._services = services

    def wait(self, within_s: float, *, asks_doctor: bool) -> str:
        """Wait until everything works on every host. Return what still does not after `within_s`, or ""."""
        deadline = kernel.now + within_s
        acquisitions = self._lock.acquisitions if asks_doctor else 0
        while problem := next(self._problems(acquisitions, asks_doctor=asks_doctor), ""):
            self._world.trace(f"waiting, because {problem}")
            if kernel.now > deadline:
                break
            sleep(2)
        return problem

    def watch_doctor(self) -> None:
        """Run `doctor` on a healthy server, once for each illness of another that has lasted long enough."""
        world = self._world
        sick_since: dict[Host, float] = {}
        while True:
            sleep(0.5)
            sick = [server for server in world.servers() if self._is_unusable(server)]
            sick_since = {server: sick_since.get(server, kernel.now) for server in sick}
            # A new leader must first observe the servers.
            due = [one for one, since in sick_since.items() if max(since, world.elected_at) < kernel.now - NOTICED_S]
            examiners = [host for host in world.servers() if world.is_healthy_server(host) and host.agent.is_working]
            if not due or not examiners or world.reshaped_by or world.lacks_servers:
                continue
            sick_since[due[0]] = math.inf
            world.count("progress", "diagnoses")
            elected_at = world.elected_at
            if not doctor(examiners[0]) and self._is_unusable(due[0]) and world.elected_at == elected_at:
                excuse = "autopilot has removed the server" if due[0].name in world.removed_servers else ""
                detail = f"doctor at {examiners[0]} says Healthy, although {due[0]} is sick"
                world.violate(Promise.DIAGNOSED.value, detail, excuse=excuse)

    def _is_unusable(self, server: Host) -> bool:
        return not server.server.is_working or server.disk.hangs > 0

    def _problems(self, acquisitions: int, *, asks_doctor: bool) -> Iterator[str]:
        world = self._world
        hosts = [host for host in world.hosts if host.excused_until < math.inf]
        yield from (f"{unit} is not running" for host in hosts for unit in host.units if not unit.is_working)
        if self._lock.acquisitions <= acquisitions:
            yield "nobody acquires the lock"
        for host in hosts:
            client = Client(host)
            if not self._registers.read_all(client):
                yield f"{host} cannot read"
            if not self._registers.write(client, f"register/{world.epoch}/0"):
                yield f"{host} cannot write"
            for service in self._services:
                is_expected = service.host in hosts and host.site in (PRIMARY, service.host.site)
                if is_expected and not _run_at(host, service.is_found):
                    yield f"{host} does not find {service.name} in DNS"
        health = Client(world.servers()[0]).get("/v1/operator/autopilot/health")
        voters = [one["Name"] for one in health.json["Servers"] if one["Voter"]] if health.status == 200 else []
        if len(voters) < min(3, len(world.servers())):
            yield f"autopilot reports {health}"
        if asks_doctor and len(hosts) == len(world.hosts):
            yield from (f"doctor: {fault}" for fault in doctor(world.servers()[0]))


def doctor(host: Host) -> list[str]:
    """Run `rostra doctor` on a host, and return its faults. There are none if it says Healthy."""
    arguments = ["doctor", *host.arguments, "-format=json", "-ignore=port-closed"]  # it reads /proc/net/tcp
    status, output = host.run(*arguments)
    if status == 0:
        return []
    findings = json.loads(output)["Findings"] if output.startswith("{") else []
    faults = [f"{one['Name']}: {one['Found']}" for one in findings if one["Status"] == "fault" or one["Skipped"]]
    return faults or [f"exit status {status}: {output}"]


def _run_at(host: Host, work: Callable[[], bool]) -> bool:
    """Return the result of a function that runs among the host's applications."""
    results = []
    has_ended = threading.Event()
    host.processes[0].start_thread(lambda: (results.append(work()), has_ended.set()))
    has_ended.wait()
    return results[0]
