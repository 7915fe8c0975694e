"""Reports invalid leaf certificates, and gives their sidecars a critical check, so that callers avoid them."""

from __future__ import annotations

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxycfg.snapshots import ProxyConfigs
from rostra.agent.registration.proxy_choice import service_of
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability import conditions
from rostra.runtime.tls.validity import CLOCK_REMEDY

PART = "leaf certificates"
POLL_S = 1.0
OFFLINE_REMEDY = "Bring the servers back: only they can renew a leaf. If this host's clock is wrong, correct it."


def leaf_problem(configs: ProxyConfigs, proxy_id: str) -> str:
    """Return why the proxy's leaf certificate is not valid now, or ""."""
    proxy = configs.local.services.get(proxy_id)
    if proxy is None or not proxy.row.kind:
        return ""
    return configs.leaves.problem(service_of(proxy.row), token=configs.token_of(proxy))


async def report_invalid_leaves(configs: ProxyConfigs) -> None:
    """Poll the leaves until cancelled. A leaf can become valid or invalid without any event, when the clock is set."""
    may_have_checks = True
    while True:
        await next_tick(POLL_S)
        invalid = configs.leaves.problems()
        if problems := invalid or configs.leaves.renewal_problems():
            remedy = CLOCK_REMEDY if configs.leaves.servers.connected else OFFLINE_REMEDY
            conditions.report(PART, "; ".join(problems), remedy, is_critical=bool(invalid))
        else:
            conditions.clear(PART)
        if invalid or may_have_checks:
            for proxy_id in [key for key, one in configs.local.services.items() if one.row.kind == SIDECAR]:
                configs.local.report_invalid_leaf(proxy_id, leaf_problem(configs, proxy_id))
        may_have_checks = bool(invalid)
