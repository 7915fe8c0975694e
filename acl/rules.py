"""Read the rules of an ACL policy: find what they grant, and which parts have no effect.

    service "web" { policy = "write" intentions = "read" }
    key_prefix "" { policy = "read" }
    operator = "read"

The language is Consul's (https://developer.hashicorp.com/consul/docs/secure/acl/rule). Keywords ignore case, repeated
blocks all apply, and unknown keywords grant nothing (see `Rules.remarks`). Unlike in Consul, a deny applies even if it
is capitalized or the same setting is repeated with another level. The input is already parsed: a block is a mapping, or
a tuple of mappings as `parse_entries` of `runtime/parsing/hcl.py` returns it.
"""

import difflib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rostra.acl.names import meant_by_rule

#: Resources with names. Each also has a prefix form, such as `key_prefix`.
NAMED = ("agent", "event", "identity", "key", "node", "query", "service", "session")
#: Resources without names.
SINGLE = ("acl", "keyring", "mesh", "operator", "peering")
RESOURCES = (*SINGLE, "intention", *NAMED)
#: Policy levels, weakest first. Of duplicate rules, the strongest wins.
LEVELS = ("read", "list", "write", "deny")
PREFIX = "_prefix"
_KEYWORDS = (*SINGLE, *NAMED, *(name + PREFIX for name in NAMED))
#: The number of grants that a remark suggests.
_SPELLED_MAX = 8

Block = Mapping[str, object] | tuple[Mapping[str, object], ...]


class Grant(NamedTuple):
    """One ACL rule. `name` is "" for a resource without names. A service's intentions are a separate resource."""

    resource: str
    name: str
    is_prefix: bool
    level: str

    @property
    def rule(self) -> str:
        """Return the rule in policy syntax."""
        if self.resource in SINGLE:
            return f'{self.resource} = "{self.level}"'
        resource = "service" if self.resource == "intention" else self.resource
        said = "intentions" if self.resource == "intention" else "policy"
        return f'{resource}{PREFIX if self.is_prefix else ""} "{self.name}" {{ {said} = "{self.level}" }}'


class Remark(NamedTuple):
    """A warning about a part of a policy that has no effect.

    `container` and `key` identify that part, so that `Document.where` (`runtime/parsing/hcl.py`) can find its position
    in the policy's text.
    """

    container: object
    key: str
    text: str
    #: The rules that the part evidently stands for. `lost_restrictions.py` decides whether it is refused.
    meant: tuple[Grant, ...] = ()
    #: The part restricts, and no rule can be derived from it.
    is_restriction: bool = False


class Rules(NamedTuple):
    grants: tuple[Grant, ...]
    remarks: tuple[Remark, ...]


class BadRule(ValueError):
    """A rule has a missing or unknown policy level."""

    def __init__(self, container: object, key: str, text: str) -> None:
        super().__init__(text)
        self.container = container
        self.key = key


class _Entry(NamedTuple):
    container: object
    key: str
    value: object


def read_rules(rules: Block, *, is_stored: bool = False) -> Rules:
    """Return what these rules grant. Raises BadRule for an invalid rule, unless `is_stored` is set.

    `is_stored` is for a policy that is already in the state: its invalid rules are skipped. An earlier version may have
    accepted the policy by ignoring them, and its valid rules must still apply.
    """
    reader = _Reader(is_stored)
    reader.read(rules)
    return Rules(tuple(reader.grants), tuple(reader.remarks))


class _Reader:
    def __init__(self, is_stored: bool) -> None:
        self.grants: list[Grant] = []
        self.remarks: list[Remark] = []
        self._is_stored = is_stored
        self._levels: dict[tuple[str, str], str] = {}  # (keyword, name) -> the strongest level so far
        self._odd_names: list[Remark] = []

    def read(self, rules: Block) -> None:
        singles: dict[str, list[_Entry]] = {}
        for entry in _entries(rules):
            keyword = self._keyword(entry.key, _KEYWORDS)
            if keyword in SINGLE:
                singles.setdefault(keyword, []).append(entry)
            elif keyword and entry.value is None:
                continue  # JSON encoders write null for an empty map
            elif keyword:
                self._read_blocks(keyword, entry)
            else:
                self._read_unknown(entry)
        for resource, entries in singles.items():
            written = self._level(entries, f"{resource} policy", "")
            if written.lower() == "deny" or written in LEVELS:
                self.grants.append(Grant(resource, "", False, written.lower()))
            elif written:
                meant = Grant(resource, "", False, written.lower())
                text = f'{resource} = "{written}" grants nothing, as in Consul: write {meant.rule}'
                self._remark(entries[-1], text, (meant,))
        self.remarks += self._odd_names_without_prefix_rule()

    def _odd_names_without_prefix_rule(self) -> Iterator[Remark]:
        """Omit an exact rule that stands beside a prefix rule of the same name: its author knows the difference."""
        for remark in self._odd_names:
            meant = remark.meant[0]
            level = self._levels.get((meant.resource + PREFIX, meant.name)) if meant.name == remark.key else None
            if level is None or (not meant.name and level != meant.level):  # nothing has the name ""
                yield remark

    def _read_unknown(self, entry: _Entry) -> None:
        if self._is_stored:
            return
        is_block = not isinstance(entry.value, str)
        near = difflib.get_close_matches(entry.key.lower(), _KEYWORDS, 3, 0.6)
        near.sort(key=lambda keyword: (keyword in SINGLE) == is_block)
        meant = _meant_by(near[0], entry.value) if near else ()
        hint = f": did you mean {near[0]}?" if near else f", which are {', '.join(_KEYWORDS)}"
        if entry.key.lower().startswith(("namespace", "partition")):
            meant = ()
            hint = ": there is only the default one, so move its rules out of this block"
        elif entry.key.lower().startswith("intention"):
            meant = ()
            hint = ': write service "NAME" { policy = ... intentions = ... }'
        elif meant:
            hint += f" Write {_spelled(meant)}"
        text = f'"{entry.key}" is not a resource and grants nothing{hint}'
        self._remark(entry, text, meant, is_restriction=not meant and _has_deny(entry.value))

    def _read_blocks(self, keyword: str, entry: _Entry) -> None:
        for block in entry.value if isinstance(entry.value, list) else [entry.value]:
            if isinstance(block, Mapping | tuple):
                for named in _entries(block):
                    self._read_named(keyword, named)
            else:
                meant = _meant_by(keyword, block)
                example = _spelled(meant) or f'{keyword} "NAME" {{ policy = ... }}'
                text = f"this value neither grants nor denies: {keyword} takes blocks, such as {example}"
                self._remark(entry, text, meant, is_restriction=not meant and _has_deny(block))

    def _read_named(self, keyword: str, named: _Entry) -> None:
        resource = keyword.removesuffix(PREFIX)
        name = named.key
        known = ("policy", "sentinel", "literal", *(["intentions"] if resource in ("service", "identity") else []))
        for rule in self._blocks(named, f'{resource} "{name}": the rule is a block with a policy'):
            fields: dict[str, list[_Entry]] = {field: [] for field in known}
            for entry in _entries(rule):
                if field := self._keyword(entry.key, known):
                    fields[field].append(entry)
                else:
                    near = difflib.get_close_matches(entry.key.lower(), known, 1, 0.6)
                    hint = f": write {near[0]} = {_shown(entry.value)}" if near and _has_deny(entry.value) else ""
                    text = f'"{entry.key}" has no effect in the rule of {resource} "{name}"{hint}'
                    self._remark(entry, text, is_restriction=_has_deny(entry.value))
            written = self._level(fields["policy"], f"{resource} policy", f' for "{name}"')
            if not written:
                self._refuse(named, _invalid_level(f"{resource} policy", f'none is said for "{name}"'))
                continue
            grant = Grant(resource, name, keyword != resource, written.lower())
            first = len(self.grants)
            self._add(keyword, named, grant)
            if resource == "service":
                self.grants.append(self._intentions(named, grant, written, fields["intentions"]))
            if not self._is_stored and not any(one.value in (True, "true") for one in fields["literal"]):
                self._check_name(keyword, named, self.grants[first:])
            for entry in fields["sentinel"]:
                if grant.level == "write" and any(_texts(entry.value)):
                    text = f'Sentinel is not supported, so every write to {resource} "{name}" is allowed: remove it'
                    self._remark(entry, text, is_restriction=True)

    def _check_name(self, keyword: str, named: _Entry, grants: Sequence[Grant]) -> None:
        """Add a remark if the name of one rule, which gives `grants`, is evidently not meant literally."""
        found = meant_by_rule(*grants[0][:3])
        if found is None:
            return
        meant = tuple(one._replace(name=name, is_prefix=is_prefix) for name, is_prefix in found.names for one in grants)
        text = (
            f'{keyword} "{named.key}" probably matches nothing, because {found.reason}. Write {_spelled(meant)},'
            " or add literal = true to the rule if you mean exactly this name"
        )
        self._odd_names.append(Remark(named.container, named.key, text, meant))

    def _add(self, keyword: str, named: _Entry, grant: Grant) -> None:
        self.grants.append(grant)
        before = self._levels.setdefault((keyword, grant.name), grant.level)
        if before != grant.level:
            weak, strong = sorted((before, grant.level), key=LEVELS.index)
            self._levels[keyword, grant.name] = strong
            self._remark(named, f'{keyword} "{grant.name}" has two rules: {strong} decides, and {weak} does nothing')

    def _intentions(self, named: _Entry, service: Grant, written: str, entries: Sequence[_Entry]) -> Grant:
        """Return the intentions rule that a service rule implies.

        Without an explicit `intentions` setting, the intentions are readable if the service's policy is "read" or
        "write".
        """
        level = self._level(entries, "service intentions policy", f' for "{service.name}"').lower()
        if not level:
            level = "read" if written in ("read", "write") else "deny"
            if service.level != "deny" and level == "deny":
                hint = f'write "{service.level}"'
                self._remark(named, f'policy = "{written}" denies reading the intentions, as in Consul: {hint}')
        return service._replace(resource="intention", level=level)

    def _level(self, entries: Sequence[_Entry], what: str, of: str) -> str:
        """Return the policy level, such as "read", that the occurrences of one setting give, or "" if none is set.

        If the setting is repeated, a deny wins, and otherwise the last occurrence wins. The level keeps its letter
        case.
        """
        valid = [entry for entry in entries if entry.value in (None, "") or _is_level(entry.value, what)]
        if entries and (not valid or valid[-1] is not entries[-1]):
            self._refuse(entries[-1], _invalid_level(what, f"{_shown(entries[-1].value)}{of}"))
        levels = [str(entry.value or "") for entry in valid]
        if not levels:
            return ""
        level = next((one for one in levels if one.lower() == "deny"), levels[-1])
        if len({one.lower() for one in levels}) > 1:
            self._remark(valid[-1], f'the {what}{of} is set more than once: "{level}" applies')
        return level

    def _keyword(self, written: str, known: Sequence[str]) -> str:
        """Return the keyword in `known` that equals `written` when case is ignored, or ""."""
        keyword = written.lower().replace("\N{LATIN SMALL LETTER LONG S}", "s")  # as Go folds case
        if keyword not in known:
            return ""
        return keyword

    def _blocks(self, entry: _Entry, error: str) -> Iterator[Block]:
        """Yield the blocks in an entry's value, which is one block or a list of blocks."""
        for value in entry.value if isinstance(entry.value, list) else [entry.value]:
            if isinstance(value, Mapping | tuple):
                yield value
            else:
                self._refuse(entry, error)

    def _remark(self, entry: _Entry, text: str, meant: tuple[Grant, ...] = (), *, is_restriction: bool = False) -> None:
        self.remarks.append(Remark(entry.container, entry.key, text, meant, is_restriction))

    def _refuse(self, entry: _Entry, text: str) -> None:
        if not self._is_stored:
            raise BadRule(entry.container, entry.key, text)


def _entries(block: Block) -> Iterator[_Entry]:
    for container in block if isinstance(block, tuple) else (block,):
        for key, value in container.items():
            yield _Entry(container, key, value)


def _meant_by(keyword: str, value: object) -> tuple[Grant, ...]:
    """Return the rules that a value would give under this keyword. A bare level stands for all names."""
    if keyword not in SINGLE and isinstance(value, str):
        keyword = keyword.removesuffix(PREFIX) + PREFIX
        value = {"": {"policy": value}}
    reader = _Reader(is_stored=True)
    if keyword in SINGLE or isinstance(value, Mapping | tuple | list):
        reader.read({keyword: value.lower() if isinstance(value, str) else value})
    return tuple(reader.grants)


def _spelled(grants: Sequence[Grant]) -> str:
    """Return the first few rules in policy syntax, each service's intentions within its rule."""
    rules: list[str] = []
    for before, grant in zip((None, *grants), grants[:_SPELLED_MAX]):
        if grant.resource != "intention":
            rules.append(grant.rule)
        elif before and grant.level != ("deny" if before.level == "deny" else "read"):
            rules[-1] = f'{rules[-1].removesuffix("}")}intentions = "{grant.level}" }}'
    return " ".join(rules)


def _has_deny(value: object) -> bool:
    return any(text.strip().lower() == "deny" for text in _texts(value))


def _texts(value: object) -> Iterator[str]:
    """Yield the strings among the values that are nested in `value`."""
    values = [value]
    for one in values:
        if isinstance(one, str):
            yield one
        elif isinstance(one, Mapping | tuple | list):
            values += one.values() if isinstance(one, Mapping) else one


def _allowed_levels(what: str) -> tuple[str, ...]:
    return LEVELS if what == "key policy" else ("read", "write", "deny")


def _is_level(value: object, what: str) -> bool:
    return isinstance(value, str) and value.lower() in _allowed_levels(what)


def _invalid_level(what: str, found: str) -> str:
    return f"Invalid {what}: {found}; it must be {', '.join(_allowed_levels(what))}"


def _shown(given: object) -> str:
    return f'"{given[:64]}"' if isinstance(given, str) else "no text"
