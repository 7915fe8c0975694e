"""`PolicyAuthorizer`: the `Authorizer` that evaluates the ACL rules of a token.

A rule for the exact name applies first, then the rule with the longest matching prefix, then the default policy. Of two
rules for the same name, the stronger wins (deny over write over list over read), so the order of rules does not matter.
Names that are case-insensitive in the catalog are also case-insensitive in rules: a deny for `DB` protects `db`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from rostra.acl.rules import LEVELS, Grant

#: The verbs that each policy level allows.
_ALLOWS = {
    "read": ("read",),
    "list": ("read", "list"),
    "write": ("read", "list", "write"),
    "deny": (),
}
_FOLDED = {"agent", "intention", "node", "query", "service", "session"}
#: The resources that fall back to the `operator` rule if they have no rule of their own.
_OF_OPERATORS = {"mesh", "peering"}
ANY = "*"


class _Names:
    """The rules of one resource."""

    __slots__ = ("exact", "lengths", "prefixes")

    def __init__(self) -> None:
        self.exact: dict[str, Grant] = {}
        self.prefixes: dict[str, Grant] = {}
        self.lengths: tuple[int, ...] = ()  # the prefixes' lengths, longest first

    def add(self, name: str, grant: Grant) -> None:
        rules = self.prefixes if grant.is_prefix else self.exact
        known = rules.get(name)
        if known is None or LEVELS.index(known.level) < LEVELS.index(grant.level):
            rules[name] = grant

    def decides(self, name: str) -> Grant | None:
        return self.exact.get(name) or self.covers(name)

    def covers(self, name: str) -> Grant | None:
        """Return the prefix rule with the longest prefix that matches `name`, or None."""
        size = len(name)
        for length in self.lengths:
            if length <= size and (found := self.prefixes.get(name[:length])) is not None:
                return found
        return None

    def below(self, prefix: str) -> Iterable[Grant]:
        return [
            grant for rules in (self.exact, self.prefixes) for name, grant in rules.items() if name.startswith(prefix)
        ]


_NONE = _Names()


def _may(verb: str, resource: str) -> Callable[..., bool]:
    def may(self: PolicyAuthorizer, name: str = "", /) -> bool:
        return self.may(verb, resource, name)

    return may


def _may_all(verb: str, resource: str) -> Callable[..., bool]:
    def may_all(self: PolicyAuthorizer, prefix: str, /) -> bool:
        return self.may_all(verb, resource, prefix)

    return may_all


@dataclass(frozen=True, slots=True)
class PolicyAuthorizer:
    """The permissions that a set of ACL rules grants. Two authorizers that compare equal grant the same permissions.

    `default_allow` applies if no rule matches, but never to the `acl` resource. With `lists_keys`, listing KV keys
    needs the policy level `list`. Without it, any caller may list, and sees only the keys that it may read.
    """

    grants: frozenset[Grant]
    default_allow: bool = False
    lists_keys: bool = False
    _of: dict[str, _Names] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        for grant in self.grants:
            name = grant.name.lower() if grant.resource in _FOLDED else grant.name
            self._of.setdefault(grant.resource, _Names()).add(name, grant)
        for names in self._of.values():
            names.lengths = tuple(sorted({len(prefix) for prefix in names.prefixes}, reverse=True))

    def decides(self, resource: str, name: str = "") -> Grant | None:
        """Return the rule that applies to the named resource, or None if the default policy applies."""
        names = self._of.get(resource)
        found = None
        if names is not None:
            found = names.decides(name.lower() if resource in _FOLDED else name)
        return self.decides("operator") if found is None and resource in _OF_OPERATORS else found

    @staticmethod
    def matches(grant: Grant, resource: str, name: str) -> bool:
        """Return True if the rule matches this name, even if another rule takes precedence."""
        if resource in _FOLDED:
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
        names = self._of.get(resource)
        if names is None:
            return self.default_allow
        covers = names.covers(prefix)
        allowed = self.default_allow if covers is None else verb in _ALLOWS[covers.level]
        return allowed and all(verb in _ALLOWS[grant.level] for grant in names.below(prefix))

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
        names = self._of.get("intention", _NONE)
        is_default = self.default_allow and "" not in names.prefixes
        return is_default or any("read" in _ALLOWS[grant.level] for grant in names.below(""))

    def intention_write(self, destination: str, /) -> bool:
        if destination != ANY:
            return self.may("write", "intention", destination)
        return self.may_all("write", "intention", "")
