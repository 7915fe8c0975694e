"""`rostra mesh check SERVICE`: walks from a service of this host to its upstreams, up to the first broken link."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple

from rostra.cli import flows
from rostra.cli.api import path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import say
from rostra.cli.proxy import Json, of_envoy, proxies_of

_ANSWER_S, _OPEN_S = 20.0, 1.0
_TRACES_MIN = 5


class Link(NamedTuple):
    """With a `cure` it is broken."""

    name: str
    found: str
    cure: str = ""


def check_service(call: Call) -> int:
    if not call.args or not call.args[0]:
        raise UsageError("name a service of this host")
    for link in _links(call, *call.args):
        say(f"{'BROKEN' if link.cure else 'ok':<8}{link.name}: {link.found}")
        if link.cure:
            say(f"{'cure':<8}{link.cure}")
            return 2
    return 0


def _links(call: Call, name: str, only: str = "") -> Iterator[Link]:
    proxies_of(call.client)  # an agent that cannot be asked is no finding
    try:
        proxies = proxies_of(call.client, name)
    except Failed as error:
        yield Link("registration", str(error), "register it here with connect { sidecar_service {} }")
        return
    for proxy in proxies:
        yield from _of_proxy(call, proxy)
        settings = call.client.get(path("agent", "service", proxy["ID"])).get("Proxy", {})
        if port := settings.get("LocalServicePort"):
            yield _listens("application", (settings.get("LocalServiceAddress", "127.0.0.1"), port))
        if proxy["Kind"] != "connect-proxy":
            for listener in call.client.get(of_envoy("config", proxy["ID"]))["listeners"]:
                at = listener["address"]["socket_address"]
                yield _listens("listener", (at["address"], at["port_value"]))
        upstreams = _upstreams(call, proxy, settings, only)
        if only and not upstreams:
            yield Link("upstream", f"{proxy['ID']} has none called {only}", "add it to proxy.upstreams of the sidecar")
        for upstream in upstreams:
            yield from _of_upstream(call, proxy["Service"], upstream)
        if "Traces" in proxy:
            yield _traces(*(proxy["Traces"].get(name, 0) for name in ("Received", "Continued", "Begun")))


def _traces(received: int, continued: int, begun: int) -> Link:
    """No proxy can know which request has caused a call. So this goes by what the application has done of late."""
    found = f"it got {received} sampled requests; {continued} of its calls went on with a trace, {begun} began one"
    is_cut = not continued and min(received, begun) >= _TRACES_MIN
    return Link("traces", found, "the application must copy traceparent and tracestate to its calls" * is_cut)


def _of_proxy(call: Call, proxy: Json) -> Iterator[Link]:
    service, ends = proxy["Service"], proxy["LeafValidBefore"]
    yield Link("registration", f"{proxy['ID']}, served by {' + '.join(proxy['Engines']) or 'a process of yours'}")
    if token := proxy.get("TokenProblem"):
        yield Link("token", f"the proxy is closed because {token['Reason']}", token["Fix"])
    if not ends:
        why = next(iter(proxy["Problems"]), "no proxy has got one")
        yield Link("leaf", why, f"its proxy has to run, and its token needs service:write on {service}")
    is_over = datetime.fromisoformat(ends) < datetime.now(UTC)
    yield Link("leaf", f"valid until {ends}", "see `rostra connect ca status`, and this host's clock" * is_over)
    for problem in proxy["Problems"]:
        yield Link("resources", problem, f"mend that; `rostra proxy status {service}` follows within seconds")
    yield Link("resources", "; ".join(["accepted", *proxy["Notes"]]))
    for check in call.client.get(path("agent", "checks")).values():
        if check["ServiceID"] in ("", proxy["ID"]) and check["Status"] != "passing":
            yield Link("health", f"{check['Name']}: {check['Output'][:200]}", "nobody calls it until that check passes")


def _listens(name: str, at: tuple[str, int]) -> Link:
    try:
        socket.create_connection(at, _ANSWER_S).close()
    except OSError as error:
        return Link(name, f"{at[0]}:{at[1]}: {error}", "start it, or mend its port; and run this on its own host")
    return Link(name, f"it listens on {at[0]}:{at[1]}")


def _upstreams(call: Call, proxy: Json, settings: Json, only: str) -> list[Json]:
    found = list(settings.get("Upstreams") or ())
    if proxy["Kind"] in ("ingress-gateway", "api-gateway"):
        behind = call.client.get(path("catalog", "gateway-services", proxy["Service"])) or ()
        found = [{"DestinationName": name} for name in sorted({one["Service"]["Name"] for one in behind} - {"*"})]
    found = [one for one in found if only in ("", one["DestinationName"])]
    return found or [{"DestinationName": only}] * bool(only and settings.get("Mode") == "transparent")


def _of_query(call: Call, source: str, upstream: Json) -> Iterator[Link]:
    name = upstream["DestinationName"]
    try:
        found = call.client.get(path("query", name, "execute"), {"connect": "true"})
    except Failed as error:
        yield Link(f"query {name}", str(error), "create that prepared query, or correct the upstream's name")
        return
    service, count = found["Service"], len(found["Nodes"] or ())
    try:
        protocol = call.client.get(path("discovery-chain", service))["Chain"]["Protocol"]
    except Failed as error:
        yield Link(f"query {name}", str(error), f"give the token service:read on {service}")
        return
    yield _intention(call, source, service, protocol)
    fix = "" if count else "check the query's tags and metadata against those of the sidecars"
    yield Link(f"query {name}", f"{count} healthy of {service}", fix)
    yield from _through_listener(call, upstream, protocol, service)


def _of_upstream(call: Call, source: str, upstream: Json) -> Iterator[Link]:
    client, name = call.client, upstream["DestinationName"]
    if upstream.get("DestinationType") == "prepared_query":
        yield from _of_query(call, source, upstream)
        return
    try:
        chain = client.get(path("discovery-chain", name))["Chain"]
    except Failed as error:
        yield Link(f"chain of {name}", str(error), f"mend its entries, or give the token service:read on {name}")
        return
    targets = list(chain["Targets"].values())
    yield Link(f"chain of {name}", f"{chain['Protocol']} to {', '.join(chain['Targets'])}")
    for service in sorted({target["Service"] for target in targets}):
        yield _intention(call, source, service, chain["Protocol"])
    counts = {target["ID"]: healthy(call, target) for target in targets}
    nodes = chain["Nodes"]
    for route in nodes[chain["StartNode"]].get("Routes", [{"NextNode": chain["StartNode"]}]):
        legs = nodes[route["NextNode"]].get("Splits", [route | {"Weight": 100}])
        resolvers = [nodes[leg["NextNode"]]["Resolver"] for leg in legs if leg.get("Weight")]
        ids = [one for its in resolvers for one in (its["Target"], *its.get("Failover", {}).get("Targets", ()))]
        if not any(counts[one] for one in ids):
            cure = f"`rostra explain service {name}` says why each is out; do they have sidecars, and fit the subset?"
            yield Link(f"endpoints of {name}", f"none of {', '.join(ids)} is healthy", cure)
    yield Link(f"endpoints of {name}", ", ".join(f"{count} healthy of {target}" for target, count in counts.items()))
    yield from _through_listener(call, upstream, chain["Protocol"], name)


def _through_listener(call: Call, upstream: Json, protocol: str, name: str) -> Iterator[Link]:
    """Send one request to the service `name`, if the upstream listens on a port."""
    if port := upstream.get("LocalBindPort"):
        is_http = (upstream.get("Config") or {}).get("protocol", protocol) != "tcp"
        yield _request(name, (upstream.get("LocalBindAddress") or "127.0.0.1", port), call["path"] if is_http else "")


def _intention(call: Call, source: str, destination: str, protocol: str) -> Link:
    title, pair = f"intention {source} => {destination}", {"source": source, "destination": destination}
    if call.client.get(path("connect", "intentions", "check"), pair)["Allowed"]:
        return Link(title, "allowed")
    ranked = call.client.get(path("connect", "intentions", "match"), {"by": "destination", "name": destination})
    winner: Json = next((one for one in ranked[destination] or () if one["SourceName"] in (source, "*")), {})
    if protocol != "tcp" and (winner.get("Permissions") or winner.get("JWT")):
        return Link(title, "it depends on the request")
    return Link(title, "denied", f"rostra intention create -replace {source} {destination}")


def healthy(call: Call, target: Json) -> int:
    """How many instances a target of a chain has. Without any in the mesh, those of its terminating gateways."""
    client, service, subset = call.client, target["Service"], target["Subset"]
    rows = client.get(path("health", "connect", service), {"filter": subset.get("Filter")})
    for gateway in (
        () if client.get(path("health", "connect", service)) else client.get(path("config", "terminating-gateway"))
    ):
        if any(one["Name"].lower() in ("*", service.lower()) for one in gateway["Services"] or ()):
            rows += client.get(path("health", "service", gateway["Name"]))
    good = {"passing", "warning"} if "ServiceSubset" in target and not subset.get("OnlyPassing") else {"passing"}
    return sum({check["Status"] for check in row["Checks"]} <= good for row in rows)


def _request(name: str, at: tuple[str, int], target: str) -> Link:
    """`target` "": it speaks no HTTP, and only has to keep a connection open."""
    title, there = f"request to {name}", f"run `rostra mesh check {name}` on its host; does the application listen?"
    try:
        if not target:
            with socket.create_connection(at, _OPEN_S) as connection, suppress(TimeoutError):
                if not connection.recv(1):
                    return Link(title, "the connection was closed at once", there)
            return Link(title, "a connection stays open")
        with closing(HTTPConnection(*at, timeout=_ANSWER_S)) as http:
            http.request("GET", target, headers={"User-Agent": "rostra-mesh-check"})  # not a call of the application
            answer = http.getresponse()
    except ConnectionRefusedError:
        return Link(title, f"nobody listens on {at[0]}:{at[1]}", "run this on the service's own host")
    except (OSError, HTTPException, ValueError) as error:
        return Link(title, str(error), there)
    told = f"GET {target} is answered with {answer.status}"
    if rule := answer.headers["x-rostra-denied"]:
        return Link(title, f"{told}, by {rule}", "see `rostra intention explain`, or give another -path")
    reason = answer.headers["x-rostra-reason"]
    return Link(title, f"{told} by a proxy: {reason}", there) if reason else Link(title, f"{told} by the application")


_TEXT = "Run it on the service's host. It sends one real request to each upstream. Exit status 2: a link is broken."
_FLAGS = (Flag("path", "Of that request. Default: /.", default="/"),)

COMMANDS = {
    **flows.OF_MESH,
    "check": Command(
        "mesh check SERVICE [UPSTREAM] [options]",
        "Finds the first broken link",
        check_service,
        _FLAGS,
        "agent",
        _TEXT,
        2,
        mixes=True,
    ),
}
