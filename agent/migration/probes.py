"""Checks that clients get the same results after `front` or `sidecar` as before.

A **probe** is a write, a lookup, an intention check or a TLS handshake. One that fails before the step is dropped.
The others run twice more: against Rostra before the change, and on the clients' path after it.
"""

import asyncio
import enum
import socket
import ssl
import time
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from urllib.parse import urlencode

import aiohttp
from dnslib import RCODE, DNSError, DNSRecord
from yarl import URL

from rostra.acl.intention import ANY, decide
from rostra.agent.context import Agent
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ASK_S, ConsulAgent, tls_context
from rostra.runtime.clients.client_tls import context_from_pems
from rostra.runtime.migration.front import Port, listeners_of
from rostra.server.state.engine.rows import IntentionRow, read_row
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.wire.errors import Conflict, RostraError

#: Limits the services that are looked up, and the sources whose intentions are checked.
NAMES_MAX = 10
SHOWN_MAX = 3
#: How long a difference may last: while copies and health checks catch up, and on redirected ports.
SETTLE_S = 15.0
REDIRECTED_S = 2.0
AGAIN_S = 0.5
_FAILS = "fails"
_UNLISTED = "any-other-service"
_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}
_REMEDIES = {
    "write": "Check the firewall, and http_config in both agents.",
    "lookup": "Check the firewall and the service's health. `attach` with -out copies acl.tokens.dns.",
    "call": "Check default_intention_policy in Rostra's configuration, and `rostra migrate status`.",
    "handshake": "Run `rostra migrate share-root`, and set auto_encrypt.allow_tls on Rostra's servers.",
}


class Stage(enum.Enum):
    BEFORE = enum.auto()
    TRIAL = enum.auto()
    AFTER = enum.auto()


Probe = Callable[[Stage], Awaitable[str]]


class Probes:
    def __init__(self, agent: Agent, consul: ConsulAgent, attachment: Attachment) -> None:
        self._agent = agent
        self._consul = consul
        self._attachment = attachment
        self._service_id: str | None = None
        self._probes: dict[str, Probe] = {}  # each name starts with a key of `_REMEDIES`
        self._expected: dict[str, str] = {}

    async def before(self, service_id: str) -> None:
        """Record the results for moving a sidecar, or with "" for `front`. Raise Conflict if Rostra's differ."""
        self._service_id = service_id
        self._probes = await self._choose(service_id)
        results = await self._run(list(self._probes), Stage.BEFORE)
        self._expected = {name: result for name, result in results.items() if not result.startswith(_FAILS)}
        if not self._expected:
            raise Conflict(f"no request to Consul's agent succeeds, so nothing can be compared: {results['write']}")
        await self._compare(Stage.TRIAL, SETTLE_S)

    async def after(self, service_id: str) -> None:
        """Raise Conflict if a result differs from the one that `before` recorded."""
        if service_id != self._service_id:
            raise Conflict("the agent restarted, or another step ran meanwhile: run the command again")
        await self._compare(Stage.AFTER, SETTLE_S if service_id else REDIRECTED_S)

    async def _choose(self, service_id: str) -> dict[str, Probe]:
        config = self._agent.config
        settings = (await self._consul.read("/v1/agent/self"))["DebugConfig"]
        ports = self._attachment.ports or [Port(*one, 0) for one in listeners_of(settings)]
        probes: dict[str, Probe] = {
            "write": partial(self._write, await asyncio.to_thread(tls_context, self._attachment))
        }
        destination = _UNLISTED
        if service_id in self._agent.local.services:
            destination = self._agent.local.services[service_id].row.name
            names = [f"{destination}.connect"]
        else:
            services = (await self._consul.read("/v1/catalog/services?stale")).keys() - {"consul"}
            names = [f"{config.node_name}.node", *(f"{one}.service" for one in sorted(services)[:NAMES_MAX])]
        for port in ports:
            if port.protocol == "dns":
                for name in (f"{one}.{settings['DNSDomain'].strip('.')}" for one in names):
                    probes[f"lookup of {name} at {port.host}"] = partial(self._look_up, port, name)
            elif port.protocol == "https" and not config.https_cert_file:
                probes[f"handshake with HTTPS at {port.host}"] = partial(self._shake_hands, port)
        sources = await self._sources(destination) if service_id else []
        for source in (_UNLISTED, *sources):
            probes[f"call from {source} to {destination}"] = partial(self._check_intention, source, destination)
        return probes

    async def _sources(self, destination: str) -> list[str]:
        query = urlencode({"by": "destination", "name": destination})
        matches = (await self._consul.read(f"/v1/connect/intentions/match?{query}")).get(destination) or ()
        return sorted({one["SourceName"] for one in matches} - {ANY})[:NAMES_MAX]

    async def _compare(self, stage: Stage, within_s: float) -> None:
        until = time.monotonic() + within_s
        different = await self._differing(list(self._expected), stage)
        while different:
            await asyncio.sleep(AGAIN_S)
            different = await self._differing(list(different), stage)
            if different and time.monotonic() > until:
                shown = list(different)[:SHOWN_MAX]
                lines = [
                    f"a {name} {self._expected[name]} with Consul, but with Rostra it {different[name]}"
                    for name in shown
                ]
                remedies = sorted({_REMEDIES[name.split()[0]] for name in shown})
                raise Conflict(f"{'; '.join(lines)}. {' '.join(remedies)}")

    async def _differing(self, names: list[str], stage: Stage) -> dict[str, str]:
        return {name: one for name, one in (await self._run(names, stage)).items() if one != self._expected[name]}

    async def _run(self, names: list[str], stage: Stage) -> dict[str, str]:
        results = await asyncio.gather(*(_result(self._probes[name], stage) for name in names))
        return dict(zip(names, results, strict=True))

    def _number(self, of_consul: int, stage: Stage) -> int:
        """Return the port number to probe, which is the front port in the trial of `front`."""
        fronts = [port.front for port in self._attachment.ports if port.of_consul == of_consul]
        return fronts[0] if fronts and stage is Stage.TRIAL and not self._service_id else of_consul

    async def _write(self, context: ssl.SSLContext, stage: Stage) -> str:
        """Destroy a session that does not exist. This takes the path of every write, and changes nothing."""
        url = URL(self._attachment.address)
        url = url.with_port(self._number(url.port or 0, stage)).with_path(f"/v1/session/destroy/{uuid.uuid4()}")
        async with (
            aiohttp.ClientSession(headers={"X-Consul-Token": self._attachment.token}) as session,
            session.put(url, ssl=context, allow_redirects=False) as reply,
        ):
            text = (await reply.content.read(200)).decode(errors="replace")
            return "succeeds" if reply.status == 200 else f"{_FAILS} ({reply.status} {text})"

    async def _look_up(self, port: Port, name: str, stage: Stage) -> str:
        """Query over UDP, as clients do. The records are a random sample, which only `Comparison` can judge."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET6 if ":" in port.host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.setblocking(False)
            udp.connect((_LOOPBACK.get(port.host, port.host), self._number(port.of_consul, stage)))
            await loop.sock_sendall(udp, DNSRecord.question(name, "ANY").pack())
            reply = DNSRecord.parse(await loop.sock_recv(udp, 65535))
        return "succeeds" if reply.rr or reply.header.tc else f"{_FAILS} ({RCODE[reply.header.rcode]}, no records)"

    async def _shake_hands(self, port: Port, stage: Stage) -> str:
        """Verify the certificate of `auto_encrypt` as its clients do, with Consul's mesh roots."""
        roots = (await self._consul.read("/v1/agent/connect/ca/roots"))["Roots"] or ()
        trusted = "\n".join(root["RootCert"] for root in roots)
        context = await asyncio.to_thread(context_from_pems, trusted, self._attachment.client_pem)
        address = (_LOOPBACK.get(port.host, port.host), self._number(port.of_consul, stage))
        _, writer = await asyncio.open_connection(*address, ssl=context, server_hostname="localhost")
        writer.transport.abort()
        return "succeeds"

    async def _check_intention(self, source: str, destination: str, stage: Stage) -> str:
        if stage is Stage.BEFORE:
            query = urlencode({"source": source, "destination": destination})
            is_allowed = (await self._consul.read(f"/v1/connect/intentions/check?{query}"))["Allowed"]
        else:
            entry = await self._agent.results.fetch(IntentionsFor(destination, source), token=self._attachment.token)
            rows = [read_row(IntentionRow, row) for row in entry.rows.values()]
            is_allowed = decide(source, destination, rows, await self._agent.intentions_default_allow()).allowed
        return "is allowed" if is_allowed else "is denied"


async def _result(probe: Probe, stage: Stage) -> str:
    try:
        async with asyncio.timeout(ASK_S):
            return await probe(stage)
    except (RostraError, OSError, aiohttp.ClientError, DNSError, UnicodeError) as error:
        return f"{_FAILS} ({str(error) or 'no response'})"
