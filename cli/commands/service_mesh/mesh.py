"""`rostra mesh check SERVICE`: tests each step from a service on this host to its upstreams, up to the first failure.

The command reads the state of each step from the agent, and then sends real traffic (`mesh_probes.py`,
`mesh_gateway.py`). The steps across a link are in `mesh_sites.py`.
"""

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import filterfalse, islice
from typing import NamedTuple

from rostra.acl.intention_marks import split_source
from rostra.cli import diagnosis
from rostra.cli.api import ApiError, Json, path
from rostra.cli.command import FORMAT, Call, Command, CommandTable, Flag, deferred
from rostra.cli.commands.service_mesh import mesh_host_denies, mesh_sites
from rostra.cli.commands.service_mesh.proxy import of_envoy, proxies_of
from rostra.cli.commands.shared.local_agent import CONFIG_DIR_FLAG, with_own_token
from rostra.cli.commands.shared.serving import refusals_in, status_of, usable_instances
from rostra.cli.diagnosis import FAIL, NOT_APPLICABLE, NOTE, OK, SKIP, Result
from rostra.cli.errors import Failed, UsageError
from rostra.wire.conventions.serving import serves
from rostra.wire.values.shell import shell_words

FAILED = 2
PATH_CHARS_MAX = 2048
_TRACES_MIN = 5
_MESH_GATEWAY = "mesh-gateway"
#: How often the proxy's status is read, twice a second, while Envoy applies an update.
_UPDATE_POLLS = 10
#: A proxy's problem with a target at another site. The upstream's own steps report it, and consider its failover.
_OF_OTHER_SITE = re.compile(r"the upstream \S+: ")
#: A problem with an authorization server. It is reported after the tests of that server, which are more specific.
_ON_ITS_HOST = re.compile("run `rostra mesh check (.+)` on a host of that service")
_OF_AUTHORIZER = re.compile("builtin/ext-authz: ")
_OTHER_TOKEN = "set CONSUL_HTTP_TOKEN to the service's token or to a management token"  # noqa: S105
_NEEDS_SERVERS = Result(
    SKIP,
    "servers",
    "none responds, so the catalog, intentions, routing and inbound handshakes are not tested",
    "run `rostra doctor`",
)
#: Assumed when the discovery chain cannot be read.
_CONNECT_TIMEOUT = "5s"


class _Check(NamedTuple):
    """The inputs for checking one proxy.

    The field `only` names the upstream to test, or is "" to test all upstreams. `no_probe` is None if test traffic may
    be sent. Otherwise it is a result with the status "skipped" that says why no traffic may be sent.
    """

    call: Call
    proxy: Json
    only: str
    no_probe: Result | None

    @property
    def is_offline(self) -> bool:
        """True if the agent has no servers, so that only its own state can be read."""
        return bool(self.proxy.get("Offline"))

    @property
    def is_supervised(self) -> bool:
        return bool({"builtin", "envoy"} & {*self.proxy["Engines"]})


def check_service(call: Call) -> int:
    if not call.args or not call.args[0]:
        raise UsageError("name a service of this host")
    results = run_check(call, *call.args)
    call.print_if_json(report(call.args[0], results))
    return diagnosis.exit_status(results, FAILED)


def run_check(call: Call, service: str, upstream: str = "") -> list[Result]:
    """Run the tests up to the first failure. Unless the format is JSON, print each result and the verdict."""
    if call["path"] and not (re.fullmatch(r"/[!-~]*", call["path"]) and len(call["path"]) <= PATH_CHARS_MAX):
        raise UsageError(f"-path must start with / and have at most {PATH_CHARS_MAX} ASCII characters, without spaces")
    call = with_own_token(call, service)
    call.client.notes_filtering = False  # a test that depends on hidden rows is reported as skipped
    is_text = call.flags.get("format") != "json"
    results = []
    for result in _results(call, service, upstream):
        if result.status == NOTE and result in results:  # a limit can concern several tests
            continue
        results.append(result)
        if is_text:
            diagnosis.show(result.status, f"{result.name}: {result.found}", result.fix)
        if result.status == FAIL:
            break
    if is_text:
        diagnosis.show_verdict(results)
    return results


def report(service: str, results: list[Result]) -> Json:
    return {"Service": service, **diagnosis.verdict(results), "Findings": [one.as_json() for one in results]}


def _results(call: Call, name: str, only: str) -> Iterator[Result]:
    proxies_of(call.client)  # raises if the agent does not respond: that is an error, not a result
    site, source = split_source(name)
    if site:
        if not only or not source:
            raise UsageError("name the caller and a service of this site, as in `rostra mesh check peer:shop/web api`")
        steps = mesh_sites.of_source(call.client, site, source, only, call["path"], partial(healthy_nodes, call))
        yield from _guarded(f"call from {site}", steps)
        return
    try:
        proxies = proxies_of(call.client, name)
    except Failed as error:
        if call.client.was_filtered:
            yield Result(SKIP, "registration", str(error), _OTHER_TOKEN)
        else:
            yield Result(FAIL, "registration", str(error), "register it here with connect { sidecar_service {} }")
        return
    for proxy in proxies:
        for result in _guarded(f"proxy {proxy['ID']}", _of_proxy(call, proxy, only)):
            yield _with_external_remedy(call, result)
    if proxies and (problem := proxies[0].get("TracesProblem")):  # last, so that it hides no failure of traffic
        yield Result(FAIL, "traces", problem["Reason"], problem["Fix"])


def _with_external_remedy(call: Call, result: Result) -> Result:
    """Correct advice to check a service on its own host, if that service is only behind terminating gateways."""
    if advice := _ON_ITS_HOST.fullmatch(result.fix):
        (service,) = shlex.split(advice[1])
        with suppress(ApiError):
            if gateways := _gateways_of(call, service):
                check = f"rostra mesh check {shell_words(gateways[0])} {shell_words(service)}"
                fix = (
                    f"{service} is behind the terminating gateway {gateways[0]}: on that gateway's host, run `{check}`,"
                    f" and test that {service} accepts connections at its registered address, with the TLS settings of"
                    " the gateway's entry"
                )
                return result._replace(fix=fix)
    return result


def _guarded(name: str, results: Iterable[Result]) -> Iterator[Result]:
    """Yield the test results, and report an API error as one last result.

    That result is "skipped" for a 403, and "failed" for any other error.
    """
    try:
        yield from results
    except ApiError as error:
        if error.code == 403:
            yield Result(SKIP, name, error.text, _OTHER_TOKEN)
        else:
            yield Result(FAIL, name, error.text, "run `rostra doctor` on the agent's host")


# -- the proxy ---------------------------------------------------------------------------------------------------------


def _of_proxy(call: Call, proxy: Json, only: str) -> Iterator[Result]:
    from rostra.cli.commands.service_mesh.mesh_causes import limits_of

    proxy = _once_updated(call, proxy)
    yield from _state(proxy)
    yield from limits_of(proxy, {""})
    definition = call.client.get(path("agent", "service", proxy["ID"]))
    settings = definition.get("Proxy") or {}
    may_write, may_read_node = _allowed(
        call, ("service", "write", proxy["Service"]), ("node", "read", proxy.get("Node", ""))
    )
    check = _Check(call, proxy, only, _why_no_probe(call, proxy["Service"], may_write))
    for server in proxy.get("Authorizers", ()):
        yield from _guarded("authorization service", _of_authorizer(check, server))
    for problem in filter(_OF_AUTHORIZER.match, proxy["Problems"]):
        yield Result(FAIL, "authorization service", problem, "correct this; the next successful check clears it")
    if check.is_offline:
        yield _NEEDS_SERVERS
        yield from (Result(NOTE, "configuration", text) for text in proxy["Notes"] if not proxy["Envoy"])
    elif may_read_node:
        yield from _guarded("catalog", _in_catalog(check, definition["Service"]))
    if may_read_node:
        yield _health(check)
    else:
        yield Result(SKIP, "catalog and health", f"the token lacks node:read on {proxy.get('Node')}", _OTHER_TOKEN)
    if proxy["Kind"] in ("connect-proxy", "terminating-gateway"):
        yield from mesh_host_denies.notes(call, proxy["Service"] if proxy["Kind"] == "connect-proxy" else "")
    if proxy["Kind"] == "connect-proxy":
        yield from _of_sidecar(check, settings)
    elif check.is_offline:
        yield from _of_offline_gateway(check)
    elif proxy["Kind"] == _MESH_GATEWAY:
        yield from mesh_sites.of_gateway(call.client, proxy["Service"])
    else:
        yield from _of_gateway(check)
    if "Traces" in proxy and "TracesProblem" not in proxy:
        yield _traces(*(proxy["Traces"].get(name, 0) for name in ("Received", "Continued", "Begun")))


def _once_updated(call: Call, proxy: Json) -> Json:
    """Wait a few seconds for Envoy to respond to a pending configuration update. Return the proxy's newest status."""
    polls = islice(call.client.poll(path("agent", "connect", "proxies"), "Try again"), _UPDATE_POLLS)
    while _is_updating(proxy) and not proxy["Problems"] and (found := next(polls, None)):
        proxy = next((one for one in found if one["ID"] == proxy["ID"]), proxy)
    return proxy


def _is_updating(proxy: Json) -> bool:
    return bool(proxy["Envoy"]) and not proxy["Envoy"]["Current"]


def _state(proxy: Json) -> Iterator[Result]:
    service = proxy["Service"]
    expires = proxy["LeafValidBefore"]
    yield Result(
        OK, "registration", f"{proxy['ID']}, served by {' + '.join(proxy['Engines']) or 'an external process'}"
    )
    if token := proxy.get("TokenProblem"):
        yield Result(FAIL, "token", f"the proxy is closed because {token['Reason']}", token["Fix"])
    if proxy["Kind"] == _MESH_GATEWAY:
        yield Result(NOT_APPLICABLE, "certificate", "a mesh gateway terminates no TLS")
    elif invalid := proxy.get("LeafProblem"):
        yield Result(FAIL, "certificate", invalid["Reason"], invalid["Fix"])
    elif not expires:
        why = next(iter(proxy["Problems"]), "no proxy has requested one")
        yield Result(FAIL, "certificate", why, f"start the proxy with a token that has service:write on {service}")
    elif datetime.fromisoformat(expires) < datetime.now(UTC):
        fix = "see `rostra connect ca status`, and compare the clocks of this host and of the servers"
        yield Result(FAIL, "certificate", f"the leaf certificate expired at {expires}", fix)
    else:
        yield Result(OK, "certificate", f"the leaf certificate is valid until {expires}")
    limits = tuple(one["Reason"] for one in proxy.get("LimitsReached", ()))  # reported with the test traffic
    problems = [one for one in proxy["Problems"] if not one.startswith(limits)]
    for problem in filterfalse(_OF_OTHER_SITE.match, filterfalse(_OF_AUTHORIZER.match, problems)):
        fix = f"correct this; `rostra proxy status {shell_words(service)}` shows the result within seconds"
        yield Result(FAIL, "configuration", problem, fix)
    if _is_updating(proxy):
        yield Result(SKIP, "configuration", "Envoy has not responded to the latest update", "run this command again")
    elif proxy["Envoy"]:
        yield Result(OK, "configuration", "; ".join(["accepted by Envoy", *proxy["Notes"]]))


def _allowed(call: Call, *permissions: tuple[str, str, str]) -> list[bool]:
    asked = [{"Resource": resource, "Access": access, "Segment": name} for resource, access, name in permissions]
    reply = call.client.request("POST", path("internal", "acl", "authorize"), body=json.dumps(asked).encode())
    if reply.status == 401:  # ACLs are disabled
        return [True] * len(asked)
    return [bool(one["Allow"]) for one in call.client.decoded(reply)]


def _why_no_probe(call: Call, service: str, may_write: bool) -> Result | None:
    """Return a skipped result if no test traffic may be sent, or None if it may.

    Test traffic passes through the proxy with the service's identity, so the token needs service:write. The agent must
    also run on this host.
    """
    from rostra.cli.commands.service_mesh.mesh_probes import is_on_this_host

    if not may_write:
        return Result(SKIP, "", f"test traffic needs a token with service:write on {service}", _OTHER_TOKEN)
    if not is_on_this_host(call.client.address):
        why = f"the agent at {call.client.address} is on another host, so no test traffic was sent"
        return Result(SKIP, "", why, "run this command on that host")
    return None


def _in_catalog(check: _Check, name: str) -> Iterator[Result]:
    proxy = check.proxy
    rows = check.call.client.get(path("catalog", "service", name)) or ()
    if any(row["ServiceID"] == proxy["ID"] and row["Node"].lower() == proxy["Node"].lower() for row in rows):
        yield Result(OK, "catalog", f"registered on node {proxy['Node']}")
    else:
        fix = (
            f"`rostra explain service {shell_words(proxy['Service'])}` and the agent's log say why the servers refuse"
            " it"
        )
        yield Result(FAIL, "catalog", f"{proxy['ID']} is not in the catalog, so callers cannot find it", fix)


def _health(check: _Check) -> Result:
    checks = check.call.client.get(path("agent", "checks")).values()
    own = [one for one in checks if one["ServiceID"] in ("", check.proxy["ID"])]
    for one in own:
        if check.is_offline and one["Status"] != "passing":
            found = f"the check {one['Name']} is {one['Status']}, which callers learn only when the servers return"
            return Result(NOTE, "health", found)
        if not serves(one["Status"]):
            fix = "fix what the check reports; the instance gets no traffic until it passes"
            return Result(FAIL, "health", f"the check {one['Name']} is {one['Status']}: {one['Output'][:200]}", fix)
    if warning := next((one for one in own if one["Status"] == "warning"), None):
        service = check.proxy["Service"]
        found = f"the check {warning['Name']} is warning: {warning['Output'][:200]}".removesuffix(": ")
        usable = {(row["Node"]["Node"].lower(), row["Service"]["ID"]) for row in usable_instances(check.call, service)}
        if (check.proxy["Node"].lower(), check.proxy["ID"]) not in usable and not check.call.client.was_filtered:
            return Result(FAIL, "health", found, "fix what the check reports, or give the sidecar a warning weight")
        return Result(
            OK, "health", f"{found}; `rostra explain service -connect {shell_words(service)}` says when it gets traffic"
        )
    return Result(OK, "health", f"{len(own)} of {len(own)} checks passing" if own else "no checks are defined")


def _of_authorizer(check: _Check, server: Json) -> Iterator[Result]:
    """Test a server of `builtin/ext-authz`. One in the mesh has no local listener, so it gets no test request."""
    from rostra.cli.commands.service_mesh import mesh_probes

    if server["Service"]:
        for result in () if check.is_offline else _to_service(check, server["Service"], {}):
            yield result._replace(name=f"authorization service: {result.name}")
    elif check.no_probe:
        yield check.no_probe._replace(name="authorization service")
    else:
        at = mesh_probes.Listener(server["Address"], server["Port"], is_supervised=check.is_supervised)
        target = server["PathPrefix"] + (check.call["path"] or "/") if server["Protocol"] == "http" else ""
        yield mesh_probes.authorization_service(at, target, server["TimeoutSeconds"])


def _traces(received: int, continued: int, begun: int) -> Result:
    """Test whether the application propagates trace headers.

    A proxy cannot tell which incoming request caused an outgoing call, so the test compares recent totals.
    """
    found = f"{received} sampled requests received; {continued} outgoing calls continued a trace, {begun} started one"
    if not continued and min(received, begun) >= _TRACES_MIN:
        return Result(FAIL, "traces", found, "the application must copy traceparent and tracestate to its calls")
    return Result(OK, "traces", found)


def _roots_pem(call: Call) -> str:
    return "\n".join(one["RootCert"] for one in call.client.get(path("agent", "connect", "ca", "roots"))["Roots"])


# -- sidecars and gateways ---------------------------------------------------------------------------------------------


def _of_sidecar(check: _Check, settings: Json) -> Iterator[Result]:
    yield from _inbound(check, settings)
    upstreams = [one for one in settings.get("Upstreams") or () if check.only in ("", one["DestinationName"])]
    if settings.get("Mode") == "transparent" and not upstreams:
        upstreams = [{"DestinationName": check.only}] if check.only else []
        if not upstreams:
            yield Result(SKIP, "upstreams", "a transparent proxy does not list its upstreams", "name an UPSTREAM")
    elif check.only and not upstreams:
        found = f"{check.proxy['ID']} has no upstream named {check.only}"
        yield Result(FAIL, "upstream", found, "add it to proxy.upstreams of the sidecar")
    for upstream in upstreams:
        yield from _guarded(f"upstream {upstream['DestinationName']}", _of_any_upstream(check, upstream))


def _of_any_upstream(check: _Check, upstream: Json) -> Iterator[Result]:
    if check.is_offline:
        yield from _of_offline_upstream(check, upstream)
    elif facts := _across_sites(check, upstream):
        yield from _of_remote_upstream(check, upstream, facts)
    elif upstream.get("DestinationType") == "prepared_query":
        yield from _of_query(check, upstream)
    else:
        yield from _of_upstream(check, upstream)


def _inbound(check: _Check, settings: Json) -> Iterator[Result]:
    from rostra.cli.commands.service_mesh import mesh_causes, mesh_probes

    if check.no_probe:
        yield check.no_probe._replace(name="application and inbound listener")
        return
    local = mesh_probes.application_of(settings)
    if local.port or local.path:
        application = mesh_probes.application(local)
        if application.status == FAIL:  # the sidecar then refuses handshakes
            # A batch job never listens, and its upstreams work all the same.
            yield application._replace(status=NOTE) if check.only else application
            return
        yield application
        if check.call["path"] and not check.only and check.proxy["Envoy"] and not check.is_offline:
            chain = check.call.client.get(path("discovery-chain", check.proxy["Service"]))["Chain"]
            protocol = (settings.get("Config") or {}).get("protocol") or chain["Protocol"]
            if protocol != "tcp":
                request = mesh_probes.Request(check.call["path"], True, protocol=protocol.lower())
                yield from mesh_probes.malformed_response(local, request)
    elif check.proxy["Envoy"] and not settings.get("LocalServicePorts"):
        # Without an application, Envoy closes a TCP connection before the handshake.
        yield Result(NOT_APPLICABLE, "inbound listener", "the service has no port, so it only calls other services")
        return
    if not check.is_offline and (public := check.proxy.get("PublicListener")):
        at = mesh_probes.Listener(public["Address"], public["Port"], is_supervised=check.is_supervised)
        roots = _roots_pem(check.call)
        result = mesh_probes.mesh_handshake("inbound listener", at, roots, check.proxy["Service"], "mesh")
        yield from mesh_causes.explained(check.call, check.proxy["ID"], result)


def _of_gateway(check: _Check) -> Iterator[Result]:
    from rostra.cli.commands.service_mesh import mesh_gateway

    call = check.call
    proxy = check.proxy
    rows = call.client.get(path("catalog", "gateway-services", proxy["Service"])) or ()
    if call.client.was_filtered:
        yield Result(SKIP, "upstreams", "the token may not read all services behind the gateway", _OTHER_TOKEN)
    names = sorted({row["Service"]["Name"] for row in rows} - {"*"})
    if check.only and check.only not in names and not call.client.was_filtered:
        yield Result(FAIL, "upstream", f"{proxy['ID']} has no route to {check.only}", "add one to its configuration")
    targets = {name.lower(): "http" for name in names if check.only in ("", name)}
    for name in names if proxy["Kind"] != "terminating-gateway" else ():
        if check.only in ("", name):
            yield from _guarded(f"upstream {name}", _to_service(check, name, targets))
    if check.no_probe:
        yield check.no_probe._replace(name="listeners")
        return
    resources = call.client.get(of_envoy("config", proxy["ID"]))
    yield from mesh_gateway.probe(call, proxy, resources, targets, bool(check.only), _roots_pem(call))


def _of_offline_gateway(check: _Check) -> Iterator[Result]:
    """Send requests through an ingress or API gateway. The tests of other gateways need the servers."""
    from rostra.cli.commands.service_mesh import mesh_gateway

    if check.no_probe:
        yield check.no_probe._replace(name="listeners")
    elif check.proxy["Kind"] in ("ingress-gateway", "api-gateway"):
        upstreams = [one for one in check.proxy["Upstreams"] or () if check.only in ("", one["Name"])]
        protocols = {one["Name"].lower(): one["Protocol"] for one in upstreams}
        resources = check.call.client.get(of_envoy("config", check.proxy["ID"]))
        yield from mesh_gateway.probe(check.call, check.proxy, resources, protocols, bool(check.only), "")


def _to_service(check: _Check, name: str, targets: dict[str, str]) -> Iterator[Result]:
    """Test a gateway's path to the service `name`. Add its chain's services to `targets`, with their protocol."""
    chain = check.call.client.get(path("discovery-chain", name))["Chain"]
    targets.update((target["Service"].lower(), chain["Protocol"]) for target in chain["Targets"].values())
    if facts := _across_sites(check, {"DestinationName": name}):
        yield from _of_sites(check, name, facts)
    else:
        yield from _of_chain(check, name, chain)


# -- upstreams ---------------------------------------------------------------------------------------------------------


def _across_sites(check: _Check, upstream: Json) -> Json:
    """Return the agent's description of an upstream that can lead to other sites, or {} for any other."""
    query = {"proxy": check.proxy["ID"], "destination": upstream["DestinationName"]}
    query |= {
        "site": upstream.get("DestinationPeer") or upstream.get("Datacenter"),
        "kind": upstream.get("DestinationType"),
    }
    facts = check.call.client.find(mesh_sites.FACTS, query)
    return facts if facts and facts.get("Routes") else {}


def _of_sites(check: _Check, name: str, facts: Json) -> Iterator[Result]:
    def local_intention(destination: str) -> Iterator[Result]:
        return _guarded("intention", _intention(check, destination, facts["Protocol"]))

    caller = mesh_sites.Caller(check.call.client, check.proxy["Service"], facts, check.call["path"], local_intention)
    return mesh_sites.of_upstream(caller, name)


def _of_remote_upstream(check: _Check, upstream: Json, facts: Json) -> Iterator[Result]:
    name = upstream["DestinationName"]
    yield from _of_sites(check, name, facts)
    timeout = {"Resolver": {"ConnectTimeout": f"{facts['ConnectTimeoutSeconds']:f}s"}}
    there = mesh_sites.fix_for_request(facts, check.proxy["Service"])
    for result in _through_listener(check, upstream, {"Protocol": facts["Protocol"], "Nodes": {"": timeout}}, name):
        yield result._replace(fix=there) if there and "rostra mesh check" in result.fix else result


def _of_offline_upstream(check: _Check, upstream: Json) -> Iterator[Result]:
    """Test an upstream as the proxy was last configured."""
    name = upstream["DestinationName"]
    source = check.proxy["Service"]
    if denied := mesh_host_denies.failure(check.call.client, f"intention {source} => {name}", source, name):
        yield denied._replace(status=NOTE)  # only this host's denies are known, so the call decides
    named = [one for one in check.proxy["Upstreams"] or () if one["Name"] == name]
    bound = [one for one in named if (one["Listener"] or {}).get("Port") == upstream.get("LocalBindPort")]
    known = next(iter(bound or named), None)
    if not known or not known["Endpoints"]:
        yield Result(FAIL, f"endpoints of {name}", "the proxy knows no instance", "bring the servers back")
        return
    yield Result(OK, f"endpoints of {name}", f"{known['Endpoints']} known from before the outage")
    chain = {"Protocol": known["Protocol"], "Nodes": {"": {"Resolver": {"ConnectTimeout": _CONNECT_TIMEOUT}}}}
    yield from _through_listener(check, upstream, chain, name, known["Endpoints"])


def _of_query(check: _Check, upstream: Json) -> Iterator[Result]:
    client = check.call.client
    name = upstream["DestinationName"]
    found = client.find(path("query", name, "execute"), {"connect": "true"})
    if found is None:
        fix = "create the prepared query, or correct the upstream's name"
        yield Result(FAIL, f"query {name}", "there is no such prepared query", fix)
        return
    service = found["Service"]
    count = len(found["Nodes"] or ())
    is_filtered = client.was_filtered
    chain = client.get(path("discovery-chain", service))["Chain"]
    yield from _guarded("intention", _intention(check, service, chain["Protocol"]))
    if count:
        yield Result(OK, f"query {name}", f"{count} healthy of {service}")
    elif is_filtered:
        yield Result(SKIP, f"query {name}", f"the token may not see the instances of {service}", _OTHER_TOKEN)
    else:
        fix = "compare the query's tags and metadata with those of the sidecars"
        yield Result(FAIL, f"query {name}", f"no healthy instance of {service}", fix)
    yield from _through_listener(check, upstream, chain, service)


def _of_upstream(check: _Check, upstream: Json) -> Iterator[Result]:
    name = upstream["DestinationName"]
    chain = check.call.client.get(path("discovery-chain", name))["Chain"]
    yield from _of_chain(check, name, chain)
    yield from _through_listener(check, upstream, chain, name)


def _of_chain(check: _Check, name: str, chain: Json) -> Iterator[Result]:
    targets = list(chain["Targets"].values())
    yield Result(OK, f"discovery chain of {name}", f"{chain['Protocol']} to {', '.join(chain['Targets'])}")
    for service in sorted({target["Service"] for target in targets}):
        yield from _guarded("intention", _intention(check, service, chain["Protocol"]))
    counts = {}
    is_filtered = False
    for target in targets:
        counts[target["ID"]] = healthy(check.call, target)
        if not counts[target["ID"]]:
            check.call.client.get(path("health", "connect", target["Service"]))
            is_filtered |= check.call.client.was_filtered
    nodes = chain["Nodes"]
    title = f"endpoints of {name}"
    refusals = "".join(f"; {text}" for text in _refusals(check.call, {target["Service"] for target in targets}))
    for route in nodes[chain["StartNode"]].get("Routes", [{"NextNode": chain["StartNode"]}]):
        splits = nodes[route["NextNode"]].get("Splits", [route | {"Weight": 100}])
        resolvers = [nodes[split["NextNode"]]["Resolver"] for split in splits if split.get("Weight")]
        ids = [one for its in resolvers for one in (its["Target"], *its.get("Failover", {}).get("Targets", ()))]
        if not any(counts[one] for one in ids):
            fix = (
                f"see `rostra explain service {shell_words(name)}`; each instance needs a sidecar and must match the"
                " subset"
            )
            if gateways := [one for target in targets for one in _gateways_of(check.call, target["Service"])]:
                fix = (
                    f"start the terminating gateway, or run `rostra mesh check {shell_words(gateways[0])}` on its host"
                )
            if refusals:
                fix = "repair that sidecar; `rostra proxy status` on its host has the details"
            if is_filtered:
                yield Result(SKIP, title, f"the token may not see the instances of {', '.join(ids)}", _OTHER_TOKEN)
            else:
                yield Result(FAIL, title, f"no healthy instance of {', '.join(ids)}{refusals}", fix)
            return
    yield Result(OK, title, ", ".join(f"{count} healthy of {target}" for target, count in counts.items()) + refusals)


def _refusals(call: Call, services: set[str]) -> list[str]:
    rows = [row for service in sorted(services) for row in call.client.get(path("health", "connect", service))]
    return refusals_in(one for row in rows for one in row["Checks"])


def _intention(check: _Check, destination: str, protocol: str) -> Iterator[Result]:
    client = check.call.client
    source = check.proxy["Service"]
    title = f"intention {source} => {destination}"
    if denied := mesh_host_denies.failure(client, title, source, destination):
        yield denied
        return
    pair = {"source": source, "destination": destination}
    if client.get(path("connect", "intentions", "check"), pair)["Allowed"]:
        yield Result(OK, title, "allowed")
        return
    ranked = client.get(path("connect", "intentions", "match"), {"by": "destination", "name": destination})
    winner: Json = next((one for one in ranked[destination] or () if one["SourceName"] in (source, "*")), {})
    if protocol != "tcp" and (winner.get("Permissions") or winner.get("JWT")):
        yield Result(OK, title, "L7 permissions decide for each request")
    else:
        why = "denied by an intention" if winner else "denied by default: no intention allows it"
        yield Result(
            FAIL, title, why, f"rostra intention create -replace {shell_words(source)} {shell_words(destination)}"
        )


def healthy(call: Call, target: Json) -> int:
    """Count the healthy instances of a discovery chain target."""
    return len(healthy_nodes(call, target))


def healthy_nodes(call: Call, target: Json) -> list[str]:
    """Return the node of each healthy instance of a discovery chain target.

    If the service has no instance in the mesh, use the healthy instances of the terminating gateways that serve it.
    """
    client = call.client
    service = target["Service"]
    subset = target["Subset"]
    rows = usable_instances(call, service, subset.get("Filter"))
    for gateway in () if client.get(path("health", "connect", service)) else _gateways_of(call, service):
        rows += client.get(path("health", "service", gateway))
    return [row["Node"]["Node"] for row in rows if serves(status_of(row), bool(subset.get("OnlyPassing")))]


def _gateways_of(call: Call, service: str) -> list[str]:
    """Return the terminating gateways that serve a service. There are none if it has an instance in the mesh."""
    rows = call.client.get(path("health", "connect", service))
    if any(row["Service"].get("Kind") != "terminating-gateway" for row in rows):
        return []
    return [
        gateway["Name"]
        for gateway in call.client.get(path("config", "terminating-gateway"))
        if any(one["Name"].lower() in ("*", service.lower()) for one in gateway["Services"] or ())
    ]


def _through_listener(check: _Check, upstream: Json, chain: Json, service: str, instances: int = 0) -> Iterator[Result]:
    """Send one request to `service` through the upstream's listener. `instances` is their number, if it is known."""
    from rostra.cli.commands.service_mesh.mesh_causes import explained
    from rostra.cli.commands.service_mesh.mesh_probes import Listener, Request, send
    from rostra.wire.values.durations import SECOND, parse_duration

    name = f"request to {service}"
    config = upstream.get("Config") or {}
    port = upstream.get("LocalBindPort", 0)
    socket_path = upstream.get("LocalBindSocketPath", "")
    if check.no_probe:
        yield check.no_probe._replace(name=name)
        return
    if not port and not socket_path:
        why = "the upstream has no local listener, and only the application's own traffic is redirected"
        yield Result(SKIP, name, why, f"call {service}.virtual.consul from the application's user or namespace")
        return
    resolvers = [node["Resolver"] for node in chain["Nodes"].values() if node.get("Resolver")]
    timeouts_s = [parse_duration(one["ConnectTimeout"]) / SECOND for one in resolvers]
    if isinstance(timeout_ms := config.get("connect_timeout_ms"), int | float) and timeout_ms > 0:
        timeouts_s = [timeout_ms / 1000]
    protocol = str(config.get("protocol") or chain["Protocol"]).lower()
    target = (check.call["path"] or "/") if protocol != "tcp" else ""
    at = Listener(upstream.get("LocalBindAddress") or "127.0.0.1", port, socket_path, check.is_supervised)
    request = Request(target, bool(check.call["path"]), connect_timeout_s=max(timeouts_s), protocol=protocol)
    services = {service, *(one["Service"] for one in chain.get("Targets", {}).values())}
    # Unlike Envoy, the built-in proxy tries each instance only once. A chain across sites is given without targets.
    if not target and "builtin" in check.proxy["Engines"]:
        instances = _instances(check.call, services) if "Targets" in chain else instances
        request = request._replace(attempts=min(request.attempts, instances or request.attempts))
    connections = None if target else _envoy_connections(check, chain)
    result = send(name, at, request, service)
    # Envoy can try for longer than the test waits, with a short timeout.
    if result.status == OK and connections is not None and connections == _envoy_connections(check, chain):
        why = f"the connection through {at} stayed open, but Envoy has not reached any instance"
        result = Result(FAIL, name, why, f"run `rostra mesh check {shell_words(service)}` on a host of that service")
    if result.status == OK and not target and not check.is_offline and _has_authorization(check.call, service):
        why = f"{result.found}, but the authorization service of {service} is asked only once a caller sends data"
        result = Result(SKIP, name, why, f"run `rostra mesh check {shell_words(service)}` on a host of that service")
    yield from explained(check.call, check.proxy["ID"], result, {upstream["DestinationName"], *services}, request)


def _envoy_connections(check: _Check, chain: Json) -> int | None:
    """Count the TCP connections that Envoy has relayed to a chain's targets. Return None if that is unknown."""
    names = tuple(one.get("Name", "") for one in chain.get("Targets", {}).values())
    if "builtin" in check.proxy["Engines"] or not all(names):
        return None
    with suppress(ApiError):
        clusters = check.call.client.get(of_envoy("clusters", check.proxy["ID"])) or ()
        counts = [one["Requests"] for each in clusters if each["Name"].endswith(names) for one in each["Endpoints"]]
        return sum(counts) if counts else None
    return None


def _has_authorization(call: Call, service: str) -> bool:
    from rostra.mesh.kinds.extensions import INBOUND, extensions_in

    entries = []
    for key in (("proxy-defaults", "global"), ("service-defaults", service)):
        with suppress(ApiError):  # it does not exist, or the token may not read it
            entries.append(call.client.get(path("config", *key)))
    return any(one.authorizer and one.listeners == INBOUND for one in extensions_in(entries))


def _instances(call: Call, services: Iterable[str]) -> int:
    """Count the sidecars of these services, healthy or not.

    Return 0 if the number is unknown, because ACLs hide some sidecars or a service is behind a gateway.
    """
    total = 0
    for service in services:
        rows = call.client.get(path("health", "connect", service))
        if not rows or call.client.was_filtered:
            return 0
        total += len(rows)
    return total


def _flow_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import mesh_flows

    return mesh_flows.COMMANDS


def _wait_commands() -> Mapping[str, Command]:
    from rostra.cli.commands.service_mesh import mesh_wait

    return mesh_wait.COMMANDS


COMMANDS: CommandTable = {
    **deferred(_flow_commands, "stat", "top", "edges", "routes", "tap"),
    **deferred(_wait_commands, "wait"),
    "check": Command(
        "mesh check [options] SERVICE [UPSTREAM]",
        "Test the path from a service or gateway to its upstreams",
        check_service,
        (
            Flag(
                "path",
                "Path of the test request. Default: /, or for a gateway the shortest route prefix"
                " of each host and service.",
                default="",
            ),
            CONFIG_DIR_FLAG,
            FORMAT,
        ),
        http_flags="agent",
        text="Run it on the host of the service. It stops at the first failure, and ends with real traffic: a TLS\n"
        "handshake, an idle TCP connection, a GET or a gRPC call. That needs service:write on the service.\n"
        "With UPSTREAM, the service itself need not listen.\n"
        "Root needs no token for a service in the agent's configuration files.\n"
        "It follows an upstream to other datacenters and peers. To test a call from another site, name its source as\n"
        "peer:SITE/SERVICE and a local service as UPSTREAM; that works at any agent, and sends no traffic.\n"
        "Exit status: 0 if all tests passed, 2 if one failed, 3 if none failed but some were skipped.",
        max_args=2,
        example="rostra mesh check web\nrostra mesh check -path=/health web api\nrostra mesh check peer:shop/web api",
    ),
}
