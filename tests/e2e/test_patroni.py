"""Patroni with real PostgreSQL on our locks: who leads is decided by one key, whatever dies.

Both come from packages (see `.ci/install`). PostgreSQL refuses to run as root, so they run as the user `postgres`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pwd
import shutil
import signal
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest

from tests.support.processes import (
    Agent,
    Cluster,
    Process,
    Processes,
    descendants,
    eventually,
    free_port,
    run,
    send,
)

PATRONI = shutil.which("patroni")
USER = "postgres"
TTL_S = 20  # the least that Patroni takes; its sessions have half of it


def _postgres_directory() -> Path | None:
    """Return the directory of PostgreSQL's programs. Debian has one per version, outside the PATH."""
    versions = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda p: float(p.parts[-3]))
    found = str(versions[-1]) if versions else shutil.which("postgres")
    return Path(found).parent if found else None


POSTGRES = _postgres_directory()
IS_ROOT = os.geteuid() == 0

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    pytest.mark.timeout(600),
    pytest.mark.skipif(PATRONI is None, reason="no patroni on the path: install Debian's patroni and python3-consul"),
    pytest.mark.skipif(POSTGRES is None, reason="no PostgreSQL server: install Debian's postgresql"),
    pytest.mark.skipif(
        IS_ROOT and USER not in {entry.pw_name for entry in pwd.getpwall()},
        reason=f"PostgreSQL does not run as root, and there is no user {USER}",
    ),
]


class Node:
    """A PostgreSQL server and the Patroni beside it, which asks the agent of its host."""

    def __init__(self, processes: Processes, name: str, agent: Agent) -> None:
        self.name, self.host = name, agent.host
        self.port, rest_port = free_port(agent.host), free_port(agent.host)
        self._processes = processes
        self.directory = processes.directory / f"postgres-{name}"
        self.directory.mkdir()
        self.directory.chmod(0o700)
        self._configuration = self.directory / "patroni.json"
        self._configuration.write_text(json.dumps(self._settings(agent, rest_port)))  # JSON is YAML
        self._as_user: list[str] = []
        if IS_ROOT:
            shutil.chown(self.directory, USER, USER)
            self._as_user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--"]
        self._patroni: Process | None = None

    def _settings(self, agent: Agent, rest_port: int) -> dict[str, object]:
        return {
            "scope": "pg",
            "name": self.name,
            "restapi": {"listen": f"{self.host}:{rest_port}", "connect_address": f"{self.host}:{rest_port}"},
            "consul": {"host": agent.api.address, "register_service": True, "service_check_interval": "1s"},
            "bootstrap": {
                "dcs": {
                    "ttl": TTL_S,
                    "loop_wait": 1,
                    "retry_timeout": 9,
                    "primary_start_timeout": 0,  # who has lost its PostgreSQL gives the lock away at once
                    "synchronous_mode": True,  # nobody is promoted who lacks an acknowledged write
                    "postgresql": {"use_pg_rewind": True, "parameters": {"wal_log_hints": "on"}},
                },
                "initdb": [{"auth": "trust"}, {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": f"{self.host}:{self.port}",
                "connect_address": f"{self.host}:{self.port}",
                "bin_dir": str(POSTGRES),
                "data_dir": str(self.directory / "data"),
                "pgpass": str(self.directory / "pgpass"),
                "authentication": {"superuser": {"username": USER}, "replication": {"username": "replicator"}},
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
                "parameters": {"unix_socket_directories": "", "shared_buffers": "16MB", "max_connections": 20},
            },
        }

    def start(self) -> None:
        assert PATRONI
        argv: list[str | Path] = [*self._as_user, PATRONI, self._configuration]
        self._patroni = self._processes.start(argv, cwd=self.directory, env={"TMPDIR": str(self.directory)})

    @property
    def log(self) -> str:
        return self._patroni.log if self._patroni else "not started"

    def postgres(self) -> list[int]:
        """PostgreSQL's processes; they are no children of Patroni."""
        with contextlib.suppress(FileNotFoundError):
            postmaster = int((self.directory / "data" / "postmaster.pid").read_text().split()[0])
            return [postmaster, *descendants(postmaster)]
        return []

    def signal(self, number: int, pids: Sequence[int] = ()) -> None:
        """Send it to these, or to all of the node, at once."""
        for pid in pids or [*(self._patroni.tree() if self._patroni else []), *self.postgres()]:
            send(pid, number)

    def sql(self, statement: str) -> str:
        """Run SQL and return psql's unformatted output. Raises AssertionError on failure."""
        assert POSTGRES
        url = f"postgresql://{USER}@{self.host}:{self.port}/postgres?connect_timeout=3"
        done = run([POSTGRES / "psql", url, "--no-psqlrc", "-qAtc", statement])
        assert done.status == 0, done.err
        return done.out.strip()

    def leads(self) -> bool:
        return self.sql("select not pg_is_in_recovery()") == "t"


class Writer:
    """Inserts rows into each node, as long as it runs, whoever leads; what one of them acknowledged must stay.

    A row that only a second primary took would be lost when that one follows again.
    """

    def __init__(self, nodes: Sequence[Node]) -> None:
        self.acknowledged: list[str] = []
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(node,)) for node in nodes]

    def _write(self, node: Node) -> None:
        for n in itertools.count():
            row = f"{node.name}{n}"
            with contextlib.suppress(AssertionError):
                # Only its answer counts: `wait_for` may have buried this psql, whose exit status then seems to be 0.
                if node.sql(f"insert into rows values ('{row}') returning name") == row:
                    self.acknowledged.append(row)
            if self._stop.wait(0.5):
                return

    def __enter__(self) -> Writer:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def more(self, node: Node) -> None:
        """Until this node has acknowledged another row."""
        before = len(self.acknowledged)
        eventually(
            f"{node.name} takes rows", lambda: any(row.startswith(node.name) for row in self.acknowledged[before:])
        )


def wait_for(processes: Processes, what: str, look: Callable[[], bool], within_s: float) -> None:
    """`eventually` at ease, for what takes seconds, and whose every look costs a psql.

    Also buries the dead as init does: Patroni waits for the end of a PostgreSQL that it stopped, and is not its parent.
    """

    def look_and_bury() -> bool:
        processes.left()
        return look()

    eventually(what, look_and_bury, within_s, every_s=0.5)


@pytest.fixture
def cluster(processes: Processes) -> Cluster:
    cluster = Cluster(processes, ["s1", "s2", "s3"])
    cluster.start()
    cluster.wait_until_healthy()
    return cluster


@pytest.fixture
def nodes(processes: Processes, cluster: Cluster) -> Iterator[tuple[Node, Node]]:
    """A primary and its synchronous standby, on the hosts of two servers."""
    processes.directory.chmod(0o711)  # the other user has to pass
    a, b = Node(processes, "a", cluster.agents["s1"]), Node(processes, "b", cluster.agents["s2"])
    a.start()
    try:
        wait_for(processes, "a leads", a.leads, 60)
        b.start()
        yield a, b
    finally:
        for node in (a, b):
            node.signal(signal.SIGKILL)
            print(f"--- Patroni {node.name}\n{node.log[-6000:]}")  # shown where the test failed


def test_single_primary_when_it_dies_or_freezes_together_with_the_raft_leader(
    processes: Processes, cluster: Cluster, nodes: tuple[Node, Node]
) -> None:
    a, b = nodes
    api, dig = cluster.agents["s1"].api, cluster.agents["s1"].dig

    def stands_by(node: Node) -> bool:
        return bool(json.loads(api.keys("service/pg/sync")["service/pg/sync"])["sync_standby"] == node.name)

    def is_primary(node: Node) -> bool:
        return node.leads() and dig("primary.pg.service.consul") == [node.host]

    wait_for(processes, "b stands by", lambda: stands_by(b), 60)
    wait_for(processes, "a is found in DNS", lambda: is_primary(a), 20)
    a.sql("create table rows (name text)")
    with Writer(nodes) as writer:
        writer.more(a)

        a.signal(signal.SIGKILL, a.postgres())
        wait_for(processes, "b was promoted", lambda: is_primary(b), 60)
        writer.more(b)
        wait_for(processes, "a follows b", lambda: stands_by(a), 60)

        # The worst moment: the primary's host freezes, and the leader that would end its session is gone.
        cluster.lead("s3")
        b.signal(signal.SIGSTOP)
        cluster.agents["s3"].process.kill_tree()
        wait_for(processes, "a was promoted", lambda: is_primary(a), 90)
        writer.more(a)
        b.signal(signal.SIGCONT)  # it still takes itself for the primary
        wait_for(processes, "b follows a", lambda: stands_by(b), 60)
        assert api.keys("service/pg/leader") == {"service/pg/leader": "a"}

    kept = a.sql("select name from rows").splitlines()
    assert sorted(set(writer.acknowledged) - set(kept)) == []
    assert not b.leads()
