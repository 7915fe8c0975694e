"""Measure the web UI: time to show data, bytes loaded, and the frame rate of a large topology.

    python -m bench.agent.web_ui [--only fresh|catalog|topology]

- `fresh`: 3 servers and 3 clients with both kinds of proxy; time from a first call until an open page shows its
  metrics.
- `catalog`: 5,000 services with 20,000 instances; each first view uses a new browser profile.
- `topology`: 500 services and 3,000 edges; counts the frames that Chromium's compositor drew.

Needs `chromium` and the `lab` extra. Exits with 1 if a target is missed.
"""

import argparse
import json
import random
import re
import sys
import time
from contextlib import closing, suppress
from itertools import cycle
from statistics import median
from typing import Any

from tests.support.browser import Visit, chromium
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import REPO, ProcessCluster, Processes, eventually, processes
from tests.support.traffic import App, ask, caller, counted, serve, status, write

SHOWN = "([where, what]) => document.querySelector(where)?.textContent.includes(what) && performance.now()"
#: The page records the frame itself, because polling from outside would slow the browser.
NOTES = """new MutationObserver(() => (%s)(%s) && requestAnimationFrame(() => setTimeout(() => {
  window.shownAt ??= performance.now();
  console.log("shown");
}))).observe(document, { subtree: true, childList: true, attributes: true, characterData: true })"""
WORDS = ("billing", "search", "orders", "stock", "mail", "login", "ledger", "images", "export", "pricing")
missed: list[str] = []


def judge(what: str, results: list[float], unit: str, bar: float, *, at_least: bool = False) -> None:
    worst = min(results) if at_least else max(results)
    holds = worst >= bar if at_least else worst <= bar
    print(
        f"{what}: median {median(results):.2f}, worst {worst:.2f} {unit}; bar {bar}: {'holds' if holds else 'MISSED'}"
    )
    missed.extend([] if holds else [what])


def shown(visit: Visit, where: str, what: str) -> float:
    """Wait until the element is shown. Return the seconds since the page was requested."""
    return visit.page.wait_for_function(SHOWN, arg=[where, what]).json_value() / 1000


def name_of(n: int) -> str:
    return f"{WORDS[n % 10]}-{n}"


def fresh(browser: Any, running: Processes) -> None:
    cluster = ProcessCluster(running, ["s1", "s2", "s3"], ["c1", "c2", "c3"])
    cluster.start()
    cluster.wait_until_healthy()
    server, _, _, c1, c2, c3 = cluster.agents.values()
    allows_web = [intentions(name, web="allow", any="deny") for name in ("api", "db")]
    write(server, entry("service-defaults", "api", Protocol="http"), *allows_web)
    visit = Visit(browser, server.api.address)
    took = []
    with closing(App(c1.host, "db")) as db, closing(App(c1.host, "api")) as api, visit.context:
        api.status = cycle((200, 500)).__next__
        for app in (db, api):
            serve(c1, app.name, app)
        (web,) = caller(c2, "web", "api")
        guests = {(f"guest{i}", to): caller(c3, f"guest{i}", to)[0] for i, to in enumerate(("db", "api") * 2)}
        visit.open("topology")
        # Do not probe the proxies with a connection: it would be the first call, which is what is measured.
        for host, name in ((c1, "api"), (c2, "web"), (c3, "guest3")):
            eventually("Envoy serves", lambda: (status(host, name)["Envoy"] or {}).get("Current"), 30)  # noqa: B023
        time.sleep(3)
        first = time.monotonic()
        counted(web, 100)
        row = re.compile(r"webapi[\d.]+/s50%([\d.]+\sms){2}–mTLS")  # rate, success, p50, p99, none denied
        visit.page.locator('[aria-label="Edges"] tr', has_text=row).wait_for()
        for (name, to), at in guests.items():
            time.sleep(2 * random.random())
            began = time.monotonic()
            with suppress(ConnectionResetError):
                ask(at)
            shown(visit, f'.edge[aria-label^="{name} to {to}"]', "denied")
            took.append((time.monotonic() - began, time.monotonic() - first))
    judge("first request to its rate, errors, p50, p99, mTLS, and a denied edge", [took[0][1]], "s", 60)
    judge("first denied connection to its edge", [own for own, _ in took], "s", 5)


def catalog(browser: Any, running: Processes) -> None:
    api = running.server().api
    names = random.sample([name_of(n) for n in range(5000)] * 4, 20_000)
    for n in range(1000):
        node = f"host-{n}"
        steps: list[Any] = [{"Node": {"Verb": "set", "Node": {"Node": node, "Address": f"10.0.{n >> 8}.{n & 255}"}}}]
        for i, name in enumerate(names[20 * n : 20 * n + 20]):
            service = {"ID": f"{name}-{i}", "Service": name, "Port": 8000 + i, "Tags": ["prod", f"v{n % 3}"]}
            status = "critical" if n % 10 == i == 0 else "passing"
            check = {"Node": node, "CheckID": f"c{i}", "Name": "http", "ServiceID": service["ID"], "Status": status}
            steps += [{"Service": {"Verb": "set", "Node": node, "Service": service}}]
            steps += [{"Check": {"Verb": "set", "Check": check}}]
        eventually("they are registered", lambda steps=steps: api.put("/v1/txn", steps).json())

    def register(status: str, tag: str) -> None:
        check = {"CheckID": "c", "Name": "c", "ServiceID": "aaa", "Status": status}
        body = {"Node": "aaa", "Address": "10.1.0.1", "Service": {"Service": "aaa", "Tags": [tag]}, "Check": check}
        api.done("/v1/catalog/register", body)

    for view, where, what in (("", ".tiles[aria-busy=false]", "20,002"), ("services", ".pages", "5,002")):
        took = []
        sizes = []
        followed = []
        for n in range(4):
            register("passing", f"{view}{n}")
            visit = Visit(browser, api.address)
            visit.page.screenshot()  # the new window has started its processes by then
            time.sleep(1)
            visit.page.add_init_script(NOTES % (SHOWN, json.dumps([where, what])))
            with visit.page.expect_console_message(lambda said: said.text == "shown"):
                visit.page.goto(f"{visit.origin}/ui/{view}", wait_until="commit")
            took.append(visit.page.evaluate("shownAt") / 1000)
            time.sleep(1)
            sizes.append(sum(visit.page.evaluate("performance.getEntries().map((e) => e.transferSize ?? 0)")) / 1000)
            began = time.monotonic()
            register("critical", f"{view}{n}")
            shown(visit, "tbody tr", "aaa")
            followed.append(time.monotonic() - began)
            visit.context.close()
        judge(f"first view of /ui/{view}", took, "s", 1)
        judge("  transferred, with its data", sizes, "kB", 300)
        judge("  a failing check to the page", followed, "s", 1)


def topology(browser: Any, running: Processes) -> None:
    api = running.server().api
    for n in range(250, 500):
        sidecar = {
            "Checks": [{"Name": "up", "TTL": "1h", "Status": "passing"}],
            "Proxy": {"Config": {"supervise": False}},
        }
        api.done("/v1/agent/service/register", {"Name": name_of(n), "Port": 1, "Connect": {"SidecarService": sidecar}})
        sources = [n - 250, *random.sample([other for other in range(n) if other != n - 250], 11)]
        decisions = random.choices(("allowed", "denied"), (99, 1), k=12)
        rows = [[[name_of(s), d, "default", "", 1], "ok", [300, 300, 9, 9, 900]] for s, d in zip(sources, decisions)]
        api.done(f"/v1/agent/connect/flows/{name_of(n)}-sidecar-proxy", {"Flows": rows})
    eventually("all are counted", lambda: len(api.get("/v1/connect/flows").json()["Flows"]) == 3000)
    visit = Visit(browser, api.address)
    page = visit.page
    page.goto(f"{visit.origin}/ui/topology", wait_until="commit")
    print(f"topology drawn after {shown(visit, '.pages', '500 services, 3,000 edges'):.2f} s")
    page.screenshot(path=REPO / "build/page/large.png")
    for what, zooms in (("whole", 0), ("enlarged", 4)):
        for _ in range(zooms):
            visit.press("Zoom in")
        time.sleep(1)
        page.mouse.move(600, 300)
        page.mouse.down()
        browser.start_tracing(page=page, categories=["viz"])
        began = time.monotonic()
        for _ in range(3):  # long enough for new metrics to arrive
            page.mouse.move(1000, 500, steps=50)
            page.mouse.move(600, 300, steps=50)
        seconds = time.monotonic() - began
        frames = sum(one["name"] == "Display::DrawAndSwap" for one in json.loads(browser.stop_tracing())["traceEvents"])
        page.mouse.up()
        judge(f"dragging it, {what}", [frames / seconds], "frames/s", 30, at_least=True)
    visit.context.close()


def main() -> int:
    parts = {part.__name__: part for part in (fresh, catalog, topology)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=parts)
    only = parser.parse_args().only
    random.seed(1)
    for name in [only] if only else parts:
        with processes() as running, chromium() as browser:
            parts[name](browser, running)
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
