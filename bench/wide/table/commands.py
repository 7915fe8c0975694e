"""The cases of the commands. A command that only lists or shows something, and needs no argument, is derived."""

from bench.wide.table import changes, objects, own_routes, temporary
from bench.wide.table.steps import Case, Change, Cli, Http, Step, delete, get, put

_OWN_CONTENT = "each product reports its own internals"
_ENTRY = {"entry.json": {"Kind": "service-defaults", "Name": "$new", "Protocol": "http"}}
_INTENTIONS = {
    "entry.json": {"Kind": "service-intentions", "Name": "$new", "Sources": [{"Name": "$source", "Action": "allow"}]}
}
_JWT_CONFIG = {"config.json": objects.JWT_CONFIG}
_RULES = {"rules.hcl": objects.RULES}
_CA_CONFIG = {"ca.json": {"Provider": "consul", "Config": {"LeafCertTTL": "${number}s", "RotationPeriod": "2160h"}}}
_SAVE = Cli("snapshot save state.snap")
_FIND_POLICY = get("acl/policy/name/$new").keeping(created="ID")
_FIND_ROLE = get("acl/role/name/$new").keeping(created="ID")


def _shows(change: Change | None, *lines: str, sizes_differ: str = "") -> list[Case]:
    """Return a case for each of these command lines, whose outputs all show `change`."""
    return [Case(Cli(line), is_read=True, change=change, sizes_differ=sizes_differ) for line in lines]


def _runs(*lines: str) -> list[Case]:
    return [Case(Cli(line)) for line in lines]


def _history(noun: str, diff: str, target: str, versions: tuple[Step, ...], remove: Http) -> list[Case]:
    """Return the cases of the four commands that work on the versions of one kind of object."""
    verbs = ("history", f"{diff} -from=$version", "rollback -to=$version", "purge -all")
    return [Case(Cli(f"{noun} {verb} {target}"), before=versions, after=(remove,)) for verb in verbs]


SHARED = (
    *_shows(changes.POLICY, "acl policy list", "acl policy read -name=$policy_name"),
    *_shows(changes.ROLE, "acl role list", "acl role read -name=$role_name"),
    *_shows(changes.TOKEN, "acl token list", "acl token read -id=$token_id"),
    *_shows(changes.AUTH_METHOD, "acl auth-method list", "acl auth-method read -name=$auth_method_name"),
    *_shows(changes.BINDING_RULE, "acl binding-rule list", "acl binding-rule read -id=$binding_rule_id"),
    *_shows(changes.NODE_ADDRESS, "catalog nodes", "catalog nodes -service=$service"),
    *_shows(changes.NEW_SERVICE, "catalog services"),
    *_shows(changes.NEW_DEFAULTS, "config list -kind=$kind"),
    *_shows(changes.DEFAULTS, "config read -kind=$kind -name=$service"),
    *_shows(changes.INTENTION, "intention get $source $service"),
    *_shows(changes.NEW_INTENTION, "intention match $service"),
    *_shows(changes.KEY, "kv get $key", "kv get -recurse $prefix", "kv export $prefix", "watch -type=key -key=$key"),
    *_shows(changes.NEW_KEY, "kv get -keys $prefix"),
    *_shows(changes.AUTOPILOT, "operator autopilot get-config"),
    *_shows(
        None,
        "catalog datacenters",
        "intention check $source $service",
        "keygen",
        "members",
        "operator raft list-peers",
        "rtt $server $client",
        "version",
    ),
    *_shows(None, "info", sizes_differ=_OWN_CONTENT),
    Case(Cli("acl policy create -name=$new -rules=@rules.hcl", _RULES), after=(_FIND_POLICY, temporary.POLICY.remove)),
    Case(Cli("acl role create -name=$new -policy-name=$policy_name"), after=(_FIND_ROLE, temporary.ROLE.remove)),
    temporary.AUTH_METHOD.created_by(
        Cli("acl auth-method create -name=$new -type=jwt -config=@config.json", _JWT_CONFIG)
    ),
    temporary.AUTH_METHOD.used_by(Cli("acl binding-rule create -method=$new -bind-type=service -bind-name=job")),
    temporary.POLICY.removed_by(Cli("acl policy delete -name=$new")),
    temporary.ROLE.removed_by(Cli("acl role delete -name=$new")),
    temporary.TOKEN.removed_by(Cli("acl token delete -id=$created")),
    temporary.AUTH_METHOD.removed_by(Cli("acl auth-method delete -name=$new")),
    temporary.BINDING_RULE.removed_by(Cli("acl binding-rule delete -id=$created")),
    *_runs(
        "acl token create -role-name=$role_name",
        "acl token clone -id=$caller_id -description=$new",
        "acl policy update -id=$policy_id -description=$new",
        "acl role update -id=$role_id -description=$new",
        "acl token update -id=$token_id -description=$new -merge-policies",
        "acl auth-method update -name=$auth_method_name -description=$new",
        "acl binding-rule update -id=$binding_rule_id -description=$new",
        "acl set-agent-token agent $management_token",
        "event -name=$new",
        "join $server_address",
        "kv put $key $new",
        "operator autopilot set-config -max-trailing-logs=$number",
        "tls ca create",
    ),
    Case(Cli("tls cert create -server"), before=(Cli("tls ca create"),)),
    Case(Cli("login -method=$auth_method_name -bearer-token-file=jwt -token-sink-file=token", {"jwt": "$jwt"})),
    temporary.LOGIN.removed_by(Cli("logout", token="$secret")),
    temporary.ENTRY.created_by(Cli("config write entry.json", _ENTRY)),
    temporary.ENTRY.removed_by(Cli("config delete -kind=$kind -name=$new")),
    Case(
        Cli("connect expose -ingress-gateway=$new -service=$new -port=$number"),
        after=(delete("config/ingress-gateway/$new"), Cli("intention delete $new $new")),
    ),
    Case(Cli("intention create $new $service"), after=(Cli("intention delete $new $service"),)),
    temporary.INTENTION.removed_by(Cli("intention delete $new $service")),
    temporary.KEY.removed_by(Cli("kv delete $prefix$new")),
    temporary.KEY.created_by(Cli("kv import @keys.json", {"keys.json": [{"key": "$prefix$new", "value": "YQ=="}]})),
    Case(Cli("lock locks/$new true")),
    temporary.SERVICE_MAINTENANCE.created_by(Cli("maint -enable -service=$service_id")),
    temporary.LOCAL_SERVICE.created_by(Cli("services register -name=$new -port=80")),
    temporary.LOCAL_SERVICE.removed_by(Cli("services deregister -id=$new")),
    Case(Cli("validate agent.json", {"agent.json": {"data_dir": "data", "bind_addr": "127.0.0.1"}})),
    Case(_SAVE),
    Case(Cli("snapshot inspect state.snap"), before=(_SAVE,), sizes_differ=_OWN_CONTENT),
    Case(Cli("reload"), runs_last=True),
    Case(Cli("connect ca set-config -config-file=ca.json", _CA_CONFIG), runs_last=True),
    Case(Cli("snapshot restore state.snap"), before=(_SAVE,), runs_last=True),
)

OWN = (
    *_shows(
        None,
        "acl explain service:read:$service",
        "acl who-can service:read $service",
        "acl templated-policy read -name=$templated_policy_name",
        "acl templated-policy preview -name=$templated_policy_name -var=name:$service",
        "completion bash",
        "completion words",
        "config schema $kind",
        "dns explain $dns_name",
        "dns setup -resolver=dnsmasq",
        "explain dns $dns_name",
        "explain service $service",
        "health history $service",
        "intention blocks",
        "intention explain $source $service",
        "intention lint",
        "join why $client",
        "link overrides",
        "mesh edges",
        "mesh routes",
        "mesh stat",
        "openapi",
        "operator autopilot state",
        "operator node list-revoked",
        "operator usage instances",
        "peering exported-services -name=$peering_name",
        "peering read -name=$peering_name",
        "query execute $query_name",
        "query explain $query_name",
        "services exported-services",
        "services imported-services",
        "session info $session",
        "session node $client",
        "traffic status $service",
    ),
    Case(Cli("doctor", exit_codes=(0, 1, 2, 3)), is_read=True),  # the code tells the findings
    Case(Cli("link status", exit_codes=(2,)), is_read=True),  # the peering is pending
    Case(Cli("lock why $prefix$new"), before=(put("kv/$prefix$new?acquire=$session"),), after=(temporary.KEY.remove,)),
    Case(Cli("acl policy lint rules.hcl", _RULES), is_read=True),
    Case(Cli("config validate entry.json", _ENTRY), is_read=True),
    Case(Cli("config diff entry.json", _ENTRY, exit_codes=(2,)), is_read=True),
    Case(Cli("intention plan entry.json", _INTENTIONS, exit_codes=(0, 2)), is_read=True),
    Case(Cli("intention simulate -f entry.json", _INTENTIONS), is_read=True),
    temporary.ENTRY.created_by(Cli("config apply entry.json", _ENTRY)),
    *_history("kv", "diff", "kept/$new", own_routes.KEY_VERSIONS, own_routes.REMOVE_KEY),
    *_history("config", "compare", "-kind=$kind -name=$new", own_routes.ENTRY_VERSIONS, temporary.ENTRY.remove),
    *_history(
        "intention", "diff", "$new $small_service", own_routes.INTENTION_VERSIONS, temporary.NAMED_INTENTION.remove
    ),
    *_history("acl policy", "diff", "-name=$new", own_routes.POLICY_VERSIONS, temporary.POLICY.remove),
    Case(Cli("history undo $version"), before=own_routes.KEY_VERSIONS[:2]),
    temporary.KEPT_PREFIX.created_by(Cli("history enable $new/")),
    temporary.KEPT_PREFIX.removed_by(Cli("history disable $new/")),
    temporary.JOIN_TOKEN.removed_by(Cli("join-token revoke $created")),
    temporary.PEERING.created_by(Cli("peering generate-token -name=$new")),
    temporary.PEERING.removed_by(Cli("peering delete -name=$new")),
    temporary.QUERY.removed_by(Cli("query delete $new")),
    Case(
        Cli("query set @query.json", {"query.json": {"Name": "$new", "Service": {"Service": "$small_service"}}}),
        after=(Cli("query delete $new"),),
    ),
    temporary.SESSION.removed_by(Cli("session destroy $created")),
    Case(
        Cli("services export -name=$new -consumer-peers=$peering_name"),
        after=(delete("config/exported-services/default"),),
    ),
    *_runs(
        "connections kill -destination=$service",
        "history limits -versions=20",
        "join-token create",
        "operator guard release",
        "operator guard set-config -percent=50",
        "session create -name=$new -ttl=10s",
        "session renew $session",
    ),
    Case(Cli("snapshot decode state.snap"), before=(_SAVE,)),
)
