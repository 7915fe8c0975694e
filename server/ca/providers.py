"""Who has the key of a root: the servers themselves, Vault's PKI, or somebody outside.

A provider signs an intermediate now and then, and servers sign all leaves with that. So the mesh does not notice
a provider that is away. Nothing that one gives is believed before `trial.py` has tried it. All here but `beside`
blocks, and raises BadRequest.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, TypeVar
from urllib.parse import quote

from rostra.runtime.inputs import InputError, read_pem
from rostra.server.ca import issue
from rostra.server.ca.settings import settings_of
from rostra.server.fetch import Unreachable, fetch
from rostra.server.state.authority import PROVIDER_TOKEN
from rostra.server.state.ca import ROOT_KEY
from rostra.wire.errors import BadRequest

#: A provider has so long for one thing.
PROVIDER_S = 15.0
_T = TypeVar("_T")


class Provider(Protocol):
    def secrets(self) -> dict[str, str]:
        """What has to be kept to have this provider again, by the kind of secret."""

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        """PEM of a new intermediate, and of all above it up to the root."""

    def cross_sign(self, root_pem: str) -> str:
        """PEM of another root, signed by this one."""


@dataclass(frozen=True, repr=False)
class BuiltIn:
    root_pem: str
    key_pem: str

    def secrets(self) -> dict[str, str]:
        return {ROOT_KEY: self.key_pem}

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        if issue.life_of(self.root_pem)[1] <= now_ms:
            raise BadRequest("the root has ended")
        return issue.sign_intermediate(self.root_pem, self.key_pem, csr_pem, now_ms=now_ms, ttl_s=ttl_s) + self.root_pem

    def cross_sign(self, root_pem: str) -> str:
        return issue.cross_sign(self.root_pem, self.key_pem, root_pem)


@dataclass(frozen=True)
class External:
    """A person carries the request to the root, and brings `chain_pem` back."""

    chain_pem: str = ""

    def secrets(self) -> dict[str, str]:
        return {}

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        if not self.chain_pem:
            raise BadRequest(
                "the root is outside: have `rostra connect ca csr` signed, then `rostra connect ca import`"
            )
        return self.chain_pem

    def cross_sign(self, root_pem: str) -> str:
        raise BadRequest("its key is outside")


@dataclass(frozen=True, repr=False)
class Vault:
    """Three calls of Vault's "PKI secrets engine (API)", and two of its "Token auth method (API)"."""

    config: dict[str, Any]
    token: str

    def secrets(self) -> dict[str, str]:
        return {PROVIDER_TOKEN: self.token}

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        asked = {"csr": csr_pem, "use_csr_values": True, "format": "pem", "ttl": f"{ttl_s}s", "max_path_length": 0}
        return self._signed("root/sign-intermediate", asked) + self._ask(self._of_pki("ca/pem")).decode(
            errors="replace"
        )

    def cross_sign(self, root_pem: str) -> str:
        return self._signed("root/sign-self-issued", {"certificate": root_pem})

    def renew(self) -> tuple[float, bool]:
        """The seconds that the token has left, and whether it may go on so: a renewal stops at its maximum."""
        try:
            known = json.loads(self._ask("auth/token/lookup-self"))["data"]
            if not known["ttl"] and not known.get("expire_time"):
                return math.inf, True
            if not known.get("renewable"):
                return int(known["ttl"]), False
            left_s = int(json.loads(self._ask("auth/token/renew-self", "{}"))["auth"]["lease_duration"])
            return left_s, left_s >= 0.9 * int(known.get("period") or known.get("creation_ttl", 0))
        except (ValueError, LookupError, TypeError, OverflowError, RecursionError):
            raise BadRequest("Vault's answer about its token has no time") from None

    def _of_pki(self, call: str) -> str:
        return f"{quote(self.config['RootPKIPath'].strip('/'))}/{call}"

    def _signed(self, call: str, asked: dict[str, Any]) -> str:
        try:
            return f"{json.loads(self._ask(self._of_pki(call), json.dumps(asked)))['data']['certificate']}\n"
        except (ValueError, LookupError, TypeError, RecursionError):
            raise BadRequest(f"Vault's answer to {call} has no certificate") from None

    def _ask(self, path: str, posted: str | None = None) -> bytes:
        headers = {"X-Vault-Token": self.token, "X-Vault-Namespace": self.config.get("Namespace", "")}
        headers["Content-Type"] = "application/json"
        try:
            status, body = fetch(f"{self.config['Address'].rstrip('/')}/v1/{path}", self._ca_pem(), headers, posted)
        except Unreachable as error:
            raise BadRequest(f"Vault cannot be asked: {error}") from None
        if status != 200:
            raise BadRequest(f"Vault answers {status} to {path}: {self._errors(body)}")
        return body

    def _errors(self, body: bytes) -> str:
        """Only what has Vault's form is passed on: `Address` may name anything that a server can reach."""
        try:
            return "; ".join(json.loads(body)["errors"]).replace(self.token, "***")[:300]
        except (ValueError, LookupError, TypeError, RecursionError):
            return "is that the address of the active Vault?"

    def _ca_pem(self) -> str:
        if "CAFile" not in self.config:
            return ""
        path = Path(self.config["CAFile"])
        with suppress(OSError, InputError):
            if path.is_file() and (pem := read_pem(str(path.absolute()))):
                return pem
        raise BadRequest(f"CAFile: this server cannot read {path}")


def provider_of(config: dict[str, Any], root_pem: str, secrets: dict[str, str]) -> Provider:
    """That of a root which the CA has. `secrets` are what it gave to be kept, as far as they can be opened."""
    name = settings_of(config).provider
    if name == "external":
        return External()
    if name == "vault" and PROVIDER_TOKEN in secrets:
        return Vault(config["Config"], secrets[PROVIDER_TOKEN])
    if name == "consul" and ROOT_KEY in secrets:
        return BuiltIn(root_pem, secrets[ROOT_KEY])
    raise BadRequest("must provide a Vault token" if name == "vault" else "this server cannot open the root's key")


def new_provider(config: dict[str, Any], handed: dict[str, str], trust_domain: str, now_ms: int) -> Provider:
    """The one that a configuration asks for. The built-in one makes a root, unless it is handed one."""
    settings = settings_of(config)
    if settings.provider != "consul":
        return provider_of(config, "", {PROVIDER_TOKEN: handed["Token"]} if "Token" in handed else {})
    key_pem = handed.get("PrivateKey") or issue.create_key(*settings.key)
    try:
        made, _ = issue.create_root(trust_domain, now_ms, 1, key_pem=key_pem, ttl_s=settings.root_ttl_s)
    except Exception:  # bad ASN.1, a password, another kind of key: a dozen types
        raise BadRequest("PrivateKey is no EC or RSA key in PEM without a password") from None
    root_pem = handed.get("RootCert", made["cert_pem"])
    if not issue.is_key_of(key_pem, root_pem) or root_pem.count("-----BEGIN") != 1:
        raise BadRequest("RootCert has to be one certificate, and that of PrivateKey")
    return BuiltIn(root_pem, key_pem)


async def beside(work: Callable[..., _T], *args: Any) -> _T:
    """In a thread. Raises BadRequest."""
    try:
        async with asyncio.timeout(PROVIDER_S):
            return await asyncio.to_thread(work, *args)
    except TimeoutError:
        raise BadRequest(f"the CA's provider was not done after {PROVIDER_S:g} seconds") from None
