"""The hosts of the form `events`, with both clusters and the light workload."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

from rostra.cli.firewall.migrate_redirect import redirect
from tests.programs.migration.clusters import ConsulCluster, RostraCluster
from tests.programs.migration.hosts import Host, Hosts, wait_until
from tests.programs.migration.procedure import Operator
from tests.programs.migration.record import Record
from tests.programs.migration.witnesses import Discovery, Instance, PlainLock, Writers, resolves
from tests.programs.site import grant


class Fleet:
    """Each client with Consul has a healthy and a failed instance. The first two clients compete for the lock."""

    def __init__(self, hosts: Hosts, record: Record) -> None:
        self.hosts = hosts
        self.record = record
        self.phase = "following"
        self.added: list[Host] = []
        #: Hosts on which Rostra's agent owns Consul's ports.
        self.without_redirect: set[Host] = set()
        #: The instance on each host that is usually healthy.
        self.apps: dict[Host, Instance] = {}
        self.consul = consul = ConsulCluster(hosts)
        with ThreadPoolExecutor(1) as pool:
            starting = pool.submit(RostraCluster, hosts)
            consul.start_clients()
        self.rostra = starting.result()
        wait_until("Rostra is healthy", self.rostra.is_healthy)
        self.operator = Operator(record, hosts, self.rostra)
        consul.migration_token = consul.ask("PUT", "acl/token", {"Policies": [{"Name": "global-management"}]})[
            "SecretID"
        ]
        for host in hosts.all:
            consul.configure(host)
        rules = {"key_prefix": grant("write", "app/"), "session_prefix": grant("write"), "agent_prefix": grant("read")}
        self.lock = PlainLock(hosts.all[0].processes.directory, consul.token(**rules))
        self.writers = Writers(record, consul.token(**rules))
        self.discovery = Discovery(record)
        self._image_token = consul.token(service_prefix=grant("write"))
        for host in hosts.clients:
            self._define_services(host, consul.token(service=grant("write", f"app-{host.name}")))
            self.ask("PUT", "agent/reload", host=host)
            self.lock.start(host)
            self.writers.start(host)
            self.discovery.observe(host)

    def _define_services(self, host: Host, token: str) -> None:
        self.apps[host] = Instance(host, "app", token)
        self.discovery.instances += [self.apps[host], Instance(host, "broken", self._image_token)]

    @property
    def with_consul(self) -> list[Host]:
        return [*self.hosts.servers, *self.apps]

    def ask(self, method: str, path: str, body: Any = None, host: Host | None = None) -> Any:
        """Send an operator's request to Consul's port, and so to the home."""
        return (host or self.hosts.clients[0]).ask(self.consul.management_token, method, path, body)

    def check(self) -> None:
        """Wait until all clients work and the status has no problems, and check that nothing was lost."""
        self.record.await_progress()
        self.discovery.fail_and_recover(*self.apps.values())
        self.operator.await_readiness()
        assert not self.lock.overlaps(), f"the lock had two running holders: {self.lock.overlaps()}"
        assert not (lost := self.writers.lost(self.hosts.clients[0])), f"acknowledged writes are lost: {lost}"

    @contextmanager
    def outage(self, *hosts: Host) -> Iterator[None]:
        """Allow requests on these hosts to fail, until they first succeed after the block."""
        with self.record.outage(self.record.on(*hosts)):
            yield
            self.operator.await_readiness()
            self.record.await_progress()

    @contextmanager
    def rotating(self, secret: str) -> Iterator[str]:
        """Yield a new token with the same policies, and then delete the old one."""
        old = self.hosts.clients[0].ask(secret, "GET", "acl/token/self")
        yield self.create_token({"Policies": old["Policies"]})
        self.ask("DELETE", f"acl/token/{old['AccessorID']}")
        wait_until("neither cluster has the old token", lambda: not any(self._have_token(old["AccessorID"])))

    def create_token(self, body: dict[str, Any]) -> str:
        token = self.ask("PUT", "acl/token", body)
        wait_until("both clusters have the new token", lambda: all(self._have_token(token["AccessorID"])))
        return token["SecretID"]

    def _have_token(self, accessor: str) -> Iterator[bool]:
        for cluster in (self.consul, self.rostra):
            yield any(token["AccessorID"] == accessor for token in cluster.ask("GET", "acl/tokens"))

    def add(self, *agents: str) -> Host:
        """Start these agents on a new host, in this order. A host with both takes the steps of the other hosts."""
        host = self.hosts.spares.pop(0)
        self.added.append(host)
        for agent in agents:
            (self._add_consul if agent == "consul" else self._add_rostra)(host)
            # Once the migration is final, a host with Rostra's agent is visible only after `front`.
            if agent == "consul" and not (self.phase == "final" and "rostra" in agents):
                self.discovery.settle(self.apps[host])
        if len(agents) == 2:
            (self.operator.attach if self.phase == "following" else self.operator.front)(host)
            self.operator.old_hosts.remove(host)
            self.writers.start(host)
        if "consul" in agents:
            self.discovery.settle(self.apps[host])
            wait_until(f"{host.name} finds its instance", partial(host.call, partial(resolves, self.apps[host].name)))
            self.discovery.observe(host)
        return host

    def _add_consul(self, host: Host) -> None:
        self.consul.configure(host)
        self._define_services(host, self._image_token)
        self.operator.old_hosts.append(host)
        self.consul.start(host)
        self.consul.await_member(host)

    def _add_rostra(self, host: Host) -> None:
        self.rostra.join(host)
        wait_until(f"{host.name} is in Rostra", partial(self.rostra.ask, "GET", f"health/node/{host.name}", host=host))

    def remove(self, host: Host, *, is_graceful: bool) -> None:
        """Let an added host leave, or cut its power. Its instance must leave DNS before any `force-leave`."""
        self.added.remove(host)
        for activity in self.record.on(host):
            activity.has_ended = True
        clusters = [getattr(self, name) for name in ("consul", "rostra") if name in host.programs]
        apps = [self.apps.pop(host)] if host in self.apps else []
        with self.discovery.changing(*apps):
            if is_graceful:
                for cluster in clusters:
                    cluster.ask("PUT", "agent/leave", host=host)
            self.power_off(host)
            if is_graceful and apps:  # a leaving agent of Consul may register its node again, for up to a minute
                wait_until(f"{host.name} has left Consul", partial(self._has_left, self.consul, host, is_graceful))
            for app in apps:
                app.is_healthy = False
                self.discovery.observers.remove(host)
        for cluster in clusters:
            wait_until(f"{host.name} has left", partial(self._has_left, cluster, host, is_graceful))

    def _has_left(self, cluster: ConsulCluster | RostraCluster, host: Host, is_graceful: bool) -> bool:
        # `catalog/node/c6` would also find a node whose ID begins with "c6".
        is_listed = any(node["Node"] == host.name for node in cluster.ask("GET", "catalog/nodes"))
        if is_listed and not is_graceful and (cluster is self.rostra or self.has_failed(cluster, host)):
            cluster.ask("PUT", f"agent/force-leave/{host.name}")
        assert not is_listed, f"{type(cluster).__name__} still has {host.name}"
        return True

    def has_failed(self, cluster: ConsulCluster | RostraCluster, host: Host) -> bool:
        checks = cluster.ask("GET", f"health/node/{host.name}", host=self.hosts.servers[0])
        return any(check["CheckID"] == "serfHealth" and check["Status"] == "critical" for check in checks)

    def power_off(self, host: Host) -> None:
        for process in host.programs.values():
            if process.popen.poll() is None:
                process.kill_tree()
        host.call(partial(redirect, []))  # stops the process that would restore the rules
        self.hosts.network.nft(host.name, "flush ruleset")
