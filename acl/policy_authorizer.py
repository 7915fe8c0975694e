"""What the rules of a token allow: `PolicyAuthorizer` answers the questions of authorizer.py.

The rule of exactly that name decides; without one, that of the longest prefix; without any, the default. Of two rules
for the same the stronger counts, so no order matters: deny, write, list, read. Names that the registry does not tell
apart by case are not told apart here either: a deny for `DB` protects `db`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from rostra.acl.rules import LEVELS, Grant

#: What a level allows.
_ALLOWS = {
    "read": ("read",),
    "list": ("read", "list"),
    "write": ("read", "list", "write"),
    "deny": (),
}
_FOLDED = {"agent", "intention", "node", "query", "service", "session"}
#: Those of which a rule for operators speaks, where none speaks of them.
_OF_OPERATORS = {"mesh", "peering"}
ANY = "*"


class _Names:
    """The rules of one resource."""

    __slots__ = ("exact", "lengths", "prefixes")

    def __init__(self) -> None:
        self.exact: dict[str, Grant] = {}
        self.prefixes: dict[str, Grant] = {}
        self.lengths: tuple[int, ...] = ()  # of the prefixes, the longest first

    def add(self, name: str, grant: Grant) -> None:
        rules = self.prefixes if grant.is_prefix else self.exact
        known = rules.get(name)
        if known is None or LEVELS.index(known.level) < LEVELS.index(grant.level):
            rules[name] = grant

    def decides(self, name: str) -> Grant | None:
        return self.exact.get(name) or self.covers(name)

    def covers(self, name: str) -> Grant | None:
        """That of the longest prefix of `name`."""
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
    """`default_allow`: what holds where no rule speaks; never of ACLs themselves. Equal ones allow the same.

    `lists_keys`: to list keys takes the level `list`. Else it takes no right, and shows the keys that can be read.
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
        """The rule that decides; None: the default does."""
        names = self._of.get(resource)
        found = None if names is None else names.decides(name.lower() if resource in _FOLDED else name)
        return self.decides("operator") if found is None and resource in _OF_OPERATORS else found

    @staticmethod
    def matches(grant: Grant, resource: str, name: str) -> bool:
        """Whether it speaks of that name, be it that another rule decides."""
        if resource in _FOLDED:
            grant, name = grant._replace(name=grant.name.lower()), name.lower()
        return grant.resource == resource and (name.startswith(grant.name) if grant.is_prefix else name == grant.name)

    def may(self, verb: str, resource: str, name: str = "") -> bool:
        """`verb`: read, list or write."""
        grant = self.decides(resource, name)
        if grant is None:
            return self.default_allow and resource != "acl"
        return verb in _ALLOWS[grant.level]

    def may_all(self, verb: str, resource: str, prefix: str) -> bool:
        """Whether it may do so with everything whose name begins with `prefix`."""
        names = self._of.get(resource)
        if names is None:
            return self.default_allow
        covers = names.covers(prefix)
        allowed = self.default_allow if covers is None else verb in _ALLOWS[covers.level]
        return allowed and all(verb in _ALLOWS[grant.level] for grant in names.below(prefix))

    key_read, key_write = _may("read", "key"), _may("write", "key")
    key_read_all, key_write_all = _may_all("read", "key"), _may_all("write", "key")
    node_read, node_write = _may("read", "node"), _may("write", "node")
    node_read_all = _may_all("read", "node")
    service_read, service_write = _may("read", "service"), _may("write", "service")
    service_read_all, intention_read_all = _may_all("read", "service"), _may_all("read", "intention")
    session_read, session_write = _may("read", "session"), _may("write", "session")
    event_read, event_write = _may("read", "event"), _may("write", "event")
    query_read, query_write = _may("read", "query"), _may("write", "query")
    agent_read, agent_write = _may("read", "agent"), _may("write", "agent")
    operator_read, operator_write = _may("read", "operator"), _may("write", "operator")
    mesh_read, mesh_write = _may("read", "mesh"), _may("write", "mesh")
    acl_read, acl_write = _may("read", "acl"), _may("write", "acl")

    def key_list(self, prefix: str, /) -> bool:
        return not self.lists_keys or self.may("list", "key", prefix)

    def intention_read(self, destination: str, /) -> bool:
        if destination != ANY:
            return self.may("read", "intention", destination)
        # Of what holds for all may know who may read some of them.
        names = self._of.get("intention", _NONE)
        is_default = self.default_allow and "" not in names.prefixes
        return is_default or any("read" in _ALLOWS[grant.level] for grant in names.below(""))

    def intention_write(self, destination: str, /) -> bool:
        if destination != ANY:
            return self.may("write", "intention", destination)
        return self.may_all("write", "intention", "")
