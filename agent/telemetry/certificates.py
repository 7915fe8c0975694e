"""Report the expiry of each certificate that this host presents or trusts, in the format of Consul's API.

The severity of a manually managed certificate depends on the days until it expires. A leaf is valid for only three
days, so those thresholds would make every leaf critical. An automatically renewed certificate is therefore rated by the
fraction of its lifetime that is left.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from rostra.agent.context import Agent
from rostra.agent.settings.table import Config
from rostra.agent.telemetry.gauges import ASK_SERVERS_S
from rostra.mesh.fields import Json
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.parsing.pem import read_pem
from rostra.server.state.engine.rows import RootRow, read_row
from rostra.server.state.mesh.ca import Roots
from rostra.wire.errors import RostraError

#: Every renewal is scheduled before only this fraction of the lifetime is left.
OVERDUE_SHARE = 0.1
_SEVERITIES = {"CRITICAL": (90, "red"), "WARNING": (50, "yellow"), "INFO": (10, "green")}
_DAY_S = 86400


class Held(NamedTuple):
    """A certificate to report on, given as `pem` or as a file `path`. `failures` counts consecutive failed renewals."""

    type: str
    subtype: str
    name: str
    renews_itself: bool
    pem: str = ""
    path: str = ""
    failures: int = 0
    failure: str = ""


async def certificates_of(agent: Agent) -> Json:
    """Return this host's certificate report. The mesh CA's certificates are omitted if no server responds."""
    held = list(_of_host(agent))
    with suppress(RostraError, TimeoutError):
        async with asyncio.timeout(ASK_SERVERS_S):
            rows = (await agent.results.fetch(Roots(), mode="stale")).rows
        for root in filter(lambda root: root.active, (read_row(RootRow, rows[key]) for key in rows if key)):
            held.append(Held("ca", "root", "mesh", False, root.cert_pem))
            held += [Held("ca", "intermediate", "mesh", i == 0, pem) for i, pem in enumerate(root.intermediates_pem)]
    return await asyncio.to_thread(report, held, agent.config, time.time())


def report(held: list[Held], config: Config, now: float) -> Json:
    """Build the report, with the most severe certificate first. Reads files, so run it in a thread."""
    rows = [row for one in held if (row := _row(one, config, now))]
    rows.sort(key=lambda row: (-row["severity_score"], row["seconds_remaining"]))
    failing = [row for row in rows if "renewal_failure" in row]
    summary = {
        "total": len(rows),
        "by_severity": Counter(row["severity"] for row in rows),
        "by_type": Counter(row["type"] for row in rows),
        "total_with_failures": len(failing),
        "expiring_soon_with_failures": sum(row["severity"] == "CRITICAL" for row in failing),
        "failures_by_reason": Counter(row["renewal_failure"]["failure_reason"] for row in failing),
    }
    thresholds = {"critical_days": config.certificate_critical_days, "warning_days": config.certificate_warning_days}
    return {"certificates": rows, "summary": summary, "thresholds": thresholds, "cached": False}


def _of_host(agent: Agent) -> Iterator[Held]:
    config = agent.config
    if config.data_dir:
        yield Held("agent", "node", agent.node_name, True, path=f"{config.data_dir}/tls/node.pem")
    if config.https_cert_file:
        yield Held("agent", "https", agent.node_name, False, path=config.https_cert_file)
    for leaf, failures, why in agent.leaves.held() if agent.leaves else ():
        yield Held("leaf", "service", leaf.service, True, leaf.cert_pem, "", failures, why)
    views = [fed.view for feed in agent.envoys.feeds for fed in feed.proxies.values()] if agent.envoys else []
    entries = {key: entry for view in views if view for key, entry in view.traffic.own.entries.items()}
    for (kind, name), entry in entries.items():
        if kind == "inline-certificate":
            yield Held("gateway", kind, name, False, entry["Certificate"])
        elif kind.endswith("-certificate"):
            yield Held("gateway", kind, name, False, path=entry["Certificate"])


def _row(held: Held, config: Config, now: float) -> Json | None:
    """Return one certificate's entry for the report, or None if the certificate is unreadable.

    That error is not reported here, because the code that loads the certificate for TLS reports it.
    """
    from cryptography import x509

    try:
        pem = held.pem.encode()
        if os.path.isfile(held.path):
            pem = read_pem(held.path).encode()
        found = x509.load_pem_x509_certificate(pem)
    except OSError, ValueError:
        return None
    begins = found.not_valid_before_utc.timestamp()
    ends = found.not_valid_after_utc.timestamp()
    critical_s = config.certificate_critical_days * _DAY_S
    warning_s = config.certificate_warning_days * _DAY_S
    if held.renews_itself:
        critical_s = warning_s = int(OVERDUE_SHARE * (ends - begins))
    left_s = ends - now
    if left_s < critical_s or now < begins:
        severity = "CRITICAL"
    elif left_s < warning_s or held.failures:
        severity = "WARNING"
    else:
        severity = "INFO"
    failure = {"renewal_failure": {"failure_reason": held.failure, "failure_count": held.failures}}
    return {
        "id": f"{held.type}-{found.serial_number:x}",
        "name": held.name,
        "type": held.type,
        "subtype": held.subtype,
        "subject": found.subject.rfc4514_string(),
        "issuer": found.issuer.rfc4514_string(),
        "not_after": show_time(ends),
        "days_remaining": int(left_s // _DAY_S),
        "seconds_remaining": int(left_s),
        "severity": severity,
        "severity_score": _SEVERITIES[severity][0],
        "color": _SEVERITIES[severity][1],
        "auto_renewable": held.renews_itself,
        "requires_manual_rotation": not held.renews_itself,
        "path": held.path,
        "node_name": config.node_name,
    } | (failure if held.failures else {})
