"""Refuses a command line that would do more than it says.

That happens if a limit is empty, as from an unset variable, or if the command would ignore it. `SCOPES` lists the
limits of each command that changes something, and `cli/main.py` checks them before the command runs.
"""

from collections.abc import Mapping

from rostra.cli.command import Call
from rostra.cli.errors import UsageError
from rostra.runtime.consul_version import is_called_consul


class Scope:
    """The limits of one command. Each text is a list of flags, separated by spaces.

    - `limits` must not be empty if they are given.
    - `needs` maps a flag to the flags of which it needs one, and `excludes` to those that would make it ignored.
    - With `names`, no argument may be empty.
    - With `prefix`, the argument is a prefix of keys, and all keys need -force.
    - `is_consuls` marks a command that Consul has. Under the name `consul`, it is not checked: runbooks rely on that.
    """

    def __init__(
        self,
        limits: str = "",
        *,
        needs: Mapping[str, str] | None = None,
        excludes: Mapping[str, str] | None = None,
        names: bool = False,
        prefix: bool = False,
        is_consuls: bool = False,
    ) -> None:
        self.limits = limits
        self.needs = needs or {}
        self.excludes = excludes or {}
        self.names = names
        self.prefix = prefix
        self.is_consuls = is_consuls


_NAMES = Scope(names=True)
_PREFIX = Scope(prefix=True)
_IDENTITIES = Scope("service-identity templated-policy", is_consuls=True)
_MORE_IDENTITIES = Scope(
    "service-identity templated-policy append-service-identity append-templated-policy replace-templated-policy",
    is_consuls=True,
)
SCOPES = {
    "acl binding-rule create": Scope("selector", is_consuls=True),
    "acl binding-rule update": Scope("selector", is_consuls=True),
    "acl policy create": Scope("valid-datacenter", is_consuls=True),
    "acl policy update": Scope("rules valid-datacenter", is_consuls=True),
    "acl role create": _IDENTITIES,
    "acl role update": _MORE_IDENTITIES,
    "acl token create": _IDENTITIES,
    "acl token update": _MORE_IDENTITIES,
    "config delete": Scope(excludes={"kind": "filename", "name": "filename"}, is_consuls=True),
    "connect redirect-traffic": Scope("netns uid", excludes={"dry-run": "restore"}, is_consuls=True),
    "connections kill": Scope("source destination node"),
    "dns setup": Scope("root"),
    "event": Scope("node service tag", is_consuls=True),
    "exec": Scope("node service tag", is_consuls=True),
    "history disable": _PREFIX,
    "history enable": _PREFIX,
    "init": Scope("join"),
    "intention create": Scope(excludes={"open-connections": "file"}, names=True, is_consuls=True),
    "intention suggest": Scope("service"),
    "join-token create": Scope("node"),
    "kv delete": Scope(needs={"modify-index": "cas"}, prefix=True, is_consuls=True),
    "kv import": Scope("prefix", is_consuls=True),
    "kv purge": _PREFIX,
    "kv put": Scope(needs={"modify-index": "cas", "session": "acquire release"}, is_consuls=True),
    "kv rollback": _PREFIX,
    "maint": Scope("service", is_consuls=True),
    "operator raft transfer-leader": Scope("id", is_consuls=True),
    "session create": Scope("node ttl"),
    "tls ca create": Scope(needs={"additional-name-constraint": "name-constraint"}, is_consuls=True),
    "traffic fault": Scope("source path", excludes={"source": "stop", "path": "stop"}, names=True),
    **dict.fromkeys(("force-leave", "join"), Scope(names=True, is_consuls=True)),
    **dict.fromkeys(("intention block", "intention purge", "intention rollback", "intention unblock"), _NAMES),
    **dict.fromkeys(("join-token revoke", "proxy log-level", "query delete"), _NAMES),
    **{f"link {verb}": _NAMES for verb in ("accept", "block", "create", "establish", "follow", "remove", "unblock")},
    **{f"operator {verb}": _NAMES for verb in ("guard release", "node restore", "node revoke", "raft add-peer")},
}
#: In the values of these flags, a colon is followed by the datacenters to which the permission is limited.
_WITH_DATACENTERS = ("service-identity", "templated-policy")
_UNSET = "as from an unset variable"


def check_scope(command: str, call: Call) -> None:
    """Raise UsageError if the command, such as "kv delete", would lose one of its limits."""
    scope = SCOPES.get(command)
    if scope is None or (scope.is_consuls and is_called_consul()):
        return
    for flag in scope.limits.split():
        if flag in call.given:
            _check_limit(flag, call[flag])
    for flag, others in scope.needs.items():
        if _is_set(call, flag) and not any(_is_set(call, other) for other in others.split()):
            raise UsageError(f"-{flag} has no effect without -{others.replace(' ', ' or -')}: add that, or omit it")
    for flag, other in scope.excludes.items():
        if _is_set(call, flag) and _is_set(call, other):
            raise UsageError(f"-{flag} has no effect with -{other}: omit one of them")
    if scope.names and "" in call.args:
        raise UsageError(f"an argument is empty, {_UNSET}: give a name")
    if scope.prefix and _selects_all_keys(call) and not (call["force"] or call.flags.get("preview")):
        raise UsageError(f"the prefix is empty, {_UNSET}: give one, or add -force to act on all keys")


def _check_limit(flag: str, given: str | list[str]) -> None:
    for value in [given] if isinstance(given, str) else given:
        if not (value.strip("/") if flag == "prefix" else value.strip()):
            raise UsageError(f"-{flag} is empty, {_UNSET}: give a value, or omit the flag")
        if flag.endswith(_WITH_DATACENTERS) and value.endswith(":"):
            raise UsageError(f"-{flag} has no datacenter after its colon: name one, or omit the colon to allow all")


def _is_set(call: Call, flag: str) -> bool:
    return flag in call.given and call[flag] is not False and call[flag] != ""


def _selects_all_keys(call: Call) -> bool:
    if "recurse" not in call.flags:  # the argument is always a prefix
        return call.args in ([""], ["/"])
    return bool(call["recurse"]) and call.args in ([], [""], ["/"])
