"""The TLS contexts of HTTP, gRPC, HTTP/2 and TCP checks. Checks with the same settings share a context."""

import os
import ssl
import stat
from functools import lru_cache
from typing import NamedTuple

from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.clients.key_pairs import load_key_pair
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.observability import conditions
from rostra.runtime.parsing.inputs import InputError, in_memory
from rostra.runtime.parsing.pem import pem_path

_WITH_FILES_MAX = 1024
#: A hung disk must not delay the checks that have no files.
_FILE_THREADS = SideThreads(4, "check files")


class AgentTls(NamedTuple):
    """The PEM data that `enable_agent_tls_for_checks` adds: CAs, and a client certificate followed by its key."""

    anchors: str = ""
    certificate_and_key: str = ""


class _Settings(NamedTuple):
    agent_tls: AgentTls
    protocol: str
    skip_verify: bool
    ca_file: str
    cert_file: str
    key_file: str


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    stamps: tuple[object, ...]


_agent_tls = AgentTls()
_with_files: LimitedMap[_Settings, _Loaded] = LimitedMap(_WITH_FILES_MAX)


def use_agent_tls(agent_tls: AgentTls) -> None:
    """Use these certificates, and the host's current CAs, for all checks from their next run on."""
    global _agent_tls
    _agent_tls = agent_tls
    _without_files.cache_clear()
    for settings, loaded in list(_with_files.items()):
        _with_files[settings] = loaded._replace(stamps=())


async def check_context(spec: CheckSpec, protocol: str = "") -> ssl.SSLContext:
    """Return the context of a check, with ALPN `protocol`. Raises ssl.SSLError if its files have never been usable.

    Changed files apply at once. While they are unusable, as in the middle of a renewal, their previous version stays.
    """
    settings = _settings(spec, protocol)
    if not spec.tls_ca_file and not spec.tls_cert_file:
        return await in_essential_thread(_without_files, settings)  # loading the host's CAs is slow
    previous = _with_files.get(settings)
    try:
        loaded = _with_files[settings] = await _FILE_THREADS.run(_current, settings, previous)
    except InputError as error:
        if previous is None:
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, str(error)) from None
        problem = f"{error}; check {spec.id} keeps using the previous version of its files"
        conditions.report(
            f"file {error.where}", problem, "Correct it before the agent restarts.", for_s=2 * spec.interval_s
        )
        return previous.context
    return loaded.context


def file_problem(spec: CheckSpec) -> str:
    """Return why the files of a check are unusable now, or "". Blocks."""
    if spec.tls_ca_file or spec.tls_cert_file:
        try:
            _current(_settings(spec, "")._replace(skip_verify=not spec.tls_ca_file), None)
        except InputError as error:
            return str(error)
    return ""


def _settings(spec: CheckSpec, protocol: str) -> _Settings:
    files = spec.tls_ca_file, spec.tls_cert_file, spec.tls_key_file
    return _Settings(_agent_tls, protocol, spec.tls_skip_verify, *files)


@lru_cache(maxsize=8)
def _without_files(settings: _Settings) -> ssl.SSLContext:
    return _context(settings)


def _current(settings: _Settings, previous: _Loaded | None) -> _Loaded:
    stamps = tuple(map(_stamp, filter(None, (settings.ca_file, settings.cert_file, settings.key_file))))
    return previous if previous and previous.stamps == stamps else _Loaded(_context(settings), stamps)


def _stamp(path: str) -> object:
    try:
        about = os.stat(path)
    except OSError as error:
        raise InputError(path, error.strerror or str(error)) from None
    if not stat.S_ISREG(about.st_mode):
        raise InputError(path, "it is not a regular file")
    return about.st_dev, about.st_ino, about.st_size, about.st_ctime_ns


def _context(settings: _Settings) -> ssl.SSLContext:
    """Build a context. A check's own CA and certificate each replace the agent's. Raises InputError."""
    if settings.ca_file:
        try:
            with pem_path(settings.ca_file) as path:
                context = client_context(ca_file=path)
        except ssl.SSLError:
            raise InputError(settings.ca_file, "it has no certificates as PEM, DER or PKCS #7") from None
    else:
        context = client_context(verify=not settings.skip_verify)
        if settings.agent_tls.anchors:
            context.load_verify_locations(cadata=settings.agent_tls.anchors)
    if settings.cert_file:
        load_key_pair(context, settings.cert_file, settings.key_file)
    elif settings.agent_tls.certificate_and_key:
        with in_memory(settings.agent_tls.certificate_and_key) as path:
            context.load_cert_chain(path, password="")
    if settings.protocol:
        context.set_alpn_protocols([settings.protocol])
    return context
