"""RPC methods for the mesh CA (service certificates), the cluster CA (node certificates) and the seal keys.

The seal keys encrypt the secrets of both CAs.
"""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod


class SignedLeaf(TypedDict):
    cert_pem: str
    serial: str
    valid_after_ms: int
    valid_before_ms: int
    root_id: str
    uri: NotRequired[str]
    service: NotRequired[str]


ServiceCsr = TypedDict("ServiceCsr", {"csr_pem": str, "service": str})
#: Sign a service's leaf certificate.
SIGN_LEAF = Method[ServiceCsr, SignedLeaf]("connect.sign")

AgentCsr = TypedDict("AgentCsr", {"csr_pem": str, "names": NotRequired[Sequence[str]]})
#: Sign the calling agent's `auto_encrypt` certificate. `names` are additional DNS names and IP addresses.
SIGN_AGENT_LEAF = Method[AgentCsr, SignedLeaf]("connect.sign-agent")

CaStatusRequest = TypedDict("CaStatusRequest", {"only_health": NotRequired[bool]})
CaHealth = TypedDict("CaHealth", {"Health": str, "Alarms": Sequence[str]})
#: Return the mesh CA's health and, unless `only_health`, the other fields of `GET /v1/connect/ca/status`.
CA_STATUS = ReadMethod[CaStatusRequest, CaHealth]("ca.status")


class CaChange(TypedDict, total=False):
    force: Sequence[str]  # nodes that a rotation does not wait for; always sent
    with_warnings: bool  # always true: without it, 0.7.0 replies with `is_rotating` alone
    config: Mapping[str, object]  # for CA_CONFIGURE
    step: str  # for CA_ROTATE
    chain_pem: str  # for CA_IMPORT


CaChanged = TypedDict("CaChanged", {"is_rotating": bool, "warnings": Sequence[str]})
#: Replace the mesh CA's configuration.
CA_CONFIGURE = Method[CaChange, CaChanged]("ca.configure")
#: Begin, pause, resume, roll back or finish a root rotation.
CA_ROTATE = Method[CaChange, CaChanged]("ca.rotate")
#: Return a CSR in PEM for an external root to sign. It is for the same key until a chain is imported.
CA_CSR = Method[NoArguments, str]("ca.request")
#: Install the chain that an external root has signed.
CA_IMPORT = Method[CaChange, CaChanged]("ca.import")

TrustReport = TypedDict("TrustReport", {"edition": int, "holders": Sequence[dict[str, object]]})
#: Report which roots the calling node's agent, proxies and services trust. A holder has the fields of `Holder`.
CA_REPORT_TRUST = Method[TrustReport, Done]("ca.bundles")

SiteRootsReport = TypedDict("SiteRootsReport", {"trusts": Sequence[str], "behind": str})
#: Report the fingerprints of the linked sites' roots that all proxies of the calling node trust, and one that lags.
CA_REPORT_SITE_ROOTS = Method[SiteRootsReport, Done]("ca.site-roots")

NodeCertificate = TypedDict(
    "NodeCertificate", {"cert_pem": str, "anchors_pem": str, "trusts_secret": NotRequired[bool]}
)
#: Issue a certificate from the cluster CA for the calling node's key, with the trust anchors that it needs.
NODE_CERTIFICATE = Method[NoArguments, NodeCertificate]("node.certificate")

AnchorReport = TypedDict("AnchorReport", {"anchors": tuple[str, ...], "issuer": NotRequired[str]})
#: Report the node's trust anchors and its certificate's issuer, as SHA-256 in hex. Returns whether they changed.
NODE_REPORT_ANCHORS = Method[AnchorReport, bool]("node.report")


class ClusterCaStatus(TypedDict):
    ca: str  # hash of the CA in use
    step: str  # "" without a rotation, else "known" and then "used"
    since_ms: int
    trusts_secret: bool
    awaited: Sequence[Sequence[str]]  # (name, status, version, role) of nodes that the next step waits for
    more: int  # how many of them are left out


CLUSTER_CA_STATUS = ReadMethod[NoArguments, ClusterCaStatus]("cluster-ca.status")
#: Start a rotation of the cluster CA. Raises Conflict if one is in progress.
CLUSTER_CA_ROTATE = Method[NoArguments, Done]("cluster-ca.rotate")

SecretTrust = TypedDict("SecretTrust", {"trusts": bool})
#: Enable or disable enrolment with `encrypt`. Raises Conflict if nodes still need it.
CLUSTER_CA_TRUST_SECRET = Method[SecretTrust, Done]("cluster-ca.trust-secret")

SealKeyName = TypedDict("SealKeyName", {"name": str})
SealKey = TypedDict("SealKey", {"key": bytes})
#: Fetch a seal key from another server, or store one durably there.
SEAL_KEY_FETCH = Method[SealKeyName, bytes | None]("seal-key.give")
SEAL_KEY_STORE = Method[SealKey, Done]("seal-key.take")
