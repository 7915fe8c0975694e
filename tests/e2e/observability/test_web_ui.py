"""The web UI in Chromium, on a real cluster with ACLs, real Envoys and their traffic.

Screenshots go to build/page/. With ROSTRA_RECORD_PICTURES=1, those of the README go to docs/pictures/.
"""

import base64
import csv
import json
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from rostra.runtime.clients.client_tls import client_context
from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.browser import ApiWithToken, Visit, chromium
from tests.support.processes import REPO, ROSTRA, ProcessCluster, Processes, eventually, free_port, new_host, run
from tests.support.real_consul import needs_consul, running_consul
from tests.support.traffic import App, At, ask, calling, needs_envoy, over_tls, reaches

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

ALLOWED = {
    "api": ["web", "mobile"],
    "search": ["web"],
    "orders": ["api"],
    "stock": ["api", "search"],
    "billing": ["orders"],
}
DENIED = [("reports", "billing"), ("reports", "stock")]
#: Each with what it shows once its data is there.
VIEWS = {
    "overview": ("connection refused", "reports", "failure tolerance", "Time"),
    "services": ("mail", "sidecar", "%", "no inbound traffic"),
    "services?name=mail": ("connection refused", "excluded", "relay", "team=post"),
    "services?name=api&tab=routing": ("subset v2", "Save weights"),
    "services?name=api&tab=traffic": ("mobile", "mTLS", "api v2", "p99 latency"),
    "services?name=mail&tab=history": ("passing → critical", "connection refused", "registered"),
    "services?name=edge&tab=routing": ("shop.example.com", "CN=shop", "Bound"),
    "services?name=api&node=c1&id=api": ("api-sidecar-proxy", "orders", "version=v1", "Serf Health Status"),
    "topology": ("reports", "2/2 passing", "mTLS"),
    "topology?service=billing&source=reports&destination=billing": ("Decisiondenied", "Error rate"),
    "flows?by=decisions": ("reports", "allowed"),
    "intentions": ("mobile",),
    "intentions?tab=matrix": ("any other",),
    "intentions?source=web&destination=api": ("No lint warnings", "in the last 14 days"),
    "intentions?source=web&destination=files": ("Permission 1", "Header name", "in the last 14 days"),
    "gateways": ("edge", "api-gateway", "*.example.com"),
    "config": ("service-splitter", "http-route", "NoMatchingParent"),
    "config?entry=http-route/shop": ("Hostnames", "Bound"),
    "nodes": ("client", "legacy"),
    "nodes?name=c1": ("Expires20", "Mesh roots", "billing"),
    "nodes?name=s1&tab=lock-sessions": ("scheduler", "15s", "Invalidate"),
    "kv?key=shop/leader": ("Locked by", "scheduler", "Valid JSON"),
    "history?kind=config": ("service-splitter/api",),
    "acl": ("global-management",),
    "acl?id=new": ("Service identities", "read-only"),
    "acl?tab=explain&on=web": ("Result: allowed", "global-management"),
    "acl?tab=auth-methods": ("pipeline", "Build jobs"),
    "acl?tab=auth-methods&id=pipeline": ("value.team == post", "BoundIssuer", "group → team", "5m"),
    "ca": ("active", "c1"),
    "servers": ("leader", "healthy", "B of"),
    "audit?kind=kv": ("key=shop/leader",),
    "login": ("ACL token",),
}
LESSER = {view for view in VIEWS if "tab=" in view or view.startswith(("acl?", "topology?", "services?", "config?"))}
#: A permission with every kind of field, including one that the form has no control for.
PERMISSION = {
    "Action": "allow",
    "HTTP": {"PathPrefix": "/v1", "Header": [{"Name": "x-team", "Exact": "a", "IgnoreCase": True}], "Methods": ["GET"]},
    "JWT": {"Providers": [{"Name": "sso", "VerifyClaims": [{"Path": ["role"], "Value": "admin"}]}]},
}


class Shop:
    """Three servers, of which one serves the page, and a client with the services."""

    def __init__(self, processes: Processes, stack: ExitStack) -> None:
        self.cluster = ProcessCluster(processes, ["s1", "s2", "s3"], ["c1"], CLOSED)
        self.cluster.start()
        self.api, self.local = (ApiWithToken(self.cluster.agents[name].api, MANAGEMENT) for name in ("s1", "c1"))
        eventually("all are there", lambda: len(self.local.get("/v1/catalog/nodes").json()) == 4, 40)
        eventually("the entries are taken", lambda: self.api.put("/v1/config/apply", {"Write": _entries()}).json(), 20)
        pairs = [(source, to) for to, sources in ALLOWED.items() for source in sources] + DENIED
        host = self.cluster.hosts["c1"]
        self.ways: dict[tuple[str, str], At] = {pair: (host, free_port(host)) for pair in pairs}
        for name in sorted({"api-2", *(name for pair in pairs for name in pair)}):
            self._serve(stack.enter_context(closing(App(new_host(), name))), free_port(host))
        self._add_gateway(processes.directory, host)
        for pair in pairs:
            eventually(f"{pair} is answered", partial(self._is_counted, *pair), 20, 0.2)
        eventually("the gateway serves its certificate", self.gateway_serves, 20, 0.2)
        for status in ("passing", "critical"):
            self.register("mail", status, "connection refused", Tags=["relay"], Meta={"team": "post"})
        session = self.api.put("/v1/session/create", {"Name": "scheduler", "Checks": [], "NodeChecks": []}).json()["ID"]
        self.api.done(f"/v1/kv/shop/leader?acquire={session}", {"host": "c1"})
        public_key = run(["openssl", "pkey", "-in", "shop.key", "-pubout"], cwd=processes.directory).out
        config = {"JWTValidationPubKeys": [public_key], "BoundIssuer": "ci", "ClaimMappings": {"group": "team"}}
        self.method = {"Type": "jwt", "Description": "Build jobs", "MaxTokenTTL": "5m", "Config": config}
        self.api.done("/v1/acl/auth-method", self.method | {"Name": "pipeline"})
        rule = {"AuthMethod": "pipeline", "Selector": "value.team == post", "BindType": "service", "BindName": "mail"}
        self.api.done("/v1/acl/binding-rule", rule)

    def _serve(self, app: App, sidecar_port: int) -> None:
        name, _, version = app.name.partition("-")
        upstreams = [
            {"DestinationName": to, "LocalBindAddress": host, "LocalBindPort": port}
            for (source, to), (host, port) in self.ways.items()
            if source == app.name
        ]
        proxy = {"LocalServiceAddress": app.host, "Upstreams": upstreams}
        sidecar = {"Port": sidecar_port, "Checks": [{"Name": "up", "TTL": "1h", "Status": "passing"}], "Proxy": proxy}
        service = {"ID": app.name, "Name": name, "Port": app.port, "Meta": {"version": f"v{version or 1}"}}
        self.local.done("/v1/agent/service/register", service | {"Connect": {"SidecarService": sidecar}})

    def _add_gateway(self, directory: Path, host: str) -> None:
        words = "req -x509 -newkey rsa:2048 -nodes -keyout shop.key -out shop.pem -subj /CN=shop -days 10"
        assert run(["openssl", *words.split()], cwd=directory).status == 0
        pem, key = ((directory / name).read_text() for name in ("shop.pem", "shop.key"))
        self.gateway = host, free_port(host)
        listener = {"Name": "https", "Port": self.gateway[1], "Protocol": "http", "Hostname": "*.example.com"}
        tls = {"TLS": {"Certificates": [{"Name": "shop"}]}}
        staff = {
            "Matches": [{"Path": {"Match": "prefix", "Value": "/find"}}],
            "Services": [{"Name": "search", "Weight": 3}, {"Name": "stock"}],
        }
        route = {"Kind": "http-route", "Hostnames": ["shop.example.com"]}
        entries = [
            {"Kind": "inline-certificate", "Name": "shop", "Certificate": pem, "PrivateKey": key},
            {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener | tls]},
            route | {"Name": "shop", "Parents": [{"Name": "edge"}], "Rules": [{"Services": [{"Name": "api"}]}, staff]},
            route | {"Name": "stray", "Parents": [{"Name": "edge", "SectionName": "gone"}], "Rules": [staff]},
        ]
        self.api.done("/v1/config/apply", {"Write": entries})
        self.local.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})

    def gateway_serves(self) -> bool:
        found = self.api.get("/v1/internal/page/gateway-certificates/edge").json()["Certificates"]
        return [one.get("Subject") for one in found] == ["CN=shop"]

    def _is_counted(self, source: str, to: str) -> bool:
        answer = ask(self.ways[source, to])
        if (source, to) not in DENIED:
            return answer.status == 200
        return bool(self.api.get(f"/v1/connect/flows?denied&source={source}&destination={to}").json()["Flows"])

    def register(self, name: str, status: str, output: str, node: str = "legacy", **more: Any) -> None:
        check = {"CheckID": name, "Name": "port", "ServiceID": name, "Status": status, "Output": output}
        service = {"ID": name, "Service": name, "Port": 25, **more}
        self.api.done(
            "/v1/catalog/register", {"Node": node, "Address": "192.0.2.7", "Service": service, "Check": check}
        )

    def call_all(self) -> None:
        for at in self.ways.values():
            ask(at)

    def shell(self, command: str) -> None:
        env = {**os.environ, "CONSUL_HTTP_ADDR": self.api.address, "CONSUL_HTTP_TOKEN": MANAGEMENT}
        done = run(["sh", "-c", f'rostra() {{ command {shlex.join(ROSTRA)} "$@"; }}\n{command}'], env=env)
        assert done.status == 0, (command, done.err)


def _entries() -> list[Any]:
    subsets = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
    splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
    keys = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": 43 * "A"}]}).encode()
    beta = {"Match": {"HTTP": {"PathPrefix": "/beta"}}, "Destination": {"ServiceSubset": "v2"}}
    return [
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        {"Kind": "service-resolver", "Name": "api", "Subsets": subsets},
        {"Kind": "service-splitter", "Name": "api", "Splits": splits},
        {"Kind": "service-router", "Name": "api", "Routes": [beta]},
        {"Kind": "jwt-provider", "Name": "sso", "JSONWebKeySet": {"Local": {"JWKS": base64.b64encode(keys).decode()}}},
        {"Kind": "service-intentions", "Name": "files", "Sources": [{"Name": "web", "Permissions": [PERMISSION]}]},
        *(
            {"Kind": "service-intentions", "Name": to, "Sources": [{"Name": one, "Action": "allow"} for one in sources]}
            for to, sources in ALLOWED.items()
        ),
    ]


@pytest.fixture(scope="module")
def browser(module_processes: Processes) -> Iterator[Any]:
    with chromium() as found:
        yield found


@pytest.fixture(scope="module")
def shop(browser: Any, module_processes: Processes) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(module_processes, stack)


@pytest.fixture(scope="module")
def kept_tab(browser: Any, shop: Shop) -> Visit:
    return Visit(browser, shop.api.address, MANAGEMENT)


@pytest.fixture
def tab(kept_tab: Visit, shop: Shop) -> Iterator[Visit]:
    shop.call_all()
    kept_tab.faults.clear()
    kept_tab.page.set_viewport_size({"width": 1360, "height": 860})
    kept_tab.page.emulate_media(color_scheme="light")
    yield kept_tab
    kept_tab.open("login")
    for button in reversed(kept_tab.page.locator(".notices button, .unsaved button").filter(has_text="Dis").all()):
        button.dispatch_event("click")
    assert kept_tab.faults == []


@pytest.fixture
def visitor(browser: Any, shop: Shop) -> Iterator[Visit]:
    visit = Visit(browser, shop.api.address)
    with visit.context:
        yield visit
    assert visit.faults == []


def shoot(tab: Visit, name: str, directory: str = "build/page") -> None:
    tab.page.screenshot(path=REPO / directory / f"{name.translate(str.maketrans('?&=/', '----'))}.png")


@pytest.mark.parametrize("view", [pytest.param(view, marks=[pytest.mark.long] * (view in LESSER)) for view in VIEWS])
@pytest.mark.long
def test_view_shows_the_cluster_and_passes_axe(tab: Visit, view: str) -> None:
    tab.open(view, *VIEWS[view])
    shoot(tab, view)
    assert tab.violations() == []


@pytest.mark.parametrize(
    "view", [view if view in ("overview", "topology") else pytest.param(view, marks=pytest.mark.long) for view in VIEWS]
)
def test_view_fits_a_phone_in_dark_mode(tab: Visit, view: str) -> None:
    tab.page.set_viewport_size({"width": 375, "height": 760})
    tab.page.emulate_media(color_scheme="dark")
    tab.open(view, *VIEWS[view])
    shoot(tab, f"phone-{view}")
    assert not tab.is_wider_than_the_window()
    assert tab.page.evaluate("[...document.querySelectorAll('header a')].every((a) => a.offsetLeft < innerWidth)")
    assert tab.violations() == []


@pytest.mark.long
def test_the_pictures_of_the_readme_show_real_traffic(tab: Visit, shop: Shop) -> None:
    directory = "docs/pictures" if os.environ.get("ROSTRA_RECORD_PICTURES") else "build/page/readme"
    with ExitStack() as stack:
        calls = [
            stack.enter_context(calling(at, 2 if pair in DENIED else 0.03 + i / 50))
            for i, (pair, at) in enumerate(shop.ways.items())
        ]
        wanted = 100 if os.environ.get("ROSTRA_RECORD_PICTURES") else 15  # the charts need several minutes
        eventually(
            "rates have traffic behind them", lambda: all(one.total() >= wanted for one in calls), 3 * wanted, 0.2
        )
        tab.open("topology?since=1m", *VIEWS["topology"])
        shoot(tab, "topology", directory)
        tab.open("services?name=api&tab=traffic&since=5m", *VIEWS["services?name=api&tab=traffic"])
        shoot(tab, "canary", directory)
        tab.page.emulate_media(color_scheme="dark")
        tab.open("topology?since=1m&source=reports&destination=billing", "Decisiondenied")
        tab.press("Allow…")
        tab.sees("After", "No lint warnings")
        shoot(tab, "allow", directory)


def test_a_service_is_one_box_of_the_topology_however_it_is_spelled(tab: Visit) -> None:
    tab.open("topology?service=BILLING", "reports")
    tab.sees("billing", "1/1 passing", within=".box.chosen")


def test_denied_edge_is_explained_simulated_and_allowed_by_keyboard(tab: Visit, shop: Shop) -> None:
    tab.open("topology")
    tab.page.locator('.edge.bad[aria-label^="reports to stock"]').press("Enter")
    tab.sees("Decisiondenied", "default", within="dialog")
    tab.page.get_by_text("Allow…").press("Enter")
    tab.sees("reports → stock", "denied", "allowed", within="dialog tr")
    assert ask(shop.ways["reports", "stock"]).status != 200
    tab.page.get_by_role("button", name="Save intention").press("Enter")
    reaches(shop.ways["reports", "stock"], "stock")
    reaches(shop.ways["api", "stock"], "stock")
    tab.page.keyboard.press("Escape")
    tab.page.wait_for_url("**/ui/topology")
    # The denials are still in the time range, but the edge is drawn by the current intention.
    tab.sees("/s", within='.edge:not(.bad)[aria-label^="reports to stock"]')
    tab.sees("denied", within='.edge.bad[aria-label^="reports to billing"]')


@pytest.mark.long
def test_allowing_a_denied_request_opens_its_route_and_no_more(tab: Visit, shop: Shop) -> None:
    at = shop.ways["web", "search"]
    only_reads = [{"Action": "allow", "HTTP": {"Methods": ["GET"]}}]
    shop.api.done("/v1/connect/intentions/exact?source=web&destination=search", {"Permissions": only_reads})
    eventually("it is denied", lambda: ask(at, "/index/17/words", "PUT").status == 403)
    tab.open("topology?service=search")
    tab.page.locator('.edge:is(.bad, .warn)[aria-label^="web to search"] text').first.click()
    tab.sees("decision for PUT /index/*/words", "Decisiondenied")
    tab.press("Allow…")
    tab.press("Save intention")
    eventually("it is allowed", lambda: ask(at, "/index/18/words", "PUT").status == 200)
    eventually("others are not", lambda: ask(at, "/index/18/owner", "PUT").status == 403)


def test_allowing_a_row_of_the_flows_opens_that_route_and_no_other(tab: Visit, shop: Shop) -> None:
    at = shop.ways["api", "orders"]
    exact = "/v1/connect/intentions/exact?source=api&destination=orders"
    outsiders = {"Action": "deny", "HTTP": {"PathPrefix": "/", "Header": [{"Name": "x-ext", "Present": True}]}}
    home = {"Action": "allow", "HTTP": {"PathExact": "/", "Methods": ["GET"]}}
    reads = {"Action": "deny", "HTTP": {"Methods": ["GET"]}}
    shop.api.done(exact, {"Permissions": [outsiders, home, reads]})
    for path, method in (("/reports", "GET"), ("/admin", "DELETE")):
        eventually("it is denied", lambda: ask(at, path, method).status == 403)  # noqa: B023
    tab.open("flows?by=routes&source=api&destination=orders&denied=true", "/reports", "/admin")

    tab.page.locator("tr", has_text="/reports").get_by_role("link", name="Why?").press("Enter")
    tab.sees("Current decision for GET /reports", "Decisiondenied", within="dialog")
    tab.press("Allow…")
    tab.press("Save intention")

    eventually("it is allowed", lambda: ask(at, "/reports").status == 200)
    assert ask(at, "/admin", "DELETE").status == 403
    added = {"Action": "allow", "HTTP": {"PathExact": "/reports", "Methods": ["GET"]}}
    assert shop.api.get(exact).json()["Permissions"] == [outsiders, home, added, reads]
    tab.open("topology?source=api&destination=orders")
    tab.sees("Current decision for DELETE /admin", "Allow…", within="dialog")
    shop.api.done(exact, {"Action": "allow"})


def test_filter_finds_what_a_table_shows(tab: Visit) -> None:
    tab.open("flows?by=subsets&source=web&flows=0%25 v1", "api")
    tab.field("Filter Flows").fill(str(datetime.now(UTC).year))
    tab.sees("No rows match the filter")


def test_intention_draft_is_linted_and_does_not_overwrite_concurrent_edits(tab: Visit, shop: Shop) -> None:
    tab.open("intentions?new=true")
    tab.field("Source").fill("*")
    tab.field("Destination").fill("vault")
    tab.press("Continue")
    tab.sees("every service may call vault")
    tab.field("Description").fill("mine")
    shop.api.done("/v1/connect/intentions/exact?source=web&destination=vault", {"Action": "allow"})
    tab.press("Save intention")
    tab.sees("Nothing was saved", "Keep my changes")
    tab.press("Discard my changes")
    tab.field("Action").select_option("L7 permissions")
    tab.field("Test method").fill("POST")
    tab.sees("Decisiondenied", "Permissions[0]")
    shop.shell(tab.command("Save intention"))
    tab.open("intentions?source=web&destination=vault")
    tab.field("Action").select_option("remove")
    tab.press("Delete intention")
    tab.confirm()
    tab.page.wait_for_url("**/ui/intentions")
    (left,) = shop.api.get("/v1/config/service-intentions/vault").json()["Sources"]
    assert left["Name"] == "*"
    assert left["Permissions"][0]["HTTP"]["Methods"] == ["GET"]


def test_intention_shows_its_owner_in_the_list_and_the_editor(tab: Visit, shop: Shop) -> None:
    exact = "/v1/connect/intentions/exact?source=owned&destination=ledger"
    shop.api.done(exact, {"Action": "allow", "Meta": {"owner": "rostra.rostra.site"}})
    tab.open("intentions")
    tab.sees("rostra.rostra.site")
    tab.open("intentions?source=owned&destination=ledger")
    tab.sees('belongs to "rostra.rostra.site"')
    tab.field("Action").select_option("remove")
    tab.press("Delete intention")
    tab.confirm()
    tab.page.wait_for_url("**/ui/intentions")


def test_copied_flows_command_returns_the_displayed_rows(tab: Visit, shop: Shop) -> None:
    tab.open("flows?by=decisions&source=web&denied=true")
    tab.press("Copy as CLI")
    tab.sees("mesh edges -since=5m -src=web -denied -by=source,destination,decision,rule", within="pre")


def test_weights_are_changed_by_hand(tab: Visit, shop: Shop) -> None:
    tab.open("services?name=api&tab=routing")
    tab.field("Weight of api v2").fill("25")
    tab.press("Save weights")
    tab.sees("75%", "25%", within=".graph")
    assert [one["Weight"] for one in shop.api.get("/v1/config/service-splitter/api").json()["Splits"]] == [75, 25]


@pytest.mark.long
def test_health_updates_live_in_more_tabs_than_the_browser_connection_limit(tab: Visit, shop: Shop) -> None:
    shop.register("queue", "passing", "is empty")
    with ExitStack() as stack:
        pages = [stack.enter_context(tab.context.new_page()) for _ in range(3)]
        for page in pages:
            page.goto(f"{tab.origin}/ui/services?name=queue", timeout=45_000)  # less than a blocking query waits
            page.get_by_text("is empty").wait_for()
        shop.register("queue", "warning", "fills up")
        for page in pages:
            page.get_by_text("is warning: fills up").wait_for()


def test_a_failing_check_reaches_the_list_of_services_and_the_last_changes(tab: Visit, shop: Shop) -> None:
    shop.register("queue", "warning", "fills up")
    tab.open("services?services=queue", "warning")
    shop.register("queue", "critical", "is full")
    tab.sees("critical")
    tab.open("overview")
    tab.sees("critical", "queue", within='[aria-label="Changes in the last hour"] tr')


@pytest.mark.long
def test_maintenance_is_no_problem_and_services_are_filtered(tab: Visit, shop: Shop) -> None:
    shop.api.done("/v1/agent/service/register", {"Name": "batch", "Meta": {"external-source": "nomad"}})
    shop.api.done("/v1/agent/service/maintenance/batch?enable=true&reason=new+disk")
    tab.open("overview", "1 in maintenance", "new disk")
    shoot(tab, "maintenance-overview")
    assert "batch" not in tab.page.inner_text('section[aria-label="Failing checks"]')
    for view in ("nodes?nodes=s1", "services?name=batch", "services?health=maintenance", "services?source=nomad"):
        tab.open(view)
        tab.sees("maintenance", within="td .info")
        shoot(tab, f"maintenance-{view}")
        assert tab.page.locator("main .bad").count() == 0, view
    assert tab.page.locator("tbody a").all_inner_texts() == ["batch"]
    tab.field("Kind").select_option("api-gateway")
    tab.sees("No services match")
    tab.field("Source").select_option("")
    assert tab.page.locator("tbody a").all_inner_texts() == ["edge"]
    shop.api.done("/v1/agent/service/deregister/batch")


def test_narrow_window_folds_the_menu_and_shows_the_whole_graph(tab: Visit) -> None:
    tab.open("topology", *VIEWS["topology"])
    tab.page.set_viewport_size({"width": 390, "height": 800})
    inside = """() => {
        const frame = document.querySelector(".graph").getBoundingClientRect();
        const boxes = [...document.querySelectorAll(".box")].map((box) => box.getBoundingClientRect());
        return boxes.every((box) => box.left >= frame.left && box.right <= frame.right && box.bottom <= frame.bottom);
    }"""
    eventually("all services are in the frame", lambda: tab.page.evaluate(inside))
    shoot(tab, "narrow-topology")
    assert tab.page.locator("header").bounding_box()["height"] < 60
    tab.press("Menu")
    shoot(tab, "narrow-menu")
    tab.page.get_by_role("link", name="Nodes").click()
    tab.page.locator("header nav").wait_for(state="hidden")


def test_changes_are_marked_on_the_error_and_latency_charts(tab: Visit, shop: Shop) -> None:
    shop.api.done("/v1/config", {"Kind": "service-defaults", "Name": "search", "Meta": {"team": "find"}})
    tab.open("services?name=search&tab=traffic")

    def names_the_change(title: str) -> bool:
        chart = tab.page.get_by_role("figure", name=title, exact=True)
        chart.locator(".mark").first.hover(force=True)  # it moves every minute
        return "service-defaults/search" in chart.inner_text()

    for title in ("Error rate", "Latency"):
        eventually(f"{title} has the mark", partial(names_the_change, title), 30)
    shoot(tab, "marks")


def test_versions_show_a_diff_as_text_and_a_rollback_does_only_what_it_previewed(tab: Visit, shop: Shop) -> None:
    tab.open("history?key=site/page", "history enable")
    shop.api.done("/v1/rostra/history/prefix/site/")
    first = b"title\nold\nsame\nend"
    for key, value in (("other", b""), ("page", first), ("page", "title\n<img src=x>\u202e\nsame\nnew\nend".encode())):
        shop.api.done(f"/v1/kv/site/{key}", value)
    tab.open("kv?key=site/page")
    for name in ("Versions", "Diff"):
        tab.page.get_by_role("link", name=name, exact=True).first.click()
    tab.sees("- old", within="dialog del")
    assert tab.page.locator("dialog ins").all_inner_texts() == ["+ <img src=x>\\u{202e}", "+ new"]
    shoot(tab, "versions-diff")
    assert tab.violations() == []
    tab.press("Close")
    shoot(tab, "versions")
    tab.page.get_by_role("link", name="Roll back to this").click()
    tab.sees("+ old", within="dialog ins")
    shop.api.done("/v1/kv/site/page", b"meanwhile")
    tab.press("Roll back")
    tab.sees("- meanwhile", within="dialog del")
    shoot(tab, "versions-conflict")
    tab.press("Roll back")
    tab.page.locator("dialog").wait_for(state="detached")
    shop.api.request("DELETE", "/v1/kv/site/?recurse")
    tab.open("history?kind=key")
    tab.page.get_by_role("link", name="site/", exact=True).click()
    tab.page.get_by_role("link", name="Roll back to before").first.click()
    tab.sees("site/other", within="dialog")
    shoot(tab, "versions-tree")
    shop.shell(tab.command("Roll back 2 keys"))
    assert shop.api.get("/v1/kv/site/page?raw").body == first


@pytest.mark.parametrize(
    ("name", "route", "body"),
    [
        ("service-defaults/gone", "config", {"Kind": "service-defaults", "Name": "gone"}),
        ("web => gone", "connect/intentions/exact?source=web&destination=gone", {"Action": "deny"}),
        ("gone", "acl/policy", {"Name": "gone", "Rules": 'key "a" {\n  policy = "read"\n}'}),
    ],
)
@pytest.mark.long
def test_timeline_leads_to_the_rollback_of_a_deletion(tab: Visit, shop: Shop, name: str, route: str, body: Any) -> None:
    made = shop.api.put(f"/v1/{route}", body).json()
    where = f"/v1/{route}"
    if "?" not in route:
        object_id = name if made is True else made["ID"]
        where += f"/{object_id}"
    assert shop.api.request("DELETE", where).status == 200
    tab.open("history")
    shoot(tab, "history")
    tab.page.locator('a[href^="/ui/history?"]').get_by_text(name, exact=True).first.click()
    tab.page.get_by_role("link", name="Roll back to this").first.click()
    command = tab.command("Roll back")
    shoot(tab, f"versions-{route[:4]}")
    shop.shell(command)
    assert shop.api.get(where).status == 200


def test_list_of_changes_leads_to_an_undo_that_counts_deletions_first(tab: Visit, shop: Shop) -> None:
    shop.api.done("/v1/rostra/history/prefix/cart/")
    shop.api.done("/v1/kv/cart/a", b"kept")
    writes = [{"KV": {"Verb": "set", "Key": f"cart/{name}"}} for name in "abcde"]
    shop.api.done("/v1/txn", writes)
    shop.api.done("/v1/kv/cart/b", b"<img src=x>")
    tab.open("history?kind=key&changes=cart/", "Value: (none) → <img src=x>")
    tab.page.locator("tr", has_text="5 keys").get_by_role("link", name="Undo").click()
    tab.sees("delete 3, change 1 and create 0", "Cannot be restored", within="dialog")
    shoot(tab, "undo-partial")
    assert tab.violations() == []
    tab.press("Undo, and skip 1 object")
    tab.page.locator("dialog").wait_for(state="detached")
    assert shop.api.get("/v1/kv/cart/?keys").json() == ["cart/a", "cart/b"]

    intention = "/v1/connect/intentions/exact?source=*&destination=cart"
    for action in ("deny", "allow"):
        shop.api.done(intention, {"Action": action})
    tab.open("services?name=web&tab=history")
    tab.page.locator("tr", has_text="Action: deny → allow").first.get_by_role("link", name="Undo").click()
    command = tab.command("Undo")
    shoot(tab, "undo")
    shop.shell(command)
    assert shop.api.get(intention).json()["Action"] == "deny"


def choose_range(tab: Visit, since: str, until: str) -> None:
    tab.field("Time range").select_option("custom")
    tab.field("From").fill(since)
    tab.field("To").fill(until)
    tab.press("Apply")


@pytest.mark.long
def test_failing_instance_is_named_and_a_past_range_applies_to_every_tab(tab: Visit, shop: Shop) -> None:
    port = shop.local.get("/v1/agent/service/api-2-sidecar-proxy").json()["Port"]
    rows = [[["batch", "allowed", "", "", port], "failed", [41, 41, 0, 0, 0]]]
    shop.local.done("/v1/agent/connect/flows/api-2-sidecar-proxy", {"Flows": rows})
    tab.open("services?name=api&tab=traffic&since=5m")
    tab.sees("api-2", within='[aria-label="Traffic by instance"] tbody tr:first-child:has(.bad)')
    tab.page.get_by_role("table", name="Traffic by instance").scroll_into_view_if_needed()
    shoot(tab, "instances")
    choose_range(tab, *(time.strftime("%Y-%m-%dT%H:%M", time.localtime(time.time() - 3600 * ago)) for ago in (9, 7)))
    tab.page.reload()
    tab.sees("No traffic in this time range", "Error rate", "api-2")
    shoot(tab, "past")
    tab.page.get_by_role("link", name="history", exact=True).click()
    tab.sees("No changes in this time range")
    tab.page.get_by_role("link", name="Flows", exact=True).click()
    tab.sees("No matching traffic")
    tab.press("Copy as CLI")
    tab.sees("-until=", within="pre")
    shop.shell(tab.page.inner_text("pre"))
    tab.page.set_viewport_size({"width": 375, "height": 760})
    shoot(tab, "phone-past")
    assert not tab.is_wider_than_the_window()


@pytest.mark.long
def test_audit_has_a_time_range(tab: Visit) -> None:
    tab.open("audit?kind=kv&limit=1&outcome=applied&actor=Bootstrap", "Only the last 1 matching", "Bootstrap Token")
    tab.open("nodes")
    tab.open("audit?kind=kv&since=1d", "key=shop/leader", "applied")
    choose_range(tab, "2020-01-31T14:00", "2020-01-31T15:00")
    tab.sees("No matching entries")


def test_flapping_check_and_instance_held_by_health_guard_are_marked(tab: Visit, shop: Shop) -> None:
    api = shop.api
    ids = [f"herd-{n}" for n in range(4)]
    api.done("/v1/operator/guard", {"Percent": 50, "Window": "1h"})
    for one in ids:
        check = {"CheckID": one, "TTL": "1h", "Status": "passing", "DisableFlapDamping": False}
        api.done("/v1/agent/service/register", {"Name": "herd", "ID": one, "Check": check})
    eventually("all pass", lambda: len(api.get("/v1/health/service/herd?passing").json()) == len(ids), 20)
    for how in 8 * ("fail", "pass"):
        api.done(f"/v1/agent/check/{how}/{ids[0]}")
    for one in ids[1:]:
        api.done(f"/v1/agent/check/fail/{one}")
    tab.open("services?name=herd", "guard keeps 1 of them", "guarded", "flapping")
    for one in ids:
        api.done(f"/v1/agent/service/deregister/{one}")


def test_key_edit_conflict_shows_both_values_and_keeps_flags(tab: Visit, shop: Shop) -> None:
    path = f"/v1/kv/shop/motto?flags={2**64 - 1}"
    shop.api.done(path, b"first")
    tab.open("kv")
    for name in ("shop/", "motto"):
        tab.page.get_by_role("link", name=name).click()
    tab.field("Value").fill("mine")
    shop.api.done(path, b"theirs")
    tab.press("Save")
    tab.sees("Nothing was saved", "Keep my changes")
    assert tab.field("Current value").input_value() == "theirs"
    tab.press("Keep my changes")
    tab.press("Save")
    eventually("it is saved", lambda: shop.api.get("/v1/kv/shop/motto?raw").body == b"mine")
    assert shop.api.get("/v1/kv/shop/motto").json()[0]["Flags"] == 2**64 - 1


def test_a_slow_save_does_not_undo_a_later_navigation(tab: Visit, shop: Shop) -> None:
    tab.open("kv?new=true")
    tab.field("Key").fill("slow")
    with tab.holding("**/v1/kv/slow?cas=*"):
        tab.press("Save")
        tab.open("nodes", "legacy")
    eventually("the key is saved", lambda: shop.api.get("/v1/kv/slow").status == 200)
    tab.sees("Saved.")
    assert tab.page.url == f"{tab.origin}/ui/nodes"


@pytest.mark.long
def test_a_slow_login_opens_the_view_that_was_chosen_last(visitor: Visit) -> None:
    visitor.open("services", "ACL token")
    visitor.field("SecretID").fill(MANAGEMENT)
    with visitor.holding("**/v1/acl/token/self"):
        visitor.press("Log in")
        visitor.open("nodes")
    visitor.sees("Log out", within="header")
    assert visitor.page.url == f"{visitor.origin}/ui/nodes"


def test_copied_command_has_no_control_characters(tab: Visit, shop: Shop) -> None:
    role = {"Name": "pasted", "Description": "it's\x15\x1b[201~\r\x9b\u202e%s\\"}
    made = shop.api.put("/v1/acl/role", role).json()
    tab.open(f"acl?tab=roles&id={made['ID']}")
    tab.field("Name").fill("renamed")
    command = tab.command("Save role")
    assert command.isprintable(), command
    shop.shell(command)
    assert shop.api.get("/v1/acl/role/name/renamed").json()["Description"] == role["Description"]


@pytest.mark.long
def test_a_copied_command_writes_the_same_bytes(tab: Visit, shop: Shop) -> None:
    key = "-it's $(exit 1)"
    value = "@a 'b' `false` \\n\n🙂\n"
    tab.open("kv?new=true")
    tab.field("Key").fill(key)
    tab.field("Value").fill(value)
    shop.shell(tab.command("Save"))
    assert shop.api.get(f"/v1/kv/{quote(key)}?raw").text == value
    shop.api.done("/v1/kv/binary", b"\xff\r\n")
    tab.open("kv?key=binary")
    assert base64.b64decode(tab.field("Value (base64)").input_value()) == b"\xff\r\n"


def test_restricted_token_sees_only_what_it_may_read(tab: Visit, visitor: Visit, shop: Shop) -> None:
    tab.open("acl?tab=policies&id=new")
    tab.field("Name").fill("post")
    tab.field("Rules").fill('service "mail" { policy = "read" }\nnode "legacy" { policy = "read" }')
    shop.shell(tab.command("Save policy"))
    tab.open("acl?id=new")
    tab.field("post").check()
    tab.press("Save token")
    secret = tab.page.inner_text(".notices pre")
    addresses: list[str] = []
    visitor.page.on("request", lambda request: addresses.append(request.url))
    visitor.open("services", "This cluster has ACLs enabled")
    for given, shown in ((36 * "0", "Invalid token"), (secret, "relay")):
        visitor.field("SecretID").fill(given)
        visitor.press("Log in")
        visitor.sees(shown)
    hidden = ("billing", "mobile", "orders", "scheduler", "shop/", "global-management", shop.cluster.hosts["c1"])
    for view in VIEWS:
        visitor.open(view)
        shown = visitor.page.inner_text("body")
        assert [word for word in hidden if word in shown and word not in view] == [], view
    visitor.open("overview", "Results are filtered by ACLs", "cannot read all services, nodes, and intentions")
    assert visitor.page.locator(".tile .good").count() == 0
    visitor.open("intentions?source=*&destination=mail")
    visitor.sees("every service may call mail", "Flows are filtered by ACLs", within="dialog")
    assert ApiWithToken(shop.api, secret).get("/v1/internal/page/totals").json() == [1, 1, 1, 0]
    assert "Audit" not in visitor.page.inner_text("header")
    assert [one for one in addresses if secret in one or not one.startswith(visitor.origin)] == []


def test_without_a_token_the_login_form_comes_first_and_nothing_is_green(visitor: Visit) -> None:
    visitor.open("", "This cluster has ACLs enabled")
    assert visitor.page.locator(".tile").count() == 0
    assert visitor.page.evaluate("document.activeElement.type") == "password"
    visitor.press("Continue without logging in")
    visitor.sees("Results are filtered by ACLs", "No failing checks are visible")
    visitor.sees("Nodes0filtered by ACLs", within=".tiles[aria-busy=false]")
    assert visitor.page.locator("main .good").count() == 0


@pytest.mark.long
def test_a_link_survives_the_login_and_new_tabs_share_the_login_until_logout(visitor: Visit) -> None:
    visitor.open("dc1/services/mail/instances", "ACL token")
    visitor.field("SecretID").fill(MANAGEMENT)
    visitor.press("Log in")
    visitor.sees("team=post")
    assert "filtered" not in visitor.page.inner_text("main")
    other = visitor.context.new_page()
    other.goto(f"{visitor.origin}/ui/kv?key=shop/leader")
    other.get_by_text("Locked by").wait_for()
    visitor.press("Log out")
    other.wait_for_url("**/ui/login")


def test_consuls_urls_open_the_matching_view(tab: Visit) -> None:
    urls = {
        "dc1/services/api/instances": "services?name=api",
        "dc1/services/api/instances/c1/api-2/health-checks": "services?name=api&node=c1&id=api-2",
        "dc1/services/api/instances/c1/a/b/": "services?name=api&node=c1&id=a%2Fb",
        "dc1/nodes/c1/lock-sessions": "nodes?name=c1&tab=lock-sessions",
        "dc1/acls": "acl",
        "dc1/acls/auth-methods": "acl?tab=auth-methods",
        "dc1/acls/auth-methods/create/binding-rules": "acl?tab=auth-methods&id=create",
        "_default/~default/dc1/services/api/routing": "services?name=api&tab=routing",
        "dc1/services/api/topology": "topology?service=api",
        "dc1/services/kv/intentions": "intentions?service=kv",
        "dc1/nodes/db.example.com/health-checks": "nodes?name=db.example.com",
        "dc1/kv/shop/": "kv?folder=shop%2F",
        "dc1/kv/shop/a%20b.json/edit": "kv?key=shop%2Fa+b.json",
        "dc1/intentions/default:default:web:default:default:api": "intentions?source=web&destination=api",
        "dc1/acls/policies/create": "acl?tab=policies&id=new",
        "dc1/overview/server-status": "servers",
    }
    translate = "async (pathname) => (await import('/ui/consul.js')).fromConsul({ pathname, search: '' }).address"
    tab.open("dc2/services/mail/instances", "team=post", "The link was for the datacenter dc2")
    assert {url: tab.page.evaluate(translate, f"/ui/{url}").removeprefix("/ui/") for url in urls} == urls
    for path in ("peers", "acls/x", "acls/roles/a/x", "nodes/c1/x", "services/api/x", "overview/license"):
        tab.open(f"dc1/{path}", "Page not found")
    tab.open("acl?tab=x", 'This page has no tab "x"')


def test_instance_with_an_unusual_id_is_followed_until_it_is_gone(tab: Visit, shop: Shop) -> None:
    name = "eu/1 <b>ü🙂.%41?#"
    node = {"Node": "rack 1/é", "Address": "2001:db8::1"}
    upstreams = [{"DestinationName": "ledger", "LocalBindPort": 9191, "Datacenter": "dc9"}]
    proxy = {"DestinationServiceName": "till", "DestinationServiceID": name, "Upstreams": upstreams}
    for service in (
        {"ID": name, "Service": "till", "Port": 80, "Tags": ["<i>"]},
        {"Service": "till-proxy", "Port": 81, "Kind": "connect-proxy", "Proxy": proxy},
    ):
        shop.api.done("/v1/catalog/register", node | {"Service": service})
    path = f"dc1/services/till/instances/{quote(node['Node'], safe='')}/{quote(name, safe='')}/upstreams"
    tab.page.goto(f"{tab.origin}/ui/{path}")
    tab.sees(name, "<i>", "[2001:db8::1]:80", "ledger127.0.0.1:9191dc9")
    for parent in ("till", node["Node"]):
        tab.page.get_by_role("link", name=parent, exact=True).first.press("Enter")
        tab.page.locator("td").get_by_role("link", name=name).first.press("Enter")
        tab.sees(name, within="h1")
    check = {"CheckID": "up", "ServiceID": "till-proxy", "Status": "critical", "Output": "no listener"}
    shop.api.done("/v1/catalog/register", node | {"Check": check})
    tab.sees("criticalproxy", "no listener", within="tr")
    shoot(tab, "instance")
    shop.api.done("/v1/catalog/deregister", {"Node": node["Node"]})
    tab.sees("This instance is not registered on the node rack 1/é.")


def test_session_is_invalidated_after_a_confirmation(tab: Visit, shop: Shop) -> None:
    body = {"Name": "<b>stuck", "Node": "s2", "Behavior": "delete", "Checks": [], "NodeChecks": []}
    session = shop.api.put("/v1/session/create", body).json()["ID"]
    shop.api.done(f"/v1/kv/stuck?acquire={session}", b"x")
    tab.open("kv?key=stuck")
    tab.page.get_by_role("link", name="<b>stuck").press("Enter")
    assert tab.command("Invalidate") == f"rostra session destroy {session}"
    tab.press("Invalidate")
    question = tab.confirm()
    tab.sees("This node has no lock sessions")
    assert f'Invalidate the session "<b>stuck" ({session}) on s2?' in question
    assert "The keys that it has locked are deleted." in question
    assert shop.api.get("/v1/kv/stuck").status == 404


@pytest.mark.long
def test_restricted_token_is_not_told_that_hidden_objects_are_absent(browser: Any, shop: Shop) -> None:
    rules = " ".join(f'{what} {{ policy = "read" }}' for what in ('service "api"', 'node "c1"', 'session "s1"'))
    shop.api.done("/v1/acl/policy", {"Name": "onlooker", "Rules": rules})
    secret = shop.api.put("/v1/acl/token", {"Policies": [{"Name": "onlooker"}]}).json()["SecretID"]
    tab = Visit(browser, shop.api.address, secret)
    with tab.context:
        tab.open("dc1/services/api/instances/c1/api", "No sidecar proxy is visible to you")
        tab.open("dc1/services/web/instances/c1/web", "or you may not read it")
        tab.open("dc1/acls/auth-methods", "You need acl:read to see auth methods")
        tab.open("dc1/nodes/c1/lock-sessions", "You need session:read")
        tab.open("dc1/nodes/s1/lock-sessions", "scheduler")
        tab.press("Invalidate")
        tab.confirm()
        tab.sees("scheduler", "Permission denied", within=".notices")
        shoot(tab, "invalidate-denied")
    assert tab.faults == []


@pytest.mark.long
def test_sessions_need_no_permission_without_acls(browser: Any, module_processes: Processes) -> None:
    tab = Visit(browser, module_processes.dev("open").api.address)
    with tab.context:
        tab.open("dc1/nodes/open/lock-sessions", "This node has no lock sessions")


@pytest.mark.long
def test_auth_method_is_followed_until_it_is_deleted(tab: Visit, shop: Shop) -> None:
    tab.open("dc1/acls/auth-methods", "pipeline")
    shop.api.done("/v1/acl/auth-method", shop.method | {"Name": "new", "DisplayName": "<b>x"})
    tab.page.get_by_role("link", name="new", exact=True).press("Enter")
    tab.sees("<b>x", "has no binding rules")
    shop.api.request("DELETE", "/v1/acl/auth-method/new")
    tab.sees("The auth method new does not exist")


@pytest.mark.long
def test_timeline_tells_an_expired_token_from_a_deleted_one(tab: Visit, shop: Shop) -> None:
    revoked = shop.api.put("/v1/acl/token", {"Description": "revoked", "ExpirationTTL": "1h"}).json()["AccessorID"]
    shop.api.request("DELETE", f"/v1/acl/token/{revoked}")
    soon = datetime.now(UTC) + timedelta(seconds=8)
    shop.api.done("/v1/acl/token", {"Description": "brief", "ExpirationTime": soon.isoformat()})
    tab.open("history?kind=token", "deletedrevoked", "expiredbrief")
    shop.shell("rostra history list -kind=token -deleted | grep 'expired: brief'")


@pytest.mark.long
def test_last_seen_ignores_later_successful_calls(tab: Visit, shop: Shop) -> None:
    def counted() -> Any:
        return shop.api.get("/v1/connect/flows?destination=fax").json()["Flows"]

    for calls, outcome in enumerate(("failed", "ok"), 1):
        rows = [[["fax", "", "", "", 0], outcome, [1, 1, 0, 0, 0]]]
        shop.local.done("/v1/agent/connect/flows/web-sidecar-proxy", {"Flows": rows})
        eventually("the call is counted", lambda: sum(row["Requests"] for row in counted()) == calls, 60)  # noqa: B023
    tab.open("overview")
    shown = tab.page.locator("tr", has_text="fax").locator("time").get_attribute("datetime")
    assert datetime.fromisoformat(shown) == datetime.fromisoformat(counted()[0]["First"])


def test_subsets_show_their_traffic_beside_their_weights_and_in_charts(tab: Visit, shop: Shop) -> None:
    for _ in range(3):
        assert ask(shop.ways["web", "api"], "/beta").status == 200
    tab.open("services?name=api&tab=traffic&since=5m")
    stats = re.compile(r"api v2.*/s[\d.]+%([\d.,]+\sm?s){2}")  # rate, errors, p50, p99
    row = tab.page.locator('[aria-label="Subsets"] tr', has_text=stats)
    assert row.get_by_label("Weight of api v2").input_value() in ("10", "25")
    for title, unit in (("Request rate", "/s"), ("Error rate", "%"), ("p99 latency", "s")):
        tab.sees("v2", within=f'figure[aria-label="{title}"] .legend')
        tab.sees(unit, within=f'figure[aria-label="{title}"] .values')
    tab.sees(":", within="figure .times")
    tab.field("Time range").select_option("14d")
    tab.sees("-", within="figure .times")
    tab.open("topology?service=api", "subset of api")


def test_denials_are_not_shown_as_errors(tab: Visit, shop: Shop) -> None:
    allowed = ["web", "allowed", "", "", 1]
    denied = ["reports", "denied", "default", "", 1]
    rows = [[allowed, "ok", [10, 10, 9, 9, 900]], [denied, "failed", [7, 7, 0, 0, 0]]]
    shop.local.done("/v1/agent/connect/flows/mobile-sidecar-proxy", {"Flows": rows})
    tab.open("services?name=mobile&tab=traffic&since=5m")
    tab.sees("Errors0%0 failed", "Denied7", within=".tiles")
    tab.sees("denied", within='figure[aria-label="Connection rate"] .legend')


def test_a_gateway_shows_listeners_routes_certificate_expiry_and_conditions(tab: Visit, shop: Shop) -> None:
    shop.api.done("/v1/connect/intentions/exact?source=edge&destination=api", {"Action": "allow"})

    def is_routed() -> bool:
        with closing(over_tls(shop.gateway, client_context(verify=False), "shop.example.com")) as connection:
            return ask(connection).status == 200

    eventually("the gateway routes", is_routed)
    tab.open("gateways", "proxy problem", "/s")  # its certificate expires within 14 days
    tab.page.get_by_role("link", name="edge").press("Enter")
    tab.sees("Proxy problem on c1", "inline-certificate/shop", within=".note")
    tab.sees("Rate", "/s", within=".tile")
    for title, texts in {
        "Listeners": ("https", str(shop.gateway[1]), "*.example.com", "inline-certificate/shop"),
        "Routes": ("http-route/shop", "shop.example.com", "path prefix /find", "search 75%", "stock 25%"),
        "Certificates in use": ("c1", "9 days left", "CN=shop"),
        "Conditions": ("http-route/stray", "False", "NoMatchingParent"),
    }.items():
        tab.sees(*texts, within=f'[aria-label="{title}"] tr')
    tab.page.get_by_role("link", name="inline-certificate/shop").press("Enter")
    assert json.loads(tab.field("Entry (JSON)").input_value())["PrivateKey"] == "(hidden)"


def test_a_configuration_entry_is_created_validated_edited_and_deleted(tab: Visit, shop: Shop) -> None:
    entry = {"Kind": "service-defaults", "Name": "made"}
    path = "/v1/config/service-defaults/made"
    tab.open("config?new=true")
    tab.field("Entry (JSON)").fill("{")
    tab.sees("Invalid JSON")
    tab.field("Entry (JSON)").fill(json.dumps(entry | {"Protocol": "pigeon"}))
    tab.press("Save entry")
    tab.sees("Could not save", "pigeon", within="[role=alert]")
    for protocol in ("http2", "grpc"):
        tab.field("Entry (JSON)").fill(json.dumps(entry | {"Protocol": protocol}))
        tab.press("Save entry")
        tab.page.wait_for_url("**/ui/config")
        assert shop.api.get(path).json()["Protocol"] == protocol
        tab.page.get_by_role("link", name="made").press("Enter")
    tab.press("Delete")
    tab.confirm()
    tab.page.wait_for_url("**/ui/config")
    assert shop.api.get(path).status == 404


def test_the_permissions_form_keeps_fields_that_it_has_no_control_for(tab: Visit, shop: Shop) -> None:
    source = {"Name": "web", "Permissions": [PERMISSION]}
    shop.api.done("/v1/config", {"Kind": "service-intentions", "Name": "photos", "Sources": [source]})
    tab.open("intentions?source=web&destination=photos", "also sets JWT")
    tab.field("Path match").select_option("PathExact")
    tab.field("Path").fill("")
    tab.sees("Enter a path")
    tab.field("Path").fill("/v2")
    tab.field("POST").check()
    tab.field("Header value").fill("b")
    tab.press("Add permission")
    tab.field("Effect").last.select_option("deny")
    tab.press("Move up")
    tab.press("Save intention")
    tab.page.wait_for_url("**/ui/intentions")
    header = {"Name": "x-team", "Exact": "b", "IgnoreCase": True}
    assert shop.api.get("/v1/config/service-intentions/photos").json()["Sources"][0]["Permissions"] == [
        {"Action": "deny", "HTTP": {"PathExact": "/", "Methods": ["GET"]}},
        PERMISSION | {"HTTP": {"PathExact": "/v2", "Header": [header], "Methods": ["GET", "POST"]}},
    ]


def test_the_key_editor_highlights_and_checks_json(tab: Visit) -> None:
    tab.open("kv?key=shop/leader", "Valid JSON")
    tab.sees('"host"', within=".editor .name")
    tab.field("Value").fill('{"host": }')
    tab.sees("Invalid JSON")
    copies = tab.page.locator("form").get_by_role("button", name="as CLI")
    assert copies.all_inner_texts() == ["Copy as CLI", 'Copy "Delete" as CLI']


@pytest.mark.long
def test_a_restore_is_one_row_of_the_audit_log(browser: Any, module_processes: Processes) -> None:
    api = module_processes.server("solo").api
    eventually("the server takes writes", lambda: api.put("/v1/kv/a", b"1").status == 200)
    api.done("/v1/snapshot", api.get("/v1/snapshot").body)
    tab = Visit(browser, api.address)
    with tab.context:
        tab.open("audit", "snapshot restore")
        assert tab.page.locator("tr", has_text=re.compile(r"restore|state\.")).count() == 1
    assert tab.faults == []


@needs_consul
@pytest.mark.long
def test_the_overview_shows_a_migration_while_it_lasts(browser: Any, module_processes: Processes) -> None:
    agent = module_processes.server("migrating")
    tab = Visit(browser, agent.api.address)
    with tab.context, running_consul("-hcl=disable_update_check = true") as (host, port):
        agent.said("migrate", "follow", f"-from={host}:{port}")
        tab.open("overview", "Following", "From Consul to Rostra", "Next step: Run rostra migrate", "not attached")
        tab.sees("Hosts left", "1", "To front", within=".tile")
        shoot(tab, "migration")
        assert tab.violations() == []

        agent.said("migrate", "follow", "-undo")
        tab.page.get_by_text("Migration from Consul").wait_for(state="detached")
    assert tab.faults == []


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_host_deny_is_shown(browser: Any, module_processes: Processes) -> None:
    agent = module_processes.server("denying")
    agent.said("intention", "block", f"-http-addr=unix://{agent.data_dir}/agent.sock", "intruder", "db")
    tab = Visit(browser, agent.api.address, "")
    with tab.context:
        tab.open("intentions")
        tab.sees("intruder", "denying", within='[aria-label="Host denies"]')
        tab.open("overview")
        tab.sees("denies intruder => db")
    assert tab.faults == []


@pytest.mark.long
def test_overview_shows_a_proxy_that_refuses_traffic(browser: Any, module_processes: Processes) -> None:
    acls = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}'
    flags = f"-hcl={acls}", '-hcl=service { name = "billing" port = 80 connect { sidecar_service {} } }'
    api = ApiWithToken(module_processes.server("closing", *flags, wait=False).api, MANAGEMENT)
    eventually("it is closed", lambda: api.get("/v1/internal/refused-traffic").json()["Refusals"], 30)
    tab = Visit(browser, api.address, MANAGEMENT)
    with tab.context:
        tab.open("overview", "refused in 1 place")
        tab.sees("billing-sidecar-proxy", "closing", "refuses all calls", within='[aria-label="Refused traffic"]')
    assert tab.faults == []


@pytest.mark.long
def test_overview_lists_a_stopped_server_as_a_problem_of_the_servers(browser: Any, module_processes: Processes) -> None:
    cluster = ProcessCluster(module_processes, ["up1", "up2", "down"], (), "-hcl=autopilot { min_quorum = 3 }")
    cluster.start()
    cluster.wait_until_healthy()
    cluster.lead("up1")
    api = cluster.agents["up1"].api
    cluster.agents["down"].process.kill_tree()
    eventually("it has failed", lambda: api.get("/v1/internal/refused-traffic").json()["Refusals"], 60)
    tab = Visit(browser, api.address, "")
    with tab.context:
        tab.open("overview", "it has stopped or is unreachable")
        assert tab.page.locator('[aria-label="Refused traffic"]').count() == 0
        assert tab.page.get_by_text("refused in 1 place").count() == 0
        tab.sees("down", "it has stopped", within='[aria-label="Problems of the servers and this agent"]')
    assert tab.faults == []
    for name in ("up1", "up2"):
        cluster.agents[name].process.kill_tree()


@pytest.mark.long
def test_a_refused_registration_shows_its_reason(browser: Any, module_processes: Processes) -> None:
    acls = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}'
    flags = f"-hcl={acls}", '-hcl=service { name = "billing" port = 80 }'
    api = ApiWithToken(module_processes.server("refusing", *flags, wait=False).api, MANAGEMENT)
    eventually("it is refused", lambda: "lacks permission" in api.get("/v1/internal/refused-registrations").text, 20)
    tab = Visit(browser, api.address, MANAGEMENT)
    with tab.context:
        for view in ("overview", "services", "services?name=billing"):
            tab.open(view)
            tab.sees(
                "billing", "Permission denied", "not in the catalog", within='[aria-label="Refused registrations"]'
            )
        token = api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}).json()
        web = {"Name": "web", "Token": token["SecretID"], "Check": {"TTL": "1h", "Status": "passing"}}
        api.done("/v1/agent/service/register", web)
        eventually("web is listed", lambda: api.passing("web"))
        api.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
        api.done("/v1/agent/service/register", web | {"Port": 81})
        for view, part, said in (
            ("overview", "Failing checks", "lacks the refused updates"),
            ("services", "Services", "outdated"),
            ("services?name=web", "Instances", "outdated"),
            ("services?name=web&node=refusing&id=web", "Checks", "outdated"),
            ("nodes", "Nodes", "incomplete"),
            ("nodes?name=refusing", "Checks", "outdated"),
        ):
            tab.open(view)
            tab.sees(said, within=f'[aria-label="{part}"]')
            shoot(tab, f"refused-{view}")
        api.done("/v1/agent/check/fail/service:web")
        tab.sees("withdrawn", within='[aria-label="Refused registrations"]')
        shoot(tab, "refused")
    assert tab.faults == []


def test_hostile_names_and_values_are_escaped_in_the_ui_and_exports(tab: Visit, shop: Shop) -> None:
    name = '=<img src=x onerror="throw 1">שלום🙂'
    value = f"<script>throw 2</script>\u202e{'W' * 10_000}"
    shop.register(name, "critical", value, node=name, Tags=[name, "__proto__"], Meta={"note": value[:500]})
    shop.api.done(f"/v1/kv/{quote(name)}", value.encode())
    shop.api.done("/v1/acl/role", {"Name": "odd", "Description": name})
    shop.api.done(
        "/v1/connect/intentions/exact?source=__proto__&destination=odd", {"Action": "deny", "Description": name}
    )
    own = [f"{view}={quote(name)}" for view in ("services?name", "nodes?name", "topology?service", "kv?key")]
    for view in ("overview", "services", "nodes", "intentions", "acl?tab=roles", "history", *own):
        tab.open(view, name)
        assert tab.page.locator("main img, main script").count() == 0
        assert not tab.is_wider_than_the_window(), view
    assert tab.field("Value").input_value() == value
    tab.open("services?services=onerror", name)
    readers: dict[str, Callable[[str], Any]] = {
        "JSON": json.loads,
        "CSV": lambda text: csv.DictReader(text.splitlines()),
    }
    for form, wanted in (("JSON", name), ("CSV", f"'{name}")):
        with tab.page.expect_download() as download:
            tab.press(form)
        assert [row["Service"] for row in readers[form](Path(download.value.path()).read_text())] == [wanted]


@pytest.mark.parametrize("kind", ["policy", "role", "token"])
def test_acl_edits_use_check_and_set(shop: Shop, kind: str) -> None:
    body = {"Description" if kind == "token" else "Name": "guarded"}
    made = shop.api.put(f"/v1/acl/{kind}", body).json()
    path = f"/v1/acl/{kind}/{made.get('ID') or made['AccessorID']}?cas="
    changed = shop.api.put(f"{path}{made['ModifyIndex']}", body).json()
    for method in ("PUT", "DELETE"):
        assert "Somebody has changed it" in shop.api.request(method, f"{path}{made['ModifyIndex']}", body).text
    assert shop.api.request("DELETE", f"{path}{changed['ModifyIndex']}").json()


def test_every_server_reports_its_disk_and_only_servers_serve_the_ui(shop: Shop) -> None:
    eventually("all tell", lambda: len(shop.local.get("/v1/internal/page/disks").json()) == 3)
    assert "ui_config.enabled" in shop.local.get("/ui/").text
