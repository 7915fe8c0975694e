"""Stop a built-in proxy from serving when the servers refuse its ACL token, or when its drain has ended.

A 403 response is not enough: the proxy only rereads its token file and keeps its current configuration snapshot. So the
agent first responds with 403, in case the file has a new token. Then it sends the "closed snapshot", which has no
listeners and denies every source; proxies of earlier releases obey it too. After that, the proxy gets 403 until its
token is accepted again.

The closed snapshot contains no cluster data. Its certificate is a self-signed placeholder, because a proxy rejects a
snapshot without a certificate.
"""

from __future__ import annotations

import hashlib
import time
from dataclasses import dataclass, field
from functools import cache

from rostra.agent.proxycfg.revocation import Revocations
from rostra.connect_proxy.snapshot import Leaf, ProxySnapshot
from rostra.runtime.tls.enrolment_ca import expired_certificate

CLOSED_HASH = "closed"
#: Time for a process to find a new token. The unit and the shared process each poll a file four times a second.
GRACE_S = 1.0
#: Limits on the processes in their grace period. Any further process is closed without a grace period.
REFUSED_MAX = 1024
REFUSED_KEPT_S = 60.0


@dataclass(eq=False, repr=False)
class Closer:
    """Decides when a built-in proxy whose token is refused gets the snapshot that closes its listeners.

    The proxy first has a grace period in which to find a new token.
    """

    revocations: Revocations
    _refused_at: dict[bytes, float] = field(default_factory=dict)  # oldest first

    async def is_due(self, proxy_id: str, token: str, known_hash: str) -> bool:
        """Return whether it is time to close the listeners of a proxy process whose `token` was refused.

        `known_hash` is the hash of the snapshot that the process uses now.
        """
        is_serving = known_hash not in ("", CLOSED_HASH)
        if not is_serving and self.revocations.problem_of(proxy_id):
            return False  # otherwise the servers are asked anyway, so that `rostra proxy status` can name the token
        if not await self.revocations.must_close(proxy_id, token) or not is_serving:
            return False
        if self.revocations.is_closed_with(proxy_id, token) or proxy_id in self.revocations.local.drains.ended:
            return True  # no other token of the process would help
        now = time.monotonic()
        refused_at = self._refused_at
        while refused_at and now - refused_at[oldest := next(iter(refused_at))] > REFUSED_KEPT_S:
            del refused_at[oldest]
        key = hashlib.sha256(repr((proxy_id, token, known_hash)).encode()).digest()
        if key not in refused_at and len(refused_at) >= REFUSED_MAX:
            return True
        return now - refused_at.setdefault(key, now) >= GRACE_S


@cache
def closed_snapshot(has_drained: bool = False) -> bytes:
    """Return the JSON of the snapshot that has no listeners and denies every source. It is the same for every proxy."""
    cert_pem, key_pem = expired_certificate("closed proxy")
    leaf = Leaf(cert_pem, key_pem)
    cause = "it was deregistered" if has_drained else ""
    return ProxySnapshot(
        "-", "-", "closed.invalid", "", leaf, (cert_pem,), is_closed=True, denial_cause=cause
    ).to_json()
