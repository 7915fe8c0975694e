"""A node's identity: its key, its certificate and the CA certificates that it trusts (*anchors*).

Every node creates its own P-256 key at first start and never shares it. Servers identify the node by the hash of the
public key. The first leader creates the cluster CA. Until that CA has issued the node a certificate
(`install_certificate`), the node issues itself one from the enrolment CA, which is derived from the cluster secret
(`enrolment_ca.py`). This module does no network I/O, and imports `cryptography` inside functions.

A certificate has *lapsed* if it expired more than `LAPSED_S` seconds ago. Peers refuse it, but it still loads, so that
a server can open its state and renew it.

    <data_dir>/node-id           UUID
    <data_dir>/tls/node.key      PKCS#8, 0600
    <data_dir>/tls/trust.json    the cluster's CA certificates, and whether the enrolment CA is still trusted
    <data_dir>/tls/issued.pem    the certificate issued by the cluster CA, if there is one
    <data_dir>/tls/node.pem, anchors.pem   the files that TLS uses; rebuilt from the above at each start
    <data_dir>/tls/lived.json    marks that a server has run with this key, see server/members/incarnation.py
"""

import datetime
import hashlib
import json
import os
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.observability import log as _log
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.damaged_files import Damaged, read_essential, write_expendable
from rostra.runtime.storage.data_directory import UnusableData, is_key_exposed
from rostra.runtime.storage.files import exclusive, write_durably
from rostra.runtime.tls.enrolment_ca import (
    LAPSED_S,
    NODE_URI,
    cross_certify,
    enrolment_authority,
    issue_enrolment,
    join_authority,
    key_hash_of,
    pem,
    pem_to_der,
    private_key_pem,
    public_key_der,
    split_pem,
)
from rostra.runtime.tls.join_token import JoinToken
from rostra.runtime.tls.secret import Secret, parse_secret
from rostra.wire.bounds import NODE_NAME_RULE, is_node_name
from rostra.wire.errors import BadRequest
from rostra.wire.values.shell import shell_words

if TYPE_CHECKING:
    import ssl

    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    from rostra.runtime.tls.contexts import Reloading
    from rostra.runtime.tls.enrolment_ca import Authority

log = _log.get("identity")

_ENROLL = (
    "start with `encrypt` or a new `join_token` in the configuration, so that this node enrolls again."
    " `rostra join-token create` prints such a token"
)
_NEW_IDENTITY = f"remove it, run `rostra force-leave -prune NODE` on another node, and {_ENROLL}"


class NodeIdentity:
    """This node's ID, key, certificate and trusted CAs. `version` increases whenever the certificate or the CAs
    change.
    """

    def __init__(self, directory: Path, node_id: str, node_name: str, key_hash: str, secrets: tuple[Secret, ...]):
        self.node_id = node_id
        self.node_name = node_name
        #: Hex SHA-256 of the node key's SubjectPublicKeyInfo: what others know this node by.
        self.key_hash = key_hash
        self.key_path = directory / "node.key"
        #: The chain that TLS presents.
        self.cert_path = directory / "node.pem"
        self.anchors_path = directory / "anchors.pem"
        self.version = 0
        self._directory = directory
        self._secrets = secrets
        #: The trust anchors for peers' certificates.
        self.anchors_pem = ""
        #: On a server: the CAs of join tokens, whose certificates allow only a request to join.
        self.join_token_cas_pem = ""
        self._chain_pem = ""
        #: Hex SHA-256 of the CA that issued what this node shows, "" while it is not the cluster's.
        self.issuer = ""
        self._cluster_pem: tuple[str, ...] = ()
        self._trusts_secret = True
        #: When the certificate of the cluster CA should be replaced, in seconds since 1970; 0 while there is none.
        self.renew_at = 0.0
        #: When the presented certificate becomes valid.
        self.valid_from = 0.0
        self._server_context: Reloading | None = None
        self._client_context: ssl.SSLContext | None = None

    @classmethod
    def open(
        cls,
        data_dir: str | os.PathLike[str],
        node_name: str,
        secrets: Sequence[Secret | str] = (),
        *,
        node_id: str = "",
    ) -> NodeIdentity:
        """Load or create the identity in `data_dir`. The agent and the server process may do so at the same time.

        A configured `node_id` replaces the one on disk. If `secrets` is empty, the node must already have a certificate
        from the cluster CA. Raises BadRequest.
        """
        if not is_node_name(node_name):
            raise BadRequest(f"node name {node_name!r}: {NODE_NAME_RULE}")
        root = Path(data_dir)
        directory = root / "tls"
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            with exclusive(directory):
                known = tuple(parse_secret(s) if isinstance(s, str) else s for s in secrets)
                key = _node_key(directory / "node.key")
                identity = cls(directory, _node_id(root / "node-id", node_id, key), node_name, key_hash_of(key), known)
                identity._refresh(key)
        except OSError as e:
            raise BadRequest(f"{e.filename or directory}: {e.strerror}") from None
        return identity

    @classmethod
    def joining(
        cls, data_dir: str | os.PathLike[str], node_name: str, token: JoinToken, *, node_id: str = ""
    ) -> NodeIdentity:
        """Open the identity of a node that joins with a join token. Raises BadRequest.

        Pass the servers' response to the method `joined`. Until that call, the node's certificate is issued by a CA
        that is derived from the token's secret. The node meanwhile trusts only the cluster CA that the token contains.
        """
        if not is_node_name(node_name):
            raise BadRequest(f"node name {node_name!r}: {NODE_NAME_RULE}")
        root = Path(data_dir)
        directory = root / "tls"
        try:
            root.mkdir(mode=0o700, parents=True, exist_ok=True)
            directory.mkdir(mode=0o700, exist_ok=True)
            with exclusive(directory):
                key = _node_key(directory / "node.key")
                identity = cls(directory, _node_id(root / "node-id", node_id, key), node_name, key_hash_of(key), ())
                certificate = issue_enrolment(join_authority(token.secret), key, identity.node_id, node_name)
                identity.cert_path = directory / "joining.pem"
                write_durably(identity.cert_path, pem(certificate).encode())
        except OSError as e:
            raise BadRequest(f"{e.filename or directory}: {e.strerror}") from None
        identity.anchors_pem = token.ca_pem
        return identity

    def joined(self, pem_chain: str, anchors_pem: str, *, trust_enrolment: bool = True) -> None:
        """Install the certificate that the cluster issued on admitting this node. Raises like `install_certificate`."""
        joining, self.cert_path = self.cert_path, self._directory / "node.pem"
        self.install_certificate(pem_chain, anchors_pem, trust_enrolment=trust_enrolment)
        joining.unlink(missing_ok=True)

    def set_join_token_cas(self, join_token_cas_pem: str) -> None:
        """Accept join requests with certificates from these CAs. Takes 0.14 ms per CA, so call it from a thread."""
        if join_token_cas_pem != self.join_token_cas_pem:
            self.join_token_cas_pem = join_token_cas_pem
            if self._server_context is not None:
                self._server_context.renew()

    @property
    def cluster_cas(self) -> Sequence[str]:
        """The certificates of the trusted cluster CAs, without the CAs that are derived from the shared secret."""
        return self._cluster_pem

    @property
    def anchor_hashes(self) -> tuple[str, ...]:
        """The sorted hex SHA-256 of each trusted CA certificate. The leader tracks a CA rotation by these hashes."""
        return tuple(sorted(map(_hash_of, split_pem(self.anchors_pem))))

    def trusts(self, ca_pem: str, anchors: Sequence[str], trusts_secret: bool) -> bool:
        """Return whether this node's certificate and trust settings are the expected ones.

        Three things must hold. The CA in `ca_pem` issued the node's certificate. The trusted cluster CAs are exactly
        those in `anchors`. The node trusts holders of the cluster secret if and only if `trusts_secret` is true.
        """
        is_known = sorted(self._cluster_pem) == sorted(pem for one in anchors for pem in split_pem(one))
        return is_known and self.issuer == _hash_of(ca_pem) and self._trusts_secret == trusts_secret

    @property
    def is_enrolled(self) -> bool:
        """True when the presented certificate was issued by the cluster CA."""
        return self.renew_at > 0

    def is_due(self, now: float) -> bool:
        """Return whether the certificate should be replaced, because it is old or is not valid yet."""
        return not self.valid_from <= now < self.renew_at

    @property
    def expires_at(self) -> float:
        """The expiry of the presented certificate, in seconds since 1970."""
        return _expires_at(self._chain_pem)

    @property
    def public_key(self) -> bytes:
        """The node's public key as DER. A server uses it to issue its own node certificate."""
        return public_key_der(_node_key(self.key_path))

    async def ca_proof(self, cert_file: str, key_file: str) -> dict[str, object]:
        """Return the fields of a hello which prove that this node holds that certificate: see `ca_proof.py`."""
        if not cert_file:
            return {}
        import asyncio  # `rostra validate` needs this module, but no event loop

        from rostra.runtime.tls.ca_proof import proof_fields

        return await asyncio.to_thread(proof_fields, cert_file, key_file, self.key_hash)

    def server_context(self) -> ssl.SSLContext:
        """Return the shared context for listeners, which follows changes of the identity."""
        if self._server_context is None:
            from rostra.runtime.tls import contexts

            self._server_context = contexts.server_context(self)
        return self._server_context

    def client_context(self) -> ssl.SSLContext:
        """Return the shared context for connecting to other nodes."""
        if self._client_context is None:
            from rostra.runtime.tls import contexts

            self._client_context = contexts.client_context(self)
        return self._client_context

    def install_certificate(self, pem_chain: str, anchors_pem: str, *, trust_enrolment: bool = True) -> None:
        """Store and use the certificate that the cluster CA issued, and trust the CAs in `anchors_pem` from now on.

        With `trust_enrolment=False`, the node stops trusting peers that only know the cluster secret. Pass that only
        once every node has a certificate from the cluster CA. Raises BadRequest if the certificate is not for this
        node.
        """
        with exclusive(self._directory):
            key = _node_key(self.key_path)
            if problem := self._problem_with(pem_chain, anchors_pem, key_hash_of(key)):
                raise BadRequest(f"certificate from the cluster CA: {problem}")
            if has_lapsed(expires_at := _expires_at(pem_chain)):
                raise BadRequest(f"certificate from the cluster CA: expired at {show_time(expires_at)}")
            trust = {"format": 1, "anchors_pem": split_pem(anchors_pem), "enrolment": trust_enrolment}
            write_expendable(self._directory / "issued.pem", pem_chain.encode(), _parse_chain)
            # Not indented: that encoder leaves reference cycles, which the server process rarely collects.
            write_durably(self._directory / "trust.json", json.dumps(trust).encode() + b"\n")
            self._refresh(key)

    def reload(self) -> None:
        """Reload the certificate and trusted CAs from disk. The agent and the server process share these files."""
        with exclusive(self._directory):
            self._refresh(_node_key(self.key_path))

    def _refresh(self, key: ec.EllipticCurvePrivateKey) -> None:
        """Rebuild the certificate chain and the trusted CAs from the files on disk, and write the PEM files for TLS."""
        trust = _read_trust(self._directory / "trust.json")
        enrolment = [enrolment_authority(s) for s in self._secrets] if trust["enrolment"] else []
        cluster_pem: list[str] = trust["anchors_pem"]
        chain, renew_at, issuer = self._issued_chain(cluster_pem, enrolment)
        if not chain:
            if not enrolment:
                way = (
                    "the cluster admits nodes only by join token, so set `join_token`; if all servers were lost,"
                    f" remove {self._directory / 'trust.json'}"
                    if self._secrets
                    else "set `encrypt` to the cluster's, or `join_token`"
                )
                raise BadRequest(
                    f"node {self.node_name} has no valid certificate of the cluster and no secret to enrol with: {way}"
                )
            chain = pem(issue_enrolment(enrolment[0], key, self.node_id, self.node_name))
        anchors = "".join([*cluster_pem, *(pem(cert) for cert, _ in enrolment)])
        write_expendable(self.anchors_path, anchors.encode(), _parse_chain)
        write_expendable(self.cert_path, chain.encode(), _parse_chain)
        # Do not rely on a change of the files: the other process of this node may have written them first.
        if (anchors, chain) != (self.anchors_pem, self._chain_pem):
            self.anchors_pem = anchors
            self._chain_pem = chain
            self.version += 1
        # Set this last, because other threads may read meanwhile.
        self._cluster_pem, self._trusts_secret, self.issuer = tuple(cluster_pem), trust["enrolment"], issuer
        self.valid_from = _valid_from(chain)
        self.renew_at = renew_at

    def discard_certificate(self) -> None:
        """Discard a certificate that the servers no longer accept, so that the node enrols again with the cluster
        secret.

        Raises BadRequest if the node has no secret, or if enrolment with the secret is disabled.
        """
        with exclusive(self._directory):
            if not self._secrets or not _read_trust(self._directory / "trust.json")["enrolment"]:
                raise BadRequest(f"node {self.node_name} needs a join token: set `join_token` and start it again")
            (self._directory / "issued.pem").unlink(missing_ok=True)
            self._refresh(_node_key(self.key_path))

    def _issued_chain(self, cluster_pem: list[str], enrolment: list[Authority]) -> tuple[str, float, str]:
        """Return the certificate chain that the cluster CA issued, its renewal time and its issuer's hash.

        Return ("", 0, "") if there is no usable certificate.
        """
        from cryptography import x509

        chain = None
        with suppress(Damaged):  # it is set aside when a new certificate arrives
            chain = damaged_files.read(self._directory / "issued.pem", _parse_chain)
        if chain is None:
            return "", 0.0, ""
        problem = self._problem_with(chain, "".join(cluster_pem), self.key_hash)
        if problem:
            log.warn("ignoring the certificate from the cluster CA", reason=problem)
            return "", 0.0, ""
        certificate = x509.load_pem_x509_certificate(chain.encode())
        if enrolment and certificate.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
            if self.is_enrolled or not self.version:
                expired_at = show_time(_expires_at(chain))
                log.warn("the node certificate has expired; enrolling again with the secret", expired_at=expired_at)
            return "", 0.0, ""  # all servers accept the secret; only newer ones an expired certificate
        anchors = x509.load_pem_x509_certificates("".join(cluster_pem).encode())
        issuer = _issuer_of(certificate, anchors)
        # A node that is only now enrolling knows the secret but not the cluster CA. So the chain continues with the
        # cluster CA as certified by the enrolment CA, which every holder of the secret can do. A peer that knows the
        # cluster CA itself stops there (trusted first).
        whole = chain + "".join(pem(cross_certify(e, anchor)) for anchor in cluster_pem for e in enrolment)
        return whole, _renew_at(certificate), _hash_of(pem(issuer)) if issuer is not None else ""

    def _problem_with(self, chain_pem: str, anchors_pem: str, key_hash: str) -> str:
        from cryptography import x509

        try:
            certificate = x509.load_pem_x509_certificate(chain_pem.encode())
            anchors = x509.load_pem_x509_certificates(anchors_pem.encode())
            uris = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        except (ValueError, x509.ExtensionNotFound) as e:
            return f"cannot be read: {e}"
        if key_hash_of(certificate) != key_hash:
            return "is for another key"
        if uris.value.get_values_for_type(x509.UniformResourceIdentifier) != [NODE_URI + self.node_id]:
            return "is for another node id"
        if [n.value for n in names] != [self.node_name]:
            return f"is not for the node name {self.node_name}"
        return "" if _issuer_of(certificate, anchors) is not None else "was not issued by one of the given anchors"


def _hash_of(certificate_pem: str) -> str:
    return hashlib.sha256(pem_to_der(certificate_pem)[0]).hexdigest()


def _issuer_of(certificate: x509.Certificate, anchors: Sequence[x509.Certificate]) -> x509.Certificate | None:
    from cryptography.exceptions import InvalidSignature

    for anchor in anchors:
        with suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(anchor)
            return anchor
    return None


def _valid_from(chain_pem: str) -> float:
    from cryptography import x509

    return x509.load_pem_x509_certificate(chain_pem.encode()).not_valid_before_utc.timestamp()


def _expires_at(chain_pem: str) -> float:
    from cryptography import x509

    return x509.load_pem_x509_certificate(chain_pem.encode()).not_valid_after_utc.timestamp()


def _renew_at(certificate: x509.Certificate) -> float:
    """Return the renewal time: after 60 to 90% of the lifetime, spread so that nodes do not all renew at once.

    The rest of the lifetime leaves time to fix a failing renewal.
    """
    begin = certificate.not_valid_before_utc.timestamp()
    end = certificate.not_valid_after_utc.timestamp()
    return begin + (end - begin) * (0.6 + 0.3 * (certificate.serial_number % 1000) / 1000)


def check_identity(data_dir: Path, configured_id: str) -> None:
    """Raise RostraError if the node's key or ID is unusable. Changes nothing."""
    _read_key(data_dir / "tls" / "node.key")
    if not configured_id:
        read_node_id(data_dir)


def check_certificate(data_dir: Path, *, has_secret: bool, has_token: bool, lapse: str = "") -> None:
    """Raise UnusableData if the trusted CAs are damaged, or the certificate of a node that cannot enroll again.

    For such a node, also raise BadRequest with the message `lapse`, if there is one.
    """
    trust_path = data_dir / "tls" / "trust.json"
    trusts_secret = _read_trust(trust_path)["enrolment"]
    if not has_token and not (has_secret and trusts_secret):
        remedy = f"start with a new `join_token`. If this is the only server, remove it and {trust_path} instead"
        read_essential(data_dir / "tls" / "issued.pem", _parse_chain, remedy)
        if lapse:
            raise BadRequest(lapse)  # not UnusableData: systemd must retry, because the clock may be wrong


def read_node_id(data_dir: str | os.PathLike[str]) -> str:
    """Return the node ID in `data_dir`, or "" before the first start.

    If the file is damaged, the ID comes from the node's certificate. Raises UnusableData if there is none.
    """
    root = Path(data_dir)
    remedy = "write the ID into it that `rostra catalog nodes -detailed` shows. If the node is not listed, remove it"
    try:
        return read_essential(root / "node-id", _parse_node_id, remedy) or ""
    except UnusableData:
        with suppress(Damaged):
            key = damaged_files.read(root / "tls" / "node.key", _parse_key)
            if key is not None and (node_id := _certified_id(root / "tls" / "issued.pem", key)):
                return node_id
        raise


def read_key_hash(data_dir: str | os.PathLike[str]) -> str:
    """Return the hash of the node's key, or "" before the first start. Raises BadRequest for an unusable key."""
    path = Path(data_dir) / "tls" / "node.key"
    try:
        key = damaged_files.read(path, _parse_key)
    except Damaged as damage:
        raise BadRequest(f"{path}: damaged ({damage})") from None
    return key_hash_of(key) if key is not None else ""


def read_certified_name(data_dir: Path) -> str:
    """Return the name that the cluster CA has certified for the node's key, or "". Raises BadRequest."""
    from cryptography import x509

    with suppress(Damaged):
        certificate = damaged_files.read(data_dir / "tls" / "issued.pem", x509.load_pem_x509_certificate)
        if certificate is not None and key_hash_of(certificate) == read_key_hash(data_dir):
            return "".join(
                str(one.value) for one in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
            )
    return ""


def admits_by_secret(data_dir: Path) -> bool:
    """Return whether the cluster admits nodes by its secret, as far as this node knows. Raises UnusableData."""
    return _read_trust(data_dir / "tls" / "trust.json")["enrolment"]


def trusts_enrolment_ca(data_dir: Path) -> bool:
    """Return whether this node was last started with a secret that it trusts. Raises UnusableData."""
    trust = _read_trust(data_dir / "tls" / "trust.json")
    with suppress(OSError):
        anchors = split_pem((data_dir / "tls" / "anchors.pem").read_text(errors="replace"))  # written after the trust
        return trust["enrolment"] and len(anchors) > len(trust["anchors_pem"])
    return False


def has_certificate(data_dir: str | os.PathLike[str]) -> bool:
    """Return whether this node has a certificate from the cluster CA, even a lapsed one."""
    directory = Path(data_dir) / "tls"
    if not (directory / "issued.pem").exists() or not (directory / "trust.json").exists():
        return False
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate((directory / "issued.pem").read_bytes())
    except OSError, ValueError:
        return False
    with suppress(Damaged):  # opening the identity reports a damaged key
        key = damaged_files.read(directory / "node.key", _parse_key)
        if key is None or key_hash_of(key) != key_hash_of(certificate):
            return False
    return True


def read_expiry(data_dir: str | os.PathLike[str]) -> float | None:
    """Return the expiry of this node's certificate from the cluster CA, or None if it is missing or damaged."""
    with suppress(Damaged):
        if chain := damaged_files.read(Path(data_dir) / "tls" / "issued.pem", _parse_chain):
            return _expires_at(chain)
    return None


def has_lapsed(expires_at: float) -> bool:
    """Return whether peers refuse a certificate with this expiry."""
    return time.time() > expires_at + LAPSED_S


def describe_lapse(node_name: str, expires_at: float, *, is_server: bool) -> tuple[str, str]:
    """Return the problem of a node that cannot renew its lapsed certificate, and the remedy."""
    role = " -role=server" if is_server else ""
    problem = (
        f"the certificate of node {node_name} expired at {show_time(expires_at)}, more than {LAPSED_S // 86_400} days"
        " ago by this host's clock"
    )
    remedy = (
        f"Run `rostra join-token create{role} -node={shell_words(node_name)}` on a running server, set the result as"
        " `join_token` in this node's configuration, and start this node again."
    )
    return problem, remedy


def is_of_newer_ca(data_dir: str | os.PathLike[str], ca_pem: str, *, or_older: bool = False) -> bool:
    """Return whether `ca_pem` is newer than every CA that this node trusts. With `or_older`, any other CA counts.

    If so, the node has missed a rotation of the cluster CA, and its own certificate is no longer accepted. A
    backdated copy of a CA has the same key, and counts as the same CA.
    """
    from cryptography import x509

    try:
        trusted = split_pem("".join(_read_trust(Path(data_dir) / "tls" / "trust.json")["anchors_pem"]))
        offered, *known = (x509.load_pem_x509_certificate(one.encode()) for one in (ca_pem, *trusted))
    except ValueError:
        return False
    if not known or any(one.public_key() == offered.public_key() for one in known):
        return False
    newest = max(one.not_valid_before_utc for one in known)
    return or_older or newest < offered.not_valid_before_utc


def _node_id(path: Path, configured: str, key: ec.EllipticCurvePrivateKey) -> str:
    try:
        node_id = str(uuid.UUID(configured)) if configured else read_node_id(path.parent)
    except ValueError:
        raise BadRequest("node_id: is not a UUID") from None
    if not node_id:
        node_id = _certified_id(path.parent / "tls" / "issued.pem", key)
        if node_id:
            log.warn("the file node-id is missing; restored it from this node's certificate", node_id=node_id)
        else:
            node_id = str(uuid.uuid4())
    write_expendable(path, node_id.encode() + b"\n", _parse_node_id)
    return node_id


def _parse_node_id(data: bytes) -> str:
    return str(uuid.UUID(data.decode("ascii").strip()))


def _parse_chain(data: bytes) -> str:
    from cryptography import x509

    x509.load_pem_x509_certificates(data)
    return data.decode("ascii")


def _certified_id(path: Path, key: ec.EllipticCurvePrivateKey) -> str:
    """Return the node ID that the cluster CA has certified for `key`, or ""."""
    from cryptography import x509

    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        return str(uuid.UUID(uri.removeprefix(NODE_URI))) if key_hash_of(certificate) == key_hash_of(key) else ""
    except OSError, ValueError, x509.ExtensionNotFound:
        return ""


def _node_key(path: Path) -> ec.EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec

    key = _read_key(path)
    if key is None:
        key = ec.generate_private_key(ec.SECP256R1())
        write_durably(path, private_key_pem(key).encode())
    return key


def _read_key(path: Path) -> ec.EllipticCurvePrivateKey | None:
    key = read_essential(path, _parse_key, _NEW_IDENTITY)
    if key is not None and is_key_exposed(about := path.stat()):
        mode = about.st_mode & 0o777
        raise BadRequest(f"{path}: mode is {mode:04o}, others could have read the node's key; it must be 0600")
    return key


def _parse_key(data: bytes) -> ec.EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = serialization.load_pem_private_key(data, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise TypeError("not an elliptic curve key")
    return key


class _Trust(TypedDict):
    anchors_pem: list[str]
    enrolment: bool


def _read_trust(path: Path) -> _Trust:
    def parse(data: bytes) -> _Trust:
        trust = json.loads(data)
        if trust["format"] > 1:
            raise UnusableData(f"{path}: format {trust['format']} was written by a newer Rostra")
        if not isinstance(trust["enrolment"], bool):
            raise TypeError("expected a boolean")
        anchors = [_parse_chain(one.encode()) for one in trust["anchors_pem"]]
        return {"anchors_pem": anchors, "enrolment": trust["enrolment"]}

    return read_essential(path, parse, f"remove it and {_ENROLL}") or {"anchors_pem": [], "enrolment": True}
