"""Follow the remote key sets of jwt-providers, once for all Envoys that this agent runs.

Envoy does not fetch keys when it sees an unknown one, keeps cached tokens after a fetch, and loses its keys with each
change of its filter. So the agent fetches and stores the keys, and sends them as part of the filter. A new version of
the filter closes no connection, and starts with an empty token cache.

Envoy is left to fetch only while the agent has no keys and has not connected to the provider: the URL may be a port of
the Envoy that is being configured, or the CA file may be readable only by Envoy.
"""

import asyncio
import json
import math
import random
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

from rostra.acl.claims import signing_keys
from rostra.agent.proxies.xds.filters.jwt_keys import FetchSettings, KeySource
from rostra.runtime.clients.client_tls import client_context, without_revoked_roots
from rostra.runtime.clients.http_client import ConnectionFailed, Direct, NotConnected, Tls, Unreachable, fetch
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.tasks import Tasks, retry, wait_at_most
from rostra.runtime.observability import log as _log
from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.files import write_if_changed
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, WARNING, Problem

#: The pause after a fetch before an unknown key causes another, and the longest pause after a failed fetch.
REFETCH_S = 10.0
#: How long the first fetch may delay a proxy's configuration.
FIRST_FETCH_S = 1.0
#: How long a watch outlasts its last use. It fetches nothing in that time.
UNUSED_S = 600.0
#: How long storing the keys may delay the next fetch.
STORE_S = 1.0
_FETCH_THREADS = SideThreads(32, "jwt-keys")
_random = random.SystemRandom()
_THREADS = SideThreads(4, "jwt-key-files")

_limited = _log.RateLimited(_log.get("agent.envoy"), 60.0)


class KeyWatch:
    """The keys of one source. `users` are called when `keys` may have changed."""

    def __init__(self, source: KeySource, stored_at: Path) -> None:
        self.source = source
        self.stored_at = stored_at
        self.users: set[Callable[[], None]] = set()
        self.is_ready = asyncio.Event()
        self._woken = asyncio.Event()
        self._fetched = self._accepted = self._rejected = ""
        self._stored: str | None = ""  # None if the file's content is not known
        self._writer = BackgroundWriter(stored_at)
        self._failure = self._rejection = ""
        self._first_pauses = Backoff(REFETCH_S / 8, REFETCH_S, jitter=NO_JITTER)  # until there are keys
        self._fetched_at = -math.inf
        self._has_connected = False
        self._is_requested = False

    @property
    def keys(self) -> str | None:
        """The key set for Envoy: "" if there is none, and None if Envoy is to fetch it."""
        return self._fetched or ("" if self._has_connected else None)

    @property
    def problem(self) -> Problem | None:
        if not self._failure:
            return None
        url = re.sub(r"(?<=//)[^/]*@|\?.*", "", self.source.url)  # without credentials
        result = "The last keys stay in use, and JWTs that are signed with other keys are refused"
        if not self.keys:
            result = "Its JWTs are refused" + " unless Envoy can fetch the keys itself" * (self.keys is None)
        text = f"the agent cannot fetch the keys of the jwt-provider {self.source.provider} from {url}"
        return Problem(f"{text}: {self._failure}. {result}", WARNING if self.keys else REFUSES_SOME)

    def configure(self, settings: FetchSettings, read_ca: Callable[[], Awaitable[str]] | None) -> None:
        """Set how to fetch. `read_ca` returns the content of the source's CA file, if it has one."""
        self._settings = settings
        self._read_ca = read_ca
        if not self.users and self.is_ready.is_set():  # the keys may have changed while they were unused
            self._fetched_at = -math.inf
            self.is_ready.clear()
            asyncio.get_running_loop().call_later(FIRST_FETCH_S, self.is_ready.set)
        self._woken.set()

    def refetch(self) -> None:
        """Fetch the keys as soon as `REFETCH_S` allows."""
        self._is_requested = True
        self._woken.set()

    def answered(self, keys: str | None, rejection: str) -> None:
        """Record Envoy's answer to a filter with `keys`. `rejection` is its reason, or "" if it accepted the filter."""
        if not keys or keys != self._fetched:
            return
        if not rejection and keys != self._accepted:
            self._accepted = keys
            self._woken.set()
        elif reason := rejection.partition(f" {self.source.provider}' in jwt_authn config has invalid local jwks: ")[2]:
            self._rejected = keys
            self._fetched = self._accepted = "" if keys == self._accepted else self._accepted
            self._failure = self._rejection = f"Envoy rejects its key set ({reason})"
            self._woken.set()
            self._notify()

    async def follow(self) -> None:
        """Fetch the keys whenever that is due, until the watch has had no user for `UNUSED_S`."""
        loop = asyncio.get_running_loop()
        if not self.is_ready.is_set():
            with suppress(OSError, Unreachable):
                self._stored = await _THREADS.run(lambda: normalized(self.stored_at.read_bytes()))
            self._fetched = self._accepted = self._stored or ""
            loop.call_later(0 if self._stored else FIRST_FETCH_S, self.is_ready.set)
        while True:
            self._woken.clear()
            await self._store()
            wait_s = self._fetched_at + self._pause_s() - loop.time()
            if not self.users:
                await wait_at_most(UNUSED_S, self._woken.wait())
                if not self._woken.is_set():
                    return
            elif wait_s > 0:
                await wait_at_most(min(wait_s, UNUSED_S), self._woken.wait())
            else:
                await self._fetch()

    def _pause_s(self) -> float:
        """Return the time from the end of the last fetch to the next one."""
        interval_s = self._settings.interval_s
        if self._failure and not self._fetched:
            return self._first_pauses.last_s or REFETCH_S / 16
        if self._failure:
            return min(max(interval_s, REFETCH_S / 2), REFETCH_S)
        return min(interval_s, REFETCH_S) if self._is_requested else interval_s

    async def _fetch(self) -> None:
        self._is_requested = False
        try:
            ca_pem = await self._read_ca() if self._read_ca else self.source.ca_pem
            keys = await fetch_keys(self.source.url, ca_pem, self._settings)
            if keys == self._rejected:
                raise Unreachable(self._rejection)
        except (Unreachable, OSError) as error:
            self._has_connected |= not isinstance(error, NotConnected | OSError)
            self._failure = str(error)
        else:
            self._has_connected = True
            self._fetched = keys
            self._failure = ""
        finally:
            self._fetched_at = asyncio.get_running_loop().time()
            self._first_pauses.next_s()
        self.is_ready.set()
        self._notify()

    async def _store(self) -> None:
        if (accepted := self._accepted) == self._stored:
            return
        self._stored = None
        with suppress(OSError):
            if await self._writer.write(partial(_write_or_remove, self.stored_at, accepted), grace_s=STORE_S):
                self._stored = accepted

    def _notify(self) -> None:
        for user in self.users:
            user()


class KeyWatches:
    """The key watches of this host, one per source. `path_of` returns where to store a file with the given stem."""

    def __init__(self, tasks: Tasks, path_of: Callable[[str], Path]) -> None:
        self._tasks = tasks
        self._path_of = path_of
        self.watches: dict[KeySource, KeyWatch] = {}

    def watch(self, source: KeySource) -> KeyWatch:
        """Return the watch of `source`. The caller must `configure` it at once."""
        if source not in self.watches:
            stem = blake2b(json.dumps(source).encode(), digest_size=16).hexdigest()
            self.watches[source] = KeyWatch(source, self._path_of(stem))
            self._tasks.start(f"keys of {source.provider}", self._follow(source))
        return self.watches[source]

    def refetch(self, provider: str) -> None:
        """Have a provider's keys fetched soon, because a proxy has seen a token that none of them verifies."""
        for source, watch in self.watches.items():
            if source.provider == provider and watch.users:
                watch.refetch()

    async def _follow(self, source: KeySource) -> None:
        await retry("keys of a jwt-provider", self.watches[source].follow)
        del self.watches[source]


def _write_or_remove(path: Path, keys: str) -> None:
    try:
        write_if_changed(path, keys.encode())
    except OSError as error:
        _limited.warn("cannot store a copy of a file for Envoy", file=str(path), reason=str(error))
        path.unlink()  # a restart must not bring back withdrawn keys
        raise


async def fetch_keys(url: str, ca_pem: str, settings: FetchSettings) -> str:
    """Fetch a key set with the addresses, TLS rules and retries that Envoy would use, and return normalized JSON.

    The timeout includes the retries. Raises Unreachable or OSError.
    """
    if not settings.addresses:
        raise NotConnected("its host cannot be resolved, or check_targets does not allow its address")
    trust = await _FETCH_THREADS.run(_trust, ca_pem) if url.startswith("https:") else ""
    clock = asyncio.get_running_loop().time
    deadline = clock() + settings.timeout_s
    backoff = Backoff(settings.backoff_s, settings.backoff_max_s, jitter=(0, 1), uniform=_random.uniform)
    for _ in range(settings.retries):
        try:
            return await _FETCH_THREADS.run(_fetch_once, url, trust, settings, deadline - clock())
        except ConnectionFailed:
            pause_s = backoff.next_s()
            if clock() + pause_s >= deadline:
                raise
        await asyncio.sleep(pause_s)
    return await _FETCH_THREADS.run(_fetch_once, url, trust, settings, deadline - clock())


def normalized(body: bytes) -> str:
    """Return a key set's signing keys in a fixed order. Raises Unreachable. Envoy checks the keys."""
    with suppress(ValueError, TypeError, AttributeError, RecursionError):
        found = json.loads(body)
        if isinstance(keys := found.get("keys"), list) and (keys := signing_keys(keys)):
            return '{"keys": [' + ", ".join(sorted(json.dumps(key, sort_keys=True) for key in keys)) + "]}"
        if found and all("BEGIN CERTIFICATE" in one for one in found.values()):  # by key ID, as Google publishes them
            return json.dumps(found, sort_keys=True)
    raise Unreachable("its response is not a key set with at least one signing key")


def _trust(ca_pem: str) -> Tls:
    try:
        # Revocation lists are loaded only from a file. A bundle's comments need not be ASCII.
        with in_memory(without_revoked_roots(ca_pem.encode("ascii", "ignore").decode())) as path:
            context = client_context(ca_file=path)
    except ssl.SSLError:
        raise NotConnected("the agent cannot read any CA certificate (see TrustedCA)") from None
    context.hostname_checks_common_name = False
    if context.cert_store_stats()["crl"]:
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    return Tls(context)


def _fetch_once(url: str, trust: str | Tls, settings: FetchSettings, timeout_s: float) -> str:
    addresses = sorted(settings.addresses, key=lambda one: (":" in one, _random.random()))  # one server may be broken
    try:
        response = fetch(url, trust, {}, timeout_s=timeout_s, direct=Direct(addresses, settings.connect_timeout_s))
    except Unreachable as error:
        reason = str(error).replace(url[:200], "").removeprefix(": ")  # the URL may contain credentials
        if detail := reason.partition("certificate verify failed: ")[2]:
            reason = f"its certificate is not trusted (see TrustedCA): {detail.partition(' (_ssl')[0].rstrip('.')}"
        elif reason.startswith("timed out"):
            reason = "it does not respond in time (see RequestTimeoutMs)"
        elif isinstance(error, NotConnected):  # a problem's text must not vary with the address
            reason = "the connection fails"
        raise type(error)(reason) from None
    if response.status == 200:
        return normalized(response.body)
    if 300 <= response.status < 400:
        raise Unreachable("it redirects, so the URI must be replaced with the final one")
    kind = ConnectionFailed if response.status >= 500 else Unreachable
    raise kind(f"it responds with an error status ({response.status})")
