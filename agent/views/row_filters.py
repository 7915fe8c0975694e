"""Row filters such as `?passing` and `?tag`, as rules that both select rows and explain their decision.

A rule's `against` method returns the reasons to exclude a row. Normal responses omit the rows for which it returns a
reason, and `?explain` describes those same reasons, so an explanation always agrees with the response.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol

from rostra.agent.cluster.interface import Key, Row
from rostra.runtime.consul_version import CURRENT
from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.engine.rows import (
    GUARDED,
    CheckRow,
    NodeRow,
    ServiceRow,
    flap_score,
    guarded_status,
    is_maintenance,
    read_row,
)
from rostra.wire.conventions.mesh_rule import MeshRule
from rostra.wire.conventions.serving import serves

#: Maximum length of the quoted first line of a check's output.
OUTPUT_CHARS_SHOWN = 200
_LAST_RESORT = "it serves in subsets without OnlyPassing, or if no passing instance or failover target is left"

_STATUS = CheckRow._fields.index("status")
_DEFINITION = CheckRow._fields.index("definition")
_SERVICE_TAGS = ServiceRow._fields.index("tags")
_WARNING_WEIGHT = ServiceRow._fields.index("weight_warning")
_NODE_META = NodeRow._fields.index("meta")


class Reason(NamedTuple):
    """The reason for including or excluding a row. `rule` is a stable identifier for programs; `text` is for people."""

    rule: str
    text: str


class Rule(Protocol):
    def against(self, key: Key, row: Row) -> Collection[object]:
        """Return the reasons to exclude the row, such as its failing checks. The result is empty if the row passes."""

    def objection(self, found: Any) -> Reason:
        """Describe one of the items that `against` returned, for `?explain`."""

    def consent(self, row: Row) -> Reason:
        """Describe why a row passes this rule."""


def keep_by(rules: Sequence[Rule]) -> Callable[[Key, Row], bool] | None:
    """Combine the rules into one row predicate. Return None if there are no rules."""
    tests = [rule.against for rule in rules]
    if not tests:
        return None
    if len(tests) == 1:
        (against,) = tests
        return lambda key, row: not against(key, row)
    return lambda key, row: not any(against(key, row) for against in tests)


def rules_for(*, passing: bool = False, tags: Sequence[str] = (), metas: Sequence[str] = ()) -> tuple[Rule, ...]:
    """Return the rules for instances that `?passing`, `?tag` and `?node-meta` request."""
    rules: list[Rule] = []
    if passing:
        rules.append(Passing())
    if tags:
        rules.append(Tagged(tuple(dict.fromkeys(tag.lower() for tag in tags))))
    if metas:
        rules.append(OnNode(pairs(metas)))
    return tuple(rules)


def pairs(metas: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Split each `name:value` into a pair."""
    return tuple((name, value) for name, _, value in (meta.partition(":") for meta in metas))


# -- rules of instances: (node, service, checks) -----------------------------------------------------------------------


class Passing(NamedTuple):
    """Selects instances whose checks all pass, including their node's."""

    def against(self, key: Key, row: Row) -> Collection[Row]:
        return [check for check in row[2] if not serves(check[_STATUS], only_passing=True)]

    def objection(self, found: Row) -> Reason:
        return about_check(found)

    def consent(self, row: Row) -> Reason:
        if held := guarded(row[2]):
            check = read_row(CheckRow, held[0])
            failing = about_check(check._replace(status=check.definition[GUARDED])).text
            return Reason(
                "guard",
                f"the health guard keeps it in results because too many instances failed at once, but {failing}",
            )
        many = len(row[2])
        if many > 1:
            text = f"its {many} checks pass"
        elif many:
            text = "its check passes"
        else:
            text = "no checks"
        return Reason("passing", text)


def mesh_rule(consul_api: str) -> MeshRule:
    return MeshRule(as_consul=consul_api == CURRENT)


class InMesh(NamedTuple):
    """Selects the instances that this agent's proxies use."""

    rule: MeshRule

    def against(self, key: Key, row: Row) -> Collection[Row]:
        return [check for check in row[2] if not self.rule.serves(check[_STATUS], row[1][_WARNING_WEIGHT])]

    def objection(self, found: Row) -> Reason:
        if not serves(found[_STATUS]):
            return about_check(found)
        return self._about_warning(found, "its warning weight is 0" if self.rule.as_consul else _LAST_RESORT)

    def consent(self, row: Row) -> Reason:
        for check in Passing().against("", row):
            return self._about_warning(
                check, "it serves with its warning weight" if self.rule.as_consul else _LAST_RESORT
            )
        return Passing().consent(row)

    def _about_warning(self, check: Row, consequence: str) -> Reason:
        return Reason("warning", f"{about_check(check).text}; {consequence}")


def guarded(checks: Sequence[Row]) -> list[Row]:
    """Return the instance's failing checks that the health guard shows as passing."""
    return [check for check in checks if check[_DEFINITION] and guarded_status(check[_DEFINITION])]


def about_check(row: Row) -> Reason:
    """Describe why a failing check excludes an instance."""
    check = read_row(CheckRow, row)
    if is_maintenance(check.id):
        whose = f"service {check.service_id}" if check.service_id else f"node {check.node}"
        return Reason("maintenance", f"{whose} is in maintenance: {_first_line(check.notes)}")
    said = f": {line}" if (line := _first_line(check.output)) else ""
    if check.id == SERF_HEALTH and not check.service_id:
        return Reason("node", f"node {check.node} has failed{said}")
    whose = "" if check.service_id else f" of node {check.node}"
    if score := flap_score(check.definition):
        held = f"is held {check.status} until it is stable"
        return Reason("flapping", f"check {check.id}{whose} flaps (score {score}), and {held}{said}")
    return Reason("check", f"check {check.id}{whose} is {check.status}{said}")


def _first_line(text: str) -> str:
    line = next(iter(text.strip().splitlines()), "")
    return line if len(line) <= OUTPUT_CHARS_SHOWN else line[:OUTPUT_CHARS_SHOWN] + "…"


class Tagged(NamedTuple):
    """Selects instances that have every tag, ignoring case."""

    tags: tuple[str, ...]  # in lower case

    def against(self, key: Key, row: Row) -> Collection[str]:
        has = {tag.lower() for tag in row[1][_SERVICE_TAGS]}
        return [tag for tag in self.tags if tag not in has]

    def objection(self, found: str) -> Reason:
        return Reason("tag", f"it lacks the tag {found}")

    def consent(self, row: Row) -> Reason:
        return Reason("tag", f"it has the tag {', '.join(self.tags)}")


class OnNode(NamedTuple):
    """Selects instances whose node has all of these pairs in its Meta."""

    metas: tuple[tuple[str, str], ...]

    def against(self, key: Key, row: Row) -> Collection[tuple[str, str, str | None]]:
        return self.lacking(row[0])

    def lacking(self, node: Row) -> list[tuple[str, str, str | None]]:
        """Return (name, wanted value, actual value) for each pair that does not match."""
        there = node[_NODE_META]
        return [(name, value, there.get(name)) for name, value in self.metas if there.get(name) != value]

    def objection(self, found: tuple[str, str, str | None]) -> Reason:
        name, value, there = found
        has = f"no {name}" if there is None else f"{name}:{there}"
        return Reason("node-meta", f"the node has {has}, and {name}:{value} is asked for")

    def consent(self, row: Row) -> Reason:
        return Reason("node-meta", f"the node has {', '.join(map(':'.join, self.metas))}")


# -- rules of other rows -----------------------------------------------------------------------------------------------


class NodeWith(OnNode):
    """Selects nodes that have all of these pairs in their Meta."""

    __slots__ = ()

    def against(self, key: Key, row: Row) -> Collection[tuple[str, str, str | None]]:
        return self.lacking(row)


class InState(NamedTuple):
    """Selects checks that have this status."""

    status: str

    def against(self, key: Key, row: Row) -> Collection[str]:
        return () if row[_STATUS] == self.status else (row[_STATUS],)

    def objection(self, found: str) -> Reason:
        return Reason("state", f"the check is {found}")

    def consent(self, row: Row) -> Reason:
        return Reason("state", f"the check is {self.status}")


class Matching(NamedTuple):
    """Selects services with an instance that matches the filter `expression`. `names` lists those services."""

    names: frozenset[str]
    expression: str

    def against(self, key: Key, row: Row) -> Collection[str]:
        return () if key in self.names else (self.expression,)

    def objection(self, found: str) -> Reason:
        return Reason("filter", f"{found} is true of none of its instances")

    def consent(self, row: Row) -> Reason:
        return Reason("filter", f"{self.expression} is true of one of its instances")


class Among(NamedTuple):
    """Selects checks or services by the Meta of their node, for `?node-meta`.

    The rows of checks and services do not contain the node's Meta. The caller therefore finds the matching nodes or
    services beforehand, and passes their names as `names`.
    """

    names: frozenset[Key]
    metas: tuple[str, ...]

    def against(self, key: Key, row: Row) -> Collection[str]:
        node = key if isinstance(key, str) else key[0]
        return () if node in self.names else (", ".join(self.metas),)

    def objection(self, found: str) -> Reason:
        return Reason("node-meta", f"it is on no node with {found}")

    def consent(self, row: Row) -> Reason:
        return Reason("node-meta", f"it is on a node with {', '.join(self.metas)}")
