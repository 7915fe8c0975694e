"""Poll the certificate, key, CA and JWKS files that this host's Envoys use.

Envoy notices only some ways of replacing a file, and a new Envoy process has no previous version to fall back on. So
for its own Envoys, the agent reads the files as Envoy's user, checks them, and sends their content. It stores the last
version that Envoy accepted, which stays in service while the files are unusable. Deleting a file therefore revokes
nothing, and a failed renewal closes no listener.

An Envoy that was started by hand has an unknown user and file system, so it never gets content. It gets the paths, and
is made to read them again every `REREAD_S`. So does any Envoy for files that the agent has never been able to use.
"""

import asyncio
import json
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from rostra.acl.claims import signing_keys
from rostra.agent.envoy import file_reader
from rostra.agent.proxies.envoy.credentials.key_watches import KeyWatches
from rostra.agent.proxies.xds.program import user_ids
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.tasks import Tasks, retry
from rostra.runtime.observability import log as _log
from rostra.runtime.parsing.inputs import decode_lossily
from rostra.runtime.parsing.pem import as_pem
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.files import write_if_changed

#: Changed files apply once they have been unchanged for this long.
POLL_S = 1.0
#: How often unusable files are read although they look unchanged, because a directory's mode may have been corrected.
RETRY_S = 10.0
REREAD_S = 45.0
READ_S = 5.0
#: How long a watch and its stored version outlast their last use.
UNUSED_S = 600.0
_SUFFIX = ".accepted"
PAIR, CA, JWKS = "pair", "ca", "jwks"
_BEGIN = "-----BEGIN"
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----[A-Za-z0-9+/=\s]++-----END \1-----", re.ASCII)
_THREADS = SideThreads(32, "envoy-files")

_limited = _log.RateLimited(_log.get("agent.envoy"), 60.0)


class Source(NamedTuple):
    """Files that change together. `kind` is PAIR, CA or JWKS. With `may_send`, Envoy may get their content."""

    kind: str
    paths: tuple[str, ...]
    may_send: bool


class Version(NamedTuple):
    """One version of a source: the `texts` of its files, or else their paths. `stamp` changes with the files."""

    texts: tuple[str, ...] = ()
    expires: float = 0.0
    stamp: str = ""


class _Reading(NamedTuple):
    version: Version = Version()
    error: Exception | None = None


class FileWatch:
    """The state of one source. `users` are called when `version` has changed, and when a reread is due."""

    def __init__(self, source: Source, stored_at: Path | None) -> None:
        self.source = source
        self.stored_at = stored_at
        self._writer = BackgroundWriter(stored_at) if stored_at else None
        self.users: set[Callable[[], None]] = set()
        self.rereads = 0
        self.is_ready = asyncio.Event()
        self._reading = _Reading()
        self._accepted = self._stored = self._rejected = Version()
        self._rejection = ""

    @property
    def version(self) -> Version:
        read, error = self._reading
        if self._accepted.texts and (error or read == self._rejected):
            return self._accepted
        if isinstance(error, file_reader.Unsafe) and self.source.may_send:
            return Version(("unusable",) * len(self.source.paths))  # Envoy rejects this, and keeps what it has
        return read

    @property
    def problem(self) -> str:
        error = self._reading.error
        if self._accepted.texts and (error or self._rejection):
            return f"{error or self._rejection}. The previous version stays in service until that is corrected"
        if error and self.source.may_send and not isinstance(error, file_reader.Unreadable):
            return f"{error}. Correct it; the read is retried"
        return ""

    async def text(self) -> str:
        """Return the content that Envoy gets, or "" if it gets only the paths."""
        await self.is_ready.wait()
        return "".join(self.version.texts)

    def answered(self, version: Version, rejection: str) -> None:
        """Record Envoy's answer to `version`. `rejection` is its reason, or "" if Envoy accepted the version."""
        if version != self._reading.version or not version.texts or version == self._accepted:
            return
        self._rejection = rejection and f"Envoy rejected {' and '.join(self.source.paths)}: {rejection}"
        if not rejection:
            self._accepted = version
            self._notify()
        elif self._accepted.texts and version != self._rejected:
            self._rejected = version
            self._notify()

    async def poll(self) -> None:
        """Follow the files until the watch has had no user for `UNUSED_S`."""
        loop = asyncio.get_running_loop()
        seen = applied = ""
        used_at = read_at = started_at = loop.time()
        while self.users or loop.time() < used_at + UNUSED_S:
            used_at = loop.time() if self.users else used_at
            overdue = loop.call_later(READ_S, self._fail, f"it takes more than {READ_S:g} s")
            try:
                await self._sync_stored()
                before, seen = seen, await _THREADS.run(_stamp, self.source)
                is_due = seen != applied or (self._reading.error and loop.time() > read_at + RETRY_S)
                if is_due and before in ("", seen):
                    reading = await _THREADS.run(_read, self.source, seen)
                    if not before or seen == await _THREADS.run(_stamp, self.source):
                        applied = seen
                        read_at = loop.time()
                        self._apply(reading)
            except OSError as error:
                self._fail(str(error))
            finally:
                overdue.cancel()
            if (rereads := int((loop.time() - started_at) / REREAD_S)) != self.rereads:
                self.rereads = rereads
                self._rejected = Version()  # the cause may have been another part of the resource
                self._notify()
            await asyncio.sleep(POLL_S)

    def _fail(self, reason: str) -> None:
        error = file_reader.Unsafe(f"cannot read {' and '.join(self.source.paths)}: {reason}")
        self._apply(self._reading._replace(error=error))

    def _apply(self, reading: _Reading) -> None:
        if reading.version != self._reading.version:
            self._rejection = ""
        self._reading = reading
        self.is_ready.set()
        self._notify()

    def _notify(self) -> None:
        for user in self.users:
            user()

    async def _sync_stored(self) -> None:
        """Load the stored version at the first call, and later store each accepted one."""
        if self.stored_at and not self.is_ready.is_set():
            with suppress(OSError, ValueError, TypeError, AttributeError):
                contents = [text.encode() for text in json.loads(await _THREADS.run(self.stored_at.read_bytes))]
                if len(contents) == len(self.source.paths):
                    self._accepted = self._stored = await _THREADS.run(_version_of, self.source, contents)
        elif self.stored_at and self._writer and (accepted := self._accepted) != self._stored:
            store = partial(write_if_changed, self.stored_at, json.dumps(accepted.texts).encode())
            try:
                is_stored = await self._writer.write(store, grace_s=POLL_S)
                self._stored = accepted if is_stored else Version()
            except OSError as error:
                _limited.warn("cannot store a copy of a file for Envoy", file=self.source.paths[0], reason=str(error))


class FileWatches:
    """The watches of this host, one per source. `directory()` holds the stored versions."""

    def __init__(self, tasks: Tasks, directory: Callable[[], Path]) -> None:
        self._tasks = tasks
        self._directory = directory
        self._watches: dict[Source, FileWatch] = {}
        self.keys = KeyWatches(tasks, lambda stem: directory() / f"{stem}{_SUFFIX}")

    def watch(self, source: Source) -> FileWatch:
        if source not in self._watches:
            name = blake2b(json.dumps(source).encode(), digest_size=16).hexdigest() + _SUFFIX
            watch = self._watches[source] = FileWatch(source, self._directory() / name if source.may_send else None)
            polling = self._tasks.start(f"watch of {source.paths[0]}", retry("files of Envoy", watch.poll))
            polling.add_done_callback(lambda _: self._watches.pop(source))
        return self._watches[source]

    async def remove_unused(self, directory: Path) -> None:
        """Keep deleting the stored versions that have no watch, until cancelled."""
        while True:
            await asyncio.sleep(UNUSED_S)
            stored = await asyncio.to_thread(lambda: set(directory.glob(f"*{_SUFFIX}")))
            stored -= {one.stored_at for one in self.keys.watches.values()}
            for path in stored - {one.stored_at for one in self._watches.values()}:
                path.unlink(missing_ok=True)


def _stamp(source: Source) -> str:
    """Return a value that changes with the files. Unlike the modification time, the ctime cannot be preserved."""
    found = {}
    for path in filter(os.path.isabs, source.paths):
        with suppress(OSError, ValueError):
            about = os.stat(path)
            found[path] = about.st_dev, about.st_ino, about.st_size, about.st_mtime_ns, about.st_ctime_ns
    return blake2b(repr(found).encode(), digest_size=8).hexdigest()


def _read(source: Source, stamp: str) -> _Reading:
    error = None
    if source.may_send:
        try:
            return _Reading(_version_of(source, [file_reader.read_as(*user_ids(), path) for path in source.paths]))
        except (file_reader.Unreadable, file_reader.Unsafe, ValueError) as raised:
            error = raised.with_traceback(None)
    expires = 0.0
    if source.kind == PAIR and os.path.isabs(source.paths[0]):
        # This uses the agent's permissions, but the expiry is shown only once Envoy has loaded the file itself.
        with suppress(file_reader.Unreadable, file_reader.Unsafe):
            expires = expiry(as_pem(file_reader.read(source.paths[0])).encode())
    return _Reading(Version((), expires, stamp), error)


def _version_of(source: Source, contents: list[bytes]) -> Version:
    texts = checked(source.kind, source.paths, contents)
    return Version(texts, expiry(texts[0].encode()) if source.kind == PAIR else 0.0)


def checked(kind: str, paths: Sequence[str], contents: Sequence[bytes]) -> tuple[str, ...]:
    """Return the text to send to Envoy for each file. Raises ValueError, without its content, if one is incomplete."""
    if kind == JWKS:
        text = decode_lossily(contents[0])
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            listed = json.loads(text)["keys"]
            if keys := signing_keys(listed):
                return (text if len(keys) == len(listed) else json.dumps({"keys": keys}),)
        raise ValueError(f"{paths[0]} is not a complete JSON Web Key Set with at least one signing key")
    texts = [as_pem(one) for one in contents]
    certificates = _blocks(paths[0], texts[0], "CERTIFICATE", "CRL")
    if kind == CA:
        return (certificates,)
    key = _blocks(paths[1], texts[1], "PRIVATE KEY")
    if _is_mismatched(certificates, key):
        raise ValueError(f"the certificate {paths[0]} does not match the key {paths[1]}")
    return certificates, key


def expiry(chain: bytes) -> float:
    """Return when the first certificate expires, as a Unix time, or 0 if it cannot be parsed."""
    from cryptography import x509

    with suppress(ValueError, x509.InvalidVersion):
        return x509.load_pem_x509_certificate(chain).not_valid_after_utc.timestamp()
    return 0.0


def _blocks(path: str, text: str, *labels: str) -> str:
    """Return the PEM blocks whose label ends with one of `labels`."""
    rest = _BLOCK.sub("", text)
    last_line = rest.rpartition("\n")[2]
    if f"\n{_BEGIN}" in f"\n{rest}" or "\0" in rest or (last_line and _BEGIN.startswith(last_line)):
        raise ValueError(f"{path} is incomplete, encrypted or not in PEM format")
    if found := "".join(f"{one[0]}\n" for one in _BLOCK.finditer(text) if one[1].endswith(labels)):
        return found
    raise ValueError(f"{path} has no {labels[0].lower()} in DER or PEM format")


def _is_mismatched(chain: str, key: str) -> bool:
    """Compare the public keys. Envoy judges what cannot be parsed here, because its parser is more tolerant."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    with suppress(ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
        private = load_pem_private_key(key.encode(), None, unsafe_skip_rsa_key_validation=True)  # it signs nothing
        return private.public_key() != x509.load_pem_x509_certificate(chain.encode()).public_key()
    return False
