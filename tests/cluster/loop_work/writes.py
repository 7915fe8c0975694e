"""The commands that can affect many objects. They run in this order, through the server's Raft log."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from rostra.server.state.access import acl, auth_method
from rostra.server.state.discovery import catalog, health_guard
from rostra.server.state.federation import replication
from rostra.server.state.federation.imported import PurgeImports
from rostra.server.state.federation.link_peering import DeletePeering
from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.history import commands as history
from rostra.server.state.history.rollback import RollbackTree
from rostra.server.state.key_value import kv, session, txn
from rostra.server.state.membership import cluster
from rostra.server.state.mesh import intention
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.transfer import migration
from tests.cluster.loop_work.data import FIRST, PEER, entry, id_of, instance, node_check


@dataclass
class Write:
    """A command, or a function from the site to a command.

    `given(size)` yields the commands that load its own data. It must change at least `size` rows of the table
    `changes`, and the response to a blocking query of each path in `watched`.
    """

    name: str
    command: object
    changes: str = ""
    given: Callable = lambda size: ()
    watched: tuple[str, ...] = ()

    async def prepare(self, site):
        site.load(self.given(site.size))
        self._blocked = []
        for path in self.watched:
            first = await site.request("GET", path)
            blocking = f"{path}{'&' if '?' in path else '?'}index={first.headers['X-Consul-Index']}"
            await site.request("GET", f"{blocking}&wait=1ms")  # starts the watch
            self._blocked.append((first, asyncio.create_task(site.request("GET", blocking))))

    async def run(self, site):
        rows = {table.name: table.rows for table in site.node.tables.all}[self.changes] if self.changes else {}
        before = dict(rows)
        command = self.command(site) if callable(self.command) else self.command
        assert self.name.split()[0] == command.kind
        assert await site.node.own_write(command) is not False
        if self.changes:
            assert sum(rows.get(key) != row for key, row in before.items()) >= site.size
        for first, update in self._blocked:
            assert (await update).body != first.body


@dataclass
class Undo:
    """Undoes the last command of `given(size)` through its route, which previews it first."""

    name: str
    given: Callable

    async def prepare(self, site):
        site.load(self.given(site.size))
        self._index = site.node.store.index

    async def run(self, site):
        reply = await site.request("PUT", f"rostra/undo/{self._index}?partial")
        assert sum(reply.json["Counts"].values()) >= site.size


@dataclass
class Deletion:
    """Deletes an ACL object through its route, which also names the object's users."""

    name: str
    path: str

    async def prepare(self, site):
        pass

    async def run(self, site):
        reply = await site.request("DELETE", self.path)
        assert "had it" in reply.headers["X-Rostra-Warning"]


class Restore:
    """Saves and restores a snapshot, which takes several commands."""

    name = "state.stage state.replace"

    async def prepare(self, site):
        self._saved = (await site.request("GET", "snapshot")).body

    async def run(self, site):
        before = site.node.tables
        await site.request("PUT", "snapshot", self._saved)
        assert site.node.tables is not before
        assert len(site.node.tables.kv.rows) >= site.size


def _tree(size):
    return (kv.SetKey(f"doomed/{n}", b"") for n in range(size))


def _recorded_tree(size):
    yield history.EnableHistory("undone/kept/")
    yield from (kv.SetKey(f"undone/{folder}/{n}", b"") for n in range(size) for folder in ("kept", "lost"))
    yield kv.DeleteTree("undone/")


def _many_entries(size):
    entries = [{"Kind": "service-defaults", "Name": f"undone-{n}"} for n in range(size)]
    sources = ({"Name": "a", "Action": "deny"},)
    entries += [{"Kind": "service-intentions", "Name": f"undone-{n}", "Sources": sources} for n in range(size)]
    yield ChangeEntries(tuple(entries))
    yield ChangeEntries(deletes=tuple(f"{one['Kind']}/{one['Name']}" for one in entries))


def _tombstones(size):
    return (*_tree(size), kv.DeleteTree("doomed/"))


def _session_with_locks(size, prefix="held"):
    """Each case needs a prefix of its own, because the locks of an earlier one stay closed.

    The lock delay is always over at the later restore, whose work would otherwise depend on the machine's speed.
    """
    yield session.CreateSession("holder", "edge", lock_delay_ms=1, behavior="delete", node_checks=())
    yield from (kv.SetKey(f"{prefix}/{n}", b"", acquire="holder") for n in range(size))


def _busy_node(size):
    yield node_check("busy", "passing")
    for n in range(size):
        yield instance("busy", f"job-{n}")
        yield session.CreateSession(f"busy-{n}", "busy", node_checks=("alive",))


def _failures(size):
    yield health_guard.SetGuard(percent=50)
    for status in ("passing", "critical"):
        yield from (instance(f"node-{n}", "flaky", status) for n in range(size))


def _cutting_over(size):
    yield from _session_with_locks(size, "migrated")
    yield session.DestroySession("holder")
    yield migration.BeginMigration((), "sealed")
    yield migration.SetPhase(0, "cutting-over")


def _staged_roles(size):
    yield SetPrimary("dc9")
    yield replication.ClaimStream("stream", "dc9")
    for n in range(size):
        changed = acl.RoleRow(id_of(n), f"renamed-{n}")
        yield replication.StageReplicated("stream", n, replication.pack_change("roles", changed.id, changed))


EXAMPLES = [
    Write("kv.set", kv.SetKey("app/tree/new", b""), watched=("kv/app/tree/?recurse", "kv/app/tree/?keys&separator=/")),
    Write(
        "catalog.register of an instance",
        instance("added", "web", node_meta={"rack": "r1"}),
        watched=("health/service/web?passing", "health/state/any", "catalog/nodes"),
    ),
    Write(
        "catalog.register of a service",
        instance("node-1", "added", "critical", skip_node_update=True),
        watched=("catalog/services", "catalog/services?node-meta=rack:r1", "health/state/critical"),
    ),
    Write("catalog.register of a node's address", catalog.Register("hub", "127.0.0.2")),
    Write("session.create", session.CreateSession("added", "hub", node_checks=()), watched=("session/list",)),
    Write("intention.set", intention.SetIntention("added", "web", "deny"), watched=("connect/intentions",)),
    Write(
        "acl.delete-token",
        acl.DeleteToken("added"),
        watched=("acl/tokens",),
        given=lambda size: [acl.SetToken("added", {"hash": "e" * 64})],
    ),
    Write("config.change of a shared resolver", entry("service-resolver", "web", ConnectTimeout="3s")),
    Write("config.change of the protocol", entry("proxy-defaults", "global", Config={"protocol": "http2"})),
    Write("config.change of a gateway", entry("terminating-gateway", "egress", Services=({"Name": "web"},))),
    Write("kv.rollback-tree", lambda site: RollbackTree("app/tree/", site.old_index), "kv"),
    Undo("history.undo of keys", _recorded_tree),
    Undo("history.undo of entries", _many_entries),
    Write("history.purge", history.PurgeVersions("kv", "app/tree/", is_prefix=True), "history-kv"),
    Write("history.disable", history.DisableHistory("app/tree/"), "history-kv"),
    Write("history.prune", history.PruneHistory("intention", 1 << 60, 0), "history-intention"),
    Write("kv.delete-tree", kv.DeleteTree("doomed/"), "kv", _tree, watched=("kv/?keys",)),
    Write("txn.apply of delete-tree", txn.transact((kv.DeleteTree("doomed/"),)), "kv", _tree),
    Write(
        "cluster.reap-tombstones",
        lambda site: cluster.ReapTombstones("kv", site.node.store.index + 1),
        "tombstones",
        _tombstones,
    ),
    Write("session.destroy", session.DestroySession("holder"), "kv", _session_with_locks),
    Write(
        "session.expire",
        lambda site: session.ExpireSession("holder", site.node.store.session_seen("holder")),
        "kv",
        lambda size: _session_with_locks(size, "expired"),
    ),
    Write("acl.erase-token-secrets", acl.EraseTokenSecrets(), "token-secrets"),
    Restore(),
    Write("catalog.register of a failed check", node_check("hub", "critical"), "sessions"),
    Write("lock.take-all", session.TakeAllLocks(), "kv", lambda size: _session_with_locks(size, "taken")),
    Write("catalog.deregister", catalog.Deregister("busy"), "services", _busy_node, watched=("catalog/services",)),
    Write("txn.apply of a node's deletion", txn.transact((catalog.Deregister("busy"),)), "services", _busy_node),
    Write("guard.release", health_guard.ReleaseGuard("flaky"), "losses", _failures),
    Write("guard.age", health_guard.AgeLosses(1 << 40), "losses", _failures),
    Write("acl.set-policy", acl.SetPolicy(FIRST, {"name": "policy-0", "rules": ""}, exists=True)),
    Write("acl.set-role", acl.SetRole(FIRST, {"name": "role-0"}, exists=True)),
    Deletion("acl.delete-policy", f"acl/policy/{FIRST}"),
    Deletion("acl.delete-role", f"acl/role/{FIRST}"),
    Write("acl.delete-method", auth_method.DeleteMethod("method-0"), "tokens"),
    Write("peering.delete", DeletePeering(PEER)),
    Write("imports.purge", PurgeImports(PEER), given=lambda size: [DeletePeering(PEER)]),
    Write(
        "migration.phase",
        lambda site: migration.SetPhase(0, "writing-behind", sessions=len(site.node.tables.sessions.rows)),
        given=_cutting_over,
    ),
    Write("replication.claim", replication.ClaimStream("next", "dc9"), "replication-staged", _staged_roles),
    Write(
        "replication.apply",
        lambda site: replication.ApplyReplicated("stream", FIRST, 1, staged=site.size),
        "replication-staged",
        _staged_roles,
    ),
]

#: The commands that affect only the objects that they name. Only their golden samples are measured.
WITHOUT_EXAMPLE = """
    acl.add-token-key acl.begin acl.bootstrap acl.delete-binding acl.delete-tokens acl.set-binding acl.set-method
    acl.set-token ca.bundles ca.config ca.drop-root ca.next-serial ca.set ca.set-root cluster-ca.begin cluster-ca.go-on
    cluster-ca.trust-secret cluster.bootstrap cluster.forget-node cluster.join-node cluster.member-status
    cluster.node-reports cluster.raise-level cluster.set-voter cluster.state-hash coordinate.update event.fire guard.set
    history.begin history.enable history.limits imports.claim imports.status imports.store imports.want intention.delete
    join-token.revoke join-token.set join-token.use kv.delete kv.rollback lineage.accept lineage.forked link-token.set
    link-token.use link.accept link.admit link.adopt link.delete link.remove link.set link.set-ca link.set-wan-address
    link.terminate link.withdraw migration.begin migration.claim migration.host migration.import migration.note
    node.restore node.revoke operator.autopilot override.block-token override.deny override.drop-obsolete
    override.unblock-token override.undeny peer-intention.delete peer-intention.set peering.establish peering.set-token
    peering.use-token primary.change primary.forget primary.hand-over primary.resume-writes primary.set
    primary.suspend-writes query.delete query.set recovery-key.set replication.confirm replication.stage session.renewed
    site-trust.node site-trust.report site-trust.set state.raise-index state.unstage acl.localize-tokens
    lineage.begin-term
    departure.count departure.forget departure.remove departure.settle departure.suspend departure.usage
    failure.end-sessions failure.node lock.close-all lock.open
"""
