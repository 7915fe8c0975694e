"""`PolicyAuthorizer`: the `Authorizer` that evaluates the ACL rules of a token.

A rule for the exact name applies first, then the rule with the longest matching prefix, then the default policy. Of two
rules for the same name, the stronger wins (deny over write over list over read), so the order of rules does not matter.
Names that are case-insensitive in the catalog are also case-insensitive in rules: a deny for `DB` protects `db`.
"""

from collections.abc import Callable, Collection, Iterable

from rostra.acl.compiled_policy import FOLDED, CompiledPolicy, ResourceRules, checksum_of, stronger
from rostra.acl.rules import Grant

#: The verbs that each policy level allows.
_ALLOWS = {
    "read": ("read",),
    "list": ("read", "list"),
    "write": ("read", "list", "write"),
    "deny": (),
}
#: The resources that fall back to the `operator` rule if they have no rule of their own.
_OF_OPERATORS = {"mesh", "peering"}
ANY = "*"


def _covers(policies: Iterable[ResourceRules], name: str) -> Grant | None:
    """Return the strongest rule for the longest prefix that matches `name`, or None."""
    size = len(name)
    found = None
    longest = 0
    for rules in policies:
        for length in rules.lengths:
            if longest <= length <= size and (grant := rules.prefixes.get(name[:length])) is not None:
                found = grant if found is None or length > longest else stronger(found, grant)
                longest = length
                break
    return found


def _below(policies: Iterable[ResourceRules], prefix: str) -> Iterable[Grant]:
    """Return the strongest rule for each name and prefix that begins with `prefix`."""
    found: dict[tuple[str, bool], Grant] = {}
    for rules in policies:
        for by_name in (rules.exact, rules.prefixes):
            for name, grant in by_name.items():
                if name.startswith(prefix):
                    key = name, grant.is_prefix
                    found[key] = stronger(found.get(key), grant)
    return found.values()


def _may(verb: str, resource: str) -> Callable[..., bool]:
    def may(self: PolicyAuthorizer, name: str = "", /) -> bool:
        return self.may(verb, resource, name)

    return may


def _may_all(verb: str, resource: str) -> Callable[..., bool]:
    def may_all(self: PolicyAuthorizer, prefix: str, /) -> bool:
        return self.may_all(verb, resource, prefix)

    return may_all


class PolicyAuthorizer:
    """The permissions that the rules `grants` and the shared `policies` give together.

    Authorizers are immutable. They are equal if they have the same rules, however these are divided into policies.

    `default_allow` applies if no rule matches, but never to the `acl` resource. With `lists_keys`, listing KV keys
    needs the policy level `list`. Without it, any caller may list, and sees only the keys that it may read.
    """

    __slots__ = ("__weakref__", "_of", "_sum", "default_allow", "lists_keys", "policies")

    def __init__(
        self,
        grants: Collection[Grant] = (),
        default_allow: bool = False,
        lists_keys: bool = False,
        *,
        policies: Iterable[CompiledPolicy] = (),
    ) -> None:
        self.policies = tuple(dict.fromkeys(policies))
        if grants or not self.policies:
            self.policies += (CompiledPolicy(grants),)
        self.default_allow = default_allow
        self.lists_keys = lists_keys
        self._sum: int | None = None
        self._of: dict[str, list[ResourceRules]] = {}
        for policy in self.policies:
            for resource, rules in policy.resources.items():
                self._of.setdefault(resource, []).append(rules)

    @property
    def grants(self) -> frozenset[Grant]:
        """A copy of all rules."""
        return frozenset().union(*(policy.grants for policy in self.policies))

    @property
    def rule_count(self) -> int:
        return sum(len(policy.grants) for policy in self.policies)

    def __hash__(self) -> int:
        return self._checksum()

    def _checksum(self) -> int:
        if self._sum is None:  # the sum over the distinct rules, without visiting those of the largest policy
            *others, largest = sorted(self.policies, key=lambda policy: len(policy.grants))
            rest = frozenset().union(*(policy.grants - largest.grants for policy in others))
            self._sum = largest.checksum + checksum_of(rest)
        return self._sum

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PolicyAuthorizer):
            return NotImplemented
        if self.default_allow != other.default_allow or self.lists_keys != other.lists_keys:
            return False
        return self is other or (
            self._checksum() == other._checksum() and self._includes(other) and other._includes(self)
        )

    def _includes(self, other: PolicyAuthorizer) -> bool:
        for policy in set(other.policies).difference(self.policies):
            missing = policy.grants
            for own in self.policies:
                missing -= own.grants
            if missing:
                return False
        return True

    def decides(self, resource: str, name: str = "") -> Grant | None:
        """Return the rule that applies to the named resource, or None if the default policy applies."""
        policies = self._of.get(resource, ())
        if resource in FOLDED:
            name = name.lower()
        found = None
        for rules in policies:
            if (grant := rules.exact.get(name)) is not None:
                found = stronger(found, grant)
        found = found or _covers(policies, name)
        return self.decides("operator") if found is None and resource in _OF_OPERATORS else found

    @staticmethod
    def matches(grant: Grant, resource: str, name: str) -> bool:
        """Return True if the rule matches this name, even if another rule takes precedence."""
        if resource in FOLDED:
            grant = grant._replace(name=grant.name.lower())
            name = name.lower()
        return grant.resource == resource and (name.startswith(grant.name) if grant.is_prefix else name == grant.name)

    def may(self, verb: str, resource: str, name: str = "") -> bool:
        """Return True if `verb` (read, list or write) is allowed on the named resource."""
        grant = self.decides(resource, name)
        if grant is None:
            return self.default_allow and resource != "acl"
        return verb in _ALLOWS[grant.level]

    def may_all(self, verb: str, resource: str, prefix: str) -> bool:
        """Return True if `verb` is allowed on every name that begins with `prefix`."""
        policies = self._of.get(resource, ())
        covers = _covers(policies, prefix)
        allowed = self.default_allow if covers is None else verb in _ALLOWS[covers.level]
        return allowed and all(verb in _ALLOWS[grant.level] for grant in _below(policies, prefix))

    def obstacle(self, verb: str, resource: str, prefix: str) -> Grant | None:
        """Return a rule that refuses `verb` below `prefix`, and that no added rule for `prefix` would override."""
        refusing = (one for one in _below(self._of.get(resource, ()), prefix) if verb not in _ALLOWS[one.level])
        found = (one for one in refusing if one.level == "deny" or (one.name, one.is_prefix) != (prefix, True))
        return min(found, key=lambda one: one.name, default=None)

    key_read = _may("read", "key")
    key_write = _may("write", "key")
    key_read_all = _may_all("read", "key")
    key_write_all = _may_all("write", "key")
    node_read = _may("read", "node")
    node_write = _may("write", "node")
    node_read_all = _may_all("read", "node")
    service_read = _may("read", "service")
    service_write = _may("write", "service")
    service_read_all = _may_all("read", "service")
    intention_read_all = _may_all("read", "intention")
    session_read = _may("read", "session")
    session_read_all = _may_all("read", "session")
    session_write = _may("write", "session")
    event_read = _may("read", "event")
    event_write = _may("write", "event")
    query_read = _may("read", "query")
    query_write = _may("write", "query")
    agent_read = _may("read", "agent")
    agent_write = _may("write", "agent")
    operator_read = _may("read", "operator")
    operator_write = _may("write", "operator")
    mesh_read = _may("read", "mesh")
    mesh_write = _may("write", "mesh")
    peering_read = _may("read", "peering")
    peering_write = _may("write", "peering")
    acl_read = _may("read", "acl")
    acl_write = _may("write", "acl")

    def key_list(self, prefix: str, /) -> bool:
        return not self.lists_keys or self.may("list", "key", prefix)

    def intention_read(self, destination: str, /) -> bool:
        if destination != ANY:
            return self.may("read", "intention", destination)
        # A wildcard intention is readable with read permission on any destination.
        policies = self._of.get("intention", ())
        is_default = self.default_allow and _covers(policies, "") is None
        return is_default or any("read" in _ALLOWS[grant.level] for grant in _below(policies, ""))

    def intention_write(self, destination: str, /) -> bool:
        if destination != ANY:
            return self.may("write", "intention", destination)
        return self.may_all("write", "intention", "")
