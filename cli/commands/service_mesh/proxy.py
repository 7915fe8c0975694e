"""`rostra proxy status|config|clusters|routes|log-level`: inspects the state and configuration of a host's proxies."""

import re
from collections.abc import Iterator
from functools import partial

from rostra.cli.api import ApiError, Client, Json, path
from rostra.cli.command import ALWAYS_JSON, FORMAT, Call, Command, Run, did_you_mean
from rostra.cli.commands.shared.local_agent import CONFIG_DIR_FLAG, with_own_token
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, is_terminal, say, tabbed_json

_WITHOUT_SERVERS = (
    "no server can check this token. As root or the agent's user, add -http-addr=unix://DATA_DIR/agent.sock,"
    " which needs no token"
)
#: The name of the routes of `agent/proxies/xds/filters/cors.py`, which lead to no service.
PREFLIGHT_ROUTE = "cors_preflight"


def proxies_of(client: Client, name: str = "", *, draining: bool = False) -> list[Json]:
    """Return the agent's proxies that match a proxy ID, service name or service ID; all for "". Raises Failed."""
    there = client.get(path("agent", "connect", "proxies"), {"draining": "" if draining else None})
    found = [one for one in there if name in ("", one["ID"], one["Service"], one["ID"].removesuffix("-sidecar-proxy"))]
    if name and not found:
        hint = did_you_mean(name, {one["Service"]: 0 for one in there}) or "; use -http-addr to ask another agent"
        raise Failed(f"this agent has no sidecar or gateway for {name} that the token may read{hint}")
    return found


def of_envoy(what: str, proxy_id: str) -> str:
    return path("agent", "connect", "envoy", what, proxy_id)


def _status(call: Call) -> int:
    try:
        found = proxies_of(call.client, *call.args, draining=True)
    except ApiError as e:
        if "No cluster leader" not in e.text:
            raise
        raise Failed(f"{e}; {_WITHOUT_SERVERS}") from None
    if not call.print_if_json(found):
        empty = "No proxies that the token may read" if call.client.was_filtered else "No proxies"
        say(_status_table(found) if found else empty)
        for one in found:
            if gateway := one.get("MeshGateway"):
                sites = ", ".join(f"{site} ({count} healthy gateways)" for site, count in gateway["Sites"].items())
                say(f"Routes of {one['ID']}: local services: {gateway['Services']}; other sites: {sites or 'none'}")
            if until := one.get("DrainsUntil"):
                say(f"Note of {one['ID']}: it was deregistered, and finishes its connections by {until}")
            for word in ("Problem", "Note"):
                for text in one[word + "s"]:
                    say(f"{word} of {one['ID']}: {text}")
            for text in (f"{limit['Reason']}; {limit['Fix']}" for limit in one.get("LimitsReached", ())):
                if text not in one["Problems"]:
                    say(f"Note of {one['ID']}: {text}")
    return 2 if any(one["Problems"] for one in found) else 0


def _status_table(proxies: list[Json]) -> str:
    headers = ["Proxy", "Service", "Served by", "Envoy", "Certificate expires"]
    rows = [[one["ID"], one["Service"], _engines(one), _state(one), one["LeafValidBefore"] or "-"] for one in proxies]
    if is_terminal():
        return columns([headers, *rows])
    # Releases have had two names for the last column, and a script may look for either.
    return columns([[*headers, "Leaf ends"], *([*row, row[-1]] for row in rows)])


def _engines(proxy: Json) -> str:
    engines = "closed" if proxy.get("TokenProblem") else " + ".join(proxy["Engines"]) or "-"
    return f"{engines} (draining)" if proxy.get("DrainsUntil") else engines


def _state(proxy: Json) -> str:
    if not (envoy := proxy["Envoy"]):
        return "-"
    if proxy["Problems"]:
        state = "see below"
    elif envoy["Current"]:
        state = "current"
    else:
        state = "updating"
    return f"{envoy['Version']}, {state}"


def _the_one(call: Call) -> str:
    if not call.args or not call.args[0]:
        raise UsageError("name a service of this host, or the ID of its proxy")
    ids = [one["ID"] for one in proxies_of(call.client, call.args[0])]
    if len(ids) > 1 and call.args[0] not in ids:
        raise Failed(f"{call.args[0]} has several proxies on this agent; name one of {', '.join(ids)}")
    return str(call.args[0] if len(ids) > 1 else ids[0])


def _config(call: Call) -> None:
    say(tabbed_json(call.client.get(of_envoy("config", _the_one(call)))))


def _clusters(call: Call) -> None:
    found = call.client.get(of_envoy("clusters", _the_one(call)))
    if not call.print_if_json(found):
        rows = [["Cluster", "Endpoint", "State", "Priority", "Requests", "Failures"]]
        for cluster in found:
            name = short_name(cluster["Name"])
            for one in cluster["Endpoints"]:
                state = "ejected" if one["Ejected"] else "healthy"
                rows.append([name, f"{one['Address']}:{one['Port']}", state, *(str(one[key]) for key in rows[0][3:])])
            rows += [] if cluster["Endpoints"] else [[name, "none", *"----"]]
        say(columns(rows))


def _routes(call: Call) -> None:
    tables = call.client.get(of_envoy("config", _the_one(call)))["routes"]
    if not call.print_if_json(tables):
        rows = [
            (short_name(table["name"]), ",".join(host["domains"]), *_cells(route))
            for table in tables
            for host in table.get("virtual_hosts", ())
            for route in host["routes"]
        ]
        say(columns([("Listener", "Hosts", "Match", "To", "Timeout", "Retries", "Repeats", "IdleTimeout"), *rows]))


def _cells(route: Json) -> tuple[str, ...]:
    action = route.get("route", {})
    repeats = "1" if "retriable_request_headers" in action.get("retry_policy", ()) else "-"
    idle = action.get("idle_timeout", "-")
    return " ".join(_match(route["match"])), *_action(route), repeats, "none" if idle == "0s" else idle


def _match(match: Json) -> Iterator[str]:
    def value(test: Json) -> str:
        forms = {"exact": "{}", "path": "{}", "prefix": "{}*", "suffix": "*{}", "safe_regex": "~{0[regex]}"}
        return next((form.format(test[way]) for way, form in forms.items() if way in test), "*")

    yield value(match)
    for mark, tests in (("", match.get("headers", ())), ("?", match.get("query_parameters", ()))):
        for test in (test for test in tests if "range_match" not in test):
            yield f"{mark}{test['name']}{'!' * ('invert_match' in test)}={value(test.get('string_match', {}))}"


def _action(route: Json) -> tuple[str, str, str]:
    if "redirect" in route:
        return f"redirect to HTTPS port {route['redirect'].get('port_redirect', 443)}", "-", "-"
    if route.get("name") == PREFLIGHT_ROUTE:
        return "the response to a CORS preflight", "-", "-"
    if "route" not in route:
        return f"status {route['direct_response']['status']}", "-", "-"
    action = route["route"]
    legs = action.get("weighted_clusters", {}).get("clusters", ())
    shares = [
        f"{100 * one['weight'] / sum(leg['weight'] for leg in legs):.4g}% {short_name(one['name'])}" for one in legs
    ]
    fault = " with a fault" * ("envoy.filters.http.fault" in route.get("typed_per_filter_config", ()))
    timeout = action.get("timeout", "15s")
    retries = action.get("retry_policy", {}).get("num_retries", "-")
    return (
        (", ".join(shares) or short_name(action["cluster"])) + fault,
        "-" if timeout == "0s" else timeout,
        str(retries),
    )


def short_name(name: str) -> str:
    """Remove the proxy's scope and the trust domain from the name of an Envoy resource."""
    return re.sub(r"^(?:[0-9a-f]{8,}~)+|\.default\.[^.]+\.internal\..*", "", name)


def _log_level(call: Call) -> None:
    if len(call.args) != 2:
        raise UsageError("name a service and a log level, such as debug")
    call.client.put(of_envoy("log-level", _the_one(call)), query={"loglevel": call.args[1]})
    say(f"The Envoy of {call.args[0]} logs at level {call.args[1]} until it restarts")


def _run_on_host(run: Run, call: Call) -> int | None:
    return run(with_own_token(call, call.args[0] if call.args else ""))


_STATUS = (
    "It shows the proxies of one agent; use -http-addr for another. The exit status is 2 if a proxy has a problem."
)
_LEVEL = (
    "The agent must run this Envoy. The level applies to all services that share it, until it restarts.\n"
    "At debug and trace, Envoy logs request headers, including any secrets in them."
)
_CLUSTERS = "Works only for an Envoy that the agent runs."
_ROUTES = (
    "Repeats is the limit on retries of a request that may have reached an application, if the route has its own.\n"
    "A route without an IdleTimeout has that of its listener."
)
_EXAMPLES = {"status": "", "log-level": " web debug"}

COMMANDS = {
    name: Command(
        f"proxy {name} [options] {arguments}",
        summary,
        partial(_run_on_host, run),
        (*flags, CONFIG_DIR_FLAG),
        "agent",
        text,
        len(arguments.split()),
        example=f"rostra proxy {name}{_EXAMPLES.get(name, ' web')}",
    )
    for name, arguments, summary, run, flags, text in (
        ("status", "[SERVICE]", "Show the state and problems of this host's proxies", _status, (FORMAT,), _STATUS),
        ("config", "SERVICE", "Print a proxy's Envoy configuration as JSON", _config, (ALWAYS_JSON,), ""),
        ("clusters", "SERVICE", "List a proxy's endpoints as Envoy sees them", _clusters, (FORMAT,), _CLUSTERS),
        ("routes", "SERVICE", "List a proxy's HTTP routes in the order they are matched", _routes, (FORMAT,), _ROUTES),
        ("log-level", "SERVICE LEVEL", "Set the log level of a proxy's Envoy", _log_level, (), _LEVEL),
    )
}
