"""Says what the defaults of this release will change on a host that an earlier one has run, before its restart.

`rostra validate` and `rostra doctor` both print it. Any host reports its own changes, and a server also the cluster's.
"""

import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rostra.cli.api import ApiError, Client, path
from rostra.cli.commands.shared.running_agent import own_agent
from rostra.cli.commands.shared.stored_protections import ineffective_entries, readable_entries, some, weakened_policies
from rostra.cli.errors import Failed
from rostra.runtime.parsing.inputs import InputError, read_text

if TYPE_CHECKING:
    from rostra.agent.config import Config

GUARD_OFF_LEVEL = 12
#: Release 0.7.0 drains proxies by default only on a host that has this file.
DRAIN_MARKER = "drain-default.30s"
UNIT = "/etc/systemd/system/rostra.service"
_UNIT_CHARS_MAX = 1 << 16
_DEFAULT_GUARD = {"Percent": 50, "AtLeast": 3, "Window": "10s"}
_Subjects = dict[str, Callable[[Client, "Config"], Iterator[str]]]
_GATEWAYS = ("api-gateway", "ingress-gateway")


def upcoming_changes(config: Config, token: str = "") -> list[str]:
    """Return each change with its step, or nothing for a new or an upgraded host.

    Without `token`, the running agent is asked with the environment's, or else with its own.
    """
    from rostra.agent.config.tolerated import is_from_earlier_release

    if config.dev or not config.data_dir:
        return []
    client, is_earlier = own_agent(config, token)
    if not is_earlier and not is_from_earlier_release(config.data_dir):
        return list(_still_to_come(client, config)) if client else []
    changes = [*_of_settings(config), *some(_of_stored_scripts(config))]
    if client is None:
        return [*changes, "the agent does not run, so its proxies and the cluster's data were not examined"]
    unread = []
    for subject, examine in _subjects(config).items():
        client.was_filtered = False
        try:
            changes += some(examine(client, config))
        except Failed as error:
            if not isinstance(error, ApiError) or error.code not in (401, 404):  # no ACLs, or no such feature
                unread.append(subject)
        if client.was_filtered and subject not in unread:
            unread.append(subject)
    if unread:
        changes.append(
            f"not examined in full: {', '.join(unread)}. Repeat this while the cluster has a leader, with a"
            " management token in CONSUL_HTTP_TOKEN"
        )
    return changes


def _still_to_come(client: Client, config: Config) -> Iterator[str]:
    """Yield the changes that reach an upgraded host only with the last server, the feature level or a new unit."""
    from rostra.agent.config.access import under_policy
    from rostra.runtime.storage.stored_policy import read_policy

    with suppress(OSError, InputError):
        if "ExecStopPost=" in (unit := read_text(UNIT, _UNIT_CHARS_MAX)) and "timeout 20" in unit:
            yield f"{UNIT} lets lock holders wait too long for a restart: copy ExecStopPost= from the manual's unit"
    with suppress(Failed):
        if config.server and client.get(path("rostra", "features"))["Level"] < GUARD_OFF_LEVEL:
            yield from _of_guard(client, config)
    with suppress(Failed):
        in_force = under_policy(config, read_policy(config.data_dir))
        if in_force.acl_enabled and in_force.acl_default_policy == "allow":
            yield from _of_access(client, in_force)


def _subjects(config: Config) -> _Subjects:
    of_host: _Subjects = {"the servers' ACL settings": _of_access, "this host's proxies": _of_proxies}
    of_cluster = {
        "the health guard": _of_guard,
        "configuration entries": ineffective_entries,
        "the entries' owners": _of_owners,
        "timeouts and failover": _of_traffic,
        "intentions for requests": _of_permissions,
        "the gateways' JWT rules": _of_jwt_rules,
        "ACL policies": weakened_policies,
        "auth methods": _of_auth_methods,
        "prepared queries": _of_queries,
    }
    return {**of_host, **of_cluster} if config.server else of_host


# -- this host ---------------------------------------------------------------------------------------------------------


def _of_settings(config: Config) -> Iterator[str]:
    from rostra.agent.config.access import policy_of
    from rostra.agent.settings.table import Config

    if config.server and any(policy_of(config)):
        yield "each upgraded agent enforces the servers' ACL settings and default policies, even if its files lack them"
    if config.rpc_verify:
        yield (
            "a new node that enrolls with `encrypt` will need a certificate of this server's CA. To keep the secret"
            " sufficient, set verify_incoming_rpc = false"
        )
    if not Path(config.data_dir, DRAIN_MARKER).exists() and "proxy.drain_timeout" not in dict(config.origins):
        yield 'a deregistered proxy will drain for 30s. To keep stopping it at once, set proxy.drain_timeout = "0s"'
    if config.disable_flap_damping is None:
        yield "flap damping will be off. To keep it, set disable_flap_damping = false"
    if not config.dns_allow_stale or 0 < config.dns_max_stale_s < Config().dns_max_stale_s:
        yield (
            "without servers, DNS will answer SERVFAIL once its data is too old. To keep answering, remove"
            " dns_config.allow_stale and dns_config.max_stale"
        )
    if not config.acl_enabled and not any(map(_allows_origins, config.http_response_headers)):
        yield (
            "web pages of other origins can no longer use the HTTP API without a token. For a dashboard of yours, set"
            " Access-Control-Allow-Origin in http_config.response_headers"
        )


def _allows_origins(header: str) -> bool:
    return header.lower() == "access-control-allow-origin"


def _of_stored_scripts(config: Config) -> Iterator[str]:
    """Name the script checks that were registered over HTTP before scripts were disabled. No response lists them."""
    from rostra.runtime.storage import damaged_files

    for directory in ("checks", "services") if not config.enable_script_checks else ():
        for file in Path(config.data_dir, directory).glob("*.json"):
            with suppress(damaged_files.Damaged):  # `doctor` reports it
                for check_id in damaged_files.read(file, _script_checks) or ():
                    step = f"delete {file}" if directory == "checks" else "register its service again without it"
                    yield f"the stored script check {check_id} will be critical, because scripts are off: first {step}"


def _script_checks(data: bytes) -> list[str]:
    kept = json.loads(data)
    checks = (kept.get("spec", {}), *kept.get("checks", ()))
    return [check["id"] for check in checks if check.get("type") in ("script", "docker")]


def _of_access(client: Client, config: Config) -> Iterator[str]:
    """Compare this agent's settings with the servers', which show in their responses to tokens without permissions."""
    if config.server:
        return
    intentions = "and its proxies will deny calls without an intention if the servers do"
    if config.acl_enabled and config.acl_default_policy == "deny":
        if _is_served(client.with_token("anonymous"), "agent", "self"):
            yield "acl.default_policy will apply to this agent's own endpoints, although the servers allow by default"
    elif config.acl_enabled:
        if not _is_served(client.with_token("anonymous"), "agent", "self") and config.intentions_default_allow:
            yield f"this agent will take the servers' default policy, {intentions}. Create the intentions first"
    elif not _is_served(client.with_token(str(uuid.uuid4())), "kv", str(uuid.uuid4())):
        yield (
            f"the servers have ACLs, so this agent will ask for tokens too, {intentions}. Give its clients tokens, and"
            " create the intentions first"
        )


def _is_served(client: Client, *route: str) -> bool:
    try:
        client.get(path(*route))
    except ApiError as error:
        if error.code not in (403, 404):
            raise
        return error.code == 404
    return True


def _of_proxies(client: Client, config: Config) -> Iterator[str]:
    services = client.get(path("agent", "services")).values()
    is_chosen = "proxy.replace_forwarded_headers" in dict(config.origins)
    for gateway in (one for one in services if one.get("Kind") in _GATEWAYS and not is_chosen):
        yield (
            f"the gateway {gateway['ID']} will replace its clients' X-Forwarded-* headers. Behind an HTTP load"
            " balancer, set its envoy_gateway_trusted_hops first"
        )
    for proxy in client.get(path("agent", "connect", "proxies")):
        for problem in proxy["Problems"]:
            if "EnvoyExtensions[" in problem or problem.startswith("the deny of calls to"):
                yield f"{proxy['ID']} may refuse the calls that now pass unchecked. Correct this first: {problem}"
        if any("started by a release before 0.7.0" in note for note in proxy.get("Notes", ())):
            yield (
                f"the Envoy of {proxy['ID']} will have its listeners replaced, and their connections drained: first"
                " reload rostra-proxies"
            )
    checks = client.get(path("agent", "checks")).values()
    failing = {one["ServiceID"] for one in checks if one["Status"] == "critical"}
    for proxy in (one for one in services if one.get("Kind") == "connect-proxy" and one["ID"] not in failing):
        if (service_id := proxy["Proxy"].get("DestinationServiceID")) and service_id in failing:
            yield f"{proxy['ID']} will get no more calls while a check of {service_id} fails, as one does now"


# -- the cluster -------------------------------------------------------------------------------------------------------


def _of_guard(client: Client, config: Config) -> Iterator[str]:
    if client.get(path("operator", "guard")).items() >= _DEFAULT_GUARD.items():
        yield (
            "the health guard will turn off when the feature level rises. To keep it, then run"
            " `rostra operator guard set-config -percent=50`"
        )


def _of_owners(client: Client, config: Config) -> Iterator[str]:
    owners = set()
    for shown in readable_entries(client):
        owner = (shown.get("Meta") or {}).get("rostra-owner", "")
        if owner and owner not in owners:
            owners.add(owner)
            yield f"`config apply -prune` will need -owner to delete the entries of the owner {owner!r}"
        if owner and shown["Kind"] == "service-intentions" and _lacks_record_of_denies(shown):
            yield f"the intentions of {shown['Name']}: apply them once unchanged, or their owner cannot end its denies"


def _of_traffic(client: Client, config: Config) -> Iterator[str]:
    entries = list(readable_entries(client))
    protocols = {one.get("Protocol") or (one.get("Config") or {}).get("protocol") for one in entries}
    if protocols & {"http", "http2", "grpc"}:
        yield (
            "HTTP requests will have no default timeout, and their paths will stay as they are unless a rule reads"
            " them. To keep a timeout, set RouteDefaults in proxy-defaults when the feature level has risen"
        )
    for resolver in (one for one in entries if one["Kind"] == "service-resolver" and one.get("Failover")):
        yield (
            f"the failover of {resolver['Name']} will follow health checks also behind a terminating gateway, and"
            " its targets will share their callers' limits. A 500 will cause none without a PassiveHealthCheck"
        )


def _of_permissions(client: Client, config: Config) -> Iterator[str]:
    from rostra.cli.commands.shared.intention_context import DECIDING_KINDS, default_allows, federated_origins
    from rostra.cli.entry_files import read_cluster
    from rostra.mesh.stricter_results import stricter_results

    entries, _ = read_cluster(client, DECIDING_KINDS)
    return (one.message for one in stricter_results(entries, default_allows(client), federated_origins(client)))


def _of_jwt_rules(client: Client, config: Config) -> Iterator[str]:
    for route in client.get(path("config", "http-route")) or ():
        holders = (one for rule in route.get("Rules") or () for one in (rule, *(rule.get("Services") or ())))
        if any((one.get("Filters") or {}).get("JWT") for one in holders):
            yield (
                f"the JWT rules of the http-route {route['Name']} will also cover other spellings of their paths and"
                " queries, and other rules that lead to those paths. Give a public path a rule of its own"
            )


def _lacks_record_of_denies(shown: dict[str, Any]) -> bool:
    is_restricted = shown.get("JWT") or any(one.get("Action") != "allow" for one in shown.get("Sources") or ())
    return bool(is_restricted) and "rostra-denies" not in shown["Meta"]


def _of_auth_methods(client: Client, config: Config) -> Iterator[str]:
    for method in client.get(path("acl", "auth-methods")):
        if method["Type"] == "oidc" and not method.get("MaxTokenTTL"):
            yield f"new tokens of the auth method {method['Name']} will expire after 12 h. Set another -max-token-ttl"


def _of_queries(client: Client, config: Config) -> Iterator[str]:
    for query in client.get(path("query")) if config.acl_enabled else ():
        if query.get("Token"):
            name = query["Name"] or query["ID"]
            yield f"the query {name} has a Token without effect, which a new one may not have"
