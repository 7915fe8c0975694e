"""Generated HTTPS servers, which differ in their versions, groups, suites, keys, chains and names."""

import selectors
import socket
import ssl
import threading
import warnings
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from h2.config import H2Configuration
from h2.connection import H2Connection

from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.tls.enrolment_ca import key_usage
from tests.support.company_ca import KEY_TYPES, authority, constraints, leaf

HOST = "127.0.0.1"
_VERSIONS = {"1.2 and 1.3": (2, 3), "1.3": (3, 3), "1.2": (2, 2), "1.1": (1, 1)}
_USES = {
    "for servers": [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), key_usage("digital_signature")],
    "for clients": [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])],
    "for any purpose": [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE])],
    "only for signing certificates": [key_usage("key_cert_sign")],
    "unstated": [],
}
#: The first value of each field is the usual one.
_VALUES = {
    "version": tuple(_VERSIONS),
    "group": ("", "X25519", "prime256v1", "secp384r1", "secp521r1", "X448"),
    "suites": (
        "ALL",
        "ECDHE+AESGCM",
        "ECDHE+CHACHA20",
        "ECDHE+AES+SHA1",
        "ECDHE+AES+SHA256:!AESGCM",
        "kRSA",
        "ALL:+ECDHE",
    ),
    "key": KEY_TYPES,
    "ca_key": KEY_TYPES,
    "chain": (
        *("intermediate", "root", "self-signed", "pinned leaf", "trusted intermediate", "unordered", "constrained"),
        "constrained by address",
        *("incomplete", "other CA", "expired", "expired intermediate", "too long", "outside the constraints"),
    ),
    "use": tuple(_USES),
    #: The name that the client asks for, and that of the certificate.
    "names": (
        (HOST, HOST),
        (HOST, "127.0.0.2"),
        *(("app.example.test", own) for own in ("app.example.test", "APP.Example.test", "*.example.test", "")),
        *(("app.example.test", own) for own in ("db.example.test", "*.test", "a*.example.test", "app.*.test", "*")),
        *((asked, "*.example.test") for asked in ("app.example.test.", "my_app.example.test", "example.test")),
        *((asked, "app.example.test") for asked in ("app.example.test.", "App.example.TEST")),
        ("app.test", "*.test"),
        ("my_app", "my_app"),
    ),
}


class Case(NamedTuple):
    version: str = "1.2 and 1.3"
    group: str = ""
    suites: str = "ALL"
    key: str = "P-256"
    ca_key: str = "P-256"
    chain: str = "intermediate"
    use: str = "for servers"
    names: tuple[str, str] = (HOST, HOST)


class Running(NamedTuple):
    case: Case
    port: int
    ca_pem: str


def cases(random, count):
    """Return each value of each field alone, with TLS 1.3 and with 1.2, and then `count` random combinations."""
    alone = [Case(**{field: value}) for field, values in _VALUES.items() for value in values]
    with_12 = [one._replace(version="1.2", key=key) for one in alone for key in {one.key, "RSA-2048"}]
    mixed = [
        Case(**{field: random.choice(values) for field, values in _VALUES.items() if random.random() < 0.45})
        for _ in range(count)
    ]
    return sorted({*alone, *with_12, *mixed})


@contextmanager
def serving(those):
    """Run a server for each case, which responds to a request with 200 and `{}`, and to an HTTP/2 ping."""
    running = []
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for case in those:
            chain, key_pem, ca_pem = _certificates(case)
            listener = stack.enter_context(socket.create_server((HOST, 0)))
            selector.register(listener, selectors.EVENT_READ, _context(case, chain + key_pem))
            running.append(Running(case, listener.getsockname()[1], ca_pem))
        has_ended = threading.Event()
        accepting = threading.Thread(target=_accept, args=(selector, has_ended))
        accepting.start()
        stack.callback(accepting.join)
        stack.callback(has_ended.set)
        yield running


def _accept(selector, has_ended):
    while not has_ended.is_set():
        for key, _ in selector.select(0.1):
            threading.Thread(target=_respond, args=(key.fileobj.accept()[0], key.data), daemon=True).start()


def _respond(plain, context):
    with suppress(OSError), plain, context.wrap_socket(plain, server_side=True) as connection:
        data = connection.recv(65536)
        if not data.startswith(b"PRI"):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}")
            while connection.recv(65536):  # closing with unread data would reset the connection
                pass
            return
        http2 = H2Connection(H2Configuration(client_side=False))
        http2.initiate_connection()
        while data:
            http2.receive_data(data)
            connection.sendall(http2.data_to_send())
            data = connection.recv(65536)


def _context(case, chain_and_key):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers(f"{case.suites}:!aNULL:@SECLEVEL=0")
    oldest, newest = (ssl.TLSVersion[f"TLSv1_{one}"] for one in _VERSIONS[case.version])
    with warnings.catch_warnings(action="ignore"):  # TLS 1.1 is deprecated
        context.minimum_version = oldest
        context.maximum_version = newest
    if case.group:
        context.set_ecdh_curve(case.group)
    with in_memory(chain_and_key) as path:
        context.load_cert_chain(path)
    return context


def _certificates(case):
    """Return the chain that the server sends, its key, and the CA that the client trusts."""
    chain = case.chain
    asked, own = case.names
    root = authority("root", path_length=0 if chain == "too long" else None, key_type=case.ca_key)
    limits = {
        "constrained": [constraints(excluded=["forbidden.example"])],
        "constrained by address": [constraints(excluded=["10.0.0.0/8"])],
        "outside the constraints": [constraints(["other.example", "10.0.0.0/8"])],
    }
    intermediate = authority("issuing", root, *limits.get(chain, ()), days=-1 if chain == "expired intermediate" else 9)
    served = leaf(
        {"root": root, "self-signed": None}.get(chain, intermediate),
        *filter(None, [own]),
        extensions=_USES[case.use],
        common_name="leaf" if own else asked,
        key_type=case.key,
        days=-1 if chain == "expired" else 9,
    )
    sent = {"root": [], "self-signed": [], "incomplete": [], "unordered": [authority("unrelated"), root, intermediate]}
    trusted = {"self-signed": served, "pinned leaf": served, "trusted intermediate": intermediate}
    trusted["other CA"] = authority("other")
    chain_pem = "".join(one.pem for one in (served, *sent.get(chain, [intermediate])))
    return chain_pem, served.key_pem, trusted.get(chain, root).pem
