"""Fetch the key set of a jwt-provider, with the addresses, TLS rules and retries that Envoy would use."""

from __future__ import annotations

import asyncio
import json
import random
import ssl
from contextlib import suppress

from rostra.acl.claims import signing_keys
from rostra.agent.xds.filters.jwt_keys import FetchSettings
from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.clients.http_client import ConnectionFailed, Direct, NotConnected, Tls, Unreachable, fetch
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.parsing.inputs import in_memory

_THREADS = SideThreads(32, "jwt-keys")
_random = random.SystemRandom()


async def fetch_keys(url: str, ca_pem: str, settings: FetchSettings) -> str:
    """Return the key set as normalized JSON. The timeout includes the retries. Raises Unreachable or OSError."""
    if not settings.addresses:
        raise NotConnected("its host cannot be resolved, or check_targets does not allow its address")
    trust = await _THREADS.run(_trust, ca_pem) if url.startswith("https:") else ""
    clock = asyncio.get_running_loop().time
    deadline = clock() + settings.timeout_s
    backoff_s = settings.backoff_s
    for _ in range(settings.retries):
        try:
            return await _THREADS.run(_fetch_once, url, trust, settings, deadline - clock())
        except ConnectionFailed:
            pause_s = _random.uniform(0, backoff_s)
            if clock() + pause_s >= deadline:
                raise
        await asyncio.sleep(pause_s)
        backoff_s = min(2 * backoff_s, settings.backoff_max_s)
    return await _THREADS.run(_fetch_once, url, trust, settings, deadline - clock())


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
        with in_memory(ca_pem.encode("ascii", "ignore").decode()) as path:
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
