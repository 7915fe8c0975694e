"""Measure DNS at a client agent: during a leader failure, after a health change, and with 1,000 names.

    python -m bench.agent.dns [kill] [health] [many] [--seconds 10] [--changes 300]

The cluster has three servers and two clients, and dnsperf queries c1.

- `kill`: 5,000 queries a second for 20 names; the leader is killed after a third of the time. This runs three times, so
  that the agent's own server is likely among those killed.
- `health`: a TTL check at c2 is toggled, and c1 is polled until its answer changes.
- `many`: 1,000 services, including the first query for each.

Exits with 1 if a target is missed.
"""

import re
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from bench.processes import DNS, Failure, Fleet, Node, Verdicts, eventually, guarded, median, parser

RATE = 5000


def register(fleet: Fleet, prefix: str, count: int) -> list[str]:
    """Register services with three instances each, on nodes without an agent. Return their names."""

    def one(n: int) -> None:
        service = {"Service": f"{prefix}{n // 3}", "Port": 80}
        fleet["c2"].put(
            "/v1/catalog/register", {"Node": f"far{n % 3}", "Address": f"10.0.0.{n % 3}", "Service": service}
        )

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(one, range(3 * count)))
    return [f"{prefix}{n}" for n in range(count)]


def found(node: Node, service: str) -> int:
    """Return the number of addresses in the DNS response."""
    name = bytes([len(service)]) + service.encode() + b"\x07service\x06consul\0"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(3.0)
        udp.sendto(b"\0\1\1\0\0\1\0\0\0\0\0\0" + name + b"\0\1\0\1", (node.address, DNS))
        return int.from_bytes(udp.recv(4096)[6:8], "big")


def dnsperf(fleet: Fleet, services: list[str], seconds: float, *flags: str) -> subprocess.Popen[str]:
    questions = fleet.directory / "questions"
    questions.write_text("".join(f"{service}.service.consul A\n" for service in services))
    command = ["dnsperf", "-s", fleet["c1"].address, "-p", str(DNS), "-d", str(questions), "-l", str(seconds), *flags]
    try:
        return subprocess.Popen([*command, "-t", "3", "-b", "4096"], stdout=subprocess.PIPE, text=True)
    except FileNotFoundError:
        raise Failure("it needs dnsperf") from None


def judge(verdicts: Verdicts, what: str, asking: subprocess.Popen[str]) -> None:
    said = asking.communicate()[0]

    def number(label: str) -> float:
        match = re.search(label + r" +([\d.]+)", said)
        return float(match[1]) if match else 0.0

    sent = number("Queries sent:")
    lost = number("Queries lost:")
    good = number("NOERROR")
    figure = f"{sent:.0f} at {number('Queries per second:'):.0f}/s: {sent - lost - good:.0f} / {lost:.0f}"
    verdicts.add(f"{what}: SERVFAIL or other / lost", figure, "0 / 0", 0 < sent == good)


def kill(fleet: Fleet, verdicts: Verdicts, seconds: float) -> None:
    services = register(fleet, "few", 20)
    eventually("all are in DNS", 30, lambda: all(found(fleet["c1"], one) == 3 for one in services))
    for _ in range(3):
        leader = eventually("one leader", 30, fleet.leader)
        with dnsperf(fleet, services, seconds, "-Q", str(RATE), "-q", str(RATE)) as asking:
            time.sleep(seconds / 3)
            leader.kill()
            judge(verdicts, f"leader {leader.name} killed", asking)
        leader.start()
        fleet.settle(60)
    verdicts.add("dropped by the kernel, while c1 got no processor or was busy", str(overflown(fleet["c1"])))


def overflown(node: Node) -> int:
    """Return the number of datagrams dropped because the socket's buffer was full."""
    place = f"{socket.inet_aton(node.address)[::-1].hex().upper()}:{DNS:04X}"
    with open("/proc/net/udp", encoding="ascii") as lines:
        return sum(int(line.split()[-1]) for line in lines if line.split()[1] == place)


def health(fleet: Fleet, verdicts: Verdicts, changes: int) -> None:
    """Time how soon DNS follows a check. Each change uses another service."""
    here = fleet["c2"]
    there = fleet["c1"]
    took_ms = []
    services = [f"turn{n}" for n in range((changes + 1) // 2)]
    for one in services:
        here.put("/v1/agent/service/register", {"Name": one, "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}})
    eventually("all are in DNS", 30, lambda: all(found(there, one) for one in services))
    with ThreadPoolExecutor(1) as pool:  # DNS may show the change before the HTTP request returns
        for verb, count in (("fail", 0), ("pass", 1)):
            for one in services:
                began = time.perf_counter()
                told = pool.submit(here.put, f"/v1/agent/check/{verb}/service:{one}")
                eventually("DNS follows", 30, lambda one=one, count=count: found(there, one) == count, every_s=0.0005)
                took_ms.append((time.perf_counter() - began) * 1000)
                told.result()
                time.sleep(0.05)
    took_ms.sort()
    verdicts.add(
        f"{len(took_ms)} changes to another host's DNS, p50 / longest", f"{median(took_ms):.1f} / {took_ms[-1]:.1f} ms"
    )
    verdicts.most("the same, p99", took_ms[int(0.99 * len(took_ms))], 50, "ms", digits=1)


def many(fleet: Fleet, verdicts: Verdicts, seconds: float) -> None:
    services = register(fleet, "many", 1000)
    eventually("the last are in DNS", 30, lambda: all(found(fleet["c1"], one) == 3 for one in services[-16:]))
    for what, asked in (("1,000 names, new", services), ("1,000 names", services), ("one name", services[:1])):
        with dnsperf(fleet, asked, seconds, "-c", "8", "-q", "64") as asking:
            judge(verdicts, what, asking)


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("rows", nargs="*", help="kill, health, many; default: all")
    arguments.add_argument("--seconds", type=float, default=10, help="of each run of dnsperf")
    arguments.add_argument("--changes", type=int, default=300)
    options = arguments.parse_args()
    rows = {"health": (health, options.changes), "kill": (kill, options.seconds), "many": (many, options.seconds)}
    if set(options.rows) - set(rows):
        arguments.error(f"there are {', '.join(rows)}")

    def run() -> int:
        verdicts = Verdicts("Names")
        with Fleet(clients=2, keep=options.keep, prefix=options.network, first=151, log_level="warn") as fleet:
            for name in options.rows or rows:
                measure, size = rows[name]
                measure(fleet, verdicts, size)
        return verdicts.finish()

    return guarded(run, within_s=300 + 6 * options.seconds + options.changes)


if __name__ == "__main__":
    sys.exit(main())
