"""Shows a lookup by tag the true status of a held instance, unless the health guard also holds it for that tag.

A tag often marks a role, such as a database's primary. Many failed replicas say nothing about the primary's check, so
they must not keep a former primary in the results for its tag. The servers decide for which tags an instance is held
(`server/state/discovery/health_guard_decision.py`). A hold that names no tags applies to none.

The servers count failures only by service and by tag, so a lookup that selects by anything else sees the true status.

A *selection* is what a lookup selects by: one tag in lower case, `ANY_TAGS` for any other condition on tags,
`OTHER_FIELDS` for a condition on metadata or other fields, or None for the whole service.
"""

import re
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, NamedTuple

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.views.api_json import Shape
from rostra.agent.views.row_filters import Reason, Rule, guarded
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.server.state.engine.rows import ANY_TAGS, GUARDED, GUARDED_TAGS, CheckRow, guarded_status, read_row

#: It differs from every tag, because selections have tags in lower case.
OTHER_FIELDS = "OTHER"

_TAG = r'"?([\w.-]+)"?'
_HAS_ONE_TAG = re.compile(rf"\s*(?:{_TAG}\s+in\s+Service\.?Tags|Service\.?Tags\s+contains\s+{_TAG})\s*")
_TAGS_OR_VALUE = re.compile(r"""\bService\.?Tags\b|"(?!/)(?:\\.|[^"\\])*"|`[^`]*`""")


def tag_selection(tags: Sequence[str], expression: str = "", *, by_metadata: bool = False) -> str | None:
    """Return the selection of a lookup with these tags and this filter expression."""
    if by_metadata:
        return OTHER_FIELDS
    asked = {tag.lower() for tag in tags}
    if one := _HAS_ONE_TAG.fullmatch(expression):
        asked.add((one[1] or one[2]).lower())
    elif expression:
        return OTHER_FIELDS if _may_name_other_fields(expression) else ANY_TAGS
    if len(asked) > 1:
        return ANY_TAGS
    return asked.pop() if asked else None


def _may_name_other_fields(expression: str) -> bool:
    """Return False only if a filter names no field but the tags. Every field's name has an upper-case letter."""
    rest = _TAGS_OR_VALUE.sub("", expression)
    return rest != rest.lower()


def query_selection(tags: Sequence[str] | None, *, by_metadata: bool = False) -> str | None:
    """Return the selection of a prepared query, in which `!a` stands for the instances without the tag `a`."""
    has_negation = any(tag.startswith("!") for tag in tags or ())
    return ANY_TAGS if has_negation and not by_metadata else tag_selection(tags or (), by_metadata=by_metadata)


def seen_by(selection: str | None, row: Row) -> Row:
    """Return a row of `health.service` as a lookup with this selection sees it."""
    if selection is None or not (held := guarded(row[2])):
        return row
    held_for = read_row(CheckRow, held[0]).definition.get(GUARDED_TAGS)
    if selection != OTHER_FIELDS and type(held_for) is tuple and (ANY_TAGS in held_for or selection in held_for):
        return row
    return row[0], row[1], tuple(map(with_true_status, row[2]))


def with_true_status(row: Row) -> CheckRow:
    """Return a check as it would be without the health guard."""
    check = read_row(CheckRow, row)
    definition = {key: value for key, value in check.definition.items() if key not in (GUARDED, GUARDED_TAGS)}
    return check._replace(status=guarded_status(check.definition) or check.status, definition=definition)


def view_for(
    selection: str | None,
    shape: Shape,
    *cache_key: Hashable,
    keep: Callable[[Key, Row], bool] | None = None,
    rules: tuple[Rule, ...] = (),
) -> Rendering:
    """Call `shape.view`, for the rows as `seen_by` returns them. `keep` gets the unchanged rows."""
    if selection is None:
        return shape.view(*cache_key, keep=keep, rules=rules)
    seeing = tuple(_Seeing(selection, rule) for rule in rules)
    return _shape_for(selection, shape).view(*cache_key, keep=keep, rules=seeing)


@sized_cache(1 << 18)
def _shape_for(selection: str, shape: Shape) -> Shape:
    def show(key: Key, row: Row) -> object:
        return shape.show(key, seen_by(selection, row))

    def named(key: Key, row: Row, shown: Any) -> dict[str, Any]:
        assert shape.named is not None
        return shape.named(key, seen_by(selection, row), shown)

    return Shape(show, dump=shape.dump, fields=shape.fields, named=shape.named and named)


class _Seeing(NamedTuple):
    """A rule that judges the rows as `seen_by` returns them."""

    selection: str
    rule: Rule

    def against(self, key: Key, row: Row) -> Collection[object]:
        return self.rule.against(key, seen_by(self.selection, row))

    def objection(self, found: Any) -> Reason:
        return self.rule.objection(found)

    def consent(self, row: Row) -> Reason:
        return self.rule.consent(seen_by(self.selection, row))
