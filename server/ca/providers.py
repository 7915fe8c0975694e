"""Who has the key of a root: the servers themselves, Vault's PKI, or somebody outside.

A provider signs an intermediate now and then, and servers sign all leaves with that. So the mesh does not notice
a provider that is away. Nothing that one gives is believed before `chain_check.py` has tried it. All here but `beside`
blocks, and raises BadRequest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from rostra.server.ca import issue
from rostra.server.ca.settings import settings_of, vault_credential
from rostra.server.ca.vault import Vault
from rostra.server.state.authority import PROVIDER_TOKEN
from rostra.server.state.ca import ROOT_KEY
from rostra.server.state.rows import RootRow
from rostra.wire.errors import BadRequest

#: A provider has so long for one thing.
PROVIDER_S = 20.0
_T = TypeVar("_T")


class Provider(Protocol):
    def secrets(self) -> dict[str, str]:
        """What has to be kept to have this provider again, by the kind of secret."""

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        """PEM of a new intermediate, and of all above it up to the root."""

    def cross_sign(self, root_pem: str, present: RootRow) -> str:
        """PEM of another root as signed under `present`, and of any intermediates between the two."""


@dataclass(frozen=True, repr=False)
class BuiltIn:
    root_pem: str
    key_pem: str

    def secrets(self) -> dict[str, str]:
        return {ROOT_KEY: self.key_pem}

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        if issue.life_of(self.root_pem)[1] <= now_ms:
            raise BadRequest("the root has expired")
        return issue.sign_intermediate(self.root_pem, self.key_pem, csr_pem, now_ms=now_ms, ttl_s=ttl_s) + self.root_pem

    def cross_sign(self, root_pem: str, present: RootRow) -> str:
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
                "the root is external: have the output of `rostra connect ca csr` signed,"
                " then run `rostra connect ca import`"
            )
        return self.chain_pem

    def cross_sign(self, root_pem: str, present: RootRow) -> str:
        raise BadRequest("its key is external")


def provider_of(config: dict[str, Any], root_pem: str, secrets: dict[str, str], token_dirs: Sequence[str]) -> Provider:
    """That of a root which the CA has. `secrets` are what it gave to be kept, as far as they can be opened."""
    name = settings_of(config).provider
    if name == "external":
        return External()
    if name == "vault" and PROVIDER_TOKEN in secrets:
        return Vault(config["Config"], secrets[PROVIDER_TOKEN], token_dirs)
    if name == "consul" and ROOT_KEY in secrets:
        return BuiltIn(root_pem, secrets[ROOT_KEY])
    raise BadRequest("this server cannot open " + ("the credential for Vault" if name == "vault" else "the root's key"))


def new_provider(
    config: dict[str, Any], handed: dict[str, str], trust_domain: str, now_ms: int, token_dirs: Sequence[str] = ()
) -> Provider:
    """The one that a configuration asks for. It generates a root, unless it is handed one or Vault has one."""
    settings = settings_of(config)
    if settings.provider == "external":
        return External()
    if settings.provider == "vault":
        return Vault(config["Config"], vault_credential(config, handed), token_dirs, create_for=trust_domain)
    key_pem = handed.get("PrivateKey") or issue.create_key(*settings.key)
    try:
        made, _ = issue.create_root(trust_domain, now_ms, 1, key_pem=key_pem, ttl_s=settings.root_ttl_s)
    except Exception:  # bad ASN.1, a password, another kind of key: a dozen types
        raise BadRequest("PrivateKey must be an unencrypted EC or RSA key in PEM format") from None
    root_pem = handed.get("RootCert", made["cert_pem"])
    if not issue.is_key_of(key_pem, root_pem) or root_pem.count("-----BEGIN") != 1:
        raise BadRequest("RootCert must be a single certificate that matches PrivateKey")
    return BuiltIn(root_pem, key_pem)


async def beside(work: Callable[..., _T], *args: Any) -> _T:
    """In a thread. Raises BadRequest."""
    try:
        async with asyncio.timeout(PROVIDER_S):
            return await asyncio.to_thread(work, *args)
    except TimeoutError:
        raise BadRequest(f"the CA provider timed out after {PROVIDER_S:g} seconds") from None
