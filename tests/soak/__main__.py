"""Run a secured cluster under a light load of ever new objects, and check that no process grows.

    python -m tests.soak [--minutes 120] [--out build/soak]

The output directory gets the measurements (`records.py`), the agents' process logs, the verdict and the plots.
Exits with 1 if the verdict (`verdict.py`) finds a problem. `python -m tests.soak.report DIRECTORY` prints the verdict
again, also for a run that is still in progress.
"""

import argparse
import asyncio
import shutil
import signal
import sys
from contextlib import AsyncExitStack, closing
from pathlib import Path

from tests.soak.api_load import ApiLoad
from tests.soak.cluster import NODES, Client, SecuredCluster
from tests.soak.mesh_load import CALLEE, MeshLoad
from tests.soak.operator_load import OperatorLoad
from tests.soak.recorder import record_node
from tests.soak.records import RecordWriter
from tests.soak.report import report
from tests.soak.schedule import run_activities
from tests.support.processes import EchoServer, Processes
from tests.support.traffic import App

SAMPLE_EVERY_S = 10.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--minutes", type=float, default=120, help="duration of the load (default 120)")
    parser.add_argument("--out", type=Path, default=Path("build/soak"), help="output directory (default build/soak)")
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts a background job with it ignored
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # stop the agents, as for Ctrl-C
    with closing(Processes()) as processes:
        cluster = SecuredCluster(processes)
        print(f"running for {arguments.minutes:g} minutes; data in {processes.directory}", flush=True)
        try:
            asyncio.run(soak(cluster, arguments.out, arguments.minutes * 60))
        finally:
            for name, agent in cluster.agents.items():
                shutil.copy(agent.process.log_path, arguments.out / f"{name}.log")
    return report(arguments.out)


async def soak(cluster: SecuredCluster, out: Path, duration_s: float) -> None:
    async with AsyncExitStack() as stack:
        client = Client(cluster)
        stack.push_async_callback(client.close)
        app = stack.enter_context(closing(App(client.host(CALLEE), "api")))
        echo = stack.enter_context(closing(EchoServer(client.host(CALLEE))))
        api = ApiLoad(client, app)
        mesh = MeshLoad(client, app, echo)
        stack.push_async_callback(mesh.close)
        await mesh.prepare()
        await api.fill_caches()  # first, because the token of `prepare` expires
        await api.prepare()
        records = stack.enter_context(closing(RecordWriter(out)))

        async def sample(number: int) -> None:
            await record_node(client, records, NODES[number % len(NODES)])

        intervals_s = api.intervals_s() | mesh.intervals_s() | OperatorLoad(client, records).intervals_s()
        await run_activities(intervals_s | {sample: SAMPLE_EVERY_S / len(NODES)}, records, duration_s)


if __name__ == "__main__":
    sys.exit(main())
