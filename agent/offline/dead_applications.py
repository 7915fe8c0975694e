"""Closes the public listener of a sidecar whose application is dead, while the agent is offline.

Without servers, callers do not learn of failed checks, and they try another instance only if they cannot connect to
the sidecar. A failed check alone closes nothing, because the outage itself may fail the checks of every instance. The
application must also refuse connections, so the listener could not have served anybody.
"""

from __future__ import annotations

import asyncio

from rostra.agent.checks.check import CRITICAL
from rostra.agent.offline.outage import Outage
from rostra.agent.proxycfg.snapshots import ProxyConfigs
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import wants_supervision
from rostra.mesh.fields import Json
from rostra.runtime import conditions

POLL_S = 0.5
CONNECT_S = 0.2
#: The pause before an application that did not refuse is probed again. Some servers log or count empty connections.
ALIVE_FOR_S = 10.0
_PART = "offline sidecars"


async def watch_applications(outage: Outage, proxies: ProxyConfigs) -> None:
    """Keep `proxies.without_application` current until cancelled."""
    now = asyncio.get_running_loop().time
    alive_until: dict[str, float] = {}
    while True:
        await asyncio.sleep(POLL_S)
        failing = _failing_sidecars(proxies.local) if outage.is_offline else {}
        alive_until = {each: until for each, until in alive_until.items() if each in failing and until > now()}
        dead = set()
        for proxy_id in failing.keys() - alive_until.keys():
            if await _refuses_connections(proxies.local, failing[proxy_id]):
                dead.add(proxy_id)
            else:
                alive_until[proxy_id] = now() + ALIVE_FOR_S
        if changed := dead ^ proxies.without_application:
            proxies.without_application = dead
            _report(dead)
            for followed in proxies.all_followed:
                if followed.row.id in changed:
                    followed.placement_changed()


def _failing_sidecars(local: LocalAgent) -> dict[str, Json]:
    """Return the `proxy` block of each sidecar whose service has a critical check, by the sidecar's ID.

    Sidecars that others start are left out: they may reach their application in another network namespace.
    """
    found = {}
    for proxy_id, service in local.services.items():
        proxy = service.row.proxy or {}
        service_id = proxy.get("destination_service_id")
        checks = local.checks_of(service_id) if service_id and wants_supervision(service) else ()
        if any(check.row.status == CRITICAL for check in checks):
            found[proxy_id] = proxy
    return found


async def _refuses_connections(local: LocalAgent, proxy: Json) -> bool:
    """Return whether nothing listens at any address of a sidecar's application. In doubt, return False."""
    host = proxy.get("local_service_address") or "127.0.0.1"
    if local.targets.refusal(host):  # this includes host names
        return False
    main = proxy.get("local_service_socket_path") or int(proxy.get("local_service_port") or 0)
    for port_or_path in (main, *(named["port"] for named in proxy.get("local_service_ports", ()))):
        if not port_or_path or not await _is_refused(host, port_or_path):
            return False
    return True


async def _is_refused(host: str, port_or_path: int | str) -> bool:
    try:
        async with asyncio.timeout(CONNECT_S):
            if isinstance(port_or_path, str):
                _, writer = await asyncio.open_unix_connection(port_or_path)
            else:
                _, writer = await asyncio.open_connection(host, port_or_path)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError | FileNotFoundError)
    writer.close()
    return False


def _report(dead: set[str]) -> None:
    if not dead:
        conditions.clear(_PART)
        return
    problem = f"these sidecars refuse callers, because their application is down: {', '.join(sorted(dead))}"
    conditions.report(_PART, problem, "Start the application. Until then, callers use other instances.")
