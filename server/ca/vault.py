"""Vault's PKI secrets engine as the provider of the mesh's root.

`RootPKIPath` holds a root, or an intermediate together with the chain up to its root. Vault signs the intermediates of
the mesh with the mount's default issuer. Everything here blocks, and raises BadRequest.
"""

import json
import math
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from rostra.acl.identity import AuthorityIdentity
from rostra.runtime.tls.enrolment_ca import pem
from rostra.server.ca.chain_check import CHAIN_MAX
from rostra.server.ca.settings import ProviderConfig, settings_of
from rostra.server.ca.vault_client import Refused, VaultClient
from rostra.server.ca.vault_login import login_request
from rostra.server.state.engine.rows import RootRow
from rostra.server.state.mesh.authority import PROVIDER_TOKEN
from rostra.wire.errors import BadRequest

#: How many issuers of a mount are searched for the one that signed the present intermediate.
ISSUERS_MAX = 64
#: Revoking a login's token must not use up the time of a signature that has succeeded.
REVOKE_S = 2.5


@dataclass(frozen=True, repr=False)
class Vault:
    """The CA provider that uses Vault. `credential` is the Vault token, or the `Params` of an `AuthMethod` as JSON.

    `create_for` is a trust domain or "". If it is set, `sign` first creates whatever is missing in Vault: the PKI
    mount, and a root for that trust domain.
    """

    config: ProviderConfig
    credential: str
    token_dirs: Sequence[str]
    create_for: str = ""

    def secrets(self) -> dict[str, str]:
        return {PROVIDER_TOKEN: self.credential}

    def sign(self, csr_pem: str, now_ms: int, ttl_s: int) -> str:
        request = {"csr": csr_pem, "use_csr_values": True, "format": "pem", "ttl": f"{ttl_s}s", "max_path_length": 0}
        with self._pki_client() as client:
            if self.create_for:
                self._create_missing(client)
            signed = _certificates(client.data(f"{self._mount}/root/sign-intermediate", request))
        chain = _chain(signed[0], signed)
        if chain[-1].issuer != chain[-1].subject:
            raise BadRequest(
                f"the chain in Vault's {self._mount} ends before its root. Import the certificate of"
                f" {chain[-1].issuer.rfc4514_string()}: vault write {self._mount}/issuers/import/cert pem_bundle=@FILE"
            )
        return "".join(map(pem, chain))

    def cross_sign(self, root_pem: str, present: RootRow) -> str:
        """Cross-sign `root_pem` with the Vault issuer that signed the current intermediate.

        That issuer may no longer be the mount's default issuer.
        """
        above = (*present.intermediates_pem[1:], present.cert_pem)
        signer = x509.load_pem_x509_certificate(above[0].encode())
        request = {"certificate": root_pem}
        with self._pki_client() as client:
            paths = [f"{self._mount}/root/sign-self-issued"]
            if self._default_issuer(client).strip() != above[0].strip():
                # Policies written for Consul allow only the first path, so the issuer is also named in the body.
                request["issuer_ref"] = self._issuer_id(client, signer)
                paths.append(f"{self._mount}/issuer/{quote(request['issuer_ref'], safe='')}/sign-self-issued")
            problems = []
            for path in paths:
                try:
                    cross = _certificates(client.data(path, request))[0]
                except Refused as error:
                    problems.append(error.message)
                    continue
                if _is_issued_by(cross, signer):
                    return "".join((pem(cross), *above[:-1]))
                problems.append(f"{path} signs with another issuer")
        raise BadRequest("; ".join(problems))

    def renew(self) -> tuple[float, bool]:
        """Renew the Vault token. Return (seconds until it expires, whether it can be extended further)."""
        client = VaultClient.configured(self.config, self.credential, self.token_dirs)
        try:
            known = client.data("auth/token/lookup-self")
            if not known["ttl"] and not known.get("expire_time"):
                return math.inf, True
            if not known.get("renewable"):
                return int(known["ttl"]), False
            left_s = int(client.data("auth/token/renew-self", {}, part="auth")["lease_duration"])
            return left_s, left_s >= 0.9 * int(known.get("period") or known.get("creation_ttl", 0))
        except ValueError, LookupError, TypeError, OverflowError:
            raise BadRequest("Vault's response about its token has no lifetime") from None

    @property
    def _mount(self) -> str:
        return quote(self.config["RootPKIPath"].strip("/"))

    @contextmanager
    def _pki_client(self) -> Iterator[VaultClient]:
        """Yield a Vault client for the namespace that holds the root's PKI mount.

        If an auth method is configured, log in first, and revoke the resulting token when the block ends.
        """
        namespace = self.config.get("RootPKINamespace", "")
        if "AuthMethod" not in self.config:
            yield VaultClient.configured(self.config, self.credential, self.token_dirs).within(namespace)
            return
        path, body = login_request(self.config["AuthMethod"], json.loads(self.credential), self.token_dirs)
        client = VaultClient.configured(self.config, "", self.token_dirs).logged_in(path, body)
        try:
            yield client.within(namespace)
        finally:
            with suppress(BadRequest):  # it expires by itself, too
                client.request("auth/token/revoke-self", {}, REVOKE_S)

    def _default_issuer(self, client: VaultClient) -> str:
        """Return the certificate of the mount's default issuer, or "" if it has none."""
        return client.request(f"{self._mount}/ca/pem").decode(errors="replace")

    def _create_missing(self, client: VaultClient) -> None:
        settings = settings_of({"Config": self.config})
        ttl = f"{settings.root_ttl_s}s"
        try:
            if self._default_issuer(client).strip():
                return
        except Refused as error:
            if error.status == 404:
                mount = {"type": "pki", "description": "Root CA of the service mesh"}
                lifetimes = {"max_lease_ttl": ttl, "default_lease_ttl": ttl}
                with _needed_because(f"nothing is mounted at {self._mount}"):
                    client.request(f"sys/mounts/{self._mount}", {**mount, "config": lifetimes})
            elif "no default issuer" not in error.message:
                raise
        root = {
            "common_name": f"pri-{os.urandom(4).hex()}.vault.ca.{self.create_for[:8]}.consul",
            "uri_sans": AuthorityIdentity(self.create_for).uri,
            "key_type": settings.key[0],
            "key_bits": settings.key[1],
            "ttl": ttl,
        }
        with _needed_because(f"{self._mount} has no root"):
            client.request(f"{self._mount}/root/generate/internal", root)

    def _issuer_id(self, client: VaultClient, certificate: x509.Certificate) -> str:
        """Return the ID of the mount's issuer that has this certificate. Reading issuers needs no permission in
        Vault.
        """
        ids = client.data(f"{self._mount}/issuers?list=true").get("keys")
        for issuer_id in map(str, ids[:ISSUERS_MAX] if type(ids) is list else ()):
            if _certificates(client.data(f"{self._mount}/issuer/{quote(issuer_id, safe='')}/json"))[0] == certificate:
                return issuer_id
        raise BadRequest(f"{certificate.subject.rfc4514_string()} is no longer an issuer in Vault's {self._mount}")


@contextmanager
def _needed_because(reason: str) -> Iterator[None]:
    try:
        yield
    except Refused as error:
        raise BadRequest(
            f"{reason}, and {error.message}. Check RootPKIPath; set it up in Vault, or allow this call in the policy"
        ) from None


def _certificates(data: dict[str, Any]) -> list[x509.Certificate]:
    """Return the certificate in a Vault response, followed by the response's CA certificates."""
    try:
        texts = [data["certificate"], data.get("issuing_ca", ""), *(data.get("ca_chain") or ())]
        return x509.load_pem_x509_certificates("\n".join(texts).encode())
    except ValueError, LookupError, TypeError, x509.InvalidVersion:
        raise BadRequest("Vault's response has no certificate") from None


def _chain(first: x509.Certificate, known: list[x509.Certificate]) -> list[x509.Certificate]:
    """Return the chain from `first` up to a root, built from the `known` certificates.

    If the root was cross-signed, Vault's certificates allow several paths, and the shortest is taken.
    """
    chain = [first]
    while len(chain) <= CHAIN_MAX and not _is_issued_by(chain[-1], chain[-1]):
        issuers = [one for one in known if one not in chain and _is_issued_by(chain[-1], one)]
        if not issuers:
            break
        chain.append(max(issuers, key=lambda one: (one.issuer == one.subject, one.not_valid_after_utc)))
    return chain


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True
