"""Debian's PostgreSQL, MariaDB and Redis behind both proxies, through restarts and short outages."""

import select
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from tests.programs.isolation import isolated_network
from tests.support import network
from tests.support.mesh.tcp_paths import ENGINES, TcpPaths, connect_to
from tests.support.patroni import POSTGRES
from tests.support.processes import eventually, free_port, processes, run
from tests.support.traffic import needs_envoy

_PROGRAMS = ("mariadb", "mariadbd", "nft", "redis-server", "redis-cli", "setpriv")
pytestmark = [
    pytest.mark.programs,
    needs_envoy,
    pytest.mark.skipif(not (POSTGRES and all(map(shutil.which, _PROGRAMS))), reason="run `.ci/run install`"),
    pytest.mark.parametrize("engine", ENGINES),
]


@pytest.fixture(scope="module")
def cluster():
    with isolated_network(), processes() as started, TcpPaths(started) as paths:
        started.directory.chmod(0o755)  # the databases have another user
        yield paths


class Database:
    """A server on a free port, which runs as the user `postgres`, because two of them refuse root."""

    stop_signal = signal.SIGTERM
    ping = "select 1"

    def __init__(self, cluster, request):
        self._processes = cluster.processes
        self.address = "127.0.0.1", free_port("127.0.0.1")
        self.directory = cluster.processes.directory / f"database-{self.address[1]}"
        self.directory.mkdir(0o700)
        shutil.chown(self.directory, "postgres")
        self._process = None
        request.addfinalizer(self.stop)

    def prepare(self, *argv):
        done = run(self._as_user(argv), timeout_s=60, cwd=self.directory)
        assert done.status == 0, done.err
        return self

    def start(self):
        self._process = self._processes.start(self._as_user(self.command()), cwd=self.directory)
        self.wait_for(self.address)
        return self

    def stop(self):
        if self._process:
            self._process.stop(self.stop_signal, 30)
        self._process = None

    def wait_for(self, address):
        eventually("the database responds", lambda: self.ask(address, self.ping).status == 0, 30, 0.1)

    def result(self, address, query):
        done = self.ask(address, query)
        assert done.status == 0, done.err
        return done.out.strip()

    def _as_user(self, argv):
        return ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--", *argv]


class Postgres(Database):
    stop_signal = signal.SIGINT

    def command(self):
        return [POSTGRES / "postgres", "-D", self.directory, "-p", str(self.address[1]), "-k", "", "-F"]

    def ask(self, address, query):
        return run([POSTGRES / "psql", "-XAt", "-Upostgres", f"-h{address[0]}", f"-p{address[1]}", "-c", query])


class MariaDb(Database):
    def command(self):
        options = [f"--datadir={self.directory}", f"--port={self.address[1]}", "--socket=socket", "--innodb=off"]
        options += ["--default-storage-engine=memory", "--skip-grant-tables", "--skip-name-resolve"]
        return [shutil.which("mariadbd"), "--no-defaults", "--bind-address=127.0.0.1", *options]

    def ask(self, address, query):
        return run(["mariadb", "--no-defaults", "-BN", f"-h{address[0]}", f"-P{address[1]}", "-e", query])


class Redis(Database):
    ping = "ping"

    def command(self):
        return ["redis-server", "--port", str(self.address[1]), "--bind", "127.0.0.1", "--appendonly", "yes"]

    def ask(self, address, query):
        return run(["redis-cli", "-e", "-h", address[0], "-p", str(address[1]), *query.split()])


@contextmanager
def dropping_packets_to(*addresses):
    rules = "".join(f"ip daddr {host} tcp dport {port} drop\n" for host, port in addresses)
    chain = f"chain input {{ type filter hook input priority 0\n{rules} }}"
    network.run("nft", "-f", "-", stdin=f"table inet outage {{\n{chain}\n}}\n")
    try:
        yield
    finally:
        network.run("nft", "delete table inet outage")


def test_writers_stay_on_the_postgresql_primary(cluster, engine, request):
    request.addfinalizer(cluster.clear)
    primary = Postgres(cluster, request)
    primary.prepare(POSTGRES / "initdb", "--no-sync", "--auth=trust", "--locale=C", primary.directory).start()
    primary.result(primary.address, "create table orders (id int)")
    standby = Postgres(cluster, request)
    copying = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", "-h127.0.0.1", f"-p{primary.address[1]}"]
    standby.prepare(POSTGRES / "pg_basebackup", *copying, "-D", standby.directory).start()
    cluster.add_instances(cluster.home, f"standby-{engine}", engine, [standby.address])
    failover = {"Failover": {"*": {"Service": f"standby-{engine}"}}}
    way = cluster.open(f"{engine} {engine}", [primary.address], resolver=failover)
    primary.wait_for(way.address)

    for order in (1, 2):
        primary.stop()
        assert primary.ask(way.address, "select 1").status != 0
        primary.start()
        assert primary.result(way.address, f"insert into orders values ({order})") == "INSERT 0 1"

    with ThreadPoolExecutor(1) as pool, dropping_packets_to(cluster.sidecars[primary.address]):
        during_outage = pool.submit(primary.result, way.address, "insert into orders values (3)")
        time.sleep(2)  # the length of the outage
    assert during_outage.result() == "INSERT 0 1"

    cluster.fail_check(primary.address)
    query = "select pg_is_in_recovery(), sum(id) from orders"
    eventually("readers use the standby", lambda: primary.result(way.address, query) == "t|6", 20, 0.2)


@pytest.mark.parametrize("silent", [1, pytest.param(2, marks=pytest.mark.long)])
def test_mariadb_gets_no_connection_without_a_client(cluster, engine, silent, request):
    request.addfinalizer(cluster.clear)
    servers = [MariaDb(cluster, request).start() for _ in range(2)]
    way = cluster.open(f"{engine} {engine}", [one.address for one in servers])
    client = servers[0]
    client.wait_for(way.address)

    with ThreadPoolExecutor(40) as pool:
        with dropping_packets_to(*(cluster.sidecars[one.address] for one in servers[:silent])):
            results = []
            for _ in range(40):
                results.append(pool.submit(client.result, way.address, "select 1"))
                time.sleep(0.16)  # the outage is longer than one attempt
        assert [one.result() for one in results] == ["1"] * 40

    for server in servers:
        assert "unauthenticated user" not in server.result(server.address, "show processlist")
    for stopped in servers:
        stopped.stop()
        assert [client.result(way.address, "select 1") for _ in range(10)] == ["1"] * 10
        stopped.start()
    assert [client.result(way.address, "select 1") for _ in range(20)] == ["1"] * 20


def test_redis_executes_the_commands_of_clients_that_close_without_reading(cluster, engine, request):
    request.addfinalizer(cluster.clear)
    redis = Redis(cluster, request).start()
    way = cluster.open(f"{engine} {engine}", [redis.address])
    redis.wait_for(way.address)

    for total in ("50", "100"):
        for _ in range(50):
            with connect_to(way.address) as client:
                client.sendall(b"PING\r\n")
                assert select.select([client], [], [], 60)[0]
                client.sendall(b"INCR n\r\n")
        eventually("all have arrived", lambda total=total: redis.result(way.address, "get n") == total, 5)
        redis.stop()
        assert redis.ask(way.address, "ping").status != 0
        redis.start()


@pytest.mark.long
def test_redis_write_is_not_executed_long_after_its_client_gave_up(cluster, engine, request):
    request.addfinalizer(cluster.clear)
    redis = Redis(cluster, request).start()
    way = cluster.open(f"{engine} {engine}", [redis.address])
    redis.wait_for(way.address)

    with dropping_packets_to(cluster.sidecars[redis.address]), connect_to(way.address) as client:
        with connect_to(way.address) as impatient:
            impatient.sendall(b"SET k old\r\n")
        client.settimeout(20)  # the promise itself
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
        redis.result(redis.address, "set k new")

    assert {redis.result(way.address, "get k") for _ in range(100)} == {"new"}
