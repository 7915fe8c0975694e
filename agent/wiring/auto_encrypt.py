"""`auto_encrypt.tls`: a certificate from the mesh CA for the TLS ports of a client agent that has no `cert_file`.

The certificate is renewed after two thirds of its lifetime, and when the active root changes. It is stored in the data
directory, so that a restarted agent can serve it before any server responds. Until the first one is issued, the ports
serve the node certificate, with which the agent authenticates to the servers.
"""

import asyncio
import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rostra.acl.identity import AgentIdentity
from rostra.agent.config import Config
from rostra.runtime.clocks.wall_clock import WallClock
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.runtime.storage.damaged_files import read_expendable
from rostra.runtime.storage.files import write_durably
from rostra.runtime.tls.csr import create_csr
from rostra.runtime.tls.validity import CLOCK_REMEDY, Renewal, Validity, validity_of
from rostra.server.state.mesh.ca import Roots
from rostra.wire.errors import BadRequest, NoLeader, RostraError
from rostra.wire.methods.ca import SIGN_AGENT_LEAF

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.cluster.interface import Servers

log = logging.get("agent.auto_encrypt")

PART = "auto_encrypt certificate"
FILE_NAME = "auto-encrypt.json"
ROOTS_S = 10.0
#: Minimum pause between renewals, in case clock skew makes every certificate due at once.
PAUSE_S = 5.0


class _Issued(NamedTuple):
    pem: str
    validity: Validity
    serial: str = ""
    root_id: str = ""


class AutoEncrypt:
    """Obtains and renews the certificate.

    `pem` is the certificate chain followed by its key, or "". `on_change` is called after each renewal.
    """

    def __init__(self, config: Config, wall: WallClock) -> None:
        self._config = config
        self._wall = wall
        self._path = Path(config.data_dir) / FILE_NAME
        self._writer = BackgroundWriter(self._path)
        self._current: _Issued | None = None
        self._renewal: Renewal[_Issued] = Renewal()
        self.on_change: list[Callable[[], None]] = []
        #: Set when the first TLS port opens, which a live migration does long after the start.
        self.is_needed = asyncio.Event()
        stored = read_expendable(self._path, _parse)
        if stored is not None and stored.validity.end_s > wall.now():
            self._current = stored

    @property
    def pem(self) -> str:
        return self._current.pem if self._current else ""

    async def keep(self, servers: Servers, results: Results) -> None:
        """Request a certificate once it is needed, and renew it until cancelled."""
        await self.is_needed.wait()
        roots = results.live(Roots())
        changed = asyncio.Event()
        roots.on_change(changed.set)
        delays = Backoff(1.0, 60.0)
        failure = ""
        while True:
            try:
                if not await roots.ready(ROOTS_S) or "" not in roots.rows:
                    raise NoLeader("the mesh CA is not available yet")
                issued = await self._renew(servers, *roots.rows[""][:2])
            except RostraError as e:
                if e.message != failure:
                    serving = "the previous one" if self.pem else "the node's own certificate"
                    log.warn("cannot get a certificate for auto_encrypt; retrying", reason=e.message, serving=serving)
                failure = e.message
                await asyncio.sleep(delays.next_s())
                continue
            delays.reset()
            failure = ""
            await asyncio.sleep(PAUSE_S)
            begin_s, end_s = issued.validity
            while "" in roots.rows and roots.rows[""][1] == issued.root_id:
                changed.clear()
                if await self._wall.until(begin_s + (end_s - begin_s) * 2 / 3, changed, begin=begin_s):
                    break

    async def _renew(self, servers: Servers, trust_domain: str, root_id: str) -> _Issued:
        """Obtain, save and return a new certificate. Raises RostraError, also if the certificate is not valid now."""
        config = self._config
        uri = AgentIdentity(trust_domain, config.datacenter, config.node_name).uri
        key_pem, csr_pem = await in_essential_thread(create_csr, uri)
        names = [*config.auto_encrypt_dns_san, *config.auto_encrypt_ip_san]
        signed = await servers.call(SIGN_AGENT_LEAF, {"csr_pem": csr_pem, "names": names})
        issued = _Issued(f"{signed['cert_pem']}\n{key_pem}", validity_of(signed["cert_pem"]), signed["serial"], root_id)
        now_s = self._wall.now()
        chosen, problem = self._renewal.choose(self._current, issued, now_s)
        if chosen is not self._current:
            await self._serve(chosen)
        if problem:
            problem = f"the new certificate {problem}"
            conditions.report(PART, problem, CLOCK_REMEDY, is_critical=bool(chosen.validity.problem(now_s)))
            raise BadRequest(problem)
        conditions.clear(PART)
        return chosen

    async def _serve(self, issued: _Issued) -> None:
        self._current = issued
        for callback in self.on_change:
            callback()
        log.info("serving a certificate from the mesh CA", serial=issued.serial)
        try:
            kept = json.dumps({"pem": self.pem, "expires_at": issued.validity.end_s})
            await self._writer.write(partial(write_durably, self._path, kept.encode()))
        except OSError as e:
            log.warn("cannot save the certificate for the next start", file=str(self._path), reason=e.strerror)


def _parse(data: bytes) -> _Issued:
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    pem = json.loads(data)["pem"]
    load_pem_private_key(pem.encode(), None)
    return _Issued(pem, validity_of(pem))
