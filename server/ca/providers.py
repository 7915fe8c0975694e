"""The providers that can hold the mesh root's private key: the servers themselves, Vault's PKI, or an external CA.

A provider is needed only occasionally, to sign an intermediate. The servers sign all leaves with the intermediate, so a
provider's outage does not affect the mesh. `chain_check.py` tests every certificate from a provider before it is used.
Provider calls block, and raise BadRequest.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.parsing.pem import CERTIFICATE, as_pem
from rostra.server.ca import issue
from rostra.server.ca.settings import provider_config, settings_of, vault_credential
from rostra.server.ca.vault import Vault
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.mesh.authority import PROVIDER_TOKEN
from rostra.server.state.mesh.ca import ROOT_KEY
from rostra.wire.errors import BadRequest

#: Timeout for one call to a provider.
PROVIDER_S = 20.0
_THREADS = SideThreads(8, "CA provider")


class Provider(Protocol):
    def secrets(self) -> dict[str, str]:
        """Return the secrets that must be stored to use this provider again, by kind."""

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        """Sign an intermediate. Return its chain up to the root, in PEM."""

    def cross_sign(self, root_pem: str, present: RootRow) -> str:
        """Cross-sign the new root `root_pem` with the CA of the currently active root, `present`.

        Return the cross-signed certificate in PEM, followed by any intermediates between it and the active root.
        """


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
    """The provider for a root whose key is kept offline.

    An operator has the intermediate's CSR signed elsewhere, and imports the resulting chain as `chain_pem`.
    """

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


def provider_of(
    config: dict[str, object], root_pem: str, secrets: dict[str, str], token_dirs: Sequence[str]
) -> Provider:
    """Return the provider of an existing root. `secrets` are the root's decrypted secrets, by kind.

    Raises BadRequest if they lack the root's key or the Vault credential that the provider needs.
    """
    name = settings_of(config).provider
    if name == "external":
        return External()
    if name == "vault" and PROVIDER_TOKEN in secrets:
        return Vault(provider_config(config), secrets[PROVIDER_TOKEN], token_dirs)
    if name == "consul" and ROOT_KEY in secrets:
        return BuiltIn(root_pem, secrets[ROOT_KEY])
    raise BadRequest("this server cannot open " + ("the credential for Vault" if name == "vault" else "the root's key"))


def new_provider(
    config: dict[str, object], supplied: dict[str, str], trust_domain: str, now_ms: int, token_dirs: Sequence[str]
) -> Provider:
    """Create the provider for a new CA configuration. `supplied` has the secret fields that came with the
    configuration.

    The built-in provider generates a root unless the operator supplied one. The Vault provider generates a root on
    first use, unless Vault already has one.
    """
    settings = settings_of(config)
    if settings.provider == "external":
        return External()
    if settings.provider == "vault":
        return Vault(provider_config(config), vault_credential(config, supplied), token_dirs, create_for=trust_domain)
    key_pem = supplied.get("PrivateKey") or issue.create_key(*settings.key)
    try:
        made, _ = issue.create_root(trust_domain, now_ms, 1, key_pem=key_pem, ttl_s=settings.root_ttl_s)
    except Exception:  # bad ASN.1, a password, another kind of key: a dozen types
        raise BadRequest("PrivateKey must be an unencrypted EC or RSA key in PEM format") from None
    # A subordinate CA may come with its issuers. The mesh does not trust those, or they could certify any service.
    given = CERTIFICATE.findall(as_pem(supplied.get("RootCert", str(made["cert_pem"])).encode()))
    for root_pem in given:
        if issue.is_key_of(key_pem, root_pem):
            return BuiltIn(f"{root_pem}\n", key_pem)
    raise BadRequest("RootCert has no certificate that matches PrivateKey")


async def call_provider[T](work: Callable[..., T], *args: object) -> T:
    """Run a blocking call to a CA provider in a thread. Raises BadRequest if it takes more than `PROVIDER_S`
    seconds.
    """
    try:
        async with asyncio.timeout(PROVIDER_S):
            return await _THREADS.run(work, *args)
    except TimeoutError:
        raise BadRequest(f"the CA provider timed out after {PROVIDER_S:g} seconds") from None
