"""A cluster's access policy: whether ACLs are on, and the defaults for requests and intentions.

The servers decide it, and each announces it in its hello. An agent applies the stricter of that and its own settings.
"""

from collections.abc import Mapping
from typing import NamedTuple

#: The fields of a server's hello, in the order of those of `AccessPolicy`.
_HELLO_FIELDS = ("acls", "denies_requests", "denies_intentions")


class AccessPolicy(NamedTuple):
    """Each field is a protection, so true is the stricter value."""

    has_acls: bool = False
    #: A request that no ACL rule matches is denied. This needs `has_acls`.
    denies_requests: bool = False
    #: A connection that no intention matches is denied.
    denies_intentions: bool = False

    def or_stricter(self, other: AccessPolicy) -> AccessPolicy:
        """Return the policy that has the protections of both."""
        return AccessPolicy(*(ours or theirs for ours, theirs in zip(self, other, strict=True)))

    def hello_fields(self) -> dict[str, bool]:
        return dict(zip(_HELLO_FIELDS, self, strict=True))

    def after(self, hello: Mapping[str, object]) -> AccessPolicy:
        """Return the policy that a server announces. What its hello does not say stays as it is."""
        has_acls, denies_requests, denies_intentions = (
            bool(hello.get(name, known)) for name, known in zip(_HELLO_FIELDS, self, strict=True)
        )
        return AccessPolicy(has_acls, has_acls and denies_requests, denies_intentions)

    def missing_in(self, other: AccessPolicy) -> list[str]:
        """Return the settings that a node with the policy `other` must add to be as strict as this policy."""
        missing = []
        if self.has_acls and not other.has_acls:
            missing.append("acl.enabled = true")
        adds_default = self.denies_requests and not other.denies_requests
        if adds_default:
            missing.append('acl.default_policy = "deny"')
        if self.denies_intentions and not other.denies_intentions and not adds_default:
            missing.append('default_intention_policy = "deny"')
        return missing


#: The policy of a cluster without any of these settings.
OPEN = AccessPolicy()
