"""Patroni with real PostgreSQL on our locks: who leads is decided by one key, whatever dies.

Both come from packages (see `.ci/install`). PostgreSQL refuses to run as root, so they run as the user `postgres`.
"""

import contextlib
import itertools
import json
import pwd
import signal
import threading
from collections.abc import Callable, Iterator, Sequence

import pytest

from tests.support.patroni import IS_ROOT, PATRONI, POSTGRES, USER, Node
from tests.support.processes import (
    ProcessCluster,
    Processes,
    eventually,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.e2e,
    pytest.mark.skipif(PATRONI is None, reason="no patroni on the path: install Debian's patroni and python3-consul"),
    pytest.mark.skipif(POSTGRES is None, reason="no PostgreSQL server: install Debian's postgresql"),
    pytest.mark.skipif(
        IS_ROOT and USER not in {entry.pw_name for entry in pwd.getpwall()},
        reason=f"PostgreSQL does not run as root, and there is no user {USER}",
    ),
]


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
def cluster(processes: Processes) -> ProcessCluster:
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"])
    cluster.start()
    cluster.wait_until_healthy()
    return cluster


@pytest.fixture
def nodes(processes: Processes, cluster: ProcessCluster) -> Iterator[tuple[Node, Node]]:
    """A primary and its synchronous standby, on the hosts of two servers."""
    processes.directory.chmod(0o711)  # the other user has to pass
    a = Node(processes, "a", cluster.hosts["s1"], {"host": cluster.agents["s1"].api.address})
    b = Node(processes, "b", cluster.hosts["s2"], {"host": cluster.agents["s2"].api.address})
    a.start()
    try:
        wait_for(processes, "a leads", a.leads, 60)
        b.start()
        yield a, b
    finally:
        for node in (a, b):
            node.signal(signal.SIGKILL)
            print(f"--- Patroni {node.name}\n{node.log[-6000:]}")  # shown where the test failed


@pytest.mark.long
def test_single_primary_when_it_dies_or_freezes_together_with_the_raft_leader(
    processes: Processes, cluster: ProcessCluster, nodes: tuple[Node, Node]
) -> None:
    a, b = nodes
    api = cluster.agents["s1"].api
    dig = cluster.agents["s1"].dig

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
