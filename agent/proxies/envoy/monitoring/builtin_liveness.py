"""Find the built-in proxies that do not respond. The kernel still accepts for them, so their TCP checks pass."""

import asyncio

from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.snapshots.proxy_commands import ProxyCommands
from rostra.mesh.gateways import MESH

ROUND_S = 5.0
#: The pause between two proxies, which limits the cost on a host with many.
PAUSE_S = 0.05
#: A proxy is unresponsive if it misses this many commands in a row.
MISSES_MIN = 2
#: These run on the proxy's event loop. The first lists the connections of a source that cannot exist.
_OF_SIDECAR: dict[str, object] = {"Source": " ", "Destination": "", "End": False}
_OF_GATEWAY: dict[str, object] = {"Numbers": True, "End": False}


async def report_unresponsive_proxies(envoys: Envoys) -> None:
    """Keep `envoys.unresponsive` current until cancelled."""

    async def test(proxy_id: str, command: dict[str, object], after_s: float) -> None:
        await asyncio.sleep(after_s)
        for _ in range(MISSES_MIN):
            commands = _commands_of(envoys, proxy_id)
            if commands is None or await commands.give(command) is not None:
                envoys.unresponsive.discard(proxy_id)
                return
        envoys.unresponsive.add(proxy_id)

    while True:
        await asyncio.sleep(ROUND_S)
        rows = [one.row for one in envoys.local.services.values() if _commands_of(envoys, one.row.id)]
        envoys.unresponsive &= {row.id for row in rows}
        commands = {row.id: _OF_GATEWAY if row.kind == MESH else _OF_SIDECAR for row in rows}
        await asyncio.gather(*(test(*pair, i * PAUSE_S) for i, pair in enumerate(commands.items())))


def _commands_of(envoys: Envoys, proxy_id: str) -> ProxyCommands | None:
    """Return the command queue of a built-in proxy that has connected and is still expected to run."""
    commands = envoys.configs.commands(proxy_id)
    if commands is None or not commands.has_taker:
        return None
    is_replaced = envoys.needs_envoy(proxy_id) or envoys.feed_of(proxy_id)
    return commands if envoys.runs_builtin(proxy_id) or not is_replaced else None
