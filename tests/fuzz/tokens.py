"""Clients with different ACL tokens send the same reads, while the data and the tokens' permissions change.

Every object belongs to a team, and contains a mark with that team's name. A response must have exactly the marks that
its token may read. One more is a leak, and one fewer means that it was rendered for a token with fewer permissions.
"""

import asyncio
import random
import re
import tempfile
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from tests.support.acl_cluster import acl_cluster, manage

TEAMS = "abc"
TOKENS = 6
CLIENTS = 16
#: Each client sends so many requests between two changes of permissions.
REQUESTS_PER_PHASE = 125

#: For each target, the marks that it can show, each with the permissions that it needs.
TARGETS = {
    **{f"kv/?{form}": {team: {f"key {team}"} for team in TEAMS} for form in ("recurse", "keys")},
    **{
        path: {team: {f"service {team}"} for team in TEAMS}
        for path in ("catalog/services?", "catalog/services?node-meta=rack:1", "catalog/node/n?", "health/state/any?")
    },
    **{f"kv/mark-{team}?{form}": {team: {f"key {team}"}} for team in TEAMS for form in ("", "raw")},
    **{
        f"{path}/mark-{team}?": {team: {f"service {team}"}}
        for team in TEAMS
        for path in ("health/service", "catalog/service", "config/service-defaults")
    },
    # The sidecar is readable with one permission, and the defaults that are merged into it with another.
    "health/service/mark-a-proxy?merge-central-config": {"a": {"service a"}, "m": {"service a", "service m"}},
}
PERMISSIONS = sorted({one for marks in TARGETS.values() for needed in marks.values() for one in needed})


@dataclass
class Token:
    policy: dict
    secret: str
    permissions: frozenset = frozenset()

    async def change(self, api, chance):
        self.permissions = frozenset(one for one in PERMISSIONS if chance.random() < 0.7)
        rules = ['node_prefix "" { policy = "read" }']
        for resource, team in map(str.split, sorted(self.permissions)):
            prefix = "merged" if team == "m" else f"mark-{team}"
            rules.append(f'{resource}_prefix "{prefix}" {{ policy = "read" }}')
        body = {"Name": self.policy["Name"], "Rules": "\n".join(rules)}
        await manage(api, "PUT", f"acl/policy/{self.policy['ID']}", body)


async def write_objects(api, team, version):
    name = f"mark-{team}"
    node = {"Node": "n", "Address": "192.0.2.1", "NodeMeta": {"rack": "1"}}
    service = {"Service": {"Service": name, "Tags": [str(version)]}, "Check": {"Name": name, "ServiceID": name}}
    await manage(api, "PUT", "catalog/register", node | service)
    await manage(api, "PUT", f"kv/{name}", f"{name} {version}")
    await manage(api, "PUT", "config", {"Kind": "service-defaults", "Name": name, "Meta": {"v": str(version)}})


async def set_up(api, chance):
    for team in TEAMS:
        await write_objects(api, team, 0)
    sidecar = {"Service": "mark-a-proxy", "Kind": "connect-proxy", "Port": 1}
    sidecar["Proxy"] = {"DestinationServiceName": "merged"}
    await manage(api, "PUT", "catalog/register", {"Node": "n", "SkipNodeUpdate": True, "Service": sidecar})
    exposed = {"Paths": [{"Path": "/mark-m", "LocalPathPort": 1, "ListenerPort": 2}]}
    await manage(api, "PUT", "config", {"Kind": "service-defaults", "Name": "merged", "Expose": exposed})
    tokens = []
    for number in range(TOKENS):
        policy = await manage(api, "PUT", "acl/policy", {"Name": f"p{number}"})
        created = await manage(api, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})
        tokens.append(Token(policy, created["SecretID"]))
        await tokens[-1].change(api, chance)
    return tokens


async def client(api, chance, tokens, targets, counts):
    reader, writer = await asyncio.open_connection(api.host, api.port)
    indexes = {}
    try:
        for _ in range(REQUESTS_PER_PHASE):
            token = chance.choice(tokens)
            target = chance.choice(targets)
            blocking = f"&index={indexes.get(target, 1)}&wait=2ms"
            (option,) = chance.choices(("", "&stale", "&cached", "&consistent", blocking), (12, 3, 3, 1, 1))
            other = f"X-Consul-Token: {chance.choice(tokens).secret}"
            (ending,) = chance.choices(
                (
                    f" HTTP/1.1\r\nX-Consul-Token: {token.secret}",
                    f" HTTP/1.1\r\nAuthorization: Bearer {token.secret}",
                    f"&token={token.secret} HTTP/1.1\r\n{other}",  # the parameter has precedence
                ),
                (8, 1, 1),
            )
            request = f"GET /v1/{target}{option}{ending}\r\nHost: x\r\n\r\n"
            writer.write(request.encode())
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            body = (await reader.readexactly(int(re.search(r"Content-Length: (\d+)", head)[1]))).decode()
            status = head[9:12]
            assert status in ("200", "403", "404"), (request, head, body)
            shown = set(re.findall(r"mark-(\w)", body)) if status == "200" else set()
            allowed = {mark for mark, needed in TARGETS[target].items() if needed <= token.permissions}
            assert shown == allowed, f"a token with {sorted(token.permissions)} got\n{head}{body}\nfor {request}"
            if index := re.search(r"X-Consul-Index: (\d+)", head):
                indexes[target] = index[1]
            counts[status] += 1
    finally:
        writer.close()


async def with_tokens(seed: int, requests: int) -> Counter[str]:
    """Send at least `requests` reads to an agent of a real server. Return the numbers of responses by status."""
    chance = random.Random(seed)
    counts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as directory:
        async with acl_cluster(Path(directory), agents=2) as (_, (api, writing)):
            tokens = await set_up(writing, chance)
            while counts.total() < requests:
                targets = chance.sample(sorted(TARGETS), 8)
                clients = [client(api, random.Random(chance.random()), tokens, targets, counts) for _ in range(CLIENTS)]
                await asyncio.gather(*clients, write_objects(writing, chance.choice(TEAMS), counts.total()))
                await chance.choice(tokens).change(writing, chance)
            counts["fast path"] = int(api.agent.metrics.counter("http.hot"))
    return counts
