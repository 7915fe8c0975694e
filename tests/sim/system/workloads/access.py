"""Checks that no agent is less strict than its servers, whatever its own ACL settings are."""

import random

from tests.sim.system.client import Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import sleep
from tests.sim.system.world import SERVERS_DECIDE, World

TIMEOUT_S = 2.0
_UNMATCHED = "/v1/connect/intentions/check?source=nobody&destination=unguarded&stale"


def probe_defaults(world: World, host: Host, rng: random.Random) -> None:
    """Ask for what the servers deny by default, once this host has reached one of them in any of its lives."""
    client = Client(host)
    while True:
        sleep(rng.uniform(0.5, 4))
        if host not in world.connected_hosts:
            if client.get("/v1/kv/beat", timeout_s=TIMEOUT_S).status in (200, 404):
                world.connected_hosts.add(host)
            continue
        world.count("progress", "probes of the default policies")
        if client.get("/v1/agent/self", token="anonymous", timeout_s=TIMEOUT_S).status == 200:
            world.violate(SERVERS_DECIDE, f"{host} serves its own endpoint to the anonymous token")
        response = client.get(_UNMATCHED, timeout_s=TIMEOUT_S)
        is_chosen = any(one.settings.get("default_intention_policy") == "allow" for one in world.servers(host.site))
        if response.status == 200 and response.json["Allowed"] and not is_chosen:
            world.violate(SERVERS_DECIDE, f"{host} allows a connection that matches no intention")
