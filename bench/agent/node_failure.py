"""Measure how soon a node without power becomes critical, and whether packet loss fails a live node.

    python -m bench.agent.node_failure [--cuts 20] [--seconds 600] [--only power|loss|probes]

Three servers and three client agents each run in a network namespace.

- `power`: a client's link goes down at a random moment; time until a follower's agent shows serfHealth as critical.
- `loss`: one client loses 30% of its IP packets in each direction.
- `probes`: another client reaches no server, so only probes keep it alive, and a third of them fail.

The last two run together for `--seconds`. Needs root. Exits with 1 if a target is missed.
"""

import math
import random
import re
import sys
import time

from bench.processes import Fleet, Node, Verdicts, eventually, guarded, median, parser
from tests.support.isolation import require_namespaces
from tests.support.network import Network

CRITICAL_BAR_S = 5.0
HOSTS = ["s1", "s2", "s3", "c1", "c2", "c3"]
#: Packets are dropped where they arrive: a sender's kernel would know of its own drop, and try again sooner.
ARRIVING = "table inet rsb {{ chain in {{ type filter hook input priority -10; policy accept; {}; }}; }}"
LOSS = "numgen random mod 100 < 30 counter drop"
#: Drop whole connections by source port, so that retransmission cannot save the probe.
PROBES = "tcp sport 8300 drop; tcp dport 8301 jhash ip saddr . tcp sport mod 3 == 0 counter drop"


def serf_health(asked: Node, name: str) -> tuple[str, int]:
    """Return the status of a node's serfHealth check and the index of its last change."""
    (check,) = (one for one in asked.get(f"/v1/health/node/{name}") if one["CheckID"] == "serfHealth")
    return check["Status"], check["ModifyIndex"]


def cut_power(fleet: Fleet, network: Network, cuts: int, verdicts: Verdicts) -> None:
    leader = eventually("a leader", 30, fleet.leader)
    times = []
    asked = next(server for server in fleet.servers if server is not leader)
    for n in range(cuts):
        name = fleet.clients[n % len(fleet.clients)].name
        time.sleep(random.uniform(1.0, 1.5))  # anywhere between two pings
        began = time.monotonic()
        network.unplug(name)
        eventually(f"{name} is critical", 60, lambda name=name: serf_health(asked, name)[0] == "critical")
        times.append(time.monotonic() - began)
        network.plug(name)
        eventually(f"{name} is back", 60, lambda name=name: serf_health(asked, name)[0] == "passing")
    p99 = sorted(times)[math.ceil(0.99 * cuts) - 1]
    verdicts.most(f"power cut to critical, p99 of {cuts} (median {median(times):.2f} s)", p99, CRITICAL_BAR_S)


def lose_packets(fleet: Fleet, network: Network, kinds: list[str], seconds: float, verdicts: Verdicts) -> None:
    lossy = fleet["c1"]
    probed = fleet["c2"]
    fleet.settle()
    logged = {node: len(node.log.read_text()) for node in fleet.nodes.values()}
    if "loss" in kinds:
        for node in fleet.nodes.values():
            which = "iif != lo" if node is lossy else f"ip saddr {lossy.address}"
            network.nft(node.name, ARRIVING.format(f"{which} {LOSS}"))
    if "probes" in kinds:
        network.nft(probed.name, ARRIVING.format(PROBES))
    time.sleep(seconds)
    lines = {node: node.log.read_text()[length:].splitlines() for node, length in logged.items()}
    failures = [line for server in fleet.servers for line in lines[server] if "node failed" in line]
    for kind, node, what in (("loss", lossy, "30 % loss on one link"), ("probes", probed, "1 in 3 probes lost")):
        if kind in kinds:
            false = sum(f"node={node.name}" in line for line in failures)
            verdicts.add(f"{what} for {seconds:g} s: false failures", str(false), "0", false == 0)
            left = sum("the server does not respond" in line for line in lines[node])
            verdicts.add("  sessions that it lost", str(left))
            dropped = sum(map(int, re.findall(r"packets (\d+)", network.nft(node.name, "list table inet rsb"))))
            verdicts.add("  packets that were dropped there", str(dropped), "some", dropped > 0)
    verdicts.add("failures of any node", str(len(failures)), "0", not failures)


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--cuts", type=int, default=20)
    arguments.add_argument("--seconds", type=float, default=600)
    arguments.add_argument("--only", choices=("power", "loss", "probes"), action="append")
    options = arguments.parse_args()
    kinds = options.only or ["power", "loss", "probes"]
    require_namespaces("bench.agent.node_failure")

    def run() -> int:
        verdicts = Verdicts("Failure of nodes")
        network = Network(HOSTS)
        with verdicts.kept(), Fleet(clients=3, keep=options.keep, network=network) as fleet:
            if "power" in kinds:
                cut_power(fleet, network, options.cuts, verdicts)
            if kinds != ["power"]:
                lose_packets(fleet, network, kinds, options.seconds, verdicts)
        return verdicts.finish()

    return guarded(run, within_s=180 + 30 * options.cuts + options.seconds)


if __name__ == "__main__":
    sys.exit(main())
