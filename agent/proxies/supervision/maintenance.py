"""Make maintenance mode take effect in the mesh while the catalog cannot be updated.

Callers cannot hear of it then. So the instance's proxy closes its public listener, and they try another instance. Open
connections continue, as they do when the catalog has the maintenance check.
"""

import asyncio

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.following import FOLLOWED_MAINTENANCE
from rostra.agent.registration.local import LocalAgent
from rostra.mesh.gateways import TERMINATING
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.server.state.engine.rows import NODE_MAINTENANCE, SERVICE_MAINTENANCE

LOOK_S = 1.0
_PART = "maintenance mode"
_CHECKS = (NODE_MAINTENANCE, SERVICE_MAINTENANCE, FOLLOWED_MAINTENANCE)


async def enforce_maintenance(configs: ProxyConfigs, sync: AntiEntropy) -> None:
    """Pause the proxies whose maintenance mode has not reached the catalog, until cancelled."""
    local = configs.local
    is_due = asyncio.Event()
    published: frozenset[str] = frozenset()

    def note_change() -> None:
        nonlocal published
        change = local.last_change
        if any(i.startswith(_CHECKS) for i in change.checks) or (change.proxies and NODE_MAINTENANCE in local.checks):
            published = frozenset(i for i in published if _is_in_maintenance(local, i))
            is_due.set()

    unsubscribe = local.on_change(note_change)
    try:
        while True:
            is_due.clear()
            wanted = frozenset(i for i in local.services if _is_in_maintenance(local, i))
            _pause(configs, configs.paused & wanted)
            is_synced = wanted <= published or not await sync.settled()
            if is_due.is_set():
                continue
            if is_synced:
                published = wanted
            _pause(configs, wanted - published)
            await wait_at_most(LOOK_S if configs.paused else None, is_due.wait())
    finally:
        unsubscribe()


def _is_in_maintenance(local: LocalAgent, proxy_id: str) -> bool:
    proxy = local.services.get(proxy_id)
    if proxy is None or proxy.row.kind not in (SIDECAR, TERMINATING):
        return False
    check_ids = NODE_MAINTENANCE, SERVICE_MAINTENANCE + proxy_id, FOLLOWED_MAINTENANCE + proxy_id
    return any(check_id in local.checks for check_id in check_ids)


def _pause(configs: ProxyConfigs, proxy_ids: frozenset[str]) -> None:
    if proxy_ids == configs.paused:
        return
    configs.paused = proxy_ids
    configs.host_changed()
    if proxy_ids:
        problem = f"the catalog cannot be updated, so these proxies refuse new calls: {', '.join(sorted(proxy_ids))}"
        conditions.report(_PART, problem, "End the maintenance with `rostra maint -disable`.")
    else:
        conditions.clear(_PART)
