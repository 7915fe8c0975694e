"""`rostra doctor`: tests this host, and says how to fix each problem. The agent need not be running.

The tests are in `cli/doctor/`. This module queries the agent over HTTP and prints the findings.
"""

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from rostra.cli import diagnosis
from rostra.cli.api import ApiError, Client, client_for, parse_address, path
from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.commands.service_mesh.proxy import proxies_of
from rostra.cli.commands.shared.local_agent import CONFIG_DIR, is_address_of, load_tokens
from rostra.cli.commands.shared.stored_protections import stored_without_effect
from rostra.cli.commands.shared.upgrade_preview import upcoming_changes
from rostra.cli.commands.troubleshooting.virtual_ips import address_collisions
from rostra.cli.diagnosis import FAIL, NOT_APPLICABLE, NOTE, OK, SKIP, Result
from rostra.cli.errors import Failed
from rostra.cli.output import say, warn
from rostra.runtime.clients.client_settings import address_from
from rostra.runtime.process import build

if TYPE_CHECKING:
    from rostra.agent.cluster.access.tokens import Tokens
    from rostra.agent.config import Config
    from rostra.cli.doctor.facts import AgentStatus, Replication, SiteStatus
    from rostra.cli.doctor.findings import Finding

#: Timeout of one request to the agent.
ANSWER_S = 2.0
#: The number of lines about refused traffic, and of those about other problems of the datacenter's proxies.
TRAFFIC_SHOWN_MAX = 10
FAILED = 1
CANNOT_RUN = 2
IGNORE_VARIABLE = "ROSTRA_DOCTOR_IGNORE"
_CONFIG = (".json", ".hcl")


def _doctor(call: Call) -> int:
    from rostra.runtime.observability import log

    with log.only("err"):  # the agent's modules would log what the findings report
        return _examined(call)


def _examined(call: Call) -> int:
    from rostra.agent.config.in_force import read_configuration
    from rostra.cli.doctor.examine import gather
    from rostra.cli.doctor.findings import TESTS, examine

    if unknown := set(call["ignore"]) - {test.name for test in TESTS}:
        raise Failed(f"-ignore: there is no test {min(unknown)!r}; the report shows the names of all tests")
    from_environment = os.environ.get(IGNORE_VARIABLE, "").replace(",", " ").split()
    for name in sorted(set(from_environment) - {test.name for test in TESTS}):  # a later release may have it
        warn(f"{IGNORE_VARIABLE}: there is no test {name!r}; the report shows the names of all tests")
    ignored = _ignored([*call["ignore"], *from_environment])
    given = [*call["config-dir"], *call["config-file"]]
    _check_access(given or [CONFIG_DIR])
    if not given and os.path.isdir(CONFIG_DIR) and any(one.endswith(_CONFIG) for one in os.listdir(CONFIG_DIR)):
        given = [CONFIG_DIR]
    argv = [f"-config-{'dir' if os.path.isdir(one) else 'file'}={one}" for one in given] or ["-dev"]
    config, problems, https_problem = read_configuration(argv)
    if config is not None and not config.dev:
        _check_access([config.data_dir])

    def ask_agent() -> tuple[AgentStatus | None, tuple[str, ...]] | Failed:
        assert config is not None
        try:
            return _ask_agent(config, call.flags, is_config_assumed=not given)
        except Failed as e:  # a flag or variable is unusable, which says nothing about the agent
            return Failed(e.message, CANNOT_RUN)

    facts = gather(config, given, problems, https_problem, ask_agent)
    if config is not None:
        token = client_for(call.flags).secret if call["token"] or call["token-file"] else ""
        facts = replace(facts, upcoming_changes=tuple(upcoming_changes(config, token)))
        facts = replace(facts, stored_without_effect=tuple(stored_without_effect(config, token)))
    findings = examine(facts)
    results = [_result(one, is_ignored=one.name in ignored) for one in findings]
    shown = {
        "Node": config.node_name if config is not None else "",
        **(build.BUNDLE.as_json() if build.BUNDLE else {}),
        **diagnosis.verdict(results),
        "Findings": [result.as_json() | {"Tested": one.holds} for one, result in zip(findings, results)],
    }
    if not call.print_if_json(shown):
        _show(findings, results)
    return diagnosis.exit_status(results, FAILED)


def _check_access(places: list[str]) -> None:
    for place in places:
        if not os.path.exists(place):
            parents = [str(parent) for parent in Path(place).absolute().parents]
            if all(os.access(parent, os.X_OK) for parent in parents if os.path.exists(parent)):
                continue  # it is not there, which is a finding
        elif os.access(place, os.R_OK | (os.X_OK if os.path.isdir(place) else 0)):
            continue
        raise Failed(f"{place}: permission denied; run rostra doctor as root", CANNOT_RUN)


def _ignored(names: list[str]) -> set[str]:
    """Scripts that gate restarts ignore `refused-traffic` to judge only this host, so it implies `server-health`."""
    return {*names, "server-health"} if "refused-traffic" in names else set(names)


def _result(one: Finding, *, is_ignored: bool) -> Result:
    from rostra.cli.doctor.findings import FAULT

    if one.not_run:
        is_skipped = one.not_run.is_skipped and not is_ignored
        return Result(SKIP if is_skipped else NOT_APPLICABLE, one.name, one.not_run.reason)
    if one.status == FAULT and not is_ignored:
        status = FAIL
    elif one.found:
        status = NOTE
    else:
        status = OK
    return Result(status, one.name, one.found, one.fix)


def _show(findings: list[Finding], results: list[Result]) -> None:
    width = max(len(one.name) for one in results)
    waiting = [one.name for one in findings if one.not_run and one.not_run.needs_servers]
    if len(waiting) == 1:  # its own reason says more
        waiting = []
    for finding, one in zip(findings, results):
        if one.name not in waiting:
            diagnosis.show(one.status, f"{one.name:<{width}}  {one.found or finding.holds}", one.fix, width + 2)
    if waiting:
        diagnosis.show(
            SKIP, f"{'(servers)':<{width}}  these tests need reachable servers with a leader: {', '.join(waiting)}"
        )
    if build.BUNDLE:
        say("", build.BUNDLE.describe())
    diagnosis.show_verdict(results)


# -- the agent ---------------------------------------------------------------------------------------------------------


def _ask_agent(
    config: Config, flags: Mapping[str, Any], *, is_config_assumed: bool
) -> tuple[AgentStatus | None, tuple[str, ...]]:
    """Return the agent's status and the Raft peers. The status is None if the agent's address is unknown."""
    from rostra.cli.doctor.facts import AgentStatus

    client = _client(config, flags)
    if client is None:
        return None, ()
    is_elsewhere = is_config_assumed and not is_address_of(config, client.address)
    try:
        about = client.get(path("agent", "version"))
    except Failed as e:
        return AgentStatus(client.address, error=str(e), is_config_unknown=is_elsewhere), ()
    api = AgentStatus(client.address, version=str(about.get("Rostra", "")), build=str(about.get("RostraBuild", "")))
    if is_elsewhere or (is_config_assumed and not _confirms_dns_settings(config, client)):
        api = api._replace(is_config_unknown=True)
    if isinstance(fast_path := about.get("HTTPFastPath"), dict):
        api = api._replace(fast_path_disabled_by=tuple(map(str, fast_path.get("DisabledBy") or ())))
    if isinstance(consul_api := about.get("ConsulAPI"), dict):
        counts = consul_api["Differences"]
        differences = tuple((one["Count"], one["Route"], one["UserAgent"], one["Difference"]) for one in counts)
        api = api._replace(consul_api=consul_api["Setting"], api_differences=differences)
    leader, peers = _leader_and_peers(client)
    api = _with_conditions(api._replace(leader=leader), client)
    api = _with_offline_status(api, client)
    api = _with_refusals(api, client)
    if config.server:
        api = _with_refused_traffic(api, client)
    # While the agent is down, any program may listen on its port, so send tokens only to its Unix socket.
    if not _is_socket_of(config, client.address):
        why = f"tokens are sent only to the agent's Unix socket, and the agent was reached at {client.address}"
        return _with_proxies(_with_site(api._replace(tokens_skipped=why), client), client), peers
    tokens = load_tokens(config)
    if config.acl_enabled:
        api = _with_permissions(api, config, client, tokens)
    if flags["token"] or flags["token-file"]:
        return _with_proxies(_with_site(api, client), client), peers
    api = _with_site(api, client.with_token(tokens.agent), *([client] if client.secret else []))
    found = _with_proxies(api, client.with_token(tokens.agent))
    return _with_proxies(api, client) if found.proxies_skipped and client.secret else found, peers


def _leader_and_peers(client: Client) -> tuple[str, tuple[str, ...]]:
    try:
        return str(client.get(path("status", "leader"))), tuple(map(str, client.get(path("status", "peers"))))
    except Failed as e:
        if isinstance(e, ApiError) and e.code == 403 and client.secret:  # an unknown token is no outage
            return _leader_and_peers(client.with_token(""))
        return "", ()  # no server answers the agent


def _client(config: Config, flags: Mapping[str, Any]) -> Client | None:
    """Return a client for the agent that `config` describes, or None if the agent's address is unknown.

    The client uses the agent's Unix socket if possible. Only -http-addr overrides the socket. CONSUL_HTTP_ADDR does
    not, because that variable often points to a remote server for use by other commands. For the same reason, the
    variable is not used while the agent is stopped.
    """
    from rostra.agent.settings.local_socket import api_socket
    from rostra.cli.doctor.host import holder, http_address
    from rostra.runtime.network.listeners import listens

    own = dict(flags)
    socket = api_socket(config.data_dir)
    given = own["http-addr"]
    if (not given or is_address_of(config, parse_address(given))) and config.data_dir and listens(socket):
        own["http-addr"] = f"unix://{socket}"
    elif not given and not address_from(os.environ):
        own["http-addr"] = http_address(config)
        if not own["http-addr"]:
            return None
    elif not given and not config.dev and holder(Path(config.data_dir) / "agent.lock") is None:
        return None
    client = client_for(own)
    client.timeout_s = ANSWER_S
    client.notes_filtering = False  # a test that ACLs hinder is reported as skipped
    return client


def _is_socket_of(config: Config, url: str) -> bool:
    """Return whether this URL names a Unix socket of the agent of this configuration."""
    from rostra.agent.settings.local_socket import api_socket

    if not url.startswith("unix://"):
        return False
    if config.dev:
        return True  # no configuration was read, so there are no tokens to protect
    own = [str(api_socket(config.data_dir)), *(address.removeprefix("unix://") for address in config.http_addrs)]
    return os.path.realpath(url.removeprefix("unix://")) in map(os.path.realpath, own)


def _confirms_dns_settings(config: Config, client: Client) -> bool:
    """Return whether the agent reports that it serves DNS at the addresses and for the domain of `config`."""
    from rostra.cli.commands.shared.local_listener import serves

    try:
        reported = client.get(path("agent", "self"))["DebugConfig"]
        if (reported["DNSPort"], reported["DNSDomain"]) != (config.dns_port, f"{config.domain}."):
            return False
        hosts = [urlsplit(address).hostname or "" for address in reported["DNSAddrs"]]
        return config.dns_port < 0 or all(serves(hosts, host) for host in config.dns_addrs)
    except Failed, KeyError, OSError, ValueError:
        return False


def _with_permissions(api: AgentStatus, config: Config, client: Client, tokens: Tokens) -> AgentStatus:
    """Check the ACL tokens, and return a copy of the agent's status `api` that includes the results.

    The results say whether the servers know the agent's token. They also list the write permissions that are missing
    from the agent's token and from the services' tokens.
    """
    from rostra.agent.cluster.membership.node_settings import keeps_tokens

    if not api.leader:
        return api._replace(tokens_skipped="the cluster has no leader")
    wanted = [(tokens.agent, "node", config.node_name)]
    for definition in config.services:
        token = tokens.of_service(str(definition.value.get("token", "")), from_file=True)
        wanted.append((token, "service", str(definition.value["name"])))
    if not keeps_tokens(config):  # the agent may have a token that no file has; it reports refusals itself
        wanted = [one for one in wanted if one[0]]
    lacks: list[str] = []
    for token in dict.fromkeys(token for token, _, _ in wanted):
        asked = [{"Resource": what, "Access": "write", "Segment": name} for by, what, name in wanted if by == token]
        body = json.dumps(asked).encode()
        by = client.with_token(token)
        try:
            answers = by.decoded(by.request("POST", path("internal", "acl", "authorize"), body=body))
        except Failed as e:
            if not isinstance(e, ApiError) or e.code != 403:
                return api._replace(tokens_skipped=f"the agent could not check the tokens: {e}")
            if token == tokens.agent:
                return api._replace(token_is_known=False)
            answers = asked  # the servers do not know this service's token, so it is allowed nothing
        lacks += [f"{one['Resource']}:write on {one['Segment']}" for one in answers if not one.get("Allow")]
    return api._replace(token_is_known=True, lacks=tuple(lacks))


def _with_conditions(api: AgentStatus, client: Client) -> AgentStatus:
    from rostra.cli.doctor.facts import names_sick_server

    try:
        found = client.get(path("agent", "conditions"))["Conditions"]
    except Failed as e:
        return api._replace(conditions_skipped=f"the conditions could not be read: {e}")
    sick = tuple((one["Problem"], one["Remedy"]) for one in found if names_sick_server(one["Part"]))
    api = api._replace(sick_servers=sick)
    found = [one for one in found if not names_sick_server(one["Part"])]
    describe = "{Process} {Node}, {Part}: {Problem}".format_map
    return api._replace(conditions=tuple((describe(one), one["Remedy"], one["Status"] == "critical") for one in found))


def _with_refusals(api: AgentStatus, client: Client) -> AgentStatus:
    try:
        found = client.get(path("internal", "registration-problems"))
    except Failed as e:
        return api._replace(refusals_skipped=f"the refused registrations could not be read: {e}")
    return api._replace(
        refusals=tuple((one["Problem"], one["Remedy"]) for one in found["Problems"]),
        refusals_skipped="" if found["IsComplete"] else "the agent could not test the tokens of all services in time",
    )


def _with_offline_status(api: AgentStatus, client: Client) -> AgentStatus:
    from rostra.cli.doctor.facts import OfflinePart, OfflineStatus

    try:
        found = client.get(path("agent", "offline"))
    except Failed as e:
        return api._replace(offline_skipped=f"the agent's report could not be read: {e}")

    def part(name: str) -> OfflinePart:
        return OfflinePart(found[name]["Enabled"], found[name]["RemainingSeconds"], found[name]["Limit"])

    return api._replace(offline=OfflineStatus(found["Offline"], part("DNS"), part("Mesh")))


def _with_refused_traffic(api: AgentStatus, client: Client) -> AgentStatus:
    """Add the first few refusals and warnings of the whole datacenter, and count the others."""
    if not api.leader:
        return api._replace(traffic_skipped="the cluster has no leader")
    try:
        found = client.get(path("internal", "refused-traffic"))
    except Failed as e:
        return api._replace(traffic_skipped=f"the list of refused traffic could not be read: {e}")
    traffic = []
    for is_refusal, total in ((True, found["Refusals"]), (False, found["Warnings"])):
        rows = [one for one in found["Problems"] if (one["Status"] == "critical") == is_refusal][:TRAFFIC_SHOWN_MAX]
        for one in rows:
            subject = f"{one['ServiceID']} on {one['Node']}" if one["ServiceID"] else one["Node"]
            traffic.append((f"{subject} {one['Effect']}: {one['Problem']}", one["Remedy"], is_refusal))
        if total > len(rows):
            more = f"{total - len(rows)} more {'refuse traffic' if is_refusal else 'have a problem'}"
            traffic.append((more, "see the overview of the web UI, which lists up to 100", is_refusal))
    return api._replace(traffic=tuple(traffic))


def _with_site(api: AgentStatus, *clients: Client) -> AgentStatus:
    """Add this datacenter's links and migration to `api`, from the first of the clients whose token may read them."""
    api = _with_migration(api, clients)
    skipped = "the cluster has no leader"
    for client in clients if api.leader else ():
        try:
            return api._replace(site=_site_status(client))
        except Failed as e:
            skipped = f"the links could not be read: {e}"
    with suppress(Failed):  # this list needs no token
        if api.leader and len(clients[0].get(path("catalog", "datacenters"))) == 1:
            return api
    return api._replace(site_skipped=skipped)


def _with_migration(api: AgentStatus, clients: Sequence[Client]) -> AgentStatus:
    from rostra.agent.views.replication import LAG_MAX_S

    skipped = ""
    for client in clients if api.leader else ():
        try:
            status = client.get(path("operator", "migration"))
        except Failed as e:
            with suppress(Failed):  # without a token, only a cluster that is migrating refuses
                if client.with_token("").request("GET", path("operator", "migration")).status in (403, 500):
                    skipped = f"the migration's status could not be read: {e}"
            continue
        if status["Phase"] == "none":
            return api
        lag_s = status["LagSeconds"]
        lag = "" if lag_s is None else f", lag {lag_s} s"
        summary = f"phase {status['Phase']}{lag}, hosts left: {len(status['HostsLeft'])}. {status['NextStep']}"
        problems = status["Problems"][:5] + ([f"the copy is {lag_s} s behind"] if (lag_s or 0) > LAG_MAX_S else [])
        return api._replace(migration=summary, migration_problems=tuple(problems))
    return api._replace(migration_skipped=skipped)


def _site_status(client: Client) -> SiteStatus:
    from rostra.cli.doctor.facts import LinkStatus, SiteStatus

    found = client.get(path("internal", "link-diagnosis"))
    status = found["Replication"]
    fields = ("Name", "State", "Reason", "SinceMs", "FeatureLevel", "IsPeer", "Withheld")
    return SiteStatus(
        found["Datacenter"],
        found["FeatureLevel"],
        found["Primary"],
        tuple(
            LinkStatus._make([*map(one.get, fields), one.get("ImportProblem", ""), "IsOptional" in one])
            for one in found["Links"]
        ),
        None if found["Followers"] is None else tuple(found["Followers"]),
        _replication(status) if status else None,
        found["BlockedTokens"],
        found["LocalDenies"],
        tuple((site, *counts) for site, counts in found["Gateways"].items()),
        tuple((one["Name"], _replication(one)) for one in found["FollowerReplication"]),
    )


def _replication(shown: Mapping[str, Any]) -> Replication:
    from rostra.cli.doctor.facts import Replication

    return Replication(
        shown["State"], shown["LagSeconds"] or 0.0, shown["Problem"], shown["SourceDatacenter"], "Independent" in shown
    )


def _with_entries(api: AgentStatus, client: Client) -> AgentStatus:
    """Add the stored fields that a write would refuse, in the entries that the client's token may read."""
    from rostra.mesh.entries import INTENTIONS, KINDS, decode, title
    from rostra.mesh.unapplied import lost_protections

    if not api.leader:
        return api._replace(entries_skipped="the cluster has no leader")
    found = []
    for kind in (name for name in KINDS if name not in (INTENTIONS, "inline-certificate")):  # large, or secret
        try:
            decoded = map(decode, client.get(path("config", kind)) or ())
        except Failed as e:
            return api._replace(entries_skipped=f"the entries could not be read: {e}")
        found += [
            f"{title(entry)}: {one}" for entry, errors in decoded if not errors for one in lost_protections(entry)
        ]
    return api._replace(unapplied_fields=tuple(found))


def _with_proxies(api: AgentStatus, client: Client) -> AgentStatus:
    api = _with_entries(api, client)
    if api.leader and api.conditions is not None:
        with suppress(Failed):  # the check of the entries has reported it
            collisions = ((found, remedy, False) for found, remedy in address_collisions(client))
            api = api._replace(conditions=tuple(dict.fromkeys((*api.conditions, *collisions))))
    try:
        found = proxies_of(client)
        is_filtered = client.was_filtered
        services = client.get(path("agent", "services")).values()
    except Failed as e:
        return api._replace(proxies_skipped=f"the proxies could not be listed: {e}")
    hidden = "the token may not read all services of this agent; give one that may with -token"
    closed = {one["ID"]: one["TokenProblem"] for one in found if one.get("TokenProblem")}
    sidecars = [(one["ID"], one["Port"]) for one in services if one.get("Kind") == "connect-proxy"]
    return api._replace(
        proxies=tuple((proxy_id, port) for proxy_id, port in sidecars if proxy_id not in closed),
        envoy_versions=tuple(sorted({one["Envoy"]["Version"] for one in found if one.get("Envoy")})),
        proxies_skipped=hidden if is_filtered or client.was_filtered else "",
        envoy_problems=tuple(
            f"{one['ID']}: {text}" for one in found if one["ID"] not in closed for text in one["Problems"]
        ),
        proxy_token_problems=tuple((f"{i} is closed because {why['Reason']}", why["Fix"]) for i, why in closed.items()),
    )


COMMANDS = {
    "": Command(
        "doctor [options]",
        "Test this host, and say how to fix each problem",
        _doctor,
        (
            Flag("config-dir", f"Configuration directory of the agent. Default: {CONFIG_DIR}. Repeatable.", "texts"),
            Flag("config-file", "Configuration file of the agent. Repeatable.", "texts"),
            Flag(
                "ignore",
                "A test whose result must not affect the verdict and exit status. Repeatable."
                f" {IGNORE_VARIABLE} adds tests, separated by commas.",
                "texts",
            ),
            FORMAT,
        ),
        http_flags="agent",
        text="Run it as root or as the agent's user. It changes nothing, and the agent need not be running.\n"
        "Exit status: 0 if all tests passed, 1 if one failed, 2 if it cannot read the agent's directories, a\n"
        "-config-file or the token, 3 if no test failed but some were skipped.\n"
        "On a server, the test refused-traffic covers the whole datacenter. A script can leave it out with -ignore.\n"
        "docs/reference/diagnostics.md explains each test.\n"
        "If the host is healthy, continue with `rostra mesh check SERVICE` for a failing call,\n"
        "`rostra explain service NAME` for a missing instance, or `rostra history list` for recent changes.",
        example="rostra doctor\nrostra doctor -config-dir=/opt/rostra/config -format=json",
    )
}
