"""Fuzz every route with mostly invalid requests: each must get a timely response that is not an internal error.

    make fuzz-api N=1000000 [SEED=…]      against a development agent that it starts

Routes and parameters come from the route table; bodies are random mutations of those in
`tests/e2e/compatibility/http_beside_consul`. The agent must not crash, hang or leak: periodically, all registrations
are removed and memory use is compared. `http.py` in this directory fuzzes framing: which client gets which response.
"""

import argparse
import asyncio
import contextlib
import gzip
import json
import random
import re
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import psutil

from rostra.agent.api.routes import all_routes
from rostra.agent.http.parameters import BLOCKING, EVERYWHERE, MODES
from rostra.agent.http.routing import Route, Router
from tests.fuzz.http import chunked
from tests.support.consul.scripted_requests import FILES, requests
from tests.support.isolation import is_isolated, isolate
from tests.support.processes import Agent, processes
from tests.support.waiting import PATIENCE

#: It would do what it is told, and end.
ENDS_THE_AGENT = "/v1/agent/leave"
#: Each of these costs as much as a hundred others: one in fifty of those that are drawn is sent.
COSTLY = {"/v1/snapshot", "/v1/agent/reload"}
HANGS_S = 20.0 * PATIENCE
WAITS_S = 0.1  # for what may rightly block

STATUSES = {200, 301, 400, 401, 403, 404, 405, 408, 409, 410, 411, 413, 415, 429, 431, 500, 501, 503}
#: What a 5xx may not be: anything but a refusal that clients know.
DEFECTS = re.compile(
    rb"Internal error|unforeseen|took too long|No cluster leader|Traceback|outcome: (not-done|unknown)"
)


class Wrong(AssertionError):
    """The agent did what it must never do."""


# -- what is sent ------------------------------------------------------------------------------------------------------

NAMES = ("a", "web", "db", "n1", "o", "serfHealth", "consul", "_agent", "any", "passing", "dc1", "a/b", "A", "redis1")
IDS = ("adf4238a-882b-9ddc-4a9d-5b6758e4159e", "40e4a748-2192-161a-0510-9bf59fe950b5")
ODD_TEXTS = (
    *("", " ", "*", ".", "..", "../..", "%", "%00", "\x00", "\n", "ü", "☃", "\U0001f600", "'", '"', "\\", "((", "${"),
    *("null", "-1", "0", "1", "1e999", "NaN", "0x10", "18446744073709551616", "true", "10s", "5ms", "-5s", "99999h"),
    *("a" * 300, "x" * 5000),
)  # fmt: skip
ODD_VALUES: tuple[Any, ...] = (
    *(None, True, False, 0, -1, 1.5, 2**31, 2**63, 2**64, 1e308, [], {}, [[]], [None], {"": None}, {"a": {"a": {}}}),
    *ODD_TEXTS,
)
ODD_BODIES = (
    *(b"", b"null", b"[]", b"{}", b"{", b'"', b"0", b"\xff\xfe", b"\xef\xbb\xbf{}", b'{"a":\xff}', b'{"a":"\\ud800"}'),
    *(b"[" * 5000, b'{"a":' * 200 + b"1" + b"}" * 200, b"[" + b"{}," * 6000 + b"{}]", b"1" * 5000, b"\x1f\x8b\x08\x00"),
)
ODD_HEADERS = (
    *("Accept-Encoding: gzip", "Cache-Control: max-age=x", "X-Consul-Token: ü", "X-Consul-Namespace: x"),
    *("Content-Type: text/plain", "Authorization: Bearer", "Expect: 100-continue", "X: " + "y" * 5000),
    *(f"{name}: \udcc3" for name in ("X-Consul-Token", "traceparent", "X-Forwarded-For", "X-Consul-Namespace")),
)


@dataclass
class Made:
    """One request. `is_whole`: an answer must come; `may_wait`: perhaps much later."""

    data: bytes
    route: Route
    method: str
    is_whole: bool = True
    may_wait: bool = False


class Requests:
    """Makes them, all by `chance`."""

    def __init__(self, chance: random.Random) -> None:
        self._chance = chance
        self._routes = [route for route in all_routes() if route.path != ENDS_THE_AGENT]
        router = Router(all_routes())
        self._bodies: dict[str, list[str]] = {}  # by path of the route
        for scripted in (scripted for file in FILES for scripted in requests(file.read_text())):
            match = router.find(scripted.path.partition("?")[0])
            if match is not None and scripted.body and (route := match.routes.get(scripted.method)):
                self._bodies.setdefault(route.path, []).append(scripted.body)

    def make(self) -> Made:
        chance = self._chance
        route = chance.choice(self._routes)
        while route.path in COSTLY and chance.random() > 0.02:
            route = chance.choice(self._routes)
        method = route.method if chance.random() < 0.95 else chance.choice(("HEAD", "OPTIONS", "PATCH", "POST", "X"))
        query, may_wait = self._query(route)
        target = re.sub(r"\{\w+\}", lambda _: self._place(), route.path) + query
        body = self._body(route) if method not in ("GET", "HEAD") or chance.random() < 0.05 else b""
        data, is_whole = self._written(method, target, body)
        return Made(data, route, method, is_whole, may_wait or bool(route.streams))

    def _place(self) -> str:
        """Return a value for a path placeholder; some values have invalid escapes."""
        text = self._text()
        return text if text.isascii() and text.isprintable() and " " not in text else quote(text, safe="")

    def _text(self) -> str:
        return self._chance.choice(self._chance.choice((NAMES, NAMES, IDS, ODD_TEXTS)))

    def _query(self, route: Route) -> tuple[str, bool]:
        chance = self._chance
        known = sorted((route.query or MODES | BLOCKING) - EVERYWHERE or EVERYWHERE)
        names = [chance.choice(known) for _ in range(chance.choice((0, 0, 1, 1, 2, 4)))]
        if chance.random() < 0.05:
            names.append(chance.choice(("dc", "token", "pretty", "Index", "unknown", "", "ü", "%zz", "a" * 2000)))
        pairs = [
            quote(name, safe="%") + chance.choice(("", "=", "=" + quote(self._text(), safe="%"), "=" + self._place()))
            for name in names
        ]
        if chance.random() < 0.005:
            pairs *= 500
        query = "&".join(pairs).replace("#", "")
        return ("?" + query if query or chance.random() < 0.1 else ""), "index" in names or "hash" in names

    def _body(self, route: Route) -> bytes:
        chance = self._chance
        bodies = self._bodies.get(route.path) or [json.dumps({"Name": "a", "ID": "a"})]
        if chance.random() < 0.1:
            return chance.choice(ODD_BODIES)
        text = chance.choice(bodies)
        try:
            value = json.loads(text)
        except ValueError:
            data = text.encode()
        else:
            for _ in range(chance.choice((0, 1, 1, 2, 5))):
                value = self._changed(value)
            data = json.dumps(value, ensure_ascii=chance.random() < 0.5).encode(errors="replace")
        if chance.random() < 0.05:
            at = chance.randrange(len(data) + 1)
            data = chance.choice((data[:at], data[:at] + chance.randbytes(3) + data[at:], data + data))
        return gzip.compress(data) if chance.random() < 0.01 else data

    def _changed(self, value: Any) -> Any:
        """Return the value with one random change inside it."""
        chance = self._chance
        if isinstance(value, dict) and value and chance.random() < 0.85:
            name = chance.choice(list(value))
            match chance.randrange(12):
                case 0:
                    return {n: v for n, v in value.items() if n != name}
                case 1:
                    return {**value, chance.choice((name.lower(), name.upper(), "Unknown", "", "x_y")): value[name]}
            return {**value, name: self._changed(value[name])}
        if isinstance(value, list) and value and chance.random() < 0.85:
            at = chance.randrange(len(value))
            return [*value[:at], self._changed(value[at]), *value[at + 1 :], *(value if chance.random() < 0.1 else ())]
        return chance.choice((self._text(), chance.choice(ODD_VALUES)))

    def _written(self, method: str, target: str, body: bytes) -> tuple[bytes, bool]:
        """The bytes of a request, and whether they are a whole one."""
        chance = self._chance
        head = f"{method} {target} HTTP/1.1\r\nHost: x\r\n".encode()
        if chance.random() < 0.05:
            head += chance.choice(ODD_HEADERS).encode(errors="surrogateescape") + b"\r\n"
        if chance.random() < 0.003:
            body += chance.randbytes(1) * chance.choice((60_000, 520_000, 600_000))
        if not body:
            whole = head + b"\r\n"
        elif chance.random() < 0.1:
            whole = head + b"Transfer-Encoding: chunked\r\n\r\n" + chunked(chance, body)
        else:
            whole = head + b"Content-Length: %d\r\n\r\n" % len(body) + body
        match chance.randrange(100):
            case 0:
                return whole[: chance.randrange(1, len(whole))], False
            case 1:
                at = chance.randrange(len(head))
                return whole[:at] + chance.randbytes(chance.randrange(1, 4)) + whole[at:], False
        return whole, True


# -- who sends it ------------------------------------------------------------------------------------------------------


@dataclass
class Client:
    """One connection after the other, several requests on each."""

    address: tuple[str, int]
    chance: random.Random
    requests: Requests
    told: Counter[str]

    async def run(self, count: int) -> None:
        while count > 0:
            reader, writer = await asyncio.open_connection(*self.address)
            try:
                for _ in range(self.chance.randrange(1, 20)):
                    batch = [self.requests.make() for _ in range(self.chance.choice((1, 1, 1, 2, 5)))]
                    count -= len(batch)
                    if not await self._send(batch, reader, writer):
                        break
            finally:
                writer.close()

    async def _send(self, batch: list[Made], reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Whether the connection can go on."""
        data = b"".join(made.data for made in batch)
        cut = self.chance.randrange(len(data)) if self.chance.random() < 0.2 else 0
        try:
            writer.write(data[:cut])
            if cut:
                await asyncio.sleep(self.chance.choice((0, 0.001)))
            writer.write(data[cut:])
            for made in batch:
                if not made.is_whole:
                    return False
                if not await self._answered(made, reader):
                    return False
        except (ConnectionError, asyncio.IncompleteReadError) as e:
            if len(data) < 60_000:  # a refused one that is large ends its connection, and its answer may be lost
                raise Wrong(f"no answer ({e!r}) to {[made.data[:2000] for made in batch]}") from None
            return False
        return True

    async def _answered(self, made: Made, reader: asyncio.StreamReader) -> bool:
        try:
            async with asyncio.timeout(WAITS_S if made.may_wait else HANGS_S):
                status, head, body = await _read(reader, made.method)
        except TimeoutError:
            if made.may_wait:
                return False
            raise Wrong(f"no answer within {HANGS_S:g} s to {made.data[:2000]!r}") from None
        self.told[f"{status}"] += 1
        if status not in STATUSES or (status >= 500 and DEFECTS.search(head + body)):
            raise Wrong(f"{head!r} {body[:500]!r} to {made.data[:2000]!r}")
        if status == 500:
            self.told["500 " + _reason(body)] += 1
        return b"\r\nconnection: close" not in head and b"\r\ncontent-length: " in head


async def _read(reader: asyncio.StreamReader, method: str) -> tuple[int, bytes, bytes]:
    """Status, head in small letters, and body. Of a stream the head is enough."""
    head = b"http/1.1 100"
    while head.startswith(b"http/1.1 100"):
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
    length = re.search(rb"\r\ncontent-length: (\d+)", head)
    body = await reader.readexactly(int(length[1])) if length and method != "HEAD" else b""
    return int(head[9:12]), head, body


def _reason(body: bytes) -> str:
    """Return the reason of a refusal, without the request-specific part."""
    return re.sub(r"""(["'`(]).*|[0-9a-f-]{36}|\d+""", "…", body.decode(errors="replace").partition("\n")[0])[:80]


# -- the run -----------------------------------------------------------------------------------------------------------

ROUND = 10_000
#: The share of the run after which memory has settled.
SETTLED = 0.3
#: After that, memory may grow by this factor: what Python keeps of its peaks.
GROWTH = 1.1
GROWTH_MIB = 24


def fuzz(agent: Agent, seed: int, count: int, *, clients: int = 8, tell: Any = None) -> Counter[str]:
    """Send `count` requests, and return how often each status and reason occurred. Raises Wrong."""
    told: Counter[str] = Counter()
    chance = random.Random(seed)
    server_pid = agent.server_pid()
    sizes = []
    sent = 0
    while sent < count:
        size = min(ROUND, count - sent)
        asyncio.run(_round(agent, chance, size, clients, told))
        sent += size
        tidy(agent)
        if defect := DEFECTS.search(log := agent.process.log.encode()):
            raise Wrong(f"a defect: {log[max(0, defect.start() - 500) : defect.end() + 3000].decode(errors='replace')}")
        if agent.server_pid() != server_pid:
            raise Wrong(f"another server process: {agent.process.log[-3000:]}")
        each = memory_mib(agent, server_pid)
        sizes.append((sent, sum(each)))
        if tell is not None:
            tell(f"{sent} requests, memory of the agent and of the server without its log: {each[0]} and {each[1]} MiB")
    settled = max(size for at, size in sizes if at <= max(count * SETTLED, sizes[0][0]))
    if sizes[-1][1] > settled * GROWTH + GROWTH_MIB:
        raise Wrong(f"memory grows: {[size for _, size in sizes]} MiB")
    return told


def memory_mib(agent: Agent, server_pid: int) -> tuple[int, int]:
    """Of the agent and of the server, without its log: that has a bound of its own.

    The log counts with its peak, since a process keeps the pages that a compaction frees.
    """
    gauges = {gauge["Name"]: gauge["Value"] for gauge in agent.api.get("/v1/agent/metrics").json()["Gauges"]}
    ours, servers = (psutil.Process(pid).memory_info().rss for pid in (agent.process.pid, server_pid))
    return ours >> 20, (servers - int(gauges["consul.server.raft.log_bytes_peak"])) >> 20


async def _round(agent: Agent, chance: random.Random, count: int, clients: int, told: Counter[str]) -> None:
    address = (agent.host, agent.ports.http)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(clients):
                own = random.Random(chance.randrange(2**32))
                group.create_task(Client(address, own, Requests(own), told).run(count // clients))
    except* Wrong as found:
        raise found.exceptions[0] from None


def tidy(agent: Agent) -> None:
    """Remove all registrations, so that any remaining memory growth is a leak."""
    api = agent.api

    def ids(path: str, name: str = "ID") -> Iterator[str]:
        answer = api.get(path)
        try:
            rows = answer.json() or ()
        except AssertionError, ValueError:
            raise Wrong(f"GET {path}: {answer.status} {answer.body[:2000]!r}") from None
        yield from (rows if isinstance(rows, dict) else [row[name] for row in rows])

    for what in ("check", "service"):
        for each in ids(f"/v1/agent/{what}s"):
            api.put(f"/v1/agent/{what}/deregister/{quote(each, safe='')}")
    for each in ids("/v1/session/list"):
        api.put(f"/v1/session/destroy/{each}")
    for path in ("/v1/query", "/v1/connect/intentions"):
        for each in ids(path):
            api.request("DELETE", f"{path}/{each}")
    for each in ids("/v1/catalog/nodes", "Node"):
        if each != agent.name:
            api.put("/v1/catalog/deregister", {"Node": each})
    api.request("DELETE", "/v1/kv/?recurse")
    api.put("/v1/agent/maintenance?enable=false")


#: The exit status if the fuzzer cannot run in a network namespace of its own.
NO_NAMESPACE = 77


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.fuzz.api", description=__doc__.splitlines()[0])
    parser.add_argument("-n", type=int, default=100_000, help="requests")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 2**32)
    args = parser.parse_args()
    isolate()  # the agent resolves and dials the names in the requests
    if not is_isolated():
        print("cannot create a network namespace: run as root, or allow user namespaces", file=sys.stderr)
        return NO_NAMESPACE
    print(f"seed {args.seed}", flush=True)
    with processes() as started:
        told = fuzz(started.dev("fuzzed"), args.seed, args.n, tell=lambda text: print(text, flush=True))
    for name, times in sorted(told.items()):
        print(f"{times:8} {name}")
    return 0


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        raise SystemExit(main())
