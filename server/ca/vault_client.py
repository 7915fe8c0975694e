"""Requests to Vault's HTTP API, with the TLS settings of the CA's configuration. They block, and raise BadRequest."""

import json
import math
import re
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urljoin, urlsplit

from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.clients.http_client import ConnectionFailed, Fetched, Tls, Unreachable, fetch
from rostra.runtime.clients.key_pairs import load_key_pair
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.parsing.inputs import InputError
from rostra.runtime.parsing.pem import CERTIFICATE, read_ca_directory, read_pem
from rostra.server.ca.secret_files import client_certificate_files, is_own_listener, within_token_dirs
from rostra.server.ca.settings import ProviderConfig
from rostra.wire.errors import BadRequest

#: The time limit of a request with its retries. Vault may need several seconds to generate an RSA key.
REQUEST_S = 12.0
#: As in Vault's client: a standby has not yet seen a write (412), a rate limit applies (429), or Vault or its load
#: balancer has failed (5xx, except 501).
TRANSIENT_STATUSES = frozenset({412, 429, 500, *range(502, 600)})
RETRIES = 3
FIRST_RETRY_S = 0.5


class Refused(BadRequest):
    """Vault has responded with an error."""

    status = 0


class _ConnectionFailed(BadRequest):
    """A request has failed in a way that is retried."""


@dataclass(frozen=True, repr=False)
class VaultClient:
    address: str
    tls: Tls | None
    namespace: str
    token: str
    #: The credentials of a login. Like the token, they are removed from error messages.
    hidden: tuple[str, ...] = ()

    @classmethod
    def configured(cls, config: ProviderConfig, token: str, token_dirs: Sequence[str]) -> VaultClient:
        address = config["Address"].rstrip("/")
        tls = _tls(config, token_dirs) if address.lower().startswith("https:") else None
        return cls(address, tls, config.get("Namespace", ""), token)

    def within(self, namespace: str) -> VaultClient:
        """Return a client for another Vault namespace. An empty `namespace` keeps this client's namespace."""
        return replace(self, namespace=namespace or self.namespace)

    def logged_in(self, path: str, body: Mapping[str, object]) -> VaultClient:
        """Log in by posting `body` to `path`, and return a client that uses the resulting token."""
        hidden = tuple(str(value) for name, value in body.items() if name not in ("role", "name"))
        token = replace(self, hidden=hidden).data(path, body, part="auth").get("client_token")
        if type(token) is not str or not token or not (token.isascii() and token.isprintable()):
            raise BadRequest(f"Vault's response to {path} has no token")
        return replace(self, token=token)

    def data(self, path: str, body: Mapping[str, object] | None = None, *, part: str = "data") -> dict[str, Any]:
        """Send a request, and return the object under the key `part` of the JSON response."""
        response = self.request(path, body)
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            if type(found := json.loads(response)[part]) is dict:
                return found
        raise BadRequest(f"Vault's response to {path} has no {part}: is that the address of Vault?")

    def request(self, path: str, body: Mapping[str, object] | None = None, timeout_s: float = REQUEST_S) -> bytes:
        """GET a path below `/v1/`, or POST `body` to it. Raises Refused if the status is not one of success."""
        posted = None if body is None else json.dumps(body)
        deadline = time.monotonic() + timeout_s
        backoff = Backoff(FIRST_RETRY_S, timeout_s)
        for retry in range(RETRIES + 1):
            pause_s = backoff.next_s()
            retry_until = deadline - pause_s if retry < RETRIES else -math.inf
            try:
                response = self._send(f"{self.address}/v1/{path}", posted, deadline)
            except _ConnectionFailed as error:
                if time.monotonic() > retry_until:
                    raise BadRequest(error.message) from None
            else:
                if response.status in (200, 204):
                    return response.body
                if response.status not in TRANSIENT_STATUSES or time.monotonic() > retry_until:
                    break
            time.sleep(pause_s)
        refused = Refused(f"Vault answers {response.status} to {path}: {self._errors(response.body)}")
        refused.status = response.status
        raise refused

    def _send(self, url: str, posted: str | None, deadline: float) -> Fetched:
        """Send a request, and follow one redirect, with which a standby names the active node."""
        headers = {"X-Vault-Token": self.token, "X-Vault-Namespace": self.namespace, "X-Vault-Request": "true"}
        headers = {name: value for name, value in headers.items() if value} | {"Content-Type": "application/json"}
        try:
            response = fetch(url, self.tls or "", headers, posted, timeout_s=deadline - time.monotonic())
        except Unreachable as error:
            raise _failure(error, f"the request to Vault failed: {error}") from None
        if response.status not in (301, 302, 307, 308) or not response.location:
            return response
        try:
            url = urljoin(url, response.location)
            self._check_redirect(url)
            return fetch(url, self.tls or "", headers, posted, timeout_s=deadline - time.monotonic())
        except (Unreachable, ValueError) as error:
            raise _failure(
                error,
                f"Vault redirects the request, but it cannot be sent there: {error}. Set Address to the active node,"
                " or use HTTPS with a TLSServerName that the certificates of all Vault nodes have",
            ) from None

    def _check_redirect(self, url: str) -> None:
        """Raise ValueError if `url` must not get the credentials. TLS verifies every host by the configured name."""
        configured = urlsplit(self.address)
        target = urlsplit(url)
        is_verified = self.tls is not None and self.tls.context.verify_mode != ssl.CERT_NONE
        if target.scheme != configured.scheme or not (is_verified or target.hostname == configured.hostname):
            raise ValueError(f"{target.scheme}://{target.hostname} has another scheme or host than Address")
        # The user who runs a local Vault decides which files it may be sent; see `check_named_by_api`.
        if not is_verified and is_own_listener(self.address) and not is_own_listener(url):
            raise ValueError(f"port {target.port} is closed, or belongs to another user")

    def _errors(self, response: bytes) -> str:
        """Return the error messages in a Vault response, with credentials masked.

        A body in any other format is not shown: `Address` can point at any service that the server can reach, and the
        error would leak that service's response.
        """
        try:
            text = "; ".join(json.loads(response)["errors"])
        except ValueError, LookupError, TypeError, RecursionError:
            return "is that the address of the active Vault?"
        for secret in (self.token, *self.hidden):
            if len(secret) >= 4:  # a shorter one would match parts of words
                text = text.replace(secret, "***")
        return re.sub(r"^1 error occurred: \* ", "", " ".join(text.split()))[:300]


def _failure(cause: Exception, message: str) -> BadRequest:
    return _ConnectionFailed(message) if isinstance(cause, ConnectionFailed) else BadRequest(message)


def _tls(config: ProviderConfig, token_dirs: Sequence[str]) -> Tls:
    # The file wins, as in Vault's own client.
    name: Literal["CAFile", "CAPath"] = "CAFile" if "CAFile" in config else "CAPath"
    try:
        context = client_context(ca_pem=_trusted(config, name), verify=not config.get("TLSSkipVerify"))
    except OSError, InputError:
        raise BadRequest(f"{name}: this server cannot read certificates from {config.get(name)}") from None
    if files := client_certificate_files(config):
        try:
            cert_file, key_file = (_regular(str(within_token_dirs(*one, token_dirs))) for one in files.items())
            load_key_pair(context, cert_file, key_file)
        except OSError, ValueError, InputError:
            raise BadRequest(
                f"CertFile, KeyFile: this server cannot read a certificate from {config['CertFile']}"
                f" and its key, without a password, from {config['KeyFile']}"
            ) from None
    return Tls(context, config.get("TLSServerName") or urlsplit(config["Address"]).hostname or "")


def _trusted(config: ProviderConfig, name: Literal["CAFile", "CAPath"]) -> str:
    """Return the certificates of `CAFile` or of all files below `CAPath`; "" if neither is set."""
    if name not in config:
        return ""
    if name == "CAPath":
        return read_ca_directory(config[name])
    found = CERTIFICATE.findall(read_pem(_regular(config[name])))
    if not found:
        raise ssl.SSLError("no certificate")  # and not the system's CAs in their place
    return "\n".join(found)


def _regular(name: str | Path) -> str:
    """Return the absolute path of a regular file. Reading a pipe or a device could block for ever."""
    if not Path(name).is_file():
        raise FileNotFoundError(name)
    return str(Path(name).absolute())
