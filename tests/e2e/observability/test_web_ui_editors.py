"""Tests single editors and views of the web UI. test_web_ui_mistakes.py tests what all have in common."""

import base64
import json
from pathlib import Path

import pytest

from tests.support.acl.default_deny import MANAGEMENT
from tests.support.acl.management import api  # noqa: F401 - a fixture
from tests.support.browser import ApiWithToken, Visit, chromium
from tests.support.processes import Api

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def browser():
    with chromium() as found:
        yield found


@pytest.fixture(scope="module")
def agent(api):  # noqa: F811
    found = ApiWithToken(Api(api.host, api.port), MANAGEMENT)
    found.done("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    return found


@pytest.fixture
def tab(browser, agent):
    visit = Visit(browser, agent.address, MANAGEMENT)
    with visit.context:
        yield visit
    assert visit.faults == []


def restricted(browser, api, rules):  # noqa: F811
    token = api.put("token", Policies=[{"ID": api.policy(rules)["ID"]}])
    return Visit(browser, f"{api.host}:{api.port}", token["SecretID"])


def save(tab, label="Save"):
    with tab.page.expect_response(lambda response: response.request.method == "PUT"):
        tab.press(label)


def test_text_keeps_its_line_ends_and_base64_is_a_choice(tab, agent):
    agent.done("/v1/kv/windows", b"a\r\nb\r\n")
    tab.open("kv?key=windows")
    tab.field("Value").fill("a\nhostname\n")
    save(tab)
    assert agent.get("/v1/kv/windows?raw").body == b"a\r\nhostname\r\n"

    tab.open("kv?key=pasted")
    copy = """(text) => {
        addEventListener("copy", (event) => (event.clipboardData.setData("text/plain", text), event.preventDefault()));
        document.execCommand("copy");
    }"""
    tab.page.evaluate(copy, "x\r\ny")
    tab.field("Value").press("Control+v")
    save(tab)
    assert agent.get("/v1/kv/pasted?raw").body == b"x\r\ny"

    agent.done("/v1/kv/mixed", b"a\r\nb\n")
    tab.open("kv?key=mixed")
    assert base64.b64decode(tab.field("Value (base64)").input_value()) == b"a\r\nb\n"
    assert not tab.field("Value (base64)").is_editable()
    tab.field("Edit the base64").check()
    tab.field("Value (base64)").fill("h!")
    tab.sees("This is not valid base64")


def test_confirmations_name_what_depends_on_the_object(tab, agent, api):  # noqa: F811
    session = agent.put("/v1/session/create", {"Name": "cron"}).json()["ID"]
    agent.done(f"/v1/kv/jobs/lock?acquire={session}", b"")
    agent.done("/v1/kv/jobs/deep/other", b"")
    policy = api.policy()
    api.put("token", Description="nightly job", Policies=[{"ID": policy["ID"]}])
    for view, label, texts in (
        ("kv?key=jobs/lock", "Delete", ("the key jobs/lock", f'"cron" ({session})', "another session")),
        ("kv?folder=jobs/", "Delete folder", ("It has 2 keys", "jobs/lock is locked")),
        (f"acl?tab=policies&id={policy['ID']}", "Delete", (policy["Name"], "nightly job")),
    ):
        tab.open(view)
        tab.press(label)
        tab.sees(*texts, within=".confirm")
        assert tab.violations() == []
        tab.press("Cancel")


@pytest.mark.long
def test_new_secret_stays_until_it_is_dismissed_and_no_draft_stores_one(tab, agent):
    tab.open("acl?id=new")
    tab.field("Expires after").fill("1d")
    tab.sees("A day is 24h", within="dialog")
    tab.field("Expires after").fill("24h")
    tab.press("Save token")
    secret = tab.page.inner_text(".notices pre")
    tab.page.keyboard.press("Escape")
    tab.press("Copy secret")
    tab.sees("Copied.", secret, within=".notices")
    accessor = ApiWithToken(agent, secret).get("/v1/acl/token/self").json()["AccessorID"]
    tab.press("Dismiss")

    tab.open(f"acl?id={accessor}")
    tab.sees(accessor, "Expires", within="dialog")
    tab.field("Description").fill("typed")
    tab.sees("unsaved changes", within="dialog")
    assert secret not in tab.page.evaluate("sessionStorage.drafts")
    tab.page.keyboard.press("Escape")
    tab.press("Log out")
    tab.sees("unsaved changes to the token", within=".confirm")


def test_likely_mistakes_get_a_warning_before_they_are_saved(tab, agent):
    tab.open("intentions?source=wbe&destination=aip")
    tab.sees('No service is named "wbe"', 'No service is named "aip"', within="dialog")
    tab.field("Action").select_option("L7 permissions")
    assert tab.field("Path match").input_value() == "PathExact"
    for path, warning in (("/orders ", "has a space"), ("/orders/*", "no wildcard")):
        tab.field("Path").fill(path)
        tab.sees(warning, within="dialog")
    tab.field("Path match").select_option("PathPrefix")
    tab.field("Path").fill("/orders")
    tab.sees("also matches /orders-admin", within="dialog")

    tab.open("config?new=true")
    resolver = {"Kind": "service-resolver", "Name": "empty", "Subsets": {"v1": {"Filter": "Service.Meta.v == 1"}}}
    tab.field("Entry (JSON)").fill(json.dumps(resolver))
    tab.sees("it selects none", within="dialog")
    assert agent.get("/v1/config/service-resolver/empty").status == 404


@pytest.mark.long
def test_builtin_name_and_a_value_above_the_default_limit_are_not_marked_as_invalid(tab):
    tab.open("acl?tab=policies")
    tab.page.get_by_role("link", name="builtin/global-read-only").click()
    assert tab.field("Name").get_attribute("aria-invalid") is None

    tab.open("kv?key=large")
    tab.field("Value").fill(600_000 * "x")
    tab.press("Save")
    tab.sees("kv_max_value_size", within=".notices")  # the agent decides, because its limit can be raised


def test_service_lists_every_intention_that_covers_it(tab, agent):
    for source, destination in (("ops", "*"), ("shop", "till"), ("other", "till-2")):
        agent.done(f"/v1/connect/intentions/exact?source={source}&destination={destination}", {"Action": "allow"})
    tab.open("services?name=till")

    tab.page.locator("main").get_by_role("link", name="Intentions").click()

    tab.sees("ops", "shop", within="table")
    assert "other" not in tab.page.inner_text("table")


@pytest.mark.long
def test_new_subset_gets_a_weight_and_a_sorted_row_stays_while_it_is_edited(tab, agent):
    resolver = {"Kind": "service-resolver", "Name": "cart", "Subsets": {"v1": {}, "v2": {}, "v3": {}}}
    splits = [{"Weight": 75, "ServiceSubset": "v1"}, {"Weight": 25, "ServiceSubset": "v2"}]
    agent.done(
        "/v1/config/apply", {"Write": [resolver, {"Kind": "service-splitter", "Name": "cart", "Splits": splits}]}
    )
    tab.open("services?name=cart&tab=routing&subsets-by=Weight, %")

    tab.field("Weight of cart v2").fill("")
    tab.field("Weight of cart v2").press_sequentially("90")
    tab.field("Weight of cart v3").fill("5")
    tab.sees("add up to 105")
    tab.field("Weight of cart v1").fill("5")
    save(tab, "Save weights")

    assert [one["Weight"] for one in agent.get("/v1/config/service-splitter/cart").json()["Splits"]] == [5, 90, 5]
    with tab.page.expect_download() as download:
        tab.page.get_by_role("region", name="Subsets").get_by_role("button", name="JSON").click()
    assert {"Rate (per second)", "p99 (ms)"} <= json.loads(Path(download.value.path()).read_text())[0].keys()


@pytest.mark.long
def test_gateways_of_each_kind_show_their_routes_or_say_what_is_hidden(tab, agent, browser, api):  # noqa: F811
    listener = {"Port": 8443, "Protocol": "http"}
    rules = [{"Services": [{"Name": "menu"}]}]
    entries = [
        {"Kind": "ingress-gateway", "Name": "in", "Listeners": [listener | {"Services": [{"Name": "menu"}]}]},
        {
            "Kind": "terminating-gateway",
            "Name": "out",
            "Services": [{"Name": "bank", "SNI": "bank.test", "CAFile": "/ca"}],
        },
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener | {"Name": "http"}]},
        {"Kind": "http-route", "Name": "bound", "Parents": [{"Name": "edge"}], "Rules": rules},
        {"Kind": "http-route", "Name": "stray", "Parents": [{"Name": "egde"}], "Rules": rules},
    ]
    agent.done("/v1/config/apply", {"Write": entries})

    tab.open("services?name=in&tab=routing", "8443", "menu", "ingress-gateway/in")
    tab.open("services?name=out&tab=routing", "bank.test", "terminating-gateway/out")
    for view in ("overview", "gateways"):
        tab.open(view)
        tab.sees("http-route/stray", within='[aria-label="Routes with problems"]')
        assert "http-route/bound" not in tab.page.inner_text('section[aria-label="Routes with problems"]')
    other = restricted(browser, api, 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }')
    with other.context:
        other.open("services?name=edge&tab=routing", "You need mesh:read to see the routes")


@pytest.mark.long
def test_lock_says_that_its_holder_is_hidden_and_how_long_it_stays_closed(tab, agent, browser, api):  # noqa: F811
    session, _ = (agent.put("/v1/session/create", {"Name": "twin"}).json()["ID"] for _ in range(2))
    agent.done(f"/v1/kv/leader?acquire={session}", b"")
    other = restricted(browser, api, 'key_prefix "" { policy = "read" }')
    with other.context:
        other.open("kv?key=leader", "You need session:read")

    tab.open("kv?key=leader")
    tab.page.get_by_role("link", name="twin").click()
    tab.sees(session)
    assert tab.page.get_by_role("button", name="Invalidate", exact=True).count() == 1
    tab.press("Invalidate")
    tab.confirm()
    tab.open("kv?key=leader", "Closed for another")


@pytest.mark.long
def test_opened_key_is_in_view_in_a_narrow_window_and_keeps_the_filter(tab, agent):
    agent.done("/v1/txn", [{"KV": {"Verb": "set", "Key": f"many/k{n}"}} for n in range(30)])
    tab.page.set_viewport_size({"width": 375, "height": 760})
    tab.open("kv?folder=many/&keys=k")

    tab.page.get_by_role("link", name="k0", exact=True).click()

    assert tab.field("Value").bounding_box()["y"] < 760
    assert tab.page.evaluate("document.activeElement.className") == "opened"
    assert tab.field("Filter Keys").input_value() == "k"


def test_keeping_a_draft_neither_opens_a_deleted_deny_nor_restores_a_revoked_policy(tab, agent, api):  # noqa: F811
    exact = "/v1/connect/intentions/exact?destination=safe&source="
    for source, action in (("thief", "deny"), ("owner", "allow")):
        agent.done(f"{exact}{source}", {"Action": action})
    tab.open("intentions?source=Thief&destination=safe")
    tab.field("Description").fill("never")
    agent.request("DELETE", f"{exact}thief")
    tab.sees("This was deleted after")
    tab.page.reload()
    tab.press("Keep my changes")
    save(tab, "Save intention")
    assert agent.get(f"{exact}Thief").json()["Action"] == "deny"

    token = api.put("token", Policies=[{"Name": "global-management"}])
    tab.open(f"acl?id={token['AccessorID']}")
    tab.page.get_by_role("group", name="Policies").get_by_label("two").check()
    api.put(f"token/{token['AccessorID']}", Policies=[{"Name": "one"}])
    tab.press("Keep my changes")
    save(tab, "Save token")
    assert [one["Name"] for one in api("GET", f"acl/token/{token['AccessorID']}")[1]["Policies"]] == ["one", "two"]


@pytest.mark.long
def test_token_that_is_created_again_keeps_its_expiry(tab, api):  # noqa: F811
    token = api.put("token", ExpirationTTL="1h")
    tab.open(f"acl?id={token['AccessorID']}")
    tab.field("Description").fill("again")
    api("DELETE", f"acl/token/{token['AccessorID']}")
    tab.press("Keep my changes")
    tab.field("Expires after").fill("0h")
    tab.sees("Enter at least 1m")
    tab.field("Expires after").fill("")

    save(tab, "Save token")

    [made] = [one for one in api("GET", "acl/tokens")[1] if one["Description"] == "again"]
    assert made["ExpirationTime"] == token["ExpirationTime"]


@pytest.mark.long
def test_indirect_harm_is_named_before_it_is_done(tab, agent, api):  # noqa: F811
    policy = api.policy('key_prefix "secret/" { policy = "deny" }')
    api.put("token", Description="contractor", Policies=[{"ID": policy["ID"]}])
    tab.open(f"history?undo={policy['CreateIndex']}")
    tab.press("Undo")
    tab.sees("contractor", "also its denies", within=".confirm")
    tab.press("Cancel")

    agent.done("/v1/config", {"Kind": "service-resolver", "Name": "idle", "Subsets": {"v1": {}}})
    tab.open("services?name=idle&tab=routing")
    tab.field("Weight of idle v1").fill("100")
    tab.sees("it selects none", within="form")
