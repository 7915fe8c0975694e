"""Measure the cost of spans and access logs, also while the collector is down. Needs Envoy and wrk; takes 80 s.

    python -m bench.mesh.telemetry

A request passes two Envoy listeners, and an injected fault answers it with 200, so no application hides the cost. For
each setting it prints requests per second, p99, Envoy's CPU time per request, the agent's CPU and memory, and the items
per second delivered and dropped.
"""

import argparse
import re
import subprocess
import time
from typing import Any

import psutil

from tests.support.mesh_entries import all_http, entry
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import App, At, ask, caller, envoys_below, serve, write

SECONDS = 6


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    processes = Processes()
    try:
        agent = processes.dev("bench", f'-hcl=access_log_dir="{processes.directory}/access"')
        answers = entry("fault-injection", "api", Faults=[{"Abort": 200}], Until="2100-01-01T00:00:00Z")
        write(agent, all_http(), answers)
        there = App(agent.host, "there")
        hangs = App(agent.host, "hangs")
        hangs.status = lambda: None
        serve(agent, "api", there)
        (at,) = caller(agent, "web", "api")
        eventually("Envoy answers", lambda: ask(at).status == 200, 20)

        def tracing(port: int, percent: int) -> dict[str, Any]:
            backend = {"OTLP": f"http://{agent.host}:{port}"}
            return {"Backend": backend, "Tracing": {"Enabled": True, "Sampling": percent}}

        for title, fields in (
            ("nothing", {}),
            ("1 %", tracing(there.port, 1)),
            ("1 %, collector hangs", tracing(hangs.port, 1)),
            ("nothing", {}),
            ("100 %", tracing(there.port, 100)),
            ("100 %, collector refuses", tracing(free_port(agent.host), 100)),
            ("access log of all", {"AccessLogs": {"Enabled": True, "Type": "file", "Path": "all"}}),
        ):
            write(agent, entry("telemetry", "global", **fields))
            time.sleep(3)
            print(f"{title:<26}{measured(agent, at)}", flush=True)
        print("lines of the log about the collector:", agent.process.log.count("cannot be delivered"))
        agent.process.stop()
    finally:
        processes.close()


def measured(agent: Agent, at: At) -> str:
    own, envoy = map(psutil.Process, (agent.process.pid, *envoys_below(agent.process.pid)))

    def totals() -> list[float]:
        page = agent.api.get("/v1/agent/metrics?format=prometheus").text
        counts = (re.findall(rf"telemetry_{name}{{.*}} (\S+)", page) for name in ("sent", "dropped"))
        return [*(sum(one.cpu_times()[:2]) for one in (own, envoy)), *(sum(map(float, its)) for its in counts)]

    before = totals()
    url = f"http://{at[0]}:{at[1]}/"
    said = subprocess.check_output(["wrk", "-t1", "-c16", f"-d{SECONDS}", "--latency", url], text=True)
    own_s, envoy_s, sent, dropped = ((now - then) / SECONDS for now, then in zip(totals(), before))
    rate = float(re.findall(r"Requests/sec: +(\S+)", said)[0])
    p99 = re.findall(r" 99% +(\S+)", said)[0]
    return (
        f"{rate:6.0f}/s  p99 {p99:>8}  Envoy {1e6 * envoy_s / rate:4.0f} µs  agent {own_s:4.0%} "
        f"{own.memory_info().rss >> 20} MiB  sent {sent:5.0f}/s  dropped {dropped:5.0f}/s"
    )


if __name__ == "__main__":
    main()
