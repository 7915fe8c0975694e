"""A replacement for libc's resolver, which never answers for some names."""

import socket
import threading
from contextlib import contextmanager

import pytest

from rostra.runtime.network import names
from tests.support.processes import eventually


@contextmanager
def fake_resolver(records=()):
    """Resolve `*.test` to 127.0.0.1, and let lookups of `*.silent` hang during the block. Yield the names asked for.

    `records` gives other addresses to some names. A name with an empty list does not exist.
    """
    real = socket.getaddrinfo
    ended = threading.Event()
    asked = []

    def getaddrinfo(host, *args, **options):
        asked.append(host)
        if host in records:
            if found := [one for address in records[host] for one in real(address, *args, **options)]:
                return found
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        if host.endswith(".silent"):
            ended.wait()
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real("127.0.0.1" if host.endswith(".test") else host, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", getaddrinfo)
        resolver = names.Resolver()
        patch.setattr(names, "resolver", resolver)
        try:
            yield asked
        finally:
            ended.set()
            # A lookup that is still queued would otherwise ask libc, or the replacement of the next test.
            eventually("the lookups end", lambda: _is_idle(resolver), within_s=60)


def _is_idle(resolver):
    with resolver._lock:
        return not resolver._busy
