"""In each editor of the web UI, `Copy as CLI` does what Save does, also to fields that the editor does not show."""

import os
import shlex

import pytest

from tests.support.acl.default_deny import MANAGEMENT
from tests.support.acl.management import api  # noqa: F401 - a fixture
from tests.support.browser import Visit, chromium
from tests.support.processes import ROSTRA, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

LINKS = {
    "Policies": [{"Name": "one"}],
    "ServiceIdentities": [{"ServiceName": "web", "Datacenters": [name]} for name in ("dc1", "dc2")],
    "NodeIdentities": [{"NodeName": "n1", "Datacenter": "dc1"}],
    "TemplatedPolicies": [
        {"TemplateName": "builtin/service", "TemplateVariables": {"Name": "a"}, "Datacenters": ["dc1", "dc2"]},
        {"TemplateName": "builtin/dns"},
        {"TemplateName": "builtin/node", "TemplateVariables": {"Name": "b"}},
    ],
}
OBJECTS = {
    "token": ("tokens", {**LINKS, "Roles": [{"Name": "one"}], "Local": True, "ExpirationTTL": "1h"}),
    "role": ("roles", {**LINKS, "Name": "edited"}),
    "policy": ("policies", {"Name": "edited", "Rules": 'acl = "read"\n', "Datacenters": ["dc1", "dc2"]}),
}
_VERSIONS = ("Hash", "CreateIndex", "ModifyIndex", "UpdatedAt")


@pytest.fixture(scope="module")
def tab(api):  # noqa: F811
    with chromium() as browser:
        yield Visit(browser, f"{api.host}:{api.port}", MANAGEMENT)


def results(agent, tab, path, view, edit, action):
    """Make the same edit by the command and by the button. Return the object before, and after each."""

    def read():
        return {name: value for name, value in agent("GET", path)[1].items() if name not in _VERSIONS}

    def open_and_edit():
        tab.page.goto(f"{tab.origin}/ui/{view}")
        tab.page.evaluate("sessionStorage.removeItem('drafts')")  # the first edit was not saved by its button
        tab.page.reload()
        edit()

    before = read()
    open_and_edit()
    env = {**os.environ, "CONSUL_HTTP_ADDR": f"{agent.host}:{agent.port}", "CONSUL_HTTP_TOKEN": MANAGEMENT}
    done = run(["sh", "-c", f'rostra() {{ command {shlex.join(ROSTRA)} "$@"; }}\n{tab.command(action)}'], env=env)
    assert done.status == 0, done.err
    by_command = read()
    assert agent("PUT", "config" if path.startswith("config") else path, before)[0] == 200
    open_and_edit()
    tab.press(action)
    tab.page.locator("dialog").wait_for(state="detached")  # the editor closes once it has saved
    return before, by_command, read()


@pytest.mark.parametrize("kind", OBJECTS)
@pytest.mark.long
def test_acl_editor_keeps_hidden_fields_by_command_and_by_button(api, tab, kind):  # noqa: F811
    name, body = OBJECTS[kind]
    made = api.put(kind, Description="to be cleared", **body)
    row_id = made.get("AccessorID") or made["ID"]

    def edit():
        tab.field("Description").fill("")
        if kind != "policy":
            tab.field("Service identities").fill("web, db")

    view = f"acl?tab={name}&id={row_id}"
    before, by_command, by_button = results(api, tab, f"acl/{kind}/{row_id}", view, edit, f"Save {kind}")
    added = {} if kind == "policy" else {"ServiceIdentities": [*before["ServiceIdentities"], {"ServiceName": "db"}]}
    assert by_command == by_button == {**before, "Description": "", **added}


def test_intention_editor_keeps_hidden_fields_by_command_and_by_button(api, tab):  # noqa: F811
    for source in ("a", "b"):
        intention = {"SourceName": source, "DestinationName": "db", "Action": "allow", "Meta": {"Team_Name": "${x}"}}
        assert api("POST", "connect/intentions", intention)[0] == 200
    before, by_command, by_button = results(
        api,
        tab,
        "config/service-intentions/db",
        "intentions?source=a&destination=db",
        lambda: tab.field("Action").select_option("deny"),
        "Save intention",
    )
    first, second = before["Sources"]
    assert by_command == by_button == {**before, "Sources": [{**first, "Action": "deny"}, second]}
