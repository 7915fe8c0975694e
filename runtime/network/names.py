"""Host name lookups that delay only their own users.

Names are resolved by libc, so /etc/hosts, nsswitch and search domains apply. Such a lookup cannot be cancelled, so each
name gets a daemon thread, which all its concurrent users share and no exit waits for. An IP address needs no thread.

Lookups take only a part of the threads and file descriptors that the process may have. When that part is in use, a name
that resolved last time gets its previous addresses, and other names wait. To leave room for new names, those that
resolved get only three quarters of the threads, and those that were slow only half. Names in /etc/hosts have a few
extra threads.

Coroutines use this module through `runtime/network/event_loop.py`. It does not import asyncio, because the built-in
proxy must stay small.
"""

import math
import os
import resource
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from queue import Empty, SimpleQueue
from typing import NamedTuple

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.wire.values.address import is_address

THREADS_MIN = 4
THREADS_MAX = 2048
#: The extra threads for names in /etc/hosts.
LOCAL_THREADS = 4
#: The limit of each queue of lookups, and of the answers that are remembered.
NAMES_MAX = 16_384
#: A lookup that takes this long marks its name as slow.
SLOW_S = 0.9
#: How long a thread waits for another lookup before it exits.
IDLE_S = 5.0
#: How long `recent` returns a failure before it looks the name up again.
RETRY_S = 2.0
#: How often the host's limits and /etc/hosts are read while many lookups run.
MEASURE_S = 10.0
#: How often the names that proxies dial are looked up.
REFRESH_S = 5.0
#: How long a proxy's configuration, which may contain a deny, waits for its new names.
NEW_NAMES_S = 0.25
#: How long a name keeps its addresses while there is "no such host". An NSS module after `dns`, such as `myhostname`,
#: gives that answer for an outage too.
KEPT_S = 3600.0
LOCALHOST = "localhost"
_FILE_CHARS_MAX = 1 << 18
_TIMED_OUT = "i/o timeout"


class LookupFailed(socket.gaierror):
    """A failed lookup. Its message is like Go's: `lookup db.example: no such host`."""

    def __str__(self) -> str:
        return str(self.strerror)


class Query(NamedTuple):
    """A name, with the family and flags of `socket.getaddrinfo`."""

    host: str
    family: int = 0
    flags: int = 0


class Answer(NamedTuple):
    """The outcome of a lookup. After a failure, `addresses` are the previous ones, which date from `resolved_at`."""

    addresses: tuple[str, ...] = ()
    problem: str = ""
    code: int = socket.EAI_AGAIN
    ended_at: float = -math.inf
    was_slow: bool = False
    resolved_at: float = -math.inf

    def result(self, host: str) -> tuple[str, ...]:
        """Return the addresses. Raises LookupFailed."""
        if self.problem:
            raise LookupFailed(self.code, f"lookup {host}: {self.problem}")
        return self.addresses


UNANSWERED = Answer(problem=_TIMED_OUT)


def is_literal(host: str) -> bool:
    """Return whether `host` is an IP address. An IPv6 address may have a zone."""
    return is_address(host.partition("%")[0] if ":" in host else host)


def resolve(host: str, timeout_s: float | None) -> tuple[str, ...]:
    """Return the addresses of `host`, in libc's order. Blocks. Raises LookupFailed."""
    if is_literal(host):
        return (host,)
    return resolver.wait(Query(host), timeout_s).result(host)


def connect(host: str, port: int, timeout_s: float | None) -> socket.socket:
    """Do the same as `socket.create_connection`, but apply the timeout to the lookup too."""
    *others, last = resolve(host, timeout_s)
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, port), timeout_s)
    return socket.create_connection((last, port), timeout_s)


def recent(host: str, age_s_max: float, wait_s: float = 0.0) -> Answer:
    """Return the last answer for a name, and look the name up in the background if that answer is too old.

    Wait until the lookup has run for `wait_s`, unless the name is known to be slow. So a caller with many names can
    start all lookups with no wait, and then wait for all of them at once. An unfinished lookup is a temporary failure.
    """
    if is_literal(host):
        return Answer((host,))
    query = Query(host)
    last = resolver.last_answer(query)
    if time.monotonic() - last.ended_at < (min(RETRY_S, age_s_max) if last.problem else age_s_max):
        return last
    return resolver.wait(query, 0.0 if last.was_slow else wait_s - resolver.running_s(query))


def followed(host: str) -> tuple[str, ...]:
    """Return the addresses at which a proxy dials `host`, and refresh them in the background. This never waits."""
    return loopbacks() if host == LOCALHOST else recent(host, REFRESH_S).addresses


def wait_for_new(hosts: Iterable[str]) -> None:
    """Look up the names that have no answer yet. Blocks for at most `NEW_NAMES_S` in all."""
    new = [host for host in hosts if host != LOCALHOST and resolver.last_answer(Query(host)).ended_at == -math.inf]
    for wait_s in (0.0, NEW_NAMES_S):
        for host in new:
            recent(host, REFRESH_S, wait_s)


@cache
def loopbacks() -> tuple[str, ...]:
    """Return this host's loopback addresses. Proxies take `localhost` to mean these, whatever /etc/hosts says."""
    with suppress(OSError), socket.socket(socket.AF_INET6) as probe:
        probe.bind(("::1", 0))
        return "127.0.0.1", "::1"
    return ("127.0.0.1",)


def timed_out(host: str) -> LookupFailed:
    """Return the error for a lookup whose user has stopped waiting."""
    return LookupFailed(socket.EAI_AGAIN, f"lookup {host}: {_TIMED_OUT}")


def failed_lookup(error: BaseException | None) -> LookupFailed | None:
    """Return the lookup behind an error, if any. This includes a lookup that `asyncio.timeout` has interrupted."""
    for _ in range(4):
        if error is None or isinstance(error, LookupFailed):
            return error
        error = error.__cause__ or error.__context__
    return None


class _Lookup:
    def __init__(self, query: Query) -> None:
        self.query = query
        self.asked_at = time.monotonic()
        self.has_thread = False
        self.users: set[Callable[[Answer], object]] = set()


class Resolver:
    """The lookups of a process, and their threads. Any thread may call its methods."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._answers: LimitedMap[Query, Answer] = LimitedMap(NAMES_MAX)
        self._unfinished: dict[Query, _Lookup] = {}
        # The lookups that wait for a thread.
        self._local: deque[_Lookup] = deque()
        self._ordinary: deque[_Lookup] = deque()
        self._known: deque[_Lookup] = deque()
        self._slow: deque[_Lookup] = deque()
        self._assigned: SimpleQueue[_Lookup] = SimpleQueue()
        self._threads = 0
        self._busy = 0
        self._threads_max = THREADS_MIN
        self._local_names = {"localhost"}
        self._measure_at = -math.inf

    def last_answer(self, query: Query) -> Answer:
        with self._lock:
            return self._answers.get(query, UNANSWERED)

    def remember(self, host: str, addresses: tuple[str, ...]) -> None:
        """Set the previous addresses of a name that this process has not resolved."""
        with self._lock:
            if not (last := self.last_answer(Query(host))).addresses:
                self._answers[Query(host)] = last._replace(addresses=addresses, resolved_at=time.monotonic())

    def running_s(self, query: Query) -> float:
        """Return the age of the query's unfinished lookup, or 0."""
        lookup = self._unfinished.get(query)
        return 0.0 if lookup is None else time.monotonic() - lookup.asked_at

    def wait(self, query: Query, timeout_s: float | None) -> Answer:
        """Start or join a lookup, and wait for its answer. The lookup continues after a timeout."""
        answers: SimpleQueue[Answer] = SimpleQueue()
        with self.looking_up(query, answers.put), suppress(Empty):
            return answers.get(timeout=None if timeout_s is None else max(timeout_s, 0.0))
        return Answer(self.last_answer(query).addresses, _TIMED_OUT)

    @contextmanager
    def looking_up(self, query: Query, take: Callable[[Answer], object]) -> Iterator[None]:
        """Start or join a lookup. If it ends during the block, call `take` on any thread. `take` must not block."""
        with self._lock:
            lookup = self._unfinished.get(query) or self._enqueue(query)
            self._assign()
            last = self.last_answer(query)
            if not lookup.has_thread and not last.problem:
                take(last)
            elif query not in self._unfinished:
                take(Answer(last.addresses, f"more than {NAMES_MAX} names are waiting for the host's resolver"))
            elif not self._threads:
                take(Answer(last.addresses, "cannot start a thread; raise TasksMax= of the unit, or ulimit -u"))
            else:
                lookup.users.add(take)
        try:
            yield
        finally:
            lookup.users.discard(take)

    def _enqueue(self, query: Query) -> _Lookup:
        if self._busy >= THREADS_MIN // 2 and time.monotonic() >= self._measure_at:
            self._limit_threads(threads_allowed(self._threads))
            self._local_names = {"localhost", *_read("/etc/hosts").lower().split()}
        last = self.last_answer(query)
        if last.was_slow:
            queue = self._slow
        elif query.host.lower() in self._local_names:
            queue = self._local
        elif not last.problem:
            queue = self._known
        else:
            queue = self._ordinary
        lookup = _Lookup(query)
        if len(queue) < NAMES_MAX:
            queue.append(lookup)
            self._unfinished[query] = lookup
        return lookup

    def _limit_threads(self, threads_max: int) -> None:
        self._threads_max = max(THREADS_MIN, threads_max)
        self._measure_at = time.monotonic() + MEASURE_S

    def _assign(self) -> None:
        """Give threads to waiting lookups."""
        for queue, busy_max in (
            (self._local, self._threads_max + LOCAL_THREADS),
            (self._ordinary, self._threads_max),
            (self._known, self._threads_max * 3 // 4),
            (self._slow, self._threads_max // 2),
        ):
            while queue and self._busy < busy_max:
                if self._busy == self._threads and not self._start_thread():
                    return
                self._busy += 1
                lookup = queue.popleft()
                lookup.has_thread = True
                self._assigned.put(lookup)

    def _start_thread(self) -> bool:
        try:
            threading.Thread(target=self._work, name="lookup", daemon=True).start()
        except RuntimeError:
            self._limit_threads(self._threads // 2)  # other work needs threads too
            return False
        self._threads += 1
        return True

    def _work(self) -> None:
        while True:
            try:
                self._run(self._assigned.get(timeout=IDLE_S))
                idle_max = THREADS_MIN
            except Empty:
                idle_max = 0
            with self._lock:
                if self._threads - self._busy > idle_max:
                    self._threads -= 1
                    return

    def _run(self, lookup: _Lookup) -> None:
        began = time.monotonic()
        answer = _ask_libc(lookup.query)
        now = time.monotonic()
        answer = answer._replace(ended_at=now, was_slow=now - began >= SLOW_S)
        with self._lock:
            last = self.last_answer(lookup.query)
            if not answer.problem:
                answer = answer._replace(resolved_at=now)
            elif answer.code != socket.EAI_NONAME or now - last.resolved_at < KEPT_S:
                answer = answer._replace(addresses=last.addresses, resolved_at=last.resolved_at)
            self._answers[lookup.query] = answer
            del self._unfinished[lookup.query]
            self._busy -= 1
            self._assign()
        for take in list(lookup.users):
            take(answer)


resolver = Resolver()


def threads_allowed(running: int, proc: str = "/proc/self/cgroup", cgroups: str = "/sys/fs/cgroup") -> int:
    """Return how many threads lookups may have, including the `running` ones, without starving other work."""
    limits = [THREADS_MAX]
    # A lookup has a socket for each of up to three name servers.
    for kind, divisor in ((resource.RLIMIT_NOFILE, 6), (resource.RLIMIT_NPROC, 3)):
        if (soft := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            limits.append(soft // divisor)
    for line in _read(proc).splitlines():  # "0::/system.slice/a.service", or "7:pids:/…" with cgroup v1
        controller, _, path = line.partition(":")[2].partition(":")
        parts = path.split("/") if controller in ("", "pids") else []
        for depth in range(len(parts)):
            group = os.path.join(cgroups, controller, *parts[: depth + 1])
            with suppress(ValueError):  # no limit
                free = int(_read(f"{group}/pids.max")) - int(_read(f"{group}/pids.current"))
                limits.append((free + running) // 3)
    return min(limits)


def _read(path: str) -> str:
    with suppress(OSError), open(path, errors="replace") as file:
        return file.read(_FILE_CHARS_MAX)
    return ""


def _ask_libc(query: Query) -> Answer:
    try:
        found = socket.getaddrinfo(query.host, None, family=query.family, type=socket.SOCK_STREAM, flags=query.flags)
    except OSError as error:
        if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            return Answer((), "no such host", socket.EAI_NONAME)
        return Answer((), str(error.strerror).lower())
    except ValueError:  # an empty or overlong label
        return Answer((), "no such host", socket.EAI_NONAME)
    except Exception as error:  # such as a codec that cannot be imported; it would end the process
        return Answer((), type(error).__name__)
    addresses = (f"{at[0]}%{at[3]}" if len(at) == 4 and at[3] else str(at[0]) for *_, at in found)
    return Answer(tuple(dict.fromkeys(addresses)))
