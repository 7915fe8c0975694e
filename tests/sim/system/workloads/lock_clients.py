"""Clients of locks and semaphores. Each has a drawn style, and meets the conditions of docs/guides/locks.md.

`consul lock` is one of the styles. `locks.py` judges the programs that the clients run.
"""

import base64
import json
import math
import random
from dataclasses import dataclass
from functools import partial

from tests.sim.system.client import BROKEN, REFUSED, TIMED_OUT, Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.workloads.locks import Lock, Program
from tests.sim.system.world import World
from tests.support.generated.requests import Response

LOCK_FLAGS = 0x2DDCCBC058A50C18
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
TTL_S = 15
#: A holder has this time from its first failed request to the end of its program. The simulated ones use all of it.
WIND_DOWN_S = 8.0
RETRY_PAUSE_S = 1.0


@dataclass(frozen=True)
class Style:
    """How a client uses a lock. The defaults are those of `consul lock`."""

    #: A holder watches its "key", the "prefix" of the key, its "session", or the sessions of its "node".
    route: str = "key"
    is_consistent: bool = True
    #: The `?wait` of that watch, or "".
    wait: str = ""
    #: How often a holder repeats a failed request, before it stops its program.
    retries: int = 3
    has_ttl: bool = True
    has_node_check: bool = True
    behavior: str = "release"
    #: Whether it uses its session again after a release or an error.
    keeps_session: bool = False
    #: Whether it keeps sending acquisitions, instead of waiting until a read shows a free lock.
    is_eager: bool = False

    def __str__(self) -> str:
        default = Style()
        return ", ".join(f"{name}={value}" for name, value in vars(self).items() if value != getattr(default, name))


def draw_style(rng: random.Random) -> Style:
    if rng.random() < 0.15:
        return Style()
    has_ttl = rng.random() < 0.45
    return Style(
        route=rng.choice((*["key"] * 6, *["prefix"] * 4, "session", "node")),
        is_consistent=rng.random() < 0.3,
        wait=rng.choice(("", "", "1s", "5s", "15s", "1m")),
        retries=rng.choice((0, 3, 3)),
        has_ttl=has_ttl,
        has_node_check=not has_ttl or rng.random() < 0.7,
        behavior=rng.choice(("release", "release", "delete")),
        keeps_session=rng.random() < 0.7,
        is_eager=rng.random() < 0.5,
    )


@dataclass
class Reading:
    """The result of a read of a lock."""

    response: Response
    #: The sessions that hold the lock or a slot.
    holders: list[str]
    #: The sessions that hold any of its keys, which includes a semaphore's contenders.
    sessions: list[str]
    #: Of the lock's own key, or 0.
    modify_index: int

    @property
    def has_failed(self) -> bool:
        return self.response.status not in (200, 404)


class Contender:
    """An application that runs its program under a lock, again and again. It remembers its sessions across reboots."""

    def __init__(self, world: World, lock: Lock, host: Host, style: Style, rng: random.Random) -> None:
        self._world = world
        self._lock = lock
        self._host = host
        self._style = style
        self._rng = rng
        self._flags = f"flags={LOCK_FLAGS if lock.limit == 1 else SEMAPHORE_FLAGS}"
        self._node = host if host.site == lock.site else world.servers(lock.site)[0]
        self._client = Client(host)
        self._session = ""
        self._created_at = 0.0
        self._earlier_sessions: set[str] = set()

    def run(self) -> None:
        self._client = Client(self._host)
        self._forget_session()
        while True:
            sleep(self._rng.uniform(0.5, 1.5))
            if not self._session and not self._create_session():
                continue
            session = self._session
            is_reusable = True
            if self._acquire(session):
                self._run_program(session)
                is_reusable = self._release(session)  # a release without a response could hit the next hold
            if not self._style.keeps_session or not is_reusable:
                self._forget_session()
                while self._destroy(session).status != 200 and not self._style.has_ttl:
                    sleep(1)

    # -- sessions

    def _create_session(self) -> bool:
        style = self._style
        ttl_s = self._world.longest_s("session_ttl_min", TTL_S)
        options: dict[str, object] = {"Behavior": style.behavior if self._lock.limit == 1 else "delete"}
        options |= {"TTL": f"{ttl_s}s"} if style.has_ttl else {}
        options |= {} if style.has_node_check else {"NodeChecks": []}
        options |= {} if self._node is self._host else {"Node": self._node.name}
        self._created_at = kernel.now
        created = self._client.put(f"/v1/session/create?dc={self._lock.site}", options)
        if created.status != 200:
            return False
        self._session = created.json["ID"]
        if style.has_ttl:
            kernel.process.start_thread(partial(self._renew, self._session, ttl_s))
        return True

    def _renew(self, session: str, ttl_s: float) -> None:
        """Renew a session while it is wanted. Consul's client gives up after a whole TTL without success."""
        client = Client(self._host)
        renewed_at = kernel.monotonic_s
        sleep(ttl_s / 2)
        while session == self._session:
            status = client.put(f"/v1/session/renew/{session}?dc={self._lock.site}", timeout_s=math.inf).status
            if status == 200:
                renewed_at = kernel.monotonic_s
            elif status == 404:
                return
            elif kernel.monotonic_s - renewed_at > ttl_s and not self._style.keeps_session:
                self._lock.unrenewed.add(session)
                return
            sleep(ttl_s / 2 if status == 200 else 1)

    def _forget_session(self) -> None:
        self._earlier_sessions.add(self._session)
        self._session = ""

    def _destroy(self, session: str) -> Response:
        return self._client.put(f"/v1/session/destroy/{session}?dc={self._lock.site}")

    # -- acquiring and releasing

    def _acquire(self, session: str) -> bool:
        """Wait for the lock or a slot. Return False after an error."""
        lock = self._lock
        if lock.limit > 1 and not self._send_acquisition(lock.key_of(session), session).is_true:
            return False
        index = 0
        while True:
            reading = self._read(f"wait=15s&index={index}")
            if reading.has_failed:
                return False
            # A reboot or an older state can leave the lock with an earlier session, which may have no TTL.
            for earlier in sorted(self._earlier_sessions.intersection(reading.holders)):
                self._destroy(earlier)
            is_full = len([holder for holder in reading.holders if holder != session]) >= lock.limit
            is_eager = self._style.is_eager and lock.limit == 1
            if lock.limit > 1 and session not in reading.sessions:
                return False
            if lock.limit == 1 and session in reading.holders and not is_eager:  # as in Consul's client
                return True
            if is_full and not is_eager:
                index = reading.response.index
                continue
            written = self._send_acquisition(lock.key, session) if lock.limit == 1 else self._list(reading, {session})
            if written.status != 200 or written.is_true:
                return written.is_true
            index = 0
            self._pause_after_refusal(reading)

    def _send_acquisition(self, key: str, session: str) -> Response:
        response = self._client.put(self._lock.path(key, f"{self._flags}&acquire={session}"))
        if b"invalid session" in response.body:
            self._forget_session()
        return response

    def _list(self, reading: Reading, added: set[str], removed: str = "") -> Response:
        """Change a semaphore's list of holders, which also drops the holders whose sessions have ended."""
        holders = sorted(added.union(reading.holders) - {removed})
        value = {"Limit": self._lock.limit, "Holders": dict.fromkeys(holders, True)}
        return self._client.put(self._lock.path(self._lock.key, f"{self._flags}&cas={reading.modify_index}"), value)

    def _pause_after_refusal(self, before: Reading) -> None:
        is_closed = len(before.holders) < self._lock.limit and self._read("").modify_index == before.modify_index
        if is_closed:
            self._world.count("log", "a closed lock was refused")
        if self._style.is_eager or self._lock.limit > 1:
            sleep(self._rng.uniform(0.2, 1.2))
        elif is_closed:
            sleep(5)

    def _release(self, session: str) -> bool:
        """Give up the lock or the slot. Return whether the outcome is known."""
        lock = self._lock
        if lock.limit > 1:
            while not (reading := self._read("")).has_failed and session in reading.holders:
                if self._list(reading, set(), session).status != 200:
                    return False
                sleep(0.01)
            deleted = self._client.request("DELETE", lock.path(lock.key_of(session)))
            return deleted.status == 200 and not reading.has_failed
        released = self._client.put(lock.path(lock.key, f"{self._flags}&release={session}"))
        if released.is_true and not self._style.keeps_session:
            reading = self._read("")
            if reading.response.status == 200 and not reading.holders:
                self._client.request("DELETE", lock.path(lock.key, f"cas={reading.modify_index}"))
        return released.status == 200

    def _read(self, query: str, timeout_s: float = math.inf, *, of_prefix: bool = False) -> Reading:
        lock = self._lock
        path = lock.path(f"{lock.prefix}/", f"recurse&{query}")
        response = self._client.get(
            path if of_prefix or lock.limit > 1 else lock.path(lock.key, query), timeout_s=timeout_s
        )
        rows = response.json if response.status == 200 else []
        row = next((row for row in rows if row["Key"] == lock.key), {"Value": None, "ModifyIndex": 0})
        sessions = [row["Session"] for row in rows if row.get("Session")]
        listed = json.loads(base64.b64decode(row["Value"] or "e30=")) if lock.limit > 1 else {}
        holders = [one for one in sessions if lock.limit == 1 or one in listed.get("Holders", ())]
        return Reading(response, holders, sessions, row["ModifyIndex"])

    # -- holding

    def _run_program(self, session: str) -> None:
        style = self._style
        program = Program(self._client, session, self._created_at)
        self._world.count("lock client", f"{style.route if self._lock.limit == 1 else 'semaphore'} watch")
        self._lock.start(program, str(style))
        if loss := self._monitor(program, kernel.now + self._rng.choice(self._lock.durations_s)):
            self._lock.lose(program, loss)
            sleep(WIND_DOWN_S - style.retries * RETRY_PAUSE_S)
        self._lock.stop(program)

    def _monitor(self, program: Program, until: float) -> str:
        """Watch the lock until that time, or until the run calms down. Return how the lock was lost, or ""."""
        index = 0
        retries = self._style.retries
        is_calm = self._world.is_calm
        until = min(until, kernel.now + 3) if is_calm else until
        while kernel.now < until and self._world.is_calm == is_calm:
            was_connected = self._client.is_connected
            response, is_held = self._watch(program, index, until - kernel.now)
            if response.status == BROKEN and was_connected:  # Go's HTTP client repeats such a request by itself
                response, is_held = self._watch(program, index, until - kernel.now)
            if response.status in (200, 404):
                if not is_held:
                    return "its session does not hold the key"
                index = response.index
                retries = self._style.retries
            elif response.status in (500, BROKEN, REFUSED) and retries:
                self._world.count("log", "a lock holder's request has failed")
                index = 0
                retries -= 1
                sleep(RETRY_PAUSE_S)
            elif response.status != TIMED_OUT:
                return str(response)
        return ""

    def _watch(self, program: Program, index: int, timeout_s: float) -> tuple[Response, bool]:
        """Send one request of a holder's watch. Return the response, and whether it shows the hold."""
        style = self._style
        query = f"index={index}" + "&consistent" * style.is_consistent + f"&wait={style.wait}" * bool(style.wait)
        if self._lock.limit > 1 or style.route in ("key", "prefix"):
            reading = self._read(query, timeout_s, of_prefix=style.route == "prefix")
            return reading.response, program.session in reading.holders
        subject = f"info/{program.session}" if style.route == "session" else f"node/{self._node.name}"
        response = self._client.get(f"/v1/session/{subject}?dc={self._lock.site}&{query}", timeout_s=timeout_s)
        return response, program.session.encode() in response.body
