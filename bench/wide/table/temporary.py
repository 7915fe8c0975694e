"""Objects that exist for one sample. A case times their creation or removal, or a step in between."""

from typing import Any, NamedTuple

from bench.wide.table import objects
from bench.wide.table.steps import Case, Http, Step, delete, post, put


class Temporary(NamedTuple):
    """The requests that create and remove an object named `$new`. If it has an ID, that is `$created`."""

    create: Http
    remove: Http

    def lifecycle(self, label: str = "") -> tuple[Case, Case]:
        """Return the cases that time the two requests."""
        return self.created_by(self.create, label=label), self.removed_by(self.remove, label=label)

    def created_by(self, step: Step, **options: Any) -> Case:
        return Case(step, after=(self.remove,), **options)

    def removed_by(self, step: Step, **options: Any) -> Case:
        return Case(step, before=(self.create,), **options)

    def used_by(self, step: Step, **options: Any) -> Case:
        return Case(step, before=(self.create,), after=(self.remove,), **options)


POLICY = Temporary(
    put("acl/policy", Name="$new", Rules=objects.RULES).keeping(created="ID"), delete("acl/policy/$created")
)
ROLE = Temporary(
    put("acl/role", Name="$new", Policies=[{"Name": "$policy_name"}]).keeping(created="ID"),
    delete("acl/role/$created"),
)
TOKEN = Temporary(
    put("acl/token", Policies=[{"Name": "$policy_name"}]).keeping(created="AccessorID"), delete("acl/token/$created")
)
AUTH_METHOD = Temporary(
    put("acl/auth-method", Name="$new", Type="jwt", Config=objects.JWT_CONFIG), delete("acl/auth-method/$new")
)
BINDING_RULE = Temporary(objects.binding_rule().keeping(created="ID"), delete("acl/binding-rule/$created"))
LOGIN = Temporary(
    post("acl/login", AuthMethod="$auth_method_name", BearerToken="$jwt").keeping(secret="SecretID"),
    Http("POST", "/v1/acl/logout", token="$secret"),
)
NODE = Temporary(
    put(
        "catalog/register",
        Node="$new",
        Address="$address",
        Service=objects.instance("$new"),
        Check=objects.check("$new"),
    ),
    put("catalog/deregister", Node="$new"),
)
LOCAL_SERVICE = Temporary(objects.local_service("$new"), put("agent/service/deregister/$new"))
LOCAL_CHECK = Temporary(put("agent/check/register", Name="$new", TTL="24h"), put("agent/check/deregister/$new"))
KEY = Temporary(put("kv/$prefix$new", "value"), delete("kv/$prefix$new"))
SESSION = Temporary(objects.session("$new").keeping(created="ID"), put("session/destroy/$created"))
QUERY = Temporary(
    post("query", Name="$new", Service={"Service": "$small_service"}).keeping(created="ID"), delete("query/$created")
)
ENTRY = Temporary(
    put("config", Kind="service-defaults", Name="$new", Protocol="http"), delete("config/service-defaults/$new")
)
INTENTION = Temporary(
    post("connect/intentions", SourceName="$new", DestinationName="$service", Action="allow").keeping(created="ID"),
    delete("connect/intentions/$created"),
)
SERVICE_MAINTENANCE = Temporary(
    put("agent/service/maintenance/$service_id?enable=true"), put("agent/service/maintenance/$service_id?enable=false")
)

# -- only in Rostra
NAMED_INTENTION = Temporary(
    put("connect/intentions/exact?source=$new&destination=$small_service", Action="allow"),
    delete("connect/intentions/exact?source=$new&destination=$small_service"),
)
JOIN_TOKEN = Temporary(put("operator/join-token", {}).keeping(created="ID"), delete("operator/join-token/$created"))
PEERING = Temporary(post("peering/token", PeerName="$new"), delete("peering/$new"))
KEPT_PREFIX = Temporary(put("rostra/history/prefix/$new/"), delete("rostra/history/prefix/$new/"))
