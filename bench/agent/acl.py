"""Measure the cost of ACLs, how soon a revocation takes effect, and the effect of floods of denied requests.

    python -m bench.agent.acl [--seconds 2] [--turns 7] [--flood 60] [--rounds 20]

Two clusters of three servers and a client agent get the same requests, each with one of 200 tokens. One cluster has no
ACLs. The other has `default_policy = "deny"` and five policies per token. Then permissions are revoked during a
blocking query, and denied clients flood two agents while other clients write. `rostra init` and a join are also timed.
Needs wrk and dnsperf. Exits with 1 if a target is missed.
"""

import http.client
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from bench.processes import (
    DNS,
    ENVIRONMENT,
    HTTP,
    ROSTRA,
    Failure,
    Fleet,
    Node,
    Verdicts,
    guarded,
    median,
    parser,
    rss_mb,
)
from bench.raft.write_path import cpu_us

MANAGEMENT = str(uuid.uuid4())
TOKENS = 200
POLICIES = 5
FLOODS = 6
CLOSED = {
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        "tokens": {"initial_management": MANAGEMENT, "agent": MANAGEMENT, "default": MANAGEMENT},
    }
}
#: Lua script for wrk: one method, a path that contains a number, and each token of a file in turn.
SCRIPT = """
local tokens, n = {}, 0
function init(args)
  for token in io.lines(args[1]) do tokens[#tokens + 1] = token end
  method, path, body = args[2], args[3], args[4] and string.rep("x", tonumber(args[4]))
end
request = function()
  n = n + 1
  wrk.headers["X-Consul-Token"] = tokens[n % #tokens + 1]
  return wrk.format(method, string.format(path, n % 1000), nil, body)
end
"""
Work = tuple[str, str, str | None]
#: (responses per second, CPU microseconds per response) of each run, by request and agent, then by cluster.
Rates = dict[str, dict[str, list[tuple[float, float]]]]
WORK: dict[str, Work] = {
    "KV PUT": ("PUT", "/v1/kv/bench/%d", "128"),
    "KV GET": ("GET", "/v1/kv/bench/%d", None),
    "health": ("GET", "/v1/health/service/web?passing", None),
}


class Load:
    """A wrk process that uses the tokens in a file."""

    def __init__(self, directory: Path, script: str = SCRIPT) -> None:
        self.directory = directory
        (directory / "load.lua").write_text(script)

    def start(
        self, node: Node, work: tuple[str, str, str | None], *, tokens: Path, connections: int, seconds: float
    ) -> Any:
        method, path, body = work
        argv = ["wrk", "-t1", f"-c{connections}", f"-d{max(1, round(seconds))}s", "--timeout", "20s", "-s"]
        argv += [str(self.directory / "load.lua"), f"http://{node.address}:{HTTP}", "--", str(tokens), method, path]
        argv += [body] if body else []
        # The kernel may share CPU time by session, and the load must not get less than the agent under test.
        return subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, start_new_session=True)

    @staticmethod
    def rate(process: Any) -> tuple[float, int]:
        """Return the responses per second, and how many were neither 2xx nor 3xx."""
        said = process.communicate(timeout=300)[0]
        found = re.search(r"Requests/sec:\s+([\d.]+)", said)
        if found is None:
            raise Failure(f"wrk: {said}")
        refused = re.search(r"Non-2xx or 3xx responses: (\d+)", said)
        return float(found[1]), int(refused[1]) if refused else 0


def ask(node: Node, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(node.address, HTTP, timeout=30)
    try:
        connection.request(method, path, json.dumps(body) if body is not None else None, {"X-Consul-Token": token})
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def put(node: Node, path: str, body: Any) -> Any:
    status, answer = ask(node, "PUT", path, body)
    if status != 200:
        raise Failure(f"PUT {path}: {status} {answer.decode()[:200]}")
    return json.loads(answer)


def make_tokens(node: Node) -> list[str]:
    """Create tokens with `POLICIES` policies each, one of which allows the measured requests."""
    rules = [
        'key_prefix "bench/" { policy = "write" }'
        ' service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'
    ]
    rules += [
        f'key_prefix "other/{i}/" {{ policy = "write" }} service "s{i}" {{ policy = "write" }}'
        for i in range(1, POLICIES)
    ]
    made = [put(node, "/v1/acl/policy", {"Name": f"p{i}", "Rules": text})["ID"] for i, text in enumerate(rules)]
    links = [{"ID": policy} for policy in made]
    return [put(node, "/v1/acl/token", {"Policies": links, "Description": str(i)})["SecretID"] for i in range(TOKENS)]


def _dns_rate(node: Node, questions: Path, seconds: float) -> float:
    argv = ["dnsperf", "-s", node.address, "-p", str(DNS), "-d", str(questions), "-l", f"{seconds:g}", "-c", "16"]
    said = subprocess.run(argv, capture_output=True, text=True, timeout=seconds + 60, start_new_session=True).stdout
    match = re.search(r"Queries per second:\s+([\d.]+)", said)
    if match is None:
        raise Failure(f"dnsperf: {said}")
    return float(match[1])


def throughput(fleets: dict[str, Fleet], load: Load, tokens: dict[str, Path], seconds: int, turns: int) -> Rates:
    """Measure both clusters at the same time, with all processes and loads pinned to one CPU.

    The speed of a shared machine changes by a third within seconds, so consecutive runs cannot be compared.
    """
    found: Rates = {}
    questions = load.directory / "questions"
    questions.write_text("web.service.consul A\n")
    for fleet in fleets.values():
        fleet["c1"].put("/v1/agent/service/register", {"Name": "web", "Port": 80})

    def measure(name: str, where: str, what: str) -> tuple[float, float]:
        fleet = fleets[name]
        node = fleet.leader() if where == "leader" else fleet["c1"]
        before_us = _cpu_us(fleet)
        assert node is not None
        if what == "DNS":
            rate = _dns_rate(node, questions, seconds)
            refused = 0
        else:
            rate, refused = load.rate(
                load.start(node, WORK[what], tokens=tokens[name], connections=64, seconds=seconds)
            )
        if refused:
            raise Failure(f"{what}: {refused} refusals")
        return rate, (_cpu_us(fleet) - before_us) / (rate * seconds)

    with _on_one_processor(fleets.values()), ThreadPoolExecutor(len(fleets)) as threads:
        for where, what, turn in product(("leader", "client's agent"), (*WORK, "DNS"), range(turns + 1)):
            names = sorted(fleets, reverse=bool(turn % 2))
            results = list(threads.map(partial(measure, where=where, what=what), names))
            for name, one in zip(names, results) if turn else ():  # the first turn fills the caches
                found.setdefault(f"{what}, {where}", {}).setdefault(name, []).append(one)
    return found


@contextmanager
def _on_one_processor(fleets: Iterable[Fleet]) -> Iterator[None]:
    """Pin the clusters' processes, and any that this process starts, to one CPU."""
    pids = [os.getpid(), *(pid for fleet in fleets for node in fleet.nodes.values() for pid in node.tree())]

    def allow(processors: set[int]) -> None:
        for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), processors)

    allowed = os.sched_getaffinity(0)
    allow({max(allowed)})
    try:
        yield
    finally:
        allow(allowed)


def _cpu_us(fleet: Fleet) -> float:
    return sum(sum(cpu_us(pid)) for node in fleet.nodes.values() for pid in node.tree())


def revocations(fleet: Fleet, rounds: int) -> list[float]:
    """Measure the seconds from an acknowledged revocation to the end of a blocking query, and to the first denial."""
    took = []
    leader = fleet.leader()
    assert leader is not None
    policy = put(leader, "/v1/acl/policy", {"Name": "gone", "Rules": 'key_prefix "gone/" { policy = "read" }'})["ID"]
    put(leader, "/v1/kv/gone/a", "x")
    for _ in range(rounds):
        made = put(leader, "/v1/acl/token", {"Policies": [{"ID": policy}]})
        secret = made["SecretID"]
        accessor = made["AccessorID"]
        at = fleet["c1"]
        while (status := ask(at, "GET", "/v1/kv/gone/a", token=secret)[0]) != 200:
            if status not in (403, 404):
                raise Failure(f"a read with a new token: {status}")
        _, body = ask(at, "GET", "/v1/kv/gone/a", token=secret)
        index = json.loads(body)[0]["ModifyIndex"]
        ended: list[tuple[float, int]] = []

        def park(secret: str = secret, index: int = index, ended: list[tuple[float, int]] = ended) -> None:
            status, _ = ask(fleet["c1"], "GET", f"/v1/kv/gone/a?index={index}&wait=20s", token=secret)
            ended.append((time.monotonic(), status))

        parked = threading.Thread(target=park)
        parked.start()
        time.sleep(0.1)
        put(leader, f"/v1/acl/token/{accessor}", {"Policies": []})
        done = time.monotonic()
        while ask(at, "GET", "/v1/kv/gone/a", token=secret)[0] == 200:
            pass
        refused = time.monotonic()
        parked.join(30)
        if not ended or ended[0][1] != 403:
            raise Failure(f"the parked query ended with {ended}")
        took.append(max(refused, ended[0][0]) - done)
    return took


def flood(fleet: Fleet, load: Load, tokens: Path, seconds: float, verdicts: Verdicts) -> None:
    """Measure writes at two agents, alternately with and without a flood of denied requests."""
    rightless = load.directory / "rightless"
    rightless.write_text(put(fleet["s1"], "/v1/acl/token", {"Description": "may do nothing"})["SecretID"] + "\n")
    write = WORK["KV PUT"]
    read = WORK["KV GET"]
    for name in ("s1", "c1"):
        node = fleet[name]
        able, _ = load.rate(load.start(node, read, tokens=tokens, connections=64, seconds=3))
        pids = [pid for each in fleet.nodes.values() for pid in each.tree()]
        terms = _terms(fleet)
        memory = sum(map(rss_mb, pids))
        calm = []
        beside = []
        answered = []
        for _ in range(FLOODS):
            each = seconds / FLOODS
            calm.append(load.rate(load.start(node, write, tokens=tokens, connections=16, seconds=each))[0])
            refused = [load.start(node, one, tokens=rightless, connections=200, seconds=each) for one in (write, read)]
            beside.append(load.rate(load.start(node, write, tokens=tokens, connections=16, seconds=each - 1))[0])
            answered.append(sum(load.rate(one)[0] for one in refused))
        share = median(beside) / median(calm)
        where = "server's agent" if name.startswith("s") else "client's agent"
        results = f"{median(calm):,.0f} -> {median(beside):,.0f} a second ({share:.2f})"
        verdicts.add(f"writes beside a flood, {where}", results, "≥ 0.8", share >= 0.8)
        verdicts.add("  refusals a second; reads that it can answer", f"{median(answered):,.0f}; {able:,.0f}")
        verdicts.add("  elections", str(_terms(fleet) - terms), "0", _terms(fleet) == terms)
        verdicts.add("  memory", f"{memory:.0f} -> {sum(map(rss_mb, pids)):.0f} MB")


def _terms(fleet: Fleet) -> int:
    return max(int(value) for (name, _), value in fleet["s1"].samples().items() if name.endswith("raft_term"))


def first_steps(verdicts: Verdicts) -> None:
    """Time the bootstrap of a server with ACLs, and the join of a second host."""
    directory = Path(tempfile.mkdtemp(prefix="rostra-bench-"))
    agents = []
    try:
        invitation = ""
        for number, (what, bar) in enumerate(
            (("rostra init to a usable closed server", 3.0), ("a join with a token", 1.0)), 1
        ):
            config = directory / str(number) / "config"
            address = f"127.0.4.{number}"
            config.mkdir(parents=True)
            (config / "client.hcl").write_text(f'client_addr = "{address}"\n')
            words = [
                f"-node=n{number}",
                f"-bind={address}",
                f"-config-dir={config}",
                f"-data-dir={directory / str(number)}/data",
            ]
            env = {**ENVIRONMENT, "CONSUL_HTTP_ADDR": f"{address}:{HTTP}"}
            began = time.monotonic()
            argv = [str(ROSTRA), "init", *words, *(["-join=-"] if invitation else ["-run"])]
            agent = subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            agents.append(agent)
            assert agent.stdin is not None
            assert agent.stdout is not None
            agent.stdin.write(invitation)
            agent.stdin.close()
            shown = []
            while len(shown) < (1 if invitation else 2):
                line = agent.stdout.readline()
                if not line:
                    raise Failure(f"{what}: it has ended")
                shown += re.findall(r"^    (\S+)", line)
            verdicts.most(what, time.monotonic() - began, bar)
            invitation = invitation or shown[1] + "\n"
    finally:
        for agent in agents:
            agent.terminate()
            agent.wait(20)
        shutil.rmtree(directory, ignore_errors=True)


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--seconds", type=int, default=2, help="of each load (default 2)")
    arguments.add_argument("--turns", type=int, default=7, help="of each load (default 7)")
    arguments.add_argument("--flood", type=float, default=60.0, help="seconds of the floods (default 60)")
    arguments.add_argument("--rounds", type=int, default=20, help="rights that are taken back (default 20)")
    options = arguments.parse_args()
    for tool in ("wrk", "dnsperf"):
        if shutil.which(tool) is None:
            raise Failure(f"no {tool} on this machine")
    verdicts = Verdicts("A cluster with ACLs")
    first_steps(verdicts)
    with (
        tempfile.TemporaryDirectory() as name,
        Fleet(prefix=options.network, keep=options.keep) as open_,
        Fleet(prefix=options.network, first=11, extra=CLOSED, keep=options.keep) as closed,
    ):
        load = Load(Path(name))
        tokens = {each: Path(name) / each for each in ("open", "closed")}
        tokens["open"].write_text("".join(f"{uuid.uuid4()}\n" for _ in range(TOKENS)))
        tokens["closed"].write_text("".join(f"{token}\n" for token in make_tokens(closed["s1"])))
        rates = throughput({"open": open_, "closed": closed}, load, tokens, options.seconds, options.turns)
        took = revocations(closed, options.rounds)
        verdicts.most("a right is gone everywhere, longest", max(took) * 1000, 100, "ms", digits=0)
        verdicts.add("  median", f"{median(took) * 1000:.0f} ms")
        if options.flood:
            flood(closed, load, tokens["closed"], options.flood, verdicts)
        for what, by_fleet in rates.items():
            shares = sorted(after[0] / before[0] for before, after in zip(by_fleet["open"], by_fleet["closed"]))
            rate, cost = ([median([one[i] for one in by_fleet[name]]) for name in ("open", "closed")] for i in (0, 1))
            results = f"{rate[0]:,.0f} -> {rate[1]:,.0f} a second, {cost[0]:.0f} -> {cost[1]:.0f} µs; by turn"
            results += f" {median(shares):.2f} ({shares[0]:.2f} to {shares[-1]:.2f})"
            verdicts.add(f"{what}, open -> closed", results, "≥ 0.9", median(shares) >= 0.9)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=1800))
