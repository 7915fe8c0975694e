"""The cases of the routes that Consul lacks. A read that needs neither parameters nor a change is derived."""

from bench.wide.table import changes, temporary
from bench.wide.table.steps import Case, Http, delete, get, post, put, reads

_PAIR = "source=$source&destination=$service"
_NEW_PAIR = "source=$new&destination=$small_service"
_NEW_DEFAULTS = {"Write": [{"Kind": "service-defaults", "Name": "$new"}]}
_INTENTIONS = {"Kind": "service-intentions", "Name": "$small_service", "Sources": [{"Name": "*", "Action": "allow"}]}

#: Each writes two versions of an object named `$new`, and keeps the index of the first as `$version`.
KEY_VERSIONS = (
    put("kv/kept/$new", "first"),
    get("kv/kept/$new").keeping(version="0.ModifyIndex"),
    put("kv/kept/$new", "second"),
)
ENTRY_VERSIONS = (
    temporary.ENTRY.create,
    get("config/service-defaults/$new").keeping(version="ModifyIndex"),
    put("config", Kind="service-defaults", Name="$new", Protocol="tcp"),
)
INTENTION_VERSIONS = (
    temporary.NAMED_INTENTION.create,
    get(f"connect/intentions/exact?{_NEW_PAIR}").keeping(version="ModifyIndex"),
    put(f"connect/intentions/exact?{_NEW_PAIR}", Action="deny"),
)
POLICY_VERSIONS = (
    temporary.POLICY.create.keeping(created="ID", version="ModifyIndex"),
    put("acl/policy/$created", Name="$new", Rules='key_prefix "other/" { policy = "read" }'),
)
REMOVE_KEY = delete("kv/kept/$new")


def _history(target: str, versions: tuple[Http, ...], remove: Http) -> list[Case]:
    """Return the cases that preview and perform the rollback and the purge of one kind of object."""
    rollback = f"rostra/rollback/{target}{'&' if '?' in target else '?'}to=$version"
    steps = (get(rollback), put(rollback), get(f"rostra/purge/{target}"), delete(f"rostra/history/{target}"))
    return [Case(step, before=versions, after=(remove,)) for step in steps]


READS = (
    *reads(
        None,
        "acl/explain?resource=service&name=$service&verb=read",
        "acl/who-can?resource=service&name=$service&verb=read",
        "connect/connections?destination=$service",
        "internal/page/certificate/$client",
        "operator/join/$client",
        "internal/mesh-check?destination=$service",
        "internal/ui/exported-services?peer=$peering_name",
        "rostra/undo/$index",
    ),
    *reads(changes.INTENTION, f"connect/intentions/exact?{_PAIR}"),
    *reads(changes.ALLOWED, "connect/intentions/explain?source=external&destination=$service"),
    *reads(changes.INGRESS_COUNT, "internal/ui/service-topology/$small_service?kind="),
    *reads(changes.NEW_SERVICE, "internal/page/services"),
    *reads(changes.SERVICE_COUNT, "internal/page/totals", "internal/ui/catalog-overview", "operator/usage"),
    *reads(changes.SMALL_ADDRESS, "agent/dns/$dns_name"),
    *reads(changes.KEPT_KEY, "rostra/history/kv/$kept_key", "rostra/timeline"),
    *reads(changes.DEFAULTS, "rostra/history/config/$entry/$service"),
    *reads(changes.INTENTION, f"rostra/history/intention?{_PAIR}"),
    *reads(changes.POLICY, "rostra/history/policy/$policy"),
    *reads(None, "rostra/changes/kv/$prefix"),
    Case(post("acl/templated-policy/preview/$templated_policy_name", Name="$service"), is_read=True),
    Case(post("connect/intentions/explain?source=$source&destination=$small_service", _INTENTIONS), is_read=True),
    Case(post("config/lint", _INTENTIONS), is_read=True),
    Case(post("connect/intentions/lint", _INTENTIONS), is_read=True),
    Case(post("connect/flows/simulate", _NEW_DEFAULTS), is_read=True),
    Case(put("agent/service/register/preview", Name="$service"), is_read=True),
)

WRITES = (
    Case(put("agent/backup-result", Directory="/var/backups/rostra")),
    *temporary.NAMED_INTENTION.lifecycle(),
    *temporary.JOIN_TOKEN.lifecycle(),
    *temporary.PEERING.lifecycle(),
    *temporary.KEPT_PREFIX.lifecycle(),
    temporary.ENTRY.created_by(put("config/apply", _NEW_DEFAULTS)),
    *_history("kv/kept/$new", KEY_VERSIONS, REMOVE_KEY),
    *_history("config/service-defaults/$new", ENTRY_VERSIONS, temporary.ENTRY.remove),
    *_history(f"intention?{_NEW_PAIR}", INTENTION_VERSIONS, temporary.NAMED_INTENTION.remove),
    *_history("policy/$created", POLICY_VERSIONS, temporary.POLICY.remove),
    Case(put("rostra/undo/$version"), before=KEY_VERSIONS[:2]),
    Case(put("rostra/history/limits?versions=20")),
    Case(put("operator/guard", Percent=50, AtLeast=2)),
    Case(put("operator/guard/release")),
    Case(delete("connect/connections?destination=$service")),
    Case(put("snapshot/preview", "$snapshot"), before=(get("snapshot").keeping(snapshot=""),)),
)
