"""The parts of an attached host, and the steps that `rostra migrate` asks of them."""

import asyncio
import ipaddress
import random
import ssl
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

from dnslib import QTYPE, DNSError, DNSRecord

from rostra.agent.context import Agent
from rostra.agent.http.routing import Route
from rostra.agent.http.server.app import GRACE_S
from rostra.agent.migration.attachment import Attachment, store
from rostra.agent.migration.comparison import dns_facts
from rostra.agent.migration.consul import ASK_S, ConsulAgent, tls_context
from rostra.agent.migration.grpc_ports import GrpcPorts
from rostra.agent.migration.home import Home, Phases
from rostra.agent.migration.http import FrontServer
from rostra.agent.migration.obstacles import check_sidecar, obstacles
from rostra.agent.migration.own_ports import OwnPorts
from rostra.agent.migration.probes import Probes
from rostra.agent.migration.services import FollowedServices
from rostra.agent.migration.tokens import DefaultToken, HostToken, is_management
from rostra.agent.registration.local import LocalAgent
from rostra.dns.serve import DnsServer
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.migration.front import RELAY_NETWORK, Port, with_grpc
from rostra.runtime.migration.front_obstacles import to_detaching, to_unfronting
from rostra.server.state.transfer.migration import FINAL, NOT_MIGRATING
from rostra.wire.errors import BadRequest, Conflict, NotFound, RostraError

COPY_EVERY_S = 0.5
DEFAULT_TOKEN_EVERY_S = 1.0
COMPARE_EVERY_S = 2.0
INSPECT_EVERY_S = 5.0
#: Registrations wait at most this long while `rostra migrate retire` takes over the checks.
PAUSE_S = 60.0
_ESTABLISHED = "01"
CHECK_ID = "consul:agent"
PROBE_EVERY_S = 1.0
#: Probes are counted instead of seconds, so that a stall of this process does not look like one of Consul's.
FAILED_PROBES_MAX = 4
_STOPPED = {
    "ID": CHECK_ID,
    "Name": "Consul's agent is stopped",
    "Notes": "It runs this host's checks until `rostra migrate retire`. Start it again.",
    "TTL": "24h",
    "Status": "critical",
}


@dataclass(frozen=True)
class AgentParts:
    """The parts of the agent that the migration uses. `file` stores the attachment."""

    agent: Agent
    file: Path
    routes: list[Route]
    dns: DnsServer | None
    https_context: Callable[[], Awaitable[ssl.SSLContext]]
    listen_grpc: Callable[[str, str, int], Awaitable[None]]


class Host:
    def __init__(self, parts: AgentParts, attachment: Attachment, context: ssl.SSLContext) -> None:
        agent = self._agent = parts.agent
        self._parts = parts
        self._attachment = attachment
        self._tasks = Tasks("front")
        self._consul = ConsulAgent(attachment, context)
        self._home = Home(Phases(agent), self._tasks, self.status)
        self._services = FollowedServices(agent.local, self._consul, attachment, self._save)
        self._liveness = Liveness(agent.local, self._consul, self._services.copy)
        self._default_token = DefaultToken(agent, self._consul, attachment, self._save)
        self.server = FrontServer(
            agent, parts.routes, attachment, self._consul, self._home, self._services, self._default_token
        )
        self._grpc = GrpcPorts(agent, self._consul, attachment)
        self._probes = Probes(agent, self._consul, attachment)
        self._own_ports = OwnPorts(self._consul, attachment, self._save, self._listen, self._stop_listening)
        self._listening: set[tuple[str, str, int]] = set()
        self._saving = asyncio.Lock()
        self._saved = b""
        self._resumed = asyncio.Event()
        self._is_paused = False
        self._lost_redirect = False
        self._obstacles: list[str] = []
        self.has_ended = False

    @classmethod
    async def restored(cls, parts: AgentParts) -> Host:
        """Continue after a restart. Needs neither Consul nor a server."""
        attachment = await asyncio.to_thread(Attachment.load, parts.file)
        host = cls(parts, attachment, await asyncio.to_thread(tls_context, attachment))
        host._home.note_unknown_write()
        if attachment.is_retired:
            host._home.finish()
        if attachment.default_token not in ("", parts.agent.tokens.default):
            await parts.agent.tokens.give("default", attachment.default_token)
        for port in attachment.ports:
            await host._listen(port, port.front)
        await host._own_ports.follow()
        host._start()
        if parts.agent.authorize is not None:
            host._tasks.start("replace a management token", host._replace_management_token())
        return host

    @classmethod
    async def attached(cls, parts: AgentParts, present: Host | None, given: Json, *, is_preview: bool) -> Host | None:
        """Attach the host, or update how it reaches Consul. Raises Conflict with all obstacles, before any change."""
        config = parts.agent.config
        wanted = Attachment.of(given)
        context = await asyncio.to_thread(tls_context, wanted)
        if not (await Phases(parts.agent).fetch()).phase:
            raise Conflict(NOT_MIGRATING)
        if present is not None and present._attachment.is_retired:
            raise Conflict("this host is being retired: run `rostra migrate retire` again")
        if present is not None:
            wanted.moved_ports = present._attachment.moved_ports
            wanted.sidecars = present._attachment.sidecars
            wanted.is_fronted = present._attachment.is_fronted
        consul = ConsulAgent(wanted, context)
        try:
            if found := await obstacles(parts.agent, consul, wanted):
                raise Conflict("; ".join(found))
            if config.acl_enabled and not await is_management(consul):
                raise Conflict("the Consul token cannot create this host's token: use one with global-management")
            if not is_preview:
                host_token = HostToken(parts.agent, present._attachment.token if present else "")
                wanted.token = await host_token.obtain(consul, wanted.token)
        finally:
            await consul.close()
        if is_preview:
            return present
        host = present or cls(parts, wanted, context)
        try:
            await host._update(wanted, context)
        except BaseException:
            if present is None:
                await host.stop()
            raise
        if present is None:
            host._start()
        with suppress(RostraError):  # it is repeated every second
            await host._home.report()
        return host

    async def _update(self, wanted: Attachment, context: ssl.SSLContext) -> None:
        for port in wanted.ports:
            await self._listen(port, port.front)
        attachment = self._attachment
        for name in ("address", "token", "ca_pem", "client_pem", "is_server"):
            setattr(attachment, name, getattr(wanted, name))
        attachment.ports = wanted.ports or attachment.ports
        self._consul.configure(attachment, context)
        if not await self._consul.accepts_stand_in(wanted.ports):
            raise Conflict(
                "a client of -from cannot use this agent instead: check its certificates, and the firewall."
                " With auto_encrypt, Rostra's servers need auto_encrypt.allow_tls"
            )
        await self._home.confirmed()
        await self._save()
        await self._services.copy()
        await self._liveness.clear()
        await self._default_token.settle()
        await self._inspect()

    async def _replace_management_token(self) -> None:
        """Give a host token to a host that an earlier release attached with a management token."""
        attachment = self._attachment
        stored = attachment.token
        host_token = HostToken(self._agent, "")
        while attachment.token == stored and not attachment.is_retired:
            with suppress(RostraError):  # the stored token works meanwhile, or its failure is reported
                if await is_management(self._consul):
                    attachment.token = await host_token.obtain(self._consul, stored)
                    await self._services.copy()
                    await self._agent.local.forget_replaced_checks()
                return
            await asyncio.sleep(INSPECT_EVERY_S)

    def _start(self) -> None:
        self._home.start()
        for name, work, every_s in (
            ("follow Consul's agent", self._copy, COPY_EVERY_S),
            ("probe Consul's agent", self._liveness.probe, PROBE_EVERY_S),
            ("follow the default token", self._default_token.follow, DEFAULT_TOKEN_EVERY_S),
            ("follow Consul's ports", self._own_ports.follow, COPY_EVERY_S),
            ("compare with Consul", self._compare, COMPARE_EVERY_S),
            ("inspect the redirect", self._inspect, INSPECT_EVERY_S),
        ):
            self._tasks.supervise(name, partial(self._repeat, work, every_s))

    async def _repeat(self, work: Callable[[], Awaitable[object]], every_s: float) -> None:
        while True:
            if not self._attachment.is_retired:
                await work()
            await asyncio.sleep(every_s)

    async def _copy(self) -> None:
        await self._services.copy()
        sync = self._agent.sync
        if sync is not None and self._services.has_new_service and sync.refused_services():
            sync.trigger()  # its token may have been copied from Consul by now

    async def stop(self) -> None:
        await self.server.close(GRACE_S)
        await self._tasks.stop(0.5)
        await self._consul.close()

    def status(self) -> Json:
        attachment = self._attachment
        return {
            "Attached": not self.has_ended,
            "Consul": self._consul.address,
            "Home": self._home.name,
            "ConsulServer": attachment.is_server,
            "Final": self._home.is_final,
            "Fronted": attachment.is_fronted and not self._lost_redirect,
            "Redirected": attachment.is_fronted,
            "HasPorts": any(map(self._has_port, attachment.ports)),
            "WantsPorts": attachment.owns_ports,
            "OwnsPorts": self._own_ports.is_listening,
            "MovedPorts": sorted(attachment.moved_ports.values()),
            "Retired": attachment.is_retired,
            "Ports": [list(port) for port in attachment.ports],
            "Services": len(attachment.services),
            "Sidecars": {
                one: "rostra" if one in attachment.sidecars else "consul" for one in self._services.with_sidecar
            },
            "ConsulGRPCUsers": self._grpc.dependents(),
            "Problems": self._liveness.problems
            or self._obstacles + self._default_token.problems + self._services.problems,
            "Compared": self.server.comparison.compared,
            "Differences": self.server.comparison.differences,
        }

    # -- steps ----------------------------------------------------------------------------------------------------

    async def step(self, name: str, service_id: str) -> None:
        steps: dict[str, Callable[[], Awaitable[None]]] = {
            "front": self._front,
            "unfront": self._unfront,
            "probe-before": partial(self._probes.before, service_id),
            "probe-after": partial(self._probes.after, service_id),
            "own-ports": self._own_ports.enable,
            "disown-ports": self._own_ports.disable,
            "release": self._release,
            "detach": self._detach,
            "check-sidecar": partial(check_sidecar, self._agent, self._consul, self._attachment, service_id),
            "run-sidecar": partial(self._move_sidecar, service_id, to_rostra=True),
            "return-sidecar": partial(self._move_sidecar, service_id, to_rostra=False),
            "check-grpc": self._grpc.check,
            "open-grpc": self._open_grpc,
            "move-grpc": partial(self._move_grpc, to_rostra=True),
            "return-grpc": partial(self._move_grpc, to_rostra=False),
            "pause": self._pause,
            "resume": self._resume,
            "retire": self._retire,
            "force-retire": partial(self._retire, drops_checks=True),
            "take-ports": self._take_ports,
            "end": self._end,
        }
        if name not in steps:
            raise NotFound(f"unknown step; the steps are attach, {', '.join(steps)}")
        await steps[name]()

    async def _front(self) -> None:
        """Report the host as fronted. Its older connections to Consul have been closed."""
        if not await self._consul.is_redirected():
            raise Conflict(f"connections to {self._consul.address} do not arrive at this agent")
        self._attachment.is_fronted = True
        self._lost_redirect = False
        await self._save()
        await self._inspect()
        await self._home.report()

    async def _unfront(self) -> None:
        """Withdraw from any cut-over, before the redirect is removed."""
        await self._home.require_consul()
        if obstacle := to_unfronting(self.status()):
            raise Conflict(obstacle)
        was_fronted = self._attachment.is_fronted
        self._attachment.is_fronted = False
        try:
            await self._home.report()
            await self._home.require_consul()
        except RostraError:
            self._attachment.is_fronted = was_fronted
            raise
        await self._save()

    async def _release(self) -> None:
        """End each connection after its next response, so that its client reconnects to Consul."""
        for connection in list(self.server.connections.all):
            connection.shut_down()
        self._home.wake_readers()

    async def _detach(self) -> None:
        is_redirected = self._attachment.is_fronted or await self._consul.is_redirected()
        if obstacle := to_detaching(self.status() | {"Redirected": is_redirected}):
            raise Conflict(obstacle)
        await self._home.require_consul()
        await self._leave()
        await self.stop()
        for protocol, host, number in list(self._listening):
            if protocol == "dns":  # the agent's DNS server outlives this object
                self._stop_listening(Port(protocol, host, number, 0))
        await self._services.remove_all()
        await self._liveness.clear()
        if self._attachment.default_token:
            await self._agent.tokens.give("default", "")
        await self._remove_file()

    async def _move_sidecar(self, service_id: str, *, to_rostra: bool) -> None:
        if service_id not in self._services.with_sidecar:
            raise NotFound(f"Consul's agent has no service {service_id!r} with a sidecar")
        others = [one for one in self._attachment.sidecars if one != service_id]
        self._attachment.sidecars = [*others, service_id] if to_rostra else others
        await self._services.copy()

    async def _open_grpc(self) -> None:
        for port in with_grpc(self._attachment.ports, is_moved=True):
            await self._listen(port, port.front)

    async def _move_grpc(self, *, to_rostra: bool) -> None:
        self._attachment.ports = with_grpc(self._attachment.ports, is_moved=to_rostra)
        await self._save()
        await self._home.report()

    async def _pause(self) -> None:
        """Hold registrations and stop copying, so that the checks can be taken over from a stable state."""
        if (await self._home.confirmed()).phase not in (FINAL, ""):
            raise Conflict("the migration is not final: run `rostra migrate finalize` first")
        self._home.finish()
        if self._is_paused:
            return
        await self._services.copy()
        await self._services.changing.acquire()
        self._is_paused = True
        self._resumed.clear()
        self._tasks.start("resume following", self._end_pause())

    async def _end_pause(self) -> None:
        await wait_at_most(PAUSE_S, self._resumed.wait())
        self._is_paused = False
        self._services.forget()
        self._services.changing.release()

    async def _resume(self) -> None:
        self._resumed.set()

    async def _retire(self, *, drops_checks: bool = False) -> None:
        if not self._is_paused:
            raise Conflict(f"taking over the checks took more than {PAUSE_S:g} s: run the command again")
        copies = self._services.copied_checks()
        if copies and not drops_checks:
            raise Conflict(f"{', '.join(copies)} were not taken over: -out must be in the agent's -config-dir")
        for check_id in copies:
            await self._agent.local.deregister_check(check_id)
        await self._agent.local.forget_replaced_checks()
        self._attachment.is_retired = True
        await self._liveness.clear()
        await self._save()
        self._resumed.set()
        self._home.wake_readers()

    async def _take_ports(self) -> None:
        self._require_retired()
        for port in self._attachment.ports:
            if not self._has_port(port):
                await self._listen(port, port.of_consul)

    def _has_port(self, port: Port) -> bool:
        return port[:3] in self._listening or port.of_consul == getattr(self._agent.config, f"{port.protocol}_port")

    async def _end(self) -> None:
        """Forget Consul. The listeners stay until the agent restarts, when its configuration has the same ports."""
        self._require_retired()
        await self._leave()
        await self._remove_file()
        await self._tasks.stop(0.5)

    def _require_retired(self) -> None:
        if not self._attachment.is_retired:
            raise Conflict("Consul's agent still runs this host's checks: use `rostra migrate retire`")

    async def _leave(self) -> None:
        self.has_ended = True
        try:
            await self._home.report()
        except RostraError:
            self.has_ended = False
            raise

    async def _remove_file(self) -> None:
        async with self._saving:
            await asyncio.to_thread(self._parts.file.unlink, missing_ok=True)

    # -- parts ----------------------------------------------------------------------------------------------------

    async def _save(self) -> None:
        async with self._saving:
            encoded = self._attachment.encoded()
            if encoded != self._saved and not self.has_ended:
                await asyncio.to_thread(store, self._parts.file, encoded)
                self._saved = encoded

    async def _listen(self, port: Port, number: int) -> None:
        if not number or (port.protocol, port.host, number) in self._listening:
            return
        try:
            if port.is_grpc:
                await self._parts.listen_grpc(port.protocol, port.host, number)
            elif port.protocol != "dns":
                tls = await self._parts.https_context() if port.protocol == "https" else None
                self.server.foreign_pages.redirected_ports.add(port.of_consul)
                await self.server.listen_tcp(port.host, number, tls=tls)
            elif self._parts.dns is None:
                raise BadRequest("this agent must answer DNS in Consul's place: set ports.dns")
            else:
                await self._parts.dns.listen([port.host], number)
        except OSError as error:
            raise Conflict(f"cannot listen for {port.protocol} on {port.host}:{number}: {error.strerror}") from None
        self._listening.add((port.protocol, port.host, number))

    def _stop_listening(self, port: Port) -> None:
        listener = self._parts.dns if port.protocol == "dns" else self.server
        if listener is not None and port[:3] in self._listening:
            listener.stop_listening(port.host, port.of_consul)
            self._listening.remove(port[:3])

    async def _inspect(self) -> None:
        """Check the redirect and Consul's settings, which a restart of the host or of a firewall may have changed."""
        attachment = self._attachment
        is_redirected = await self._consul.is_redirected() if attachment.is_fronted else None
        if is_redirected is False:
            self._lost_redirect = True
        elif is_redirected and self._lost_redirect:
            of_consul = [port for port in attachment.ports if not self._has_port(port)]
            self._lost_redirect = await asyncio.to_thread(has_direct_connections, of_consul)
        found = list(self._own_ports.problems)
        if attachment.is_fronted and self._lost_redirect:
            found.append("the redirect of Consul's ports was removed: run `rostra migrate front` again")
        try:
            found += await obstacles(self._agent, self._consul, attachment)
            await self._grpc.inspect()
        except RostraError as error:
            found.append(error.message)
        if self._agent.sync is not None and (why := await self._agent.sync.settled("", *attachment.services)):
            found.append(f"Rostra's catalog lacks some of this host's services or checks: {why}")
        self._obstacles = found

    async def _compare(self) -> None:
        dns = self._parts.dns
        port = next((one for one in self._attachment.ports if one.protocol == "dns" and ":" not in one.host), None)
        if dns is not None and port is not None and dns.resolver.fast_path:
            query = b"\0\0" + random.choice(list(islice(reversed(dns.resolver.fast_path), 100)))  # noqa: S311
            with suppress(DNSError):
                question = DNSRecord.parse(query).q
                name = f"DNS {QTYPE[question.qtype]} {question.qname}"
                if " consul.service." not in name:  # each cluster lists its own servers
                    self.server.comparison.offer("dns", name, partial(self._sample_dns, dns, port, query))
        await self.server.comparison.run_round()

    async def _sample_dns(self, dns: DnsServer, port: Port, query: bytes) -> tuple[set[str], set[str]]:
        replies = asyncio.Queue[bytes]()
        dns.answer(query, replies.put_nowait, tcp=True)
        of_consul = await self._consul.resolve(port, query)
        async with asyncio.timeout(ASK_S):
            return dns_facts(of_consul), dns_facts(await replies.get())


def has_direct_connections(ports: Sequence[Port]) -> bool:
    """Return whether a client other than this agent is connected to Consul on a redirected port. Blocks."""
    listeners = {(port.host, port.of_consul) for port in ports if port.front and port.protocol != "dns"}
    relay = ipaddress.ip_network(RELAY_NETWORK)
    for table in ("tcp", "tcp6"):
        with suppress(FileNotFoundError), open(f"/proc/thread-self/net/{table}", encoding="ascii") as lines:
            for _, local, remote, state, *_ in map(str.split, lines):
                if state == _ESTABLISHED and _address(remote) not in relay:
                    number = int(local[-4:], 16)
                    if listeners & {("0.0.0.0", number), (str(_address(local)), number)}:
                        return True
    return False


def _address(end: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Decode "0100007F:2134", whose address is a series of 32-bit words in the host's byte order."""
    words = struct.iter_unpack("!I", bytes.fromhex(end[:-5]))
    address = ipaddress.ip_address(b"".join(struct.pack("=I", *word) for word in words))
    return getattr(address, "ipv4_mapped", None) or address


class Liveness:
    """Takes this host's instances out of service while its Consul agent is stopped, because nothing runs their checks.

    `copy` refreshes the check results, which must precede the return to service.
    """

    def __init__(self, local: LocalAgent, consul: ConsulAgent, copy: Callable[[], Awaitable[None]]) -> None:
        self._local = local
        self._consul = consul
        self._copy = copy
        self._failed_probes = 0

    @property
    def problems(self) -> list[str]:
        is_stopped = CHECK_ID in self._local.checks
        return ["Consul's agent is stopped, so this host's instances are critical: start it"] if is_stopped else []

    async def probe(self) -> None:
        self._failed_probes = 0 if await self._consul.is_running() else self._failed_probes + 1
        if CHECK_ID not in self._local.checks:
            if self._failed_probes > FAILED_PROBES_MAX:
                await self._local.register_check(_STOPPED)
        elif not self._failed_probes:
            await self._copy()
            await self.clear()

    async def clear(self) -> None:
        if CHECK_ID in self._local.checks:
            await self._local.deregister_check(CHECK_ID)
