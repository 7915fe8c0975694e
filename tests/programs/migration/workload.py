"""Everything that uses the cluster during the run.

The first client holds the locks, the second has the standbys, and a third runs Nomad.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from tests.programs.migration import clients
from tests.programs.migration.clusters import ConsulCluster
from tests.programs.migration.hosts import Host, Hosts, wait_until
from tests.programs.migration.programs import LockCommands, MeshService, NomadJob, PatroniPair, VaultPair
from tests.programs.migration.record import Record
from tests.programs.site import grant


class Workload:
    def __init__(self, record: Record, hosts: Hosts, consul: ConsulCluster) -> None:
        """Start the programs and clients. Patroni and Nomad run only if there is a third client."""
        self._record = record
        self._consul = consul
        self._pair = first, second = hosts.clients[:2]
        self.token = consul.token(
            key_prefix=grant("write", "app/"),
            session_prefix=grant("write"),
            service=grant("write", "changing", "resting"),
            node_prefix=grant("read"),
            agent_prefix=grant("read"),
        )
        self.mesh = [MeshService(consul, first, "web", "api"), MeshService(consul, second, "api", "web")]
        second.ask(self.token, "PUT", "agent/service/register", {"Name": "resting"})
        second.ask(self.token, "PUT", "agent/service/maintenance/resting?enable=true&reason=repair")
        self._names = {"web": [first], "api": [second], "active.vault": [first], "resting": []}
        self._start_programs(hosts)
        self._start_clients(hosts)
        self._locks = self._read_locks()
        self._bulk = self._read_bulk()

    def _start_programs(self, hosts: Hosts) -> None:
        ca_file = hosts.tls_files["ca_file"]
        self.nomad = None
        self._holders: list[LockCommands | VaultPair | PatroniPair] = [LockCommands(self._pair, self.token)]
        with ThreadPoolExecutor() as pool:
            vault = pool.submit(VaultPair, self._consul, self._pair, ca_file)
            if len(hosts.clients) > 2:
                patroni = pool.submit(PatroniPair, self._consul, self._pair)
                self.nomad = NomadJob(self._consul, hosts.clients[2], ca_file)
                self._holders.append(patroni.result())
                self._names |= {"shop": [self.nomad.host], "primary.pg": [self._pair[0]]}
        self._vault = vault.result()
        self._holders.append(self._vault)

    def _start_clients(self, hosts: Hosts) -> None:
        record = self._record
        for host in hosts.clients:
            wait_until("all names resolve", partial(host.call, self._look_up))
        for service in self.mesh:
            wait_until("the mesh carries calls", partial(service.host.call, service.call_upstream))
        for holder in self._holders:
            holder.observe(record)
        for host in hosts.clients:
            record.repeat(f"DNS ({len(self._names)} names)", host, 0.4, self._look_up)
        self.mesh_calls = [record.repeat("mesh call", one.host, 0.3, one.call_upstream) for one in self.mesh]
        self._counter = clients.Counter(record, self._pair, self.token)
        self._contended = clients.ContendedLock(record, self._pair, self.token)
        registrar = clients.Registrar(record, self._pair[0], self.token)
        self.watchers = [
            clients.Watcher(record, host, self.token, writer, number_in)
            for host in hosts.clients[1:]
            for writer, number_in in ((self._counter, clients.number_in_key), (registrar, clients.number_in_service))
        ]

    def _look_up(self) -> bool:
        return all(clients.look_up(name, *expected) for name, expected in self._names.items())

    def _read(self, path: str) -> Any:
        return wait_until(path, partial(self._pair[0].ask, self._consul.management_token, "GET", path))

    def _read_locks(self) -> dict[str, tuple[str, int]]:
        rows = [self._read(f"kv/{holder.LOCK}?consistent")[0] for holder in self._holders]
        return {row["Key"]: (row.get("Session"), row["LockIndex"]) for row in rows}

    def _read_bulk(self) -> dict[str, tuple[str, str, int]]:
        rows = self._read("kv/bulk/?recurse")
        return {row["Key"]: (row["Value"], row.get("Session"), row["LockIndex"]) for row in rows}

    def check(self) -> None:
        """Wait until every client makes progress, then check that each lock still has its first holder."""
        increments = len(self._counter.acknowledged)
        turns = self._contended.turns
        self._record.await_progress()
        wait_until("the counter rises", lambda: len(self._counter.acknowledged) > increments)
        wait_until("the contended lock is acquired", lambda: self._contended.turns > turns)
        for watcher in self.watchers:
            watcher.await_latest()
        for holder in self._holders:
            assert holder.changes_of_holder() == 0, f"the holder of {holder.LOCK} has changed or given up"
        locks = self._read_locks()
        assert locks == self._locks, f"the locks were {self._locks}, and are {locks}"

    def bulk_counts(self) -> tuple[int, int]:
        """Return the number of keys below bulk/ that `check_data` compares, and of the sessions that lock them."""
        return len(self._bulk), len({session for _, session, _ in self._bulk.values() if session})

    def check_data(self) -> None:
        """Check what is too expensive to check after each step."""
        require = self._record.require
        require(self._read_bulk() == self._bulk, "the keys or locks below bulk/ have changed")
        require(not (lost := self._vault.lost_secrets()), f"Vault has lost the secrets {sorted(lost)}")
        require(not (self.nomad and self.nomad.restarts()), "Nomad has restarted its job")

    def deploy(self, job: str) -> None:
        """Run another Nomad job, and wait until a different host finds its service."""
        if self.nomad:
            self.nomad.submit(job)
            wait_until(f"{job} resolves", partial(self._pair[0].call, partial(clients.look_up, job, self.nomad.host)))

    def acquires(self, host: Host, key: str) -> bool:
        """Try to acquire a lock with a new session."""
        create = partial(host.ask, self.token, "PUT", "session/create", {"TTL": "1h", "LockDelay": "60s"})
        # Consul refuses sessions of a host that was cut off, until its gossip has found the host again.
        session = wait_until(f"{host.name} gets a session", create)["ID"]
        return host.ask(self.token, "PUT", f"kv/app/{key}?acquire={session}")

    def summary(self) -> str:
        return (
            f"{len(self._counter.acknowledged)} increments, {self._contended.turns} turns of the contended lock,"
            f" {len(self._vault.secrets)} Vault secrets, {len(self._bulk)} other keys; held: {', '.join(self._locks)}"
        )
