"""`CompiledPolicy`: the rules of one ACL policy, indexed by resource and name. All tokens with the policy share it."""

import hashlib
import json
from collections.abc import Iterable
from functools import cached_property
from zlib import crc32

from rostra.acl.rules import LEVELS, Grant

#: The resources whose names are case-insensitive.
FOLDED = frozenset(("agent", "intention", "node", "query", "service", "session"))
STRENGTH = {level: strength for strength, level in enumerate(LEVELS)}


class ResourceRules:
    """One policy's strongest rule for each name and prefix of one resource."""

    __slots__ = ("exact", "lengths", "prefixes")

    def __init__(self) -> None:
        self.exact: dict[str, Grant] = {}
        self.prefixes: dict[str, Grant] = {}
        self.lengths: tuple[int, ...] = ()  # the prefixes' lengths, longest first


class CompiledPolicy:
    """An immutable set of rules. It may be built in any thread."""

    def __init__(self, grants: Iterable[Grant]) -> None:
        self.listed = tuple(grants)  # as they were written
        self.grants = frozenset(self.listed)
        self.checksum = checksum_of(self.grants)
        self.resources: dict[str, ResourceRules] = {}
        for grant in self.listed:
            if (rules := self.resources.get(grant.resource)) is None:
                rules = self.resources[grant.resource] = ResourceRules()
            by_name = rules.prefixes if grant.is_prefix else rules.exact
            name = grant.name.lower() if grant.resource in FOLDED else grant.name
            by_name[name] = stronger(by_name.get(name), grant)
        for rules in self.resources.values():
            rules.lengths = tuple(sorted({len(prefix) for prefix in rules.prefixes}, reverse=True))

    @classmethod
    def decode(cls, encoded: str) -> CompiledPolicy:
        return cls(Grant(*grant) for grant in json.loads(encoded))

    @cached_property
    def encoded(self) -> str:
        """The form in which a server sends the rules to agents."""
        return json.dumps(self.listed, separators=(",", ":"))

    @cached_property
    def digest(self) -> str:
        return digest_of(self.encoded)


def checksum_of(grants: Iterable[Grant]) -> int:
    """Return a number such that those of disjoint sets of rules add up to that of their union."""
    return sum(crc32(f"{grant.resource}{grant.level}{grant.name}".encode(errors="replace")) for grant in grants)


def digest_of(encoded: str) -> str:
    return hashlib.sha256(encoded.encode()).hexdigest()


def stronger(known: Grant | None, other: Grant) -> Grant:
    """Return the rule that wins, of two for the same name."""
    return other if known is None or STRENGTH[known.level] < STRENGTH[other.level] else known
