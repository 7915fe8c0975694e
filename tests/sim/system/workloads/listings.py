"""Readers that poll a listing in which single keys change, so that each read starts from the previous result."""

import random
from contextlib import closing

from rostra.wire.reads.fetch import ROWS_MAX
from tests.sim.system.client import Client
from tests.sim.system.hosts import Host
from tests.sim.system.kernel.scheduler import sleep
from tests.sim.system.world import World
from tests.torture.promises import Promise

PREFIX = "polled/"
KEYS = ROWS_MAX + 16
#: Every change also writes this key, so that two equal listings have no change between them.
VERSION_KEY = PREFIX + "version"


def change_listing(world: World, rng: random.Random) -> None:
    is_filled = False
    while True:
        sleep(rng.expovariate(1 / 3))
        numbers = [rng.randrange(KEYS)] if is_filled else range(KEYS)
        verb = "delete" if is_filled and rng.random() < 0.15 else "set"
        operations = [(verb, f"{PREFIX}{number}") for number in numbers] + [("set", VERSION_KEY)]
        body = [{"KV": {"Verb": verb, "Key": key, "Flags": rng.getrandbits(48)}} for verb, key in operations]
        with closing(Client(rng.choice(world.primary))) as client:
            is_filled |= client.put("/v1/txn", body).status == 200


def poll_listing(world: World, host: Host, rng: random.Random) -> None:
    """Compare each poll with two transactions around it, whose results no agent caches."""
    client = Client(host)
    while True:
        sleep(rng.expovariate(1 / 8))
        epoch = world.epoch
        before = _read_directly(client)
        polled = client.get(f"/v1/kv/{PREFIX}?recurse{rng.choice(('', '', '&consistent'))}")
        if not before or polled.status != 200 or polled.headers.get("x-consul-knownleader") == "false":
            continue
        if before == _read_directly(client) and epoch == world.epoch and epoch % 2 == 0:
            world.count("progress", "compared polls")
            if (shown := _versions(polled.json)) != before:
                world.violate(Promise.DURABLE.value, f"a poll at {host} differs in {set(shown) ^ set(before)}")


def _read_directly(client: Client) -> list[tuple[str, int, int]]:
    response = client.put("/v1/txn", [{"KV": {"Verb": "get-tree", "Key": PREFIX}}])
    return _versions([one["KV"] for one in response.json["Results"] or ()]) if response.status == 200 else []


def _versions(rows: list[dict]) -> list[tuple[str, int, int]]:
    return [(row["Key"], row["Flags"], row["ModifyIndex"]) for row in rows]
