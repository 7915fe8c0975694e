"""Measure the CPU time of one write in each process that it passes through.

    ROSTRA_BIN=…/rostra python -m bench.raft.write_path [--seconds 5] [--connections 1,64]

Small keys are written to the agent on the leader's host, on a follower's and on a client's. The columns:

- `agent`: the agent that gets the request (HTTP, RPC and the response).
- `server`: that agent's server, if it is a follower that forwards.
- `leader`: the leader's event loop (RPC, proposal, apply and reply). `disk`: its other threads (the journal).
- `followers`: the mean of the other servers (journal and apply).

Compare two builds only if both were measured consecutively on a quiet machine.
"""

import argparse
import asyncio
import statistics
import time
from pathlib import Path

from bench.processes import HTTP, Fleet, Node, eventually, guarded, parser

BODY = b"v" * 64


def cpu_us(pid: int) -> tuple[float, float]:
    """Return the CPU microseconds used by a process's main thread and by its other threads."""
    main = others = 0.0
    for task in Path(f"/proc/{pid}/task").iterdir():
        ran_ns = int((task / "schedstat").read_text().split()[0])
        if int(task.name) == pid:
            main += ran_ns / 1000
        else:
            others += ran_ns / 1000
    return main, others


async def load(node: Node, connections: int, seconds: float) -> list[float]:
    """Run the load and return each write's latency in seconds."""
    took: list[float] = []
    until = time.perf_counter() + seconds

    async def client(number: int) -> None:
        reader, writer = await asyncio.open_connection(node.address, HTTP)
        request = b"PUT /v1/kv/path/%d HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (number, len(BODY), BODY)
        count = 0
        while time.perf_counter() < until:
            count += 1
            began = time.perf_counter()
            writer.write(request[: -len(BODY)] + b"%064d" % count)
            head = await reader.readuntil(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 200") or await reader.readexactly(4) != b"true":
                raise SystemExit(f"{node.name}: {head!r}")
            took.append(time.perf_counter() - began)
        writer.close()

    await asyncio.gather(*(client(number) for number in range(connections)))
    return took


def measure(fleet: Fleet, node: Node, leader: Node, connections: int, seconds: float) -> str:
    server_pids = {server.name: server.server_pid() for server in fleet.servers}
    agent = node.process.pid if node.process is not None else 0
    asyncio.run(load(node, connections, 1))
    before = {name: cpu_us(pid) for name, pid in server_pids.items()}
    before_agent = cpu_us(agent)
    took = asyncio.run(load(node, connections, seconds))
    spent = {name: [now - then for now, then in zip(cpu_us(pid), before[name])] for name, pid in server_pids.items()}
    spent_agent = sum(cpu_us(agent)) - sum(before_agent)
    n = len(took)
    others = [sum(spent[server.name]) for server in fleet.servers if server not in (leader, node)]
    forwards = sum(spent[node.name]) / n if node.is_server and node is not leader else 0.0
    cuts = statistics.quantiles(took, n=100)
    return (
        f"{node.name:>4}{connections:>6}{n / seconds:>10.0f}{cuts[49] * 1000:>8.2f}{cuts[98] * 1000:>8.2f}"
        f"{spent_agent / n:>9.0f}{forwards:>8.0f}{spent[leader.name][0] / n:>8.0f}{spent[leader.name][1] / n:>8.0f}"
        f"{statistics.mean(others) / n:>11.0f}"
    )


def run(options: argparse.Namespace) -> int:
    with Fleet(prefix=options.network) as fleet:
        leader = eventually("a leader", 20, fleet.leader)
        assert leader is not None
        follower = next(server for server in fleet.servers if server is not leader)
        print("           writes/s  p50 ms  p99 ms   µs of: agent  server  leader    disk  followers")
        for node, where in ((leader, "leader"), (follower, "follower"), (fleet["c1"], "client")):
            for connections in options.connections:
                print(f"{where:>9}", measure(fleet, node, leader, connections, options.seconds), flush=True)
    return 0


if __name__ == "__main__":
    parse = parser(__doc__)
    parse.add_argument("--seconds", type=float, default=5.0)
    parse.add_argument("--connections", type=lambda s: [int(n) for n in s.split(",")], default=[1, 64])
    given = parse.parse_args()
    raise SystemExit(guarded(lambda: run(given), within_s=300))
