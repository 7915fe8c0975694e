"""An ad hoc proxy for an unregistered service, for development: `-service web -upstream db:9191`.

The proxy builds its own configuration snapshot, by polling the agent's ordinary endpoints (leaf, roots, healthy
proxies, intentions) every two seconds. A registered sidecar instead receives complete snapshots from the agent without
delay (`source.AgentSource`). While the servers refuse its token, the proxy serves no connections, because it could not
learn of a new deny intention.
"""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from urllib.parse import quote

from msgspec.structs import replace

from rostra.acl.host_deny import HostDeny
from rostra.connect_proxy.host_denies import with_host_denies
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.mesh_tls import tls_settings
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf, ProxySnapshot, Rule, SnapshotError, Upstream
from rostra.connect_proxy.source import AgentClient, AgentError, Forbidden, Source, read_host_denies
from rostra.runtime.observability.tracebacks import describe
from rostra.wire.conventions.serving import PREFERRED, USABLE, worst_status
from rostra.wire.values.address import split_host_port

EVERY_S: Final = 2.0
#: An impossible service name, checked to learn the default policy when no intention has the source '*'.
_NOBODY: Final = "-"


@dataclass(frozen=True, slots=True)
class AdHoc:
    """The flags of an ad hoc proxy. `listen` and `local` are None if it is outbound only."""

    service: str
    upstreams: tuple[tuple[str, Address], ...] = ()
    listen: Address | None = None
    local: Address | None = None
    register_as: str = ""  # the service ID to register, if any


def parse_ad_hoc(
    service: str, upstreams: Sequence[str], listen: str, service_addr: str, register_as: str = ""
) -> AdHoc:
    """Parse the flags' values. Raises ValueError, which names the invalid flag."""
    if bool(listen) != bool(service_addr):
        raise ValueError("-listen and -service-addr must be given together")
    return AdHoc(
        service,
        tuple(_upstream_flag(text) for text in upstreams),
        _address("-listen", listen) if listen else None,
        _address("-service-addr", service_addr) if service_addr else None,
        register_as,
    )


class AdHocSource(Source):
    """A snapshot source that polls the agent every two seconds and passes on changes."""

    def __init__(self, client: AgentClient, log: Log, use: Callable[[ProxySnapshot], None], plan: AdHoc) -> None:
        super().__init__(log, use)
        self._client = client
        self._plan = plan
        self._tls: dict[str, Any] = {}  # of the `mesh` entry
        self._asking = threading.Lock()
        self._last: ProxySnapshot | None = None  # without the host denies
        self._used: ProxySnapshot | None = None
        self._denies: list[HostDeny] = []

    def _run(self, _failed: Callable[[str], None]) -> None:
        complaint = ""
        while not self._is_stopped:
            try:
                with self._asking:
                    self._update()
                    if self._plan.register_as and not self._is_stopped:
                        self._stay_registered()
                complaint = ""
            except (AgentError, SnapshotError, LookupError, TypeError, ValueError) as error:
                reason = str(error) if isinstance(error, AgentError | SnapshotError) else describe(error)
                if reason != complaint:
                    complaint = reason
                    self._log.warn("no snapshot from the agent", error=complaint)
            time.sleep(EVERY_S)

    def _update(self) -> None:
        """Pass on a changed snapshot. Host denies apply even if the rest cannot be read."""
        try:
            self._last = self._resolved(self._ask())
        except Forbidden:
            self._last = _closed(self._last) if self._last else None
            raise
        finally:
            if self._last is not None:
                if self._last.public:
                    self._denies = read_host_denies(self._client, self._plan.service, self._denies)
                if (snapshot := with_host_denies(self._last, self._denies)) != self._used:
                    self._used = snapshot
                    self._use(snapshot)

    def _ask(self) -> ProxySnapshot:
        plan = self._plan
        name = quote(plan.service, safe="")
        roots = self._get("/v1/agent/connect/ca/roots")
        leaf = self._get(f"/v1/agent/connect/ca/leaf/{name}")
        prefix = str(leaf["ServiceURI"]).rpartition("/svc/")[0]
        rules, default_allow = self._intentions(name) if plan.listen else ((), False)
        with suppress(AgentError):  # Consul's agent has no such route
            self._tls = self._get("/v1/agent/connect/ca/site-roots").get("TLS", {})
        return ProxySnapshot(
            proxy_id=f"{plan.service}-proxy",
            service=plan.service,
            trust_domain=roots["TrustDomain"],
            datacenter=prefix.rpartition("/dc/")[2],
            leaf=Leaf(leaf["CertPEM"], leaf["PrivateKeyPEM"], leaf.get("SerialNumber", "")),
            roots=tuple(root["RootCert"] for root in roots["Roots"]),
            public=plan.listen,
            local=plan.local,
            default_allow=default_allow,
            intentions=rules,
            upstreams=tuple(self._upstream(upstream, bind, prefix) for upstream, bind in plan.upstreams),
            incoming_tls=tls_settings(self._tls, "Incoming"),
            outgoing_tls=tls_settings(self._tls, "Outgoing"),
        )

    def _upstream(self, name: str, bind: Address, uri_prefix: str) -> Upstream:
        try:
            where = f"/v1/health/connect/{quote(name, safe='')}?passing=1&mesh="  # Consul applies `passing`
            instances = self._get(where + PREFERRED) or self._get(where + USABLE)
        except Forbidden as error:
            if "Permission denied" not in str(error):
                raise
            instances = []  # no service:read on this upstream; the proxy's other listeners must stay open
        endpoints = tuple(
            Endpoint(
                entry["Service"]["Address"] or entry["Node"]["Address"],
                entry["Service"]["Port"],
                (entry["Service"].get("Weights") or {}).get(
                    worst_status(one["Status"] for one in entry.get("Checks", ())).title(), 1
                ),
            )
            for entry in instances
        )
        return Upstream(name, bind.host, bind.port, "", f"{uri_prefix}/svc/{quote(name)}", endpoints)

    def _intentions(self, name: str) -> tuple[tuple[Rule, ...], bool]:
        found = self._get(f"/v1/connect/intentions/match?by=destination&name={name}").get(self._plan.service) or []
        rules = tuple(
            # An intention with L7 permissions has no action. This proxy cannot inspect requests, so it denies.
            Rule(
                i["SourceName"],
                i.get("Action") or "deny",
                i.get("Precedence", 0),
                i.get("ID") or "",
                i.get("DestinationName") or "",
            )
            for i in found
        )
        if any(rule.source == "*" for rule in rules):
            return rules, False
        check = self._get(f"/v1/connect/intentions/check?source={_NOBODY}&destination={name}")
        return rules, check["Allowed"] is True

    def _get(self, path: str) -> Any:
        return self._client.ask("GET", path)

    def _stay_registered(self) -> None:
        plan = self._plan
        assert plan.listen is not None
        try:
            self._client.ask("PUT", f"/v1/agent/check/pass/service:{quote(plan.register_as, safe='')}")
        except AgentError:
            service = {
                "Kind": "connect-proxy",
                "ID": plan.register_as,
                "Name": f"{plan.service}-proxy",
                "Address": "" if plan.listen.host in ("0.0.0.0", "::") else plan.listen.host,
                "Port": plan.listen.port,
                "Proxy": {"DestinationServiceName": plan.service},
                "Check": {"Name": "proxy heartbeat", "TTL": "30s", "Status": "passing"},
            }
            self._client.ask("PUT", "/v1/agent/service/register", service)

    def stop(self) -> None:
        super().stop()
        if self._plan.register_as:
            with self._asking, suppress(AgentError):  # without an agent, the TTL check expires
                self._client.ask("PUT", f"/v1/agent/service/deregister/{quote(self._plan.register_as, safe='')}")


def _closed(snapshot: ProxySnapshot) -> ProxySnapshot:
    return replace(snapshot, public=None, upstreams=(), intentions=(), default_allow=False, is_closed=True)


def _upstream_flag(text: str) -> tuple[str, Address]:
    """Parse `name:port` or `name:address:port`."""
    name, _, where = text.partition(":")
    if not name or not where:
        raise ValueError(f"-upstream={text!r} is not NAME:PORT")
    return name, _address("-upstream", where)


def _address(flag: str, text: str) -> Address:
    host, port = split_host_port(text)
    try:
        return Address(host or "127.0.0.1", int(port))
    except ValueError:
        raise ValueError(f"{flag}={text!r}: not an address with a port") from None
