"""The writes that precede a read after a change. Each changes one row of the results that it is used with."""

from bench.wide.table import objects
from bench.wide.table.objects import check, instance, register
from bench.wide.table.steps import Change, delete, post, put

# -- the catalog
_NODE_META = {"rack": "named", "version": "$new"}
NODE = Change(put("catalog/register", Node="$node", Address=objects.NODE_ADDRESS, NodeMeta=_NODE_META))
NODE_ADDRESS = Change(put("catalog/register", Node="$node", Address="$address", NodeMeta=_NODE_META), "$address")
INSTANCE = Change(register(Service=instance("$service", "canary", "$new")))
INSTANCE_ADDRESS = Change(register(Service=instance("$service", "canary", Address="$address")), "$address")
SMALL_INSTANCE = Change(register(Service=instance("$small_service", "canary", "$new")))
SMALL_ADDRESS = Change(register(Service=instance("$small_service", "canary", Address="$address")), "$address")
CHECK = Change(register(Check=check("$service", "$new")))
SMALL_CHECK = Change(register(Check=check("$small_service", "$new")))
NEW_SERVICE = Change(register(Service=instance("$new")), undo=put("catalog/deregister", Node="$node", ServiceID="$new"))
#: For results that only count the services.
SERVICE_COUNT = Change(NEW_SERVICE.write, "", NEW_SERVICE.undo)

# -- the agent
LOCAL_SERVICE = Change(objects.local_service("$service_id", "$new"))
LOCAL_CHECK = Change(put("agent/check/update/$check", Status="passing", Output="$new"))

# -- keys, sessions and prepared queries
KEY = Change(put("kv/$key?flags=$number", "version $number"), "$number")
NEW_KEY = Change(put("kv/$prefix$new/key", "value"), undo=delete("kv/$prefix$new/key"))
KEPT_KEY = Change(put("kv/$kept_key", "$new"), "")
NEW_SESSION = Change(objects.session("$new").keeping(created="ID"), "$created", put("session/destroy/$created"))
QUERY = Change(put("query/$query", Name="$query_name", Service={"Service": "$small_service", "Tags": ["!$new"]}))

# -- ACLs
POLICY = Change(put("acl/policy/$policy_id", Name="$policy_name", Description="$new", Rules=objects.RULES))
ROLE = Change(put("acl/role/$role_id", Name="$role_name", Description="$new", Policies=[{"Name": "$policy_name"}]))
TOKEN = Change(put("acl/token/$token_id", Description="$new", Policies=[{"Name": "$policy_name"}]))
AUTH_METHOD = Change(
    put("acl/auth-method/$auth_method_name", Type="jwt", Description="$new", Config=objects.JWT_CONFIG)
)
BINDING_RULE = Change(objects.binding_rule("acl/binding-rule/$binding_rule_id", Description="$new"))

# -- the mesh
SIDECAR = Change(register(Service=objects.sidecar("$new")))
SIDECAR_ADDRESS = Change(register(Service=objects.sidecar(Address="$address")), "$address")
INGRESS = Change(register(Service=instance("ingress", "$new", Kind="ingress-gateway")))
INGRESS_ADDRESS = Change(register(Service=instance("ingress", Kind="ingress-gateway", Address="$address")), "$address")
INGRESS_COUNT = Change(register(Service=instance("ingress", Kind="ingress-gateway", ID="$new")), "", NEW_SERVICE.undo)
GATEWAY = Change(objects.terminating_gateway(CAFile="/$new.pem"))
BEHIND_GATEWAY = Change(register(Service=instance("external", "$new")))
DEFAULTS = Change(put("config", Kind="service-defaults", Name="$service", Protocol="http", Meta={"version": "$new"}))
RESOLVER = Change(put("config", Kind="service-resolver", Name="$service", ConnectTimeout="${number}ms"), "")
INTENTION = Change(
    put(
        "connect/intentions/$intention",
        SourceName="$source",
        DestinationName="$service",
        Action="allow",
        Meta={"version": "$new"},
    )
)
NEW_INTENTION = Change(
    post("connect/intentions", SourceName="$new", DestinationName="$service", Action="allow").keeping(created="ID"),
    undo=delete("connect/intentions/$created"),
)
#: Allows the calls from `external`, which are denied by default.
ALLOWED = Change(
    post("connect/intentions", SourceName="external", DestinationName="$service", Action="allow").keeping(created="ID"),
    "",
    delete("connect/intentions/$created"),
)
NEW_DEFAULTS = Change(
    put("config", Kind="service-defaults", Name="$new", Protocol="http"), undo=delete("config/service-defaults/$new")
)

# -- the operator
AUTOPILOT = Change(
    put(
        "operator/autopilot/configuration",
        CleanupDeadServers=True,
        LastContactThreshold="200ms",
        MaxTrailingLogs="$number",
        ServerStabilizationTime="10s",
    ),
    "$number",
)
