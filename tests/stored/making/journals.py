"""Short Raft logs that a release's own state machine applies, in which every replay rule changes the state.

A running cluster reaches many of these states only after hours, or with other clusters. Each script runs with every
release, and a command that the release does not know is left out. A new replay rule needs a step here that it affects.
"""

import json
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import msgpack

from rostra.server.state.engine.entry import FORMAT, pack_entry
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS
from tests.stored.making import inside
from tests.stored.making.release import Release

CLUSTER = "11111111-2222-3333-4444-555555555555"
OTHER_CLUSTER = "99999999-2222-3333-4444-555555555555"
NODE_ID = "aaaaaaaa-0000-4000-8000-000000000001"
SERF_HEALTH = {"id": "serfHealth", "name": "Serf Health Status", "status": "passing"}


class Journal:
    """Sends commands, by their kinds and fields in the Raft log, to a release's state machine."""

    def __init__(self, process: subprocess.Popen[bytes], level: int) -> None:
        self._process = process
        self._replies = msgpack.Unpacker(process.stdout.raw, read_size=1 << 16, use_list=False, strict_map_key=False)
        self.level = level
        self.entries: list[bytes] = []

    def do(self, kind: str, client: str = "", /, **fields: Any) -> Any:
        """Apply a command, and return its value. That is None if the release refuses it or does not know it."""
        at_ms = 1_800_000_000_000 + (0 if client else 1000 * len(self.entries))
        entry = pack_entry((FORMAT, CLUSTER, (client, 1, 1) if client else ("", 0, 0), at_ms, "", "", kind, fields))
        result = self.ask("apply", entry)
        if result is None:
            return None
        self.entries.append(entry)
        if result[0] == "ok":
            return result[1]
        assert result[1] != "internal", f"{kind}: {result}"
        return None

    def ask(self, verb: str, argument: Any = None) -> Any:
        self._process.stdin.write(msgpack.packb((verb, argument)))
        self._process.stdin.flush()
        return next(self._replies)

    def bootstrap(self, level: int = 0) -> None:
        """Create the cluster, at the release's feature level unless a lower one is given."""
        members = (("id-1", "s1", "10.0.0.1", "key-1"),)
        ca = {"cluster_ca_cert_pem": "CERT", "cluster_ca_key_pem": "KEY"}
        self.do("cluster.bootstrap", cluster_id=CLUSTER, members=members, datacenter="dc1", at_ms=1, **ca)
        self.raise_level(level or self.level)

    def raise_level(self, level: int) -> None:
        self.do("cluster.raise-level", level=min(level, self.level))

    def register(self, node: str, *checks: dict[str, Any], **fields: Any) -> None:
        self.do("catalog.register", node=node, address="10.1.0.1", checks=checks, **fields)

    def lock(self, key: str, session: str, node: str = "n1", **fields: Any) -> None:
        """Create a session with the default lock delay, and let it acquire the key."""
        self.do("session.create", id=session, node=node)
        self.do("kv.set", key=key, value=b"", acquire=session, **fields)

    def configure(self, *entries: dict[str, Any]) -> None:
        self.do("config.change", writes=entries)

    def restore(self, chunks: list[bytes]) -> None:
        for number, chunk in enumerate(chunks):
            self.do("state.stage", upload="upload", number=number, chunk=chunk)
        self.do("state.replace", upload="upload", chunks=len(chunks))

    def follow(self) -> None:
        """Become a secondary of dc2 that has replicated up to index 17."""
        self.do("primary.set", datacenter="dc2", federation_id=OTHER_CLUSTER, epoch=1)
        self.do("replication.claim", stream="stream", datacenter="dc2")
        self.do("replication.apply", stream="stream", federation_id=OTHER_CLUSTER, epoch=1, index=17)


def make_journals(release: Release, level: int) -> dict[str, Any]:
    """Return the entries of each script, and the release's state after them."""
    made = {}
    argv = [sys.executable, "-P", inside.__file__]
    env = release.processes.env | release.env
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as process:
        for script in SCRIPTS:
            journal = Journal(process, level)
            script(journal)
            made[script.__name__] = {"entries": journal.entries, "state": journal.ask("finish")}
    return made


def catalog(log: Journal) -> None:
    log.bootstrap()
    follower = {"id": "held", "name": "held", "type": "session", "definition": {"SessionName": "job"}}
    log.register("n1", SERF_HEALTH, {**follower, "status": "critical"})
    log.do("session.create", id="follow", node="n1", name="job")
    log.register("n1", service={"id": "gateway", "name": "gateway", "kind": "mesh-gateway", "port": 443})
    log.register("n1", service={"id": "out", "name": "out", "kind": "terminating-gateway", "port": 444})
    log.configure({"Kind": "service-resolver", "Name": "web"})
    for status in ("passing", "critical"):
        for number in range(6):
            check = {"id": f"up-{number}", "name": "up", "status": status, "service_id": f"web-{number}"}
            log.register("n2", check, service={"id": f"web-{number}", "name": "web", "port": 80, "tags": ("v1",)})
    log.do(
        "txn.apply", parts=(("look.catalog", {"node": "n2"}), ("look.catalog", {"node": "n2", "service_id": "web-0"}))
    )


def locks(log: Journal) -> None:
    log.bootstrap()
    log.register("n1", SERF_HEALTH)
    log.lock("held", "stays")
    log.lock("lost", "goes")
    log.do("session.destroy", id="goes")
    log.lock("lost", "comes")


def semaphores(log: Journal) -> None:
    def write_holder(session: str) -> None:
        value = json.dumps({"Limit": 1, "Holders": {session: True}}).encode()
        log.do("kv.set", key="jobs/.lock", value=value, flags=SEMAPHORE_FLAGS)

    log.bootstrap()
    log.do("history.begin")
    log.do("history.enable", prefix="jobs/")
    log.register("n1", SERF_HEALTH)
    for session in ("first", "second"):
        log.lock(f"jobs/{session}", session, flags=SEMAPHORE_FLAGS)
    write_holder("first")
    written = len(log.entries) + 1
    write_holder("second")
    log.do("kv.rollback", key="jobs/.lock", to_index=written)
    log.do("session.destroy", id="first")
    log.do("lock.close-all", closed_ms=18_000)
    write_holder("second")
    log.lock("jobs/third", "third", flags=SEMAPHORE_FLAGS)
    write_holder("third")


def members(log: Journal) -> None:
    log.bootstrap()
    for name in ("n1", "n2"):
        log.do("cluster.join-node", name=name, key_hash=f"key-{name}", role="client", address="10.1.0.1")
    log.do("cluster.member-status", name="n2", status="failed")
    log.do("departure.count", elapsed_ms=60_000, absent=("n2",))
    log.do("cluster.member-status", name="n2", status="alive")
    log.register("n1", SERF_HEALTH)
    log.do("departure.usage", name="n1", key_hash="key-n1", session_failure_timeout_ms=600_000)
    log.lock("held", "patient")
    log.do("cluster.forget-node", name="n1")


def acls(log: Journal) -> None:
    log.bootstrap()
    log.do("acl.begin", key="ab" * 32)
    log.do("acl.set-policy", id=NODE_ID, policy={"name": "large", "rules": "# long\n" * 10_000})
    log.do("acl.set-method", name="ci", method={"type": "jwt", "config": {"JWKSURL": "https://ci.test/jwks"}})
    log.do("acl.set-token", accessor=NODE_ID, token={"hash": "ef" * 32, "method": "ci"})
    log.do("override.block-token", accessor=NODE_ID)
    log.follow()
    for _ in range(2):  # the global token stays, also once its method is gone
        log.do("acl.delete-method", name="ci")


def refusals(log: Journal) -> None:
    log.bootstrap()
    log.register("n1", SERF_HEALTH, node_id=NODE_ID)
    log.do("catalog.register", "client", node="n1", address="10.1.0.2", node_id=OTHER_CLUSTER)


def history(log: Journal) -> None:
    log.bootstrap()
    log.do("history.begin")
    log.do("history.enable", prefix="app/")
    for key in ("app/a", "app/b"):
        log.do("kv.set", key=key, value=b"1")
    log.do("kv.delete-tree", prefix="app/")
    log.configure(*({"Kind": "service-defaults", "Name": name} for name in ("api", "web")))


def routes(log: Journal) -> None:
    def route(service: str) -> dict[str, Any]:
        rules = ({"Services": ({"Name": service},)},)
        return {"Kind": "http-route", "Name": service, "Parents": ({"Name": "edge"},), "Rules": rules}

    log.bootstrap()
    log.configure({"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    log.configure(route("api"))
    log.configure(route("web"))
    log.configure({"Kind": "service-defaults", "Name": "api", "Protocol": "http2"})


def peers(log: Journal) -> None:
    """Another site writes an entry's JWT requirement, and then the entry's last source that is no peer is deleted."""
    log.bootstrap()
    log.configure({"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": {"Local": {"JWKS": "e30="}}})
    log.do("peer-intention.set", destination="db", source={"Name": "web", "Peer": "east", "Action": "allow"})
    sources = ({"Name": "web", "Action": "allow"},)
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources, "JWT": {"Providers": ({"Name": "idp"},)}}
    log.configure(entry)
    log.do("intention.delete", source="web", destination="db")


def links(log: Journal) -> None:
    log.bootstrap()
    log.do("primary.set", datacenter="dc1", federation_id=CLUSTER, epoch=1)
    log.do("link.set", name="dc3", link={"cluster_id": "third", "state": "active"})
    log.do("link.remove", name="dc3")
    log.do("link.set", name="dc2", link={"cluster_id": OTHER_CLUSTER, "state": "active", "level": 5})
    suspension = log.do("primary.suspend-writes", successor="dc2", federation_id=CLUSTER, epoch=1)
    log.do("primary.hand-over", suspension=suspension or 0, stored=1000)


def migration(log: Journal) -> None:
    log.bootstrap()
    log.do("migration.begin", addresses=("http://10.0.0.5:8500",), credentials="sealed")
    writer = log.do("migration.claim")
    log.do("migration.import", writer=writer or 0, keys=(("a", b"1", 0, 0, "", 700, 800),))


def restore(log: Journal) -> None:
    """After the snapshot, a node fails, a lock changes its holder, and a node ID moves to another name."""
    log.bootstrap()
    log.do("history.begin")
    for node in ("n1", "failing"):
        log.register(node, SERF_HEALTH)
    log.register("old-name", node_id=NODE_ID)
    log.register("new-name")
    log.lock("moved", "first")
    log.lock("kept", "of-failing", "failing")
    log.do("session.create", id="brief", node="n1", lock_delay_ms=1000)
    log.do("kv.set", key="briefly-closed", value=b"", acquire="brief")
    saved = log.ask("capture")
    log.do("history.enable", prefix="app/")
    log.do("kv.set", key="moved", value=b"", release="first")
    log.lock("moved", "second")
    log.do("session.destroy", id="brief")
    log.do("catalog.deregister", node="old-name")
    log.register("new-name", node_id=NODE_ID)
    log.register("n1", service={"id": "web", "name": "web", "port": 80})
    log.register("failing", {**SERF_HEALTH, "status": "critical"})
    log.restore(saved)


def restore_at_secondary(log: Journal) -> None:
    log.bootstrap()
    log.follow()
    saved = log.ask("capture")
    log.do("intention.set", source="web", destination="db", action="deny")
    log.restore(saved)


def first_own_data(log: Journal) -> None:
    log.bootstrap()
    log.do("intention.set", source="web", destination="db", action="deny")


def upgraded_secondary(log: Journal) -> None:
    log.bootstrap(5)
    log.follow()
    for level in range(6, log.level + 1):
        log.raise_level(level)


def site_from_before_links(log: Journal) -> None:
    """A site without data is independent if it was created at level 4, even if it skips level 5."""
    log.bootstrap(4)
    log.raise_level(log.level)


def site_from_level_5(log: Journal) -> None:
    log.bootstrap(5)
    log.raise_level(log.level)


def upgraded_site_with_data(log: Journal) -> None:
    log.bootstrap(5)
    log.do("intention.set", source="web", destination="db", action="deny")
    for level in range(6, log.level + 1):
        log.raise_level(level)
    log.do("intention.delete", source="web", destination="db")
    log.do("intention.set", source="api", destination="db", action="deny")


def many_clients(log: Journal) -> None:
    """One more client writes than level 2 remembers. That is slow to replay, so only the levels next to the rule do."""
    log.bootstrap()
    for number in range(16_385 if log.level in (2, 3) else 3):
        log.do("kv.delete", f"{number}", key="none")


SCRIPTS: tuple[Callable[[Journal], None], ...] = (
    catalog,
    locks,
    semaphores,
    members,
    acls,
    refusals,
    history,
    routes,
    peers,
    links,
    migration,
    restore,
    restore_at_secondary,
    first_own_data,
    upgraded_secondary,
    site_from_before_links,
    site_from_level_5,
    upgraded_site_with_data,
    many_clients,
)
