"""Programs under locks and semaphores, with the algorithm and the defaults of `consul lock`.

Two promises are judged here: no two programs run under one lock, and a holder whose path is spared keeps its lock.
"""

from __future__ import annotations

import base64
import math
import random
from dataclasses import dataclass
from functools import partial

from tests.sim.system.client import TIMED_OUT, Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import Hold, World
from tests.support.generated.requests import Response
from tests.torture.promises import Promise

LOCK_FLAGS = 0x2DDCCBC058A50C18
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
TTL_S = 15
MONITOR_RETRIES = 3
#: The time between SIGTERM and SIGKILL, all of which the simulated program uses.
STOP_S = 5.0
#: For how long after its cause an event can still cost a holder its lock, with default settings.
AFTERMATH_S = 45.0


@dataclass(eq=False)
class Program:
    client: Client
    host: Host
    session: str
    boot: float
    began: float
    #: Why the servers say that its session has lost the lock, once a later holder has asked.
    reason: str | None = None

    @property
    def is_running(self) -> bool:
        return self.host.is_on and self.host.booted_at == self.boot


class Lock:
    """The lock under `prefix`, or with a `limit` above 1 a semaphore. Its keys are in the datacenter `site`.

    Without `has_ttl`, only the failure of its node ends a session.
    """

    def __init__(self, world: World, prefix: str, site: str, limit: int = 1, *, has_ttl: bool = True) -> None:
        self.key = f"{prefix}/.lock"
        self.acquisitions = 0
        self._world = world
        self._prefix = prefix
        self._site = site
        self._limit = limit
        self._has_ttl = has_ttl
        self._flags = f"flags={LOCK_FLAGS if limit == 1 else SEMAPHORE_FLAGS}"
        self._programs: list[Program] = []
        self._renewed: set[str] = set()

    def contend(self, host: Host, rng: random.Random) -> None:
        client = Client(host)
        while True:
            sleep(rng.uniform(0.5, 1.5))
            ttl_s = self._world.longest_s("session_ttl_min", TTL_S)
            options = {"TTL": f"{ttl_s}s", "Behavior": "release" if self._limit == 1 else "delete"}
            if host.site != self._site:
                options["Node"] = self._world.servers(self._site)[0].name
            elif not self._has_ttl:
                options["TTL"] = ""
            created_at = kernel.now
            created = client.put(f"/v1/session/create?dc={self._site}", options)
            if created.status != 200:
                continue
            session = created.json["ID"]
            self._renewed.add(session)
            if options["TTL"]:
                kernel.process.start_thread(partial(self._renew, Client(host), session, ttl_s))
            if self._acquire(client, session):
                self._run_program(client, session, created_at, rng.choice((2, 20, 200, 200)))
                self._release(client, session)
            self._renewed.discard(session)
            while client.put(f"/v1/session/destroy/{session}?dc={self._site}").status != 200 and not options["TTL"]:
                sleep(1)

    def end_programs(self) -> None:
        """Make the running programs end, because the run has calmed down."""
        for program in self._programs:
            program.client.interrupt()

    def _path(self, key: str, query: str = "") -> str:
        return f"/v1/kv/{key}?dc={self._site}&{query}".rstrip("&")

    def _renew(self, client: Client, session: str, ttl_s: float) -> None:
        """Renew a session while it is wanted. Like Consul's client, give up after a whole TTL without success."""
        renewed_at = kernel.monotonic_s
        sleep(ttl_s / 2)
        while session in self._renewed:
            status = client.put(f"/v1/session/renew/{session}?dc={self._site}", timeout_s=math.inf).status
            if status == 200:
                renewed_at = kernel.monotonic_s
            elif status == 404:
                return
            elif kernel.monotonic_s - renewed_at > ttl_s:
                self._renewed.discard(session)
            sleep(ttl_s / 2 if status == 200 else 1)

    def _read(self, client: Client, query: str, timeout_s: float = math.inf) -> tuple[Response, list[str], int]:
        """Return the response, the holders in it, and the ModifyIndex of their key."""
        path = self._path(self.key, query) if self._limit == 1 else self._path(f"{self._prefix}/", f"recurse&{query}")
        response = client.get(path, timeout_s=timeout_s)
        rows = response.json if response.status == 200 else []
        row = next((row for row in rows if row["Key"] == self.key), {"Value": None, "ModifyIndex": 0})
        listed = base64.b64decode(row["Value"] or "").decode("latin-1")
        sessions = [row["Session"] for row in rows if row.get("Session")]
        return response, [one for one in sessions if self._limit == 1 or one in listed], row["ModifyIndex"]

    def _acquire(self, client: Client, session: str) -> bool:
        acquire = f"{self._flags}&acquire={session}"
        if self._limit > 1 and not client.put(self._path(f"{self._prefix}/{session}", acquire)).is_true:
            return False
        index = 0
        while True:
            response, holders, modify_index = self._read(client, f"wait=15s&index={index}")
            if response.status not in (200, 404):
                return False
            index = response.index
            if self._limit > 1 and f"/{session}".encode() not in response.body:  # its session has ended
                return False
            if len(holders) >= self._limit:
                continue
            if self._limit == 1:
                written = client.put(self._path(self.key, acquire))
            else:
                value = {"Limit": self._limit, "Holders": dict.fromkeys([*holders, session], True)}
                written = client.put(self._path(self.key, f"{self._flags}&cas={modify_index}"), value)
            if written.status != 200 or written.is_true:
                return written.is_true
            if self._limit == 1 and not self._read(client, "")[1]:  # it is closed
                self._world.count("log", "a closed lock was refused")
                index = 0
                sleep(5)

    def _run_program(self, client: Client, session: str, created_at: float, for_s: float) -> None:
        world = self._world
        host = client.host
        program = Program(client, host, session, host.booted_at, kernel.now)
        others = [other for other in self._programs if other.is_running]
        self._programs = [*others, program]
        self.acquisitions += 1
        world.count("progress", "programs under a lock")
        world.note(f"{host} starts its program under {self._prefix}")
        if self._limit == 1:
            world.holds[self.key] = Hold(host, session, self.key, self._site)
        if len(others) >= self._limit:
            world.operator.start_thread(lambda: self._judge_overlap(program, others))
        if loss := self._monitor(client, session, kernel.now + for_s):
            world.count("progress", "lost locks")
            world.note(f"{host} has lost {self._prefix}: {loss}")
            self._judge_loss(program, created_at, loss)
            sleep(STOP_S)
        self._programs.remove(program)
        world.note(f"{host} has stopped its program under {self._prefix}")

    def _monitor(self, client: Client, session: str, until: float) -> str:
        """Watch the lock until that time, or until the run calms down. Return how the lock was lost, or ""."""
        index = 0
        retries = MONITOR_RETRIES
        is_calm = self._world.is_calm
        until = min(until, kernel.now + 3) if is_calm else until
        while kernel.now < until and self._world.is_calm == is_calm:
            response, holders, _ = self._read(client, f"consistent&index={index}", until - kernel.now)
            if response.status in (200, 404):
                if session not in holders:
                    return "its session does not hold the key"
                index = response.index
                retries = MONITOR_RETRIES
            elif response.status == 500 and retries:
                self._world.count("log", "a lock holder's request has failed")
                index = 0
                retries -= 1
                sleep(1)
            elif response.status != TIMED_OUT:
                return str(response)
        return ""

    def _release(self, client: Client, session: str) -> None:
        if self._limit > 1:
            client.request("DELETE", self._path(f"{self._prefix}/{session}"))
        elif client.put(self._path(self.key, f"{self._flags}&release={session}")).is_true:
            response, holders, modify_index = self._read(client, "")
            if response.status == 200 and not holders:
                client.request("DELETE", self._path(self.key, f"cas={modify_index}"))

    # -- the oracles

    def _judge_loss(self, program: Program, created_at: float, loss: str) -> None:
        world = self._world
        since = max(created_at, kernel.now - AFTERMATH_S)
        hosts = [program.host, *(world.servers(self._site) if program.host.site != self._site else ())]
        if program.session in self._renewed and all(world.is_spared(host, since) for host in hosts):
            touched_at = max(world.touched_at.get(name, -math.inf) for name in (self.key, program.session))
            excuse = "an operator ended the hold" if max(touched_at, world.restored_at) > since else ""
            detail = f"{program.host} lost {self._prefix}: {loss}"
            world.violate(Promise.AVAILABLE.value, detail, excuse=excuse or world.excuse_by_setting(loss))

    def _judge_overlap(self, program: Program, others: list[Program]) -> None:
        excuses = [excuse for other in others if (excuse := self._excuse(other, program))]
        is_excused = len(others) - len(excuses) < self._limit
        beside = " and ".join(f"{other.host} ({other.reason or 'no recorded loss'})" for other in others)
        detail = f"at {program.began:.1f} s, {program.host} started under {self._prefix} beside {beside}"
        self._world.violate(Promise.EXCLUSIVE.value, detail, excuse=excuses[0] if is_excused else "")

    def _excuse(self, program: Program, successor: Program) -> str:
        """Return the exception to the promise that covers a program, or ""."""
        world = self._world
        if program.reason is None:
            program.reason = self._recorded_reason(program, successor)
        has_lost_node = "serfHealth" in program.reason
        is_node_failure = has_lost_node and "deregistered" not in program.reason
        was_key_touched = world.touched_at.get(self.key, -math.inf) > program.began - AFTERMATH_S
        if self._limit > 1 and (not is_node_failure or was_key_touched or world.restored_at > program.began):
            return "a semaphore's slot was lost without a node failure"
        if "released" in program.reason or "deleted" in program.reason or (was_key_touched and not program.reason):
            return "another client released or deleted the lock"
        if program.host.frozen_while_troubled_at > kernel.now - AFTERMATH_S:
            return "the holder's agent froze while it was cut off"
        if program.host.site != self._site and has_lost_node:
            return "the session's node is not the holder's"
        return ""

    def _recorded_reason(self, program: Program, successor: Program) -> str:
        key = self.key if self._limit == 1 else f"{self._prefix}/{program.session}"
        for host in (successor.host, *self._world.servers(self._site)):
            response = Client(host).get(self._path(key, "why"), timeout_s=2)
            if response.status == 200:
                last = response.json["LastHold"]
                return last["Reason"] if last and last["Session"] == program.session else ""
        return ""
