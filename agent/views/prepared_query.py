"""Pure functions that execute a prepared query: find its definition, render its template, and select instances.

A definition is found by ID or name. A template matches every name that starts with the template's name, and the longest
match wins. A template's strings may contain `${name.full}`, `${name.prefix}`, `${name.suffix}`, `${match(N)}` and
`${agent.segment}`, and `$$` for `$`.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from typing import Any
from weakref import WeakKeyDictionary

from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.definition import meta_problem
from rostra.agent.views.large_data import paced_items
from rostra.agent.views.tag_holds import query_selection, seen_by
from rostra.dns.name import PEER
from rostra.server.state.discovery.prepared_query import TEMPLATE, QueryRow
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.conventions.serving import serves
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import parse_duration
from rostra.wire.values.pattern import groups

#: Maximum length of a query's name, and of a name that is looked up. DNS allows 253.
NAME_CHARS_MAX = 255
ONLY_BY_NAME = "prepared query templates can only be resolved up by name, not by ID"

_NAME = QueryRow._fields.index("name")
_TEMPLATE = QueryRow._fields.index("template")
_CHECK_ID = CheckRow._fields.index("id")
_STATUS = CheckRow._fields.index("status")
_TAGS = ServiceRow._fields.index("tags")
_SERVICE_META = ServiceRow._fields.index("meta")
_NODE_META = NodeRow._fields.index("meta")

#: Matches `$$`, `${expression}`, or an unclosed `${`.
_PART = re.compile(r"\$\$|\$\{([^}]*)\}|\$\{")
_MATCH = re.compile(r"match\s*\(\s*(-?[0-9]{1,9})\s*\)")
_VARIABLE = re.compile(r"[A-Za-z_][\w.]*")
_VARIABLES = ("name.full", "name.prefix", "name.suffix", "agent.segment")


def by_name(row: Row) -> tuple[str, Row] | None:
    """Return a query's entry in the index of names, or None if it can be found only by its ID."""
    return (row[_NAME].lower(), row) if row[_NAME] or row[_TEMPLATE] else None


class Definitions:
    """An index of the prepared queries by ID, name and template prefix."""

    def __init__(self, rows: Mapping[Key, Row], named: Mapping[str, Row]) -> None:
        """`named` holds the results of `by_name`."""
        self._rows = rows
        self._named = named

    @cached_property
    def dotted_suffixes(self) -> set[str]:
        """The suffixes of all names, whose existence DNS must not deny. Computing them can pause."""
        names = (name for name, _ in paced_items(dict(self._named)))
        return {name[at + 1 :] for name in names for at, character in enumerate(name) if character == "."}

    def find(self, name: str) -> QueryRow | None:
        """Return the rendered query with this ID or name. Raises BadRequest for the ID of a template."""
        folded = name.lower()
        if not name or len(name) > NAME_CHARS_MAX:
            return None
        row = self._rows.get(folded)
        if row is not None:
            if row[_TEMPLATE]:
                raise BadRequest(ONLY_BY_NAME)
            return read_row(QueryRow, row)
        row = self._named.get(folded) or self._template_for(folded)
        return None if row is None else fill_in(read_row(QueryRow, row), name)

    def _template_for(self, name: str) -> Row | None:
        for size in reversed(range(len(name))):
            if (row := self._named.get(name[:size])) is not None and row[_TEMPLATE]:
                return row
        return None


_made: WeakKeyDictionary[RowSet[Any], tuple[int, Definitions]] = WeakKeyDictionary()


def definitions_in(rows: RowSet[Any]) -> Definitions:
    """Return the prepared queries in a result of `QueriesToRun` or `Queries`, indexed for lookup.

    The index is cached until the rows change. Building it can pause: see `large_data.py`.
    """
    version, definitions = _made.get(rows, (-1, None))
    if definitions is None or version != rows.version:
        version = rows.version
        by_id = dict(rows.rows)
        definitions = Definitions(by_id, dict(filter(None, (by_name(row) for _, row in paced_items(by_id)))))
        _made[rows] = version, definitions
    return definitions


# -- validation --------------------------------------------------------------------------------------------------------


def check(query: QueryRow) -> None:
    """Validate a prepared query. Raises BadRequest with Consul's error messages.

    Checks of its name and session that need the stored state are left to the state machine.
    """
    problem = _problem(query)
    if problem:
        raise BadRequest(f"Invalid prepared query: {problem}")
    if query.session and len(query.session) != 36:
        raise BadRequest("invalid session: index error: UUID must be 36 characters")
    if query.template:
        try:
            _check_template(query)
        except ValueError as error:
            raise BadRequest(f"failed compiling template: {error}") from None


def _problem(query: QueryRow) -> str:
    if not (query.name or query.template or query.session):
        return "Must be bound to a session"
    if len(query.name) > NAME_CHARS_MAX:
        return f"Name has more than {NAME_CHARS_MAX} characters, which is too long to be queried"
    if not query.service:
        return "Must provide a Service name to query"
    if query.nearest_datacenters < 0:
        return f"Bad NearestN '{query.nearest_datacenters}', must be >= 0"
    if problem := meta_problem(query.node_meta or {}, has_consuls=True):
        return problem
    if query.dns_ttl:
        try:
            ttl_ns = parse_duration(query.dns_ttl)
        except ValueError as error:
            return f"Bad DNS TTL '{query.dns_ttl}': {error}"
        if ttl_ns < 0:
            return f"DNS TTL '{ttl_ns}', must be >=0"
    return ""


def _check_template(query: QueryRow) -> None:
    """Raise ValueError if the template's regular expression or one of its variables is invalid."""
    if query.template != TEMPLATE:
        raise ValueError(f"Bad Template.Type '{query.template}'")
    if query.regexp:
        try:
            groups(query.regexp)
        except BadRequest as error:
            raise ValueError(f"Bad Regexp: {error.message}") from None

    def check_text(where: str, text: str) -> str:
        for part in _PART.finditer(text):
            inside = (part[1] or "").strip()
            if part[0] == "$$" or inside in _VARIABLES or _MATCH.fullmatch(inside):
                continue
            if _VARIABLE.fullmatch(inside):
                place = f"1:{text.index(inside, part.start()) + 1}"
                raise ValueError(
                    f"Bad evaluation for '{text}' in {where}: {place}: unknown variable accessed: {inside}"
                )
            known = ", ".join(f"${{{name}}}" for name in (*_VARIABLES, "match(N)"))
            raise ValueError(f"Bad format '{text}' in {where}: parse error: syntax error; there are {known}")
        return text

    _with_texts(query, check_text)


# -- templates ---------------------------------------------------------------------------------------------------------


def fill_in(query: QueryRow, name: str) -> QueryRow:
    """Render a template for `name`. A query that is not a template is returned unchanged."""
    if not query.template:
        return query
    found = _groups_in(query.regexp, name)
    values = {
        "name.full": name,
        "name.prefix": query.name,
        "name.suffix": name.removeprefix(query.name),
        "agent.segment": "",
    }

    def value(part: re.Match[str]) -> str:
        if part[0] == "$$":
            return "$"
        inside = (part[1] or "").strip()
        number = _MATCH.fullmatch(inside)
        if number is None:
            return values.get(inside, "")
        return found[int(number[1])] if 0 <= int(number[1]) < len(found) else ""

    filled = _with_texts(query, lambda where, text: _PART.sub(value, text))
    if query.remove_empty_tags and filled.tags:
        filled = filled._replace(tags=tuple(filter(None, filled.tags)))
    return filled


def _groups_in(regexp: str, name: str) -> tuple[str, ...]:
    """Match the template's regular expression against the name, and return the capture groups.

    An invalid expression matches nothing.
    """
    try:
        return groups(regexp)(name) if regexp else ()
    except BadRequest:
        return ()


def _with_texts(query: QueryRow, change: Callable[[str, str], str]) -> QueryRow:
    """Return the query with `change(path, text)` applied to each string that may contain variables."""

    def listed(where: str, texts: Sequence[str] | None) -> tuple[str, ...] | None:
        return None if texts is None else tuple(change(f"{where}[{at}]", text) for at, text in enumerate(texts))

    def mapped(where: str, texts: Mapping[str, str] | None) -> dict[str, str] | None:
        return None if texts is None else {name: change(f"{where}[{name}]", text) for name, text in texts.items()}

    return query._replace(
        service=change("Service.Service", query.service),
        near=change("Service.Near", query.near),
        tags=listed("Service.Tags", query.tags),
        ignore_check_ids=listed("Service.IgnoreCheckIDs", query.ignore_check_ids),
        datacenters=listed("Service.Failover.Datacenters", query.datacenters),
        peers=listed("Service.Failover.Targets", query.peers) or (),
        node_meta=mapped("Service.NodeMeta", query.node_meta),
        service_meta=mapped("Service.ServiceMeta", query.service_meta),
    )


# -- instances ---------------------------------------------------------------------------------------------------------


def failover_order(query: QueryRow, others: Sequence[str], peers: Sequence[str] = ()) -> list[str]:
    """Return the datacenters to try in turn if the query's own has no instance: the nearest, then the listed ones.

    `others` are the other known datacenters, nearest first. Unknown and repeated names are skipped. `peers` are
    those of the query's own datacenter, and appear in the result with the suffix `PEER`.
    """
    targets = zip_longest(query.datacenters or (), query.peers, fillvalue="")
    listed = (peer + PEER if peer else name for name, peer in targets if (peer in peers if peer else name in others))
    return list(dict.fromkeys((*others[: max(0, query.nearest_datacenters)], *listed)))


def chooser(query: QueryRow) -> Callable[[Row], bool]:
    """Return a predicate that selects the rows of `health.service` or `health.connect` for this query."""
    tags = [tag.lower() for tag in query.tags or ()]
    wanted = {tag for tag in tags if not tag.startswith("!")}
    unwanted = {tag[1:] for tag in tags if tag.startswith("!")}
    node_meta = (query.node_meta or {}).items()
    service_meta = (query.service_meta or {}).items()
    ignored = query.ignore_check_ids or ()
    selection = query_selection(tags, by_metadata=bool(node_meta or service_meta))

    def chooses(row: Row) -> bool:
        node, service, checks = seen_by(selection, row)
        found = {tag.lower() for tag in service[_TAGS]} if tags else wanted
        return (
            all(serves(check[_STATUS], query.only_passing) or check[_CHECK_ID] in ignored for check in checks)
            and wanted <= found
            and not unwanted & found
            and node_meta <= node[_NODE_META].items()
            and service_meta <= service[_SERVICE_META].items()
        )

    return chooses
