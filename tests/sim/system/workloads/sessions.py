"""Sessions that nobody renews. Each must end after its lifetime, which a new leader starts again."""

import random

from tests.sim.system.client import Client
from tests.sim.system.kernel.scheduler import kernel, sleep
from tests.sim.system.world import World
from tests.torture.promises import CURRENT_S, Promise


def abandon_sessions(world: World, rng: random.Random) -> None:
    ttl_s = world.longest_s("session_ttl_min", 10)
    lifetime_s = ttl_s + max(ttl_s, world.longest_s("session_failure_timeout", 10))
    created_at: dict[str, float] = {}
    while True:
        sleep(rng.uniform(4, 12))
        client = Client(rng.choice(world.primary))
        created = client.put("/v1/session/create", {"TTL": f"{ttl_s}s", "NodeChecks": []})
        if created.status == 200:
            created_at[created.json["ID"]] = kernel.now
        since = kernel.now - lifetime_s - CURRENT_S
        listed = client.get("/v1/session/list")
        if listed.status != 200 or max(world.elected_at, world.restored_at) > since:
            continue
        overdue = [one["ID"] for one in listed.json if created_at.get(one["ID"], kernel.now) < since]
        if overdue and world.is_spared(client.host, since):
            age_s = kernel.now - created_at[overdue[0]]
            world.violate(
                Promise.RECOVERS.value, f"a session with a TTL of {ttl_s:g} s still exists after {age_s:.0f} s"
            )
