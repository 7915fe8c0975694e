"""Prepared queries against a model that is written as one would tell it: no index, no order, no cache."""

import re
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule

from rostra.agent.views.prepared_query import Definitions, by_name, check, chooser
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.discovery.prepared_query import DeleteQuery, Queries, QueriesToRun, QueryRow, SetQuery
from rostra.server.state.key_value.session import CreateSession, DestroySession, Sessions
from rostra.wire.errors import RostraError
from tests.support.store_servers import StoreServers, over_the_wire

TEMPLATE = "name_prefix_match"
NAMES = st.sampled_from(("", "a", "A", "ab", "ab-", "aB-c", "b", "a.b"))
TAGS = st.lists(st.sampled_from(("x", "X", "!x", "y", "!Y", "${name.suffix}", "${match(1)}", "")), max_size=2)
NODES = ("n1", "n2", "n3")
STATUSES = ("passing", "warning", "critical")


def folded(text: str) -> str:
    return text.lower()


class Model:
    """Definitions in any order, and what an operator reads in the documents about them."""

    def __init__(self) -> None:
        self.queries: dict[str, dict[str, Any]] = {}
        self.instances: dict[str, tuple[list[str], str]] = {}  # of `web`, by node: its tags and the state of its check

    def accepts(self, query_id: str, query: dict[str, Any], sessions: set[str]) -> bool:
        is_template = bool(query["template"])
        if not (query["name"] or is_template or query["session"]):
            return False
        if query["session"] and query["session"] not in sessions:
            return False
        others = [q for i, q in self.queries.items() if i != query_id and (q["name"] or q["template"])]
        named = query["name"] or is_template
        return not (named and any(folded(q["name"]) == folded(query["name"]) for q in others))

    def find(self, name: str) -> dict[str, Any] | None:
        exact = [q for q in self.queries.values() if q["name"] and folded(q["name"]) == folded(name)]
        templates = [q for q in self.queries.values() if q["template"] and folded(name).startswith(folded(q["name"]))]
        found = exact or sorted(templates, key=lambda q: len(q["name"]))[-1:]
        return found[0] if found else None

    def chosen(self, query: dict[str, Any], tags: list[str]) -> set[str]:
        well = STATUSES[:1] if query["only_passing"] else STATUSES[:2]
        return {
            node
            for node, (has, status) in self.instances.items()
            if (status in well or "c" in query["ignore_check_ids"])
            and all((tag[1:].lower() not in has) if tag[:1] == "!" else (tag.lower() in has) for tag in tags)
        }

    def filled(self, text: str, query: dict[str, Any], name: str) -> str:
        if not query["template"]:
            return text
        prefix = query["name"]
        suffix = name[len(prefix) :] if name.startswith(prefix) else name
        group = re.search("-(.*)$", name)
        return text.replace("${name.suffix}", suffix).replace("${match(1)}", group[1] if group else "")


class PreparedQueries(RuleBasedStateMachine):
    ids = Bundle("ids")
    sessions = Bundle("sessions")

    def __init__(self) -> None:
        super().__init__()
        self.servers = StoreServers()
        self.model = Model()
        self.made = 0
        self.servers.apply(Register("n0", "10.0.0.1"))
        for node, tags, status in zip(NODES, ({"x"}, {"x", "y"}, {"y"}), STATUSES, strict=True):
            self._register(node, tags, status)

    def _id(self) -> str:
        self.made += 1
        return f"00000000-0000-0000-0000-{self.made:012}"

    def _does(self, command: Any) -> bool:
        try:
            if isinstance(command, SetQuery):
                check(QueryRow("", **command.query))
            self.servers.apply(command)
        except RostraError:
            return False
        return True

    def _rows(self, query: Any) -> dict[Any, Any]:
        return dict(over_the_wire(self.servers.store.evaluate(query).rows()))

    @rule(target=sessions)
    def begin_session(self) -> str:
        session = self._id()
        self.servers.apply(CreateSession(session, "n0", node_checks=()))
        return session

    @rule(session=consumes(sessions))
    def end_session(self, session: str) -> None:
        self.servers.apply(DestroySession(session))
        self.model.queries = {i: q for i, q in self.model.queries.items() if q["session"] != session}

    @rule(
        target=ids,
        old=st.none() | ids,
        name=NAMES,
        template=st.sampled_from(("", TEMPLATE)),
        tags=TAGS,
        only_passing=st.booleans(),
        ignored=st.sampled_from(((), ("c",))),
        session=st.sampled_from(("", "00000000-0000-0000-0000-999999999999")) | sessions,
    )
    def set_query(
        self,
        old: str | None,
        name: str,
        template: str,
        tags: list[str],
        only_passing: bool,
        ignored: tuple[str, ...],
        session: str,
    ) -> Any:
        query = {
            "name": name,
            "template": template,
            "regexp": "-(.*)$",
            "service": "Web",
            "tags": tuple(tags),
            "only_passing": only_passing,
            "ignore_check_ids": ignored,
            "session": session,
        }
        query_id = old or self._id()
        is_known = old is None or old in self.model.queries
        accepted = is_known and self.model.accepts(query_id, query, set(self._rows(Sessions())))
        assert self._does(SetQuery(query_id, query, exists=old is not None)) == accepted
        if not accepted:
            return multiple()
        self.model.queries[query_id] = query
        return query_id if old is None else multiple()

    @rule(query_id=ids)
    def delete_query(self, query_id: str) -> None:
        assert self._does(DeleteQuery(query_id)) == (self.model.queries.pop(query_id, None) is not None)

    @rule(node=st.sampled_from(NODES), tags=st.sets(st.sampled_from("xyc")), status=st.sampled_from(STATUSES))
    def register(self, node: str, tags: set[str], status: str) -> None:
        self._register(node, tags, status)

    def _register(self, node: str, tags: set[str], status: str) -> None:
        service = {"id": "web", "name": "web", "tags": tuple(sorted(tags))}
        check = {"id": "c", "name": "c", "status": status, "service_id": "web"}
        self.servers.apply(Register(node, "10.0.0.1", service=service, checks=(check,)))
        self.model.instances[node] = (sorted(tags), status)

    @rule(node=st.sampled_from(NODES))
    def deregister(self, node: str) -> None:
        self.servers.apply(Deregister(node))
        self.model.instances.pop(node, None)

    @rule(name=NAMES.filter(bool) | st.sampled_from(("ab-x", "AB-y", "a-!x", "zz")))
    def execute(self, name: str) -> None:
        rows = self._rows(QueriesToRun())
        query = Definitions(rows, dict(filter(None, map(by_name, rows.values())))).find(name)
        expected = self.model.find(name)
        if query is None or expected is None:
            assert query is expected
            return
        tags = [self.model.filled(tag, expected, name) for tag in expected["tags"]]
        assert query.name == expected["name"]
        assert list(query.tags or ()) == tags
        chooses = chooser(query)
        found = {key[0] for key, row in self._rows(ServiceInstances(query.service)).items() if chooses(row)}
        assert found == self.model.chosen(expected, tags)

    @invariant()
    def all_are_listed(self) -> None:
        assert set(self._rows(Queries())) == set(self.model.queries)


TestPreparedQueries = PreparedQueries.TestCase
TestPreparedQueries.settings = settings(max_examples=60, stateful_step_count=30)
