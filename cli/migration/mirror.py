"""Makes one cluster's objects equal to the other's, again and again, and notices changes that bypass Rostra.

The *source* is the cluster that is copied from, and the *target* the one that is written to. The target is Consul if a
job's direction is "to-consul", and Rostra otherwise. `server/migration/__init__.py` defines the other terms.
"""

import math
from collections import defaultdict
from typing import Any

from rostra.cli.errors import Failed, failing
from rostra.cli.migration.client import KeptClient
from rostra.cli.migration.cluster.copier import Lists, compare, lists_of
from rostra.cli.migration.cluster.resources import Resource, may_miss, unsupported
from rostra.cli.migration.resources import ACLS, AGENT_TOKEN, LIVE_RESOURCES, Nodes, Tokens, UnattachedHosts
from rostra.wire.methods.migration import DELETED, CopyJob, CopyResult

DIFFERENCES_MAX = 1000
#: A value in Consul before the first pass, or after a write whose outcome is not known.
_UNKNOWN = object()


class Mirror:
    def __init__(self, consul: KeptClient, rostra: KeptClient) -> None:
        self._consul = consul
        self._rostra = rostra
        #: By kind and name: the listed rows of Consul and Rostra when the object was last equal.
        self._equal: dict[str, dict[str, tuple[object, object]]] = defaultdict(dict)
        #: By kind and name: the value that Consul is known to have. A kind is absent before its first pass.
        self._in_consul: dict[str, dict[str, object]] = {}
        #: The tokens of logins at Rostra. Their copies have no auth method, so Consul refuses their logout.
        self._logins: set[str] = set()

    def run(self, job: CopyJob) -> CopyResult:
        self._job = job
        self._result = CopyResult(
            error="",
            differences=[],
            refused={},
            logins=[],
            bypassed=[],
            suspected=[],
            overwritten=[],
            agents=[],
            shared=[],
            own={},
            pruned=[],
        )
        try:
            if job["direction"] != "none":
                self._run()
        except Failed as error:
            self._result["error"] = str(error.message)
            self._consul.move_on()
        del self._result["differences"][DIFFERENCES_MAX:]
        self._result["refused"] = dict(sorted(self._result["refused"].items())[:DIFFERENCES_MAX])
        self._result["logins"] = sorted(self._logins)[:DIFFERENCES_MAX]
        return self._result

    @property
    def _is_to_consul(self) -> bool:
        return self._job["direction"] == "to-consul"

    def _run(self) -> None:
        later = []
        for kind in LIVE_RESOURCES:
            resource = self._resource(kind)
            with failing(f"cannot copy {resource.name}"):
                lists = self._lists(resource)
                if self._job["direction"] == "survey":
                    self._survey(resource, lists)
                    continue
                self._copy(resource, lists, deletes=not resource.is_linked)
            if resource.is_linked and lists.target.keys() - lists.source.keys():
                later.append(resource)
            if kind is Nodes:
                self._follow_agents(resource)
        for resource in reversed(later):  # by now nothing links to them
            with failing(f"cannot delete {resource.name}"):
                self._copy(resource, self._lists(resource), deletes=True)
        if self._job["direction"] == "to-rostra":
            self._result["differences"] += [f"Rostra cannot take over {line}" for line in unsupported(self._consul)]

    def _resource(self, kind: Any) -> Any:
        resource = kind(self._rostra, self._consul) if self._is_to_consul else kind(self._consul, self._rostra)
        resource.job = self._job
        resource.can_prune = True
        return resource

    def _follow_agents(self, nodes: Nodes) -> None:
        """Report Consul's agents. After the cut-over, also copy the hosts that are not attached."""
        job = self._job
        # A host may have been rebuilt without Consul. Its Rostra agent then decides which services it has.
        rebuilt = nodes.failed.intersection(job["members"]).difference(job["attached"])
        agents = nodes.with_agent[self._consul] - rebuilt
        self._result["agents"] = sorted(agents)
        copied = nodes.with_agent[self._rostra].difference(job["members"])
        if self._is_to_consul and copied.union(job["agents"]).difference(job["attached"]):
            self._job = job | {"direction": "to-rostra", "agents": sorted(set(job["agents"]) - rebuilt)}
            hosts = self._resource(UnattachedHosts)
            with failing("cannot copy the hosts that are not attached"):
                self._copy(hosts, self._lists(hosts), deletes=True)
            self._job = job

    def _follow_logouts(self, in_consul: dict[str, Any], in_rostra: dict[str, Any]) -> None:
        """After the way back, delete the copy of a token that has logged out at Rostra, instead of restoring it."""
        if self._job["direction"] == "to-rostra":
            for name in (self._logins & in_consul.keys()) - in_rostra.keys():
                Tokens(self._rostra, self._consul).delete(name, in_consul.pop(name))
        self._logins = {
            name
            for name, row in in_rostra.items()
            if row.get("AuthMethod") and not in_consul.get(name, {}).get("AuthMethod")
        }

    def _survey(self, resource: Resource[Any, Any], lists: Lists[Any]) -> None:
        for name in sorted(lists.target.keys() - lists.source.keys()):
            if isinstance(resource, ACLS):
                rows = lists.target[name] if isinstance(lists.target[name], list) else [lists.target[name]]
                self._result["own"][f"{resource.name}: {name}"] = max(row["CreateIndex"] for row in rows)
            else:
                self._result["pruned"].append(f"{resource.name}: {name}")

    def _lists(self, resource: Any) -> Lists[Any]:
        """List both clusters, without the objects that must be left alone."""
        source, target = lists_of(resource)
        resource.originals = source
        prefix = f"{resource.name}: "
        own = {name.removeprefix(prefix) for name in self._job["own"] if name.startswith(prefix)}
        self._result["shared"] += [prefix + name for name in own & source.keys() & target.keys()]
        if isinstance(resource, Tokens) and self._job["direction"] != "survey":
            in_rostra, in_consul = (source, target) if self._is_to_consul else (target, source)
            self._follow_logouts(in_consul, in_rostra)
            own |= {name for name, row in in_rostra.items() if AGENT_TOKEN.match(row["Description"])}
        if not self._is_to_consul:
            return _without(Lists(source, target), own - source.keys())
        skipped = {name.removeprefix(prefix) for name in self._job["bypassed"] if name.startswith(prefix)}
        if isinstance(resource, Tokens):  # Consul does not need them, and Rostra may lack their secrets
            skipped |= own - target.keys()
        return _without(Lists(source, target), skipped)

    def _copy(self, resource: Resource[Any, Any], lists: Lists[Any], *, deletes: bool, retries: int = 2) -> None:
        equal = self._equal[resource.name]
        listed = lists.source.keys() | lists.target.keys()
        for name in equal.keys() - listed:
            del equal[name]
        names = {name for name in (listed if deletes else lists.source) if equal.get(name) != self._rows(lists, name)}
        if names and may_miss(self._consul):
            raise Failed("the Consul token lacks the policy global-management")
        if resource.name not in self._in_consul:
            self._in_consul[resource.name] = dict.fromkeys(listed, _UNKNOWN)
        names -= self._bypassed(resource, _only(lists, names))
        known = self._in_consul[resource.name]
        for name in known.keys() - listed:
            del known[name]
        if not names:
            return
        known.update(dict.fromkeys(names, _UNKNOWN))
        lists = _only(lists, names)
        found = compare(resource, {}, math.inf, lists, writes=True, deletes=True, prunes=True)
        differ = found.differ
        if found.written:
            lists = _only(Lists(lists.source, resource.listed(resource.target)), names)
            differ = compare(resource, {}, math.inf, lists).differ | differ
        values = resource.load(self._consul, lists.target if self._is_to_consul else lists.source)
        known.update({name: values.get(name) for name in names})
        equal.update({name: self._rows(lists, name) for name in lists.source.keys() - differ.keys()})
        if differ and retries:
            now = self._lists(resource)
            if any(now.source.get(name) != lists.source.get(name) for name in differ):  # it changed during the pass
                self._copy(resource, now, deletes=deletes, retries=retries - 1)
                return
        for name, why in differ.items():
            what = f"{resource.name}: {name}"
            if self._is_to_consul:
                self._result["refused"][what] = refusal(what, why)
            else:
                self._result["differences"].append(f"{what} cannot be copied to Rostra: {why[:400]}")

    def _rows(self, lists: Lists[Any], name: str) -> tuple[object, object]:
        rows = lists.source.get(name), lists.target.get(name)
        return rows[::-1] if self._is_to_consul else rows

    def _bypassed(self, resource: Resource[Any, Any], lists: Lists[Any]) -> set[str]:
        """Report the objects whose value in Consul is neither the last known one nor Rostra's. Return the kept ones."""
        if not self._is_to_consul or self._job["overwrites"]:
            return set()
        known = self._in_consul[resource.name]
        wanted = resource.load(self._rostra, lists.source)
        present = resource.load(self._consul, lists.target)
        kept = set()
        for name in wanted.keys() | present.keys():
            row = lists.source.get(name) or lists.target[name]
            may_have_ended = isinstance(row, dict) and bool(row.get("ExpirationTime") or row.get("Session"))
            if present.get(name) in (known.get(name), wanted.get(name)) or (may_have_ended and name not in present):
                continue
            what = f"{'' if name in present else DELETED}{resource.name}: {name}"
            if known.get(name) is not _UNKNOWN:
                self._result["bypassed"].append(what)
            elif self._job.get("is_copied") and not may_have_ended and not isinstance(resource, Nodes):
                self._result["suspected"].append(what)
            else:
                self._result["overwritten"].append(what.removeprefix(DELETED))
                continue
            kept.add(name)
        return kept


def refusal(what: str, why: str) -> str:
    """Describe a change that Consul refuses, with the remedy if it is known."""
    if "Deletion of the request's authorization token" in why:
        return (
            f"{what} was deleted, but stays valid in Consul because the servers use it there:"
            " give them another global-management token with `rostra migrate follow`"
        )
    return f"{what} cannot be copied to Consul: {why[:400]}"


def _only(lists: Lists[Any], names: set[str]) -> Lists[Any]:
    return Lists(*({name: row for name, row in rows.items() if name in names} for rows in lists))


def _without(lists: Lists[Any], names: set[str]) -> Lists[Any]:
    return _only(lists, (lists.source.keys() | lists.target.keys()) - names)
