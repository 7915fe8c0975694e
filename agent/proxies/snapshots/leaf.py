"""The cache of leaf certificates for this host's services. All callers share a leaf, and it is renewed automatically.

A leaf is cached by (service, token), because the token decides who may have the private key. The key is generated here
and never leaves the host; the servers sign a CSR.

A leaf is renewed at a random point between 60 % and 90 % of its lifetime, when the active root changes, and when the
clock is set back to before the leaf became valid. A leaf that nobody has requested since its last renewal is evicted
instead. If the servers refuse a leaf's token, the leaf is evicted at once: no caller could fetch it any more, and a CA
rotation would wait for it to be renewed.

A leaf that no proxy or request uses also ends soon after its service has left this agent, or when the cache is full.

With `offline_start.mesh`, the leaf of a proxy is stored, and renewed between 20 % and 30 % of its lifetime.

A new leaf that is not valid by this host's clock never replaces a valid one, and is requested again with backoff.
"""

import asyncio
import math
import random as _random
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import Struct

from rostra.acl.authorizer import DENIED
from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.agent.cluster.access.token_watches import TokenState, TokenWatches
from rostra.agent.cluster.interface import Servers
from rostra.runtime.caches.eviction import EvictionQueue
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.metrics import Metrics
from rostra.runtime.tls.validity import Renewal, Validity, validity_of
from rostra.server.state.mesh.ca import Roots
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, Internal, NoLeader, RostraError, Timeout
from rostra.wire.methods.ca import SIGN_LEAF
from rostra.wire.reasons import Reason

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.cluster.caching.live import Live

#: Jitter of a host's renewals after a root change. The old root stays trusted for longer than this.
ROOT_CHANGE_SPREAD_S = 30.0
ROOTS_TIMEOUT_S = 10.0
#: The longest pause between requests while the cached leaf is not valid.
INVALID_RETRY_S = 15.0
#: The shortest time between two early renewals.
EARLY_RENEWAL_MIN_MS = 600_000
#: The unused leaf of a removed service ends after about this time, so that a redeployment can reuse it.
LINGER_S = 30.0
LEAVES_MAX = 4096
_ALWAYS = Validity(-math.inf, math.inf)

log = _log.get("agent.leaf")


class Leaf(Struct, frozen=True):
    """A leaf certificate chain with its private key.

    `index`, the index for blocking queries, is the time of signing in milliseconds. Signing writes nothing to the Raft
    log, and a counter would begin again after a restart or an eviction.
    """

    service: str
    uri: str
    serial: str  # hex pairs with colons
    cert_pem: str
    key_pem: str
    valid_after_ms: int
    valid_before_ms: int
    root_id: str
    index: int
    validity: Validity = _ALWAYS  # of the leaf together with its intermediate


class LeafStore(Protocol):
    """The leaves that are kept for a restart without servers (`agent/offline/leaves.py`)."""

    def put(self, leaf: Leaf, token: str) -> None: ...

    def recall(self, service: str, token: str) -> Leaf | None:
        """Return the stored leaf, if the agent is offline and may use it. It may have expired."""


def renewal_at_ms(leaf: Leaf, chance: float, *, is_early: bool = False) -> int:
    """Return the time at which to renew the leaf: between 60 % and 90 % of its lifetime, or 20 % and 30 % if early.

    `chance` is a random number in [0, 1) that selects the point in that range.
    """
    life_ms = leaf.valid_before_ms - leaf.valid_after_ms
    share = 0.2 + 0.1 * chance if is_early else 0.6 + 0.3 * chance
    return leaf.valid_after_ms + int(life_ms * share)


class _Held:
    """The cache entry of one (service, token): its leaf, its waiters, and the task that renews it."""

    def __init__(self) -> None:
        self.leaf: Leaf | None = None
        self.error: RostraError | None = None
        self.validity: Validity | None = None  # of the last leaf, which proxies keep even after it has expired
        self.renewal: Renewal[Leaf] = Renewal()
        self.renewal_problem = ""  # why the newest leaf from the servers is not valid
        self.wanted = True  # requested since the last renewal
        self.is_outdated = False
        self.holders = 0
        self.last_used = time.monotonic()
        self.had_service = False  # a client may also fetch the leaf of a service that is not registered here
        self.failures = 0
        self.failure = ""
        self.task: asyncio.Task[None] | None = None
        self.changed = asyncio.Event()  # replaced after each change
        self.callbacks: dict[object, Callable[[], None]] = {}
        self.hurry = asyncio.Event()

    @property
    def held(self) -> bool:
        return self.holders > 0

    def tell(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()
        for callback in list(self.callbacks.values()):
            callback()


@dataclass(eq=False)
class Leaves:
    """The leaf certificate cache. The first request starts its tasks, and `stop` ends them."""

    servers: Servers
    results: Results
    datacenter: str
    wall: WallClock = field(default_factory=WallClock)
    random: Callable[[], float] = _random.random
    root_change_spread_s: float = ROOT_CHANGE_SPREAD_S
    watches: TokenWatches = field(default_factory=TokenWatches)
    store: LeafStore | None = None
    #: Returns the names of the services that are registered with this agent.
    registered: Callable[[], Iterable[str]] = tuple

    def __post_init__(self) -> None:
        self._held: dict[tuple[str, str], _Held] = {}
        self._evictions: EvictionQueue[tuple[str, str]] = EvictionQueue(LEAVES_MAX)
        self._sweeper: asyncio.Task[None] | None = None
        self._tasks = Tasks("agent.leaf")
        self._roots: Live[Any] | None = None
        self._root_id = ""
        self._clocks = _log.RateLimited(log, 600.0)

    async def stop(self) -> None:
        await self._tasks.stop()

    async def get(self, service: str, *, token: str = "", timeout_s: float = 10.0) -> Leaf:
        """Return a valid leaf for `service`, signed on first use. Raises RostraError."""
        return await self.wait(service, 0, timeout_s, token=token)

    async def wait(self, service: str, index: int, timeout_s: float, *, token: str = "") -> Leaf:
        """Wait until the leaf certificate of `service` has another index than `index`, and return the certificate.

        After `timeout_s` seconds, return the current certificate instead. Raises RostraError.
        """
        held = self._hold(service, token)
        if held.leaf is None and not held.had_service:
            held.had_service = service in self.registered()
        held.holders += 1
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            while held.leaf is None or held.leaf.index == index:
                if held.leaf is None and held.error is not None:
                    raise held.error.detached()
                try:
                    async with asyncio.timeout_at(deadline):
                        await held.changed.wait()
                except TimeoutError:
                    break
        finally:
            held.holders -= 1
        if held.leaf is None:
            raise Timeout(f"no leaf certificate for {service} within {timeout_s:g}s")
        return held.leaf

    def current(self, service: str, *, token: str = "") -> Leaf | None:
        """Return the cached leaf. If there is none, start fetching it and return None."""
        return self._hold(service, token).leaf

    def follow(self, service: str, callback: Callable[[], None], *, token: str = "") -> Callable[[], None]:
        """Keep the leaf of `service` renewed, and call `callback` after each change. Return a function that
        unsubscribes.

        If the servers refuse the token, `callback` is called one last time and the subscription ends.
        """
        held = self._hold(service, token)
        held.holders += 1
        held.had_service = True
        self._restore((service, token), held)
        handle = object()
        held.callbacks[handle] = callback
        held.hurry.set()  # it may now be due earlier

        def stop() -> None:
            if held.callbacks.pop(handle, None) is not None:
                held.holders -= 1

        return stop

    def failure(self, service: str, *, token: str = "") -> RostraError | None:
        """Return the error that prevented signing the leaf of `service`.

        Return None if the leaf exists, has not been requested, or is still being signed for the first time.
        """
        held = self._held.get((service, token))
        return held.error if held is not None else None

    def renew(self, service: str, *, token: str = "") -> None:
        """Renew the leaf now. Call this when the host names that the servers put into the certificate have changed."""
        held = self._hold(service, token)
        held.is_outdated = True
        held.renewal = Renewal()
        held.hurry.set()

    def held(self) -> list[tuple[Leaf, int, str]]:
        """Return each leaf with its number of consecutive renewal failures and the type of the last error."""
        return [(one.leaf, one.failures, one.failure) for one in self._held.values() if one.leaf is not None]

    def of_proxies(self) -> list[tuple[Leaf, str]]:
        """Return each leaf that a proxy uses, with its token."""
        return [(held.leaf, token) for (_, token), held in self._held.items() if held.leaf and held.callbacks]

    def ends_of_proxies(self) -> list[tuple[str, float]]:
        """Return the service of each proxy's last leaf, and the time at which that leaf expires."""
        return [(key[0], held.validity.end_s) for key, held in self._held.items() if held.validity and held.callbacks]

    def restore_missing(self) -> None:
        """Give the proxies that wait for a leaf their stored one."""
        for key, held in list(self._held.items()):
            if held.callbacks:
                self._restore(key, held)

    def _restore(self, key: tuple[str, str], held: _Held) -> None:
        if held.leaf is not None or self.store is None or (leaf := self.store.recall(*key)) is None:
            return
        held.validity = leaf.validity
        if problem := self.problem(key[0], token=key[1]):
            held.error = NoLeader(f"no server responds, and {problem}")
        else:
            held.leaf = leaf
            held.error = None
        held.tell()

    def problem(self, service: str, *, token: str = "") -> str:
        """Return why the last leaf of `service` is not valid now. Return "" if it is valid, or if there was none."""
        held = self._held.get((service, token))
        problem = held.validity.problem(self.wall.now()) if held and held.validity else ""
        return problem and f"the leaf certificate of {service} {problem}"

    def problems(self) -> list[str]:
        """Describe the leaves that are not valid now."""
        return sorted({self.problem(service, token=token) for service, token in self._held} - {""})

    def renewal_problems(self) -> list[str]:
        """Describe the new leaves that were not valid when they arrived."""
        found = {(key[0], held.renewal_problem) for key, held in self._held.items() if held.renewal_problem}
        return [f"the new leaf certificate of {service} {problem}" for service, problem in sorted(found)]

    def measure(self, metrics: Metrics) -> None:
        metrics.gauge("leaf-certs.entries_count", lambda: len(self._held))
        metrics.gauge("leaf-certs.failing", lambda: sum(one.failures > 0 for one in self._held.values()))

    def root_ids(self) -> set[str]:
        """Return the IDs of the roots that signed the cached leaves."""
        return {held.leaf.root_id for held in self._held.values() if held.leaf is not None}

    # -- renewal --------------------------------------------------------------------------------------------------

    def _hold(self, service: str, token: str) -> _Held:
        key = (service, token)
        held = self._held.get(key)
        if held is None:
            held = self._held[key] = _Held()
            for unused in self._evictions.add(key, held):
                self._end(unused)
            if self._sweeper is None:
                self._sweeper = self._tasks.supervise("end unused leaves", self._sweep)
        else:
            held.last_used = time.monotonic()
        held.wanted = True
        if held.task is None or held.task.done():
            held.error = None
            held.task = self._tasks.start(f"leaf {service}", self._keep_while_allowed(key, held))
        return held

    def _end(self, key: tuple[str, str]) -> None:
        if (held := self._held.pop(key, None)) is not None:
            self._evictions.discard(held)
            if held.task is not None:
                held.task.cancel()

    async def _sweep(self) -> None:
        """End the unused leaves of removed services, except during an outage, when they could not be replaced."""
        while True:
            await asyncio.sleep(LINGER_S / 3)
            now = time.monotonic()
            registered = set(self.registered())
            async for key in each_in_slices(list(self._held)):
                if (held := self._held.get(key)) is None:
                    continue
                held.had_service |= key[0] in registered
                if held.held or key[0] in registered:
                    held.last_used = now
                elif held.had_service and now - held.last_used > LINGER_S and self.servers.connected:
                    self._end(key)

    async def _keep_while_allowed(self, key: tuple[str, str], held: _Held) -> None:
        with self.watches.following(key[1], partial(self._token_changed, key, held)):
            await self._keep(key, held)

    def _token_changed(self, key: tuple[str, str], held: _Held, state: TokenState) -> None:
        """Drop a leaf whose token has lost the permission for its service, and tell those who wait for it."""
        service, _token = key
        if (reason := state.cannot_act_as(service)) and self._held.get(key) is held:
            self._end(key)
            held.leaf = None
            held.error = Denied(f"{DENIED}: {reason}") if state.exists else Denied(reason, Reason.UNKNOWN_TOKEN)
            held.tell()

    async def _keep(self, key: tuple[str, str], held: _Held) -> None:
        """Obtain one leaf certificate from the servers, and keep renewing it until nobody requests it any more.

        Failures are retried with backoff. After a failure, the cache entry is dropped instead if it has neither a valid
        leaf nor a subscriber (see `follow`).
        """
        delays = Backoff(1.0, 60.0)
        while True:
            try:
                roots = await self._watch_roots()
                held.is_outdated = False
                leaf = self._choose(held, await self._sign(key, held.leaf, roots), roots)
            except Exception as e:
                if not isinstance(e, RostraError):  # waiters need an error, so this task cannot just be restarted
                    conditions.report_defect("leaf renewal", e, service=key[0])
                error = e if isinstance(e, RostraError) else Internal("cannot get a leaf: see the agent's process log")
                held.failures += 1
                held.failure = type(error).__name__
                if held.leaf is None or self._now_ms() >= held.leaf.valid_before_ms:
                    held.leaf = None
                    held.error = error.detached()
                    held.tell()
                    if not held.callbacks:
                        self._end(key)
                        return
                log.warn("cannot renew a leaf certificate, trying again", service=key[0], error=error.message)
                await self._pause(key, delays)
                continue
            held.error = None
            held.failures = 0
            held.wanted = False
            if leaf is not held.leaf:
                held.leaf = leaf
                held.validity = leaf.validity
                if self.store is not None and held.callbacks:
                    self.store.put(leaf, key[1])
                held.tell()
            chance = self.random()
            due_ms = renewal_at_ms(leaf, chance)
            if not held.renewal_problem and self._now_ms() < due_ms:
                delays.reset()
                await self._until_due(held, leaf, chance)
            else:
                self._clocks.warn(
                    "requesting another leaf certificate: the clocks of this host and of the servers differ",
                    key=key[0],
                    service=key[0],
                    problem=f"the new leaf {held.renewal_problem or 'is already due for renewal'}",
                )
                await self._pause(key, delays)
                if held.renewal_problem and not leaf.validity.problem(self.wall.now()):
                    continue  # do not evict a valid leaf that cannot be replaced
            if not held.wanted and not held.holders:
                self._end(key)
                return

    def _choose(self, held: _Held, issued: Leaf, roots: Live[Any]) -> Leaf:
        """Return the leaf to serve, now that the servers have issued a new one."""
        now_s = self.wall.now()
        current = held.leaf
        if current is not None and current.root_id not in roots.rows and now_s < issued.validity.end_s:
            current = None  # peers no longer trust it
        leaf, held.renewal_problem = held.renewal.choose(current, issued, now_s)
        return leaf

    async def _pause(self, key: tuple[str, str], delays: Backoff) -> None:
        limit_s = INVALID_RETRY_S if self.problem(key[0], token=key[1]) else math.inf
        await asyncio.sleep(min(delays.next_s(), limit_s))

    async def _until_due(self, held: _Held, leaf: Leaf, chance: float) -> None:
        """Sleep until the leaf is due for renewal; see `renewal_at_ms`.

        Return sooner if the active root changes, or if the clock is set back to before the leaf became valid.
        """
        due_ms = renewal_at_ms(leaf, chance)
        # If this host's clock is ahead, a new leaf may already be past its early time.
        early_ms = max(renewal_at_ms(leaf, chance, is_early=True), self._now_ms() + EARLY_RENEWAL_MIN_MS)
        while not held.is_outdated:
            held.hurry.clear()
            if self.store is not None and held.callbacks:
                due_ms = min(due_ms, early_ms)
            if self._root_id and leaf.root_id and leaf.root_id != self._root_id:
                if self._roots is not None and leaf.root_id in self._roots.rows:
                    spread_ms = int(self.root_change_spread_s * 1000 * self.random())
                    due_ms = min(due_ms, self._now_ms() + spread_ms)
                else:
                    return
            if await self.wall.until(due_ms / 1000, held.hurry, begin=leaf.validity.begin_s):
                return

    def _now_ms(self) -> int:
        return int(self.wall.now() * 1000)

    async def _sign(self, key: tuple[str, str], before: Leaf | None, roots: Live[Any]) -> Leaf:
        from rostra.runtime.tls.csr import create_csr

        service, token = key
        uri = self._uri(service, roots)
        key_pem, csr_pem = await in_essential_thread(create_csr, uri)
        signed = await self.servers.call(SIGN_LEAF, {"csr_pem": csr_pem, "service": service}, caller=Caller(token))
        return Leaf(
            service=service,
            uri=signed.get("uri") or uri,
            serial=str(signed["serial"]),
            cert_pem=signed["cert_pem"],
            key_pem=key_pem,
            valid_after_ms=signed["valid_after_ms"],
            valid_before_ms=signed["valid_before_ms"],
            root_id=signed.get("root_id", ""),
            index=max(self._now_ms(), before.index + 1 if before is not None else 1),
            validity=validity_of(signed["cert_pem"]),
        )

    def _uri(self, service: str, roots: Live[Any]) -> str:
        trust = roots.rows.get("")
        if not trust or not trust[0]:
            raise NoLeader("the mesh has no certificate authority yet: the leader makes it after its election")
        try:
            return ServiceIdentity(trust[0], self.datacenter, service).uri
        except BadIdentity as error:
            raise BadRequest(f"{service!r} cannot have a leaf certificate: {error}") from None

    async def _watch_roots(self) -> Live[Any]:
        if self._roots is None:
            self._roots = self.results.live(Roots())
            self._roots.on_change(self._roots_changed)
        deadline = asyncio.get_running_loop().time() + ROOTS_TIMEOUT_S
        if not await self._roots.ready(ROOTS_TIMEOUT_S):
            raise Timeout("the roots of the mesh did not arrive")
        # Right after bootstrap the result can be empty, while the leader creates the CA.
        while "" not in self._roots.rows:
            left_s = deadline - asyncio.get_running_loop().time()
            if left_s <= 0 or not await self._roots.wait_change(self._roots.version, left_s):
                break
        self._roots_changed()
        return self._roots

    def _roots_changed(self) -> None:
        trust = self._roots.rows.get("") if self._roots is not None else None
        root_id = trust[1] if trust else ""
        if root_id != self._root_id:
            self._root_id = root_id
            for held in self._held.values():
                held.renewal = Renewal()
                held.hurry.set()
