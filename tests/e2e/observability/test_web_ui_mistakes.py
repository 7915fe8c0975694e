"""The same mistakes against every editor and every action of the web UI.

The tables name the source file of each `Form` and `Action`, and a test compares them with the source.
"""

import json
import re
import uuid
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.acl.default_deny import MANAGEMENT
from tests.support.acl.management import api  # noqa: F401 - a fixture
from tests.support.browser import Visit, chromium
from tests.support.browser_mistakes import FAILURES, check_cancellation, check_failure
from tests.support.processes import REPO, eventually

pytestmark = [pytest.mark.e2e]

STATIC = REPO / "agent/ui/static"
ALL_RIGHTS = {"Policies": [{"Name": "global-management"}]}


def written(agent, path, body=None):
    status, answer = agent("PUT", path, body)
    assert status == 200, answer
    return answer


@dataclass(frozen=True)
class Subject:
    """An object of one test. `change` is someone else's write, and `read` returns what an action or editor changes."""

    view: str
    name: str
    read: Callable[[], Any]
    change: Callable[[], Any] | None = None
    delete: Callable[[], Any] | None = None


def stored(agent, view, name, path, write):
    return Subject(view, name, lambda: agent("GET", path)[1], write, lambda: agent("DELETE", path.partition("?")[0]))


def a_key(agent, name):
    written(agent, f"kv/{name}", "first")
    return stored(agent, f"kv?key={name}", name, f"kv/{name}", lambda: written(agent, f"kv/{name}", "theirs"))


def a_folder(agent, name):
    written(agent, f"kv/{name}/a")
    return stored(agent, f"kv?folder={name}/", name, f"kv/{name}/?recurse", lambda: written(agent, f"kv/{name}/b"))


def a_new(what):
    return lambda agent, name: Subject(
        f"kv?folder={name}/&new={what}", name, lambda: agent("GET", f"kv/{name}?keys")[1]
    )


def an_acl_object(kind, tab):
    def create(agent, name):
        body = {"Description": name} if kind == "token" else {"Name": name}
        made = written(agent, f"acl/{kind}", body)
        own = made.get("AccessorID") or made["ID"]
        path = f"acl/{kind}/{own}"

        def read():
            return [row for row in agent("GET", f"acl/{tab}")[1] if name in str(row)]

        def change():
            written(agent, path, body | {"Description": f"{name} theirs"})

        return Subject(f"acl?tab={tab}&id={own}", name, read, change, lambda: agent("DELETE", path))

    return create


def an_entry_of(kind, view, **fields):
    def create(agent, name):
        entry = {"Kind": kind, "Name": name, **fields}
        if kind == "service-splitter":
            written(agent, "config", {"Kind": "service-defaults", "Name": name, "Protocol": "http"})
            written(agent, "config", {"Kind": "service-resolver", "Name": name, "Subsets": {"v1": {}, "v2": {}}})
        written(agent, "config", entry)

        def change():
            written(agent, "config", entry | {"Meta": {"by": "them"}})

        return stored(agent, view.format(name=name), name, f"config/{kind}/{name}", change)

    return create


def a_session(agent, name):
    own = written(agent, "session/create", {"Name": name})["ID"]
    view = f"nodes?name=dev&tab=lock-sessions&lock-sessions={own}"
    return Subject(view, name, lambda: agent("GET", f"session/info/{own}")[1])


def a_version(parameter):
    def create(agent, name):
        entry = an_entry(agent, name)
        first = entry.read()["ModifyIndex"]
        entry.change()
        index = {"restore": first, "undo": entry.read()["ModifyIndex"]}[parameter]
        shown = name if parameter == "restore" else str(index)
        return Subject(f"history?entry=service-defaults/{name}&{parameter}={index}", shown, entry.read)

    return create


def the_mesh_ca(agent, name):
    return Subject("ca", "root", lambda: agent("GET", "connect/ca/roots")[1])


a_policy, a_role, a_token = map(an_acl_object, ("policy", "role", "token"), ("policies", "roles", "tokens"))
an_entry = an_entry_of("service-defaults", "config?entry=service-defaults/{name}")
an_intention = an_entry_of(
    "service-intentions",
    "intentions?source=web&destination={name}",
    Sources=[{"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/a"}}]}],
)
a_splitter = an_entry_of(
    "service-splitter",
    "services?name={name}&tab=routing",
    Splits=[{"Weight": 75, "ServiceSubset": "v1"}, {"Weight": 25, "ServiceSubset": "v2"}],
)


@dataclass(frozen=True)
class Editor:
    """`good` is a value of `field`, which `trace` shows once it is stored. `bad` are values that it must refuse."""

    file: str
    create: Callable[..., Subject]
    save: str
    field: str
    good: str
    trace: str
    bad: tuple[str, ...]
    is_new: bool = False


ENTRY = '{"kind": "service-defaults", "name": "NAME", "protocol": "grpc"}'
EDITORS = {
    "key": Editor("views/key.js", a_key, "Save", "Value", "abc", "YWJj", (1_100_000 * "x",)),
    "new key": Editor("views/key.js", a_new("true"), "Save", "Key", "NAME/k", "/k", ("", "/a", "a//b", "a/../b"), True),
    "folder": Editor("views/kv.js", a_new("folder"), "Save folder", "Folder", "NAME/f", "/f/", ("", "NAME//"), True),
    "policy": Editor("views/acl-editor.js", a_policy, "Save policy", "Name", "NAME-mine", "-mine", ("", "a b")),
    "role": Editor("views/acl-editor.js", a_role, "Save role", "Name", "NAME-mine", "-mine", ("", "a/b")),
    "token": Editor("views/acl-editor.js", a_token, "Save token", "Service identities", "mine", "mine", ("web.1",)),
    "entry": Editor("views/config.js", an_entry, "Save entry", "Entry (JSON)", ENTRY, "grpc", ("", "{", "[]", "{}")),
    "intention": Editor("views/intention.js", an_intention, "Save intention", "Path", "/mine", "/mine", ("", "a")),
    "weights": Editor(
        "views/subsets.js", a_splitter, "Save weights", "Weight of NAME v1", "60.5", "39.5", ("", "80-", "-1", "101")
    ),
}


@dataclass(frozen=True)
class Action:
    file: str
    create: Callable[..., Subject]
    label: str
    asks: bool = True  # a preview takes the place of a confirmation


ACTIONS = {
    "delete key": Action("views/key.js", a_key, "Delete"),
    "delete folder": Action("views/kv.js", a_folder, "Delete folder"),
    "delete policy": Action("views/acl-editor.js", a_policy, "Delete"),
    "delete role": Action("views/acl-editor.js", a_role, "Delete"),
    "delete token": Action("views/acl-editor.js", a_token, "Delete"),
    "delete entry": Action("views/config.js", an_entry, "Delete"),
    "invalidate": Action("views/lock-sessions.js", a_session, "Invalidate"),
    "roll back": Action("views/versions.js", a_version("restore"), "Roll back", asks=False),
    "undo": Action("views/undo.js", a_version("undo"), "Undo", asks=False),
    "rotate": Action("views/ca.js", the_mesh_ca, "Rotate root"),
}
#: These need several servers or a stopped node, so test_web_ui_cluster.py makes the mistakes with them.
OF_A_CLUSTER = {"views/servers.js": 3, "views/ca.js": 1}


def test_every_editor_and_action_takes_part():
    def count(pattern):
        sources = (path for path in STATIC.rglob("*.js") if path.name != "form.js" and path.parent.name != "vendor")
        return +Counter({str(path.relative_to(STATIC)): len(re.findall(pattern, path.read_text())) for path in sources})

    forms = Counter({one.file for one in EDITORS.values()})
    actions = Counter({one.file for one in ACTIONS.values()}) + Counter(OF_A_CLUSTER)

    assert count(r"\$\{Form\}|h\(Form\b") == forms
    assert count(r"\$\{Action\}|h\(Action\b") == actions
    assert set(count(r'call\((?!"(GET|POST)")|entryChange\(')) - {"api.js"} <= {*forms, *actions}


@pytest.fixture(scope="module")
def browser():
    with chromium() as found:
        yield found


@pytest.fixture
def visit(browser, api):  # noqa: F811
    """A tab with a token of its own."""
    token = api.put("token", **ALL_RIGHTS)
    tab = Visit(browser, f"{api.host}:{api.port}", token["SecretID"])
    tab.accessor = token["AccessorID"]
    with tab.context:
        yield tab
    assert tab.faults == []


def each(table, *in_ci):
    """Run the test for each name in the table. CI runs only those in `in_ci`."""
    cases = [pytest.param(table[name], id=name, marks=[pytest.mark.long] * (name not in in_ci)) for name in table]
    return lambda test: pytest.mark.slow(pytest.mark.parametrize("case", cases)(test))


def opened(tab, agent, case):
    subject = case.create(agent, f"n{uuid.uuid4().hex[:8]}")
    tab.open(subject.view)
    return subject


class Editing:
    def __init__(self, tab, agent, editor):
        self.subject = opened(tab, agent, editor)
        self.field = tab.field(editor.field.replace("NAME", self.subject.name))
        self.good = editor.good.replace("NAME", self.subject.name)
        self.before = self.subject.read()
        self._tab = tab
        self._editor = editor

    def save(self):
        assert self.field.input_value() == self.good
        self._tab.press(self._editor.save)
        self._tab.sees("Saved.", within="body")
        assert self._editor.trace in json.dumps(self.subject.read())
        assert self._tab.page.locator(".notices .bad").count() == 0
        assert self._tab.page.evaluate("sessionStorage.drafts") == "[]"


@each(EDITORS, "weights", "new key")
def test_bad_or_empty_value_is_refused_at_its_field(visit, api, case):  # noqa: F811
    editing = Editing(visit, api, case)
    writes = []
    visit.page.on("request", lambda request: request.method == "PUT" and writes.append(request.url))

    for bad in case.bad:
        editing.field.fill(bad.replace("NAME", editing.subject.name))
        visit.page.get_by_role("button", name=case.save, exact=True).dispatch_event("click")
        editing.field.and_(visit.page.locator("[aria-invalid][aria-describedby]")).wait_for()

    assert writes == []
    editing.field.fill(editing.good)
    editing.save()
    assert len(writes) == 1


@each(EDITORS, "policy")
def test_draft_survives_escape_navigation_and_a_reload(visit, api, case):  # noqa: F811
    editing = Editing(visit, api, case)
    editing.field.fill(editing.good)

    if editing.field.evaluate("(field) => field.matches('input')"):
        editing.field.press("Enter")
    visit.page.keyboard.press("Escape")
    visit.open("nodes", "You have unsaved changes to")
    visit.page.reload()
    visit.page.locator(".unsaved a").click()

    assert editing.subject.read() == editing.before
    editing.save()


@each({name: one for name, one in EDITORS.items() if not one.is_new}, "token")
@pytest.mark.parametrize("other_write", ["change", "delete"])
def test_draft_survives_a_conflict_and_overwrites_nothing_unasked(visit, api, case, other_write):  # noqa: F811
    editing = Editing(visit, api, case)
    editing.field.fill(editing.good)

    getattr(editing.subject, other_write)()
    theirs = editing.subject.read()
    visit.sees(f"This was {other_write}d after you began to edit it", within="form")
    visit.press(case.save)
    visit.sees("Could not save", within=".notices")

    assert editing.subject.read() == theirs
    visit.press("Keep my changes")
    editing.save()
    if other_write == "change" and "acl" in case.file:
        assert "theirs" in json.dumps(editing.subject.read())


@each({name: one for name, one in EDITORS.items() if one.is_new}, "folder")
def test_new_object_does_not_replace_an_existing_one(visit, api, case):  # noqa: F811
    editing = Editing(visit, api, case)
    editing.field.fill(editing.good)
    written(api, f"kv/{editing.subject.name}{case.trace}", "theirs")

    visit.press(case.save)

    visit.sees("It exists already", within=".notices")


@each(EDITORS, "entry")
@pytest.mark.parametrize("failure", FAILURES)
def test_failed_save_says_why_and_keeps_the_draft_through_a_new_login(visit, api, case, failure):  # noqa: F811
    editing = Editing(visit, api, case)
    editing.field.fill(editing.good)

    check_failure(visit, api, failure, lambda: visit.press(case.save))

    assert editing.subject.read() == editing.before
    visit.open("login")
    visit.field("SecretID").fill(MANAGEMENT)
    with visit.page.expect_navigation():
        visit.press("Log in")
    visit.page.locator(".unsaved a").click()
    editing.save()


@each({name: EDITORS[name] for name in ("key", "policy")}, "key")
def test_typing_during_a_save_is_kept(visit, api, case):  # noqa: F811
    editing = Editing(visit, api, case)
    editing.field.fill(f"{editing.subject.name}-early")

    with visit.holding("**/v1/**cas=*"):
        visit.press(case.save)
        editing.field.fill(editing.good)

    eventually("the first value is stored", lambda: editing.subject.read() != editing.before)
    visit.page.locator(".said p").wait_for()
    visit.page.locator(".said p").wait_for(state="detached")
    editing.save()


def act(tab, action):
    tab.press(action.label)
    if action.asks:
        tab.confirm()


@each(ACTIONS, "delete folder")
def test_action_names_its_object_and_does_nothing_until_it_is_confirmed(visit, api, case):  # noqa: F811
    subject = opened(visit, api, case)
    before = subject.read()

    if case.asks:
        check_cancellation(visit, case.label, subject.name)
    else:
        visit.sees(subject.name, within="body")

    assert subject.read() == before
    act(visit, case)
    eventually("it is done", lambda: subject.read() != before)


@each({name: one for name, one in ACTIONS.items() if name.startswith("delete")}, "delete key")
def test_deletion_spares_what_changed_while_it_asked(visit, api, case):  # noqa: F811
    subject = opened(visit, api, case)
    visit.press(case.label)
    visit.page.locator(".confirm .primary:enabled").wait_for()
    subject.change()
    theirs = subject.read()
    visit.page.evaluate("dispatchEvent(new Event('refresh'))")

    visit.confirm()

    visit.sees("Could not delete", subject.name, within=".notices")
    assert subject.read() == theirs


@each(ACTIONS, "invalidate")
@pytest.mark.parametrize("failure", FAILURES)
def test_failed_action_says_why_until_it_is_dismissed(visit, api, case, failure):  # noqa: F811
    subject = opened(visit, api, case)
    before = subject.read()

    check_failure(visit, api, failure, lambda: act(visit, case))

    assert subject.read() == before
