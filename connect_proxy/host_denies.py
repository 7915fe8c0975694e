"""Apply host denies (`acl/host_deny.py`) to a snapshot."""

from collections.abc import Iterable

from msgspec.structs import replace

from rostra.acl.host_deny import HostDeny, overruled
from rostra.acl.intention import precedence
from rostra.connect_proxy.snapshot import ProxySnapshot, Rule


def with_host_denies(snapshot: ProxySnapshot, denies: Iterable[HostDeny]) -> ProxySnapshot:
    """Return a snapshot that also refuses the denied callers, or `snapshot` itself if no deny concerns it."""
    service = snapshot.service

    def deny_of(source: str) -> Rule:
        return Rule(source, "deny", precedence(source, service), "host-deny", service, is_local_deny=True)

    rules = overruled(snapshot.intentions, denies, service, deny_of)
    return snapshot if rules is snapshot.intentions else replace(snapshot, intentions=rules)
