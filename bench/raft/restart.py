"""Measure how long three servers take to accept a write after they all restart, for Rostra and for Consul.

    python -m bench.raft.restart [--runs 5]

The servers have ACLs and little data. Each run stops them with SIGTERM and starts them together. It reports the time
until all HTTP ports accept connections, the time until the first write succeeds, and the CPU time used until then.
Consul is measured if it is installed.
"""

import sys
import time
from typing import NamedTuple

from bench.compare.cluster import PATIENCE_S, ComparedCluster, running_cluster
from bench.compare.programs import installed
from bench.processes import ROSTRA, Verdicts, cpu_s, eventually, guarded, median, parser, spread


class Restart(NamedTuple):
    listen_s: float
    write_s: float
    cpu_s: float


def restart(cluster: ComparedCluster) -> Restart:
    fleet = cluster.fleet
    fleet.stop()
    began = time.monotonic()
    for node in fleet.servers:
        node.start()
    for node in fleet.servers:
        eventually(f"the HTTP port of {node.name}", PATIENCE_S, node.socket).close()
    listen_s = time.monotonic() - began
    eventually("a write", PATIENCE_S, lambda: fleet.servers[0].put("/v1/kv/restarted"))
    result = Restart(listen_s, time.monotonic() - began, cpu_s(cluster.pids()))
    fleet.settle(PATIENCE_S)
    return result


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--runs", type=int, default=5)
    options = arguments.parse_args()

    def run() -> int:
        verdicts = Verdicts(f"Restart of three servers, median of {options.runs}")
        for name, program in {"Rostra": ROSTRA, "Consul": installed("consul")}.items():
            if program is None:
                continue
            with running_cluster(program, options.network, is_consul=name == "Consul", clients=0) as cluster:
                listens, writes, cpus = zip(*(restart(cluster) for _ in range(options.runs)))
            verdicts.add(f"{name}: all ports listen (of {spread(listens)})", f"{median(listens):.2f} s")
            verdicts.add(f"{name}: first write (of {spread(writes)})", f"{median(writes):.2f} s")
            verdicts.add(f"{name}: CPU time (of {spread(cpus)})", f"{median(cpus):.2f} s")
        return verdicts.finish()

    return guarded(run, within_s=120 + 60 * options.runs)


if __name__ == "__main__":
    sys.exit(main())
