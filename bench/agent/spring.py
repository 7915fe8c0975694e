"""The time until a Spring Boot application applies a changed key, with Rostra and with Consul.

python -m bench.agent.spring [--changes 10] [--generation boot3]

Each side has three servers and a client agent with ACLs, and an application with Spring's default watch settings. The
sides take turns. A delay runs from the start of the write until the application responds with the new value.
It needs Consul, Maven and a JDK.
"""

import argparse
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from uuid import uuid4

from bench.compare import programs
from bench.compare.cluster import ComparedCluster, running_cluster
from bench.compare.daemon import daemon
from bench.processes import ENVIRONMENT, HTTP, ROSTRA, Failure, Verdicts, eventually, guarded, median, spread
from tests.programs.spring.application import GENERATIONS, Application, build, policy
from tests.support import maven
from tests.support.processes import Api

TARGET_S = 2
#: Spring rests for a second after a refresh. With a longer pause, each change meets a waiting watch.
PAUSE_S = 1.5
#: Longer than a turn through Spring's four watches of 55 s.
DELAY_MAX_S = 240
KEY = "/v1/kv/config/web/greeting"


@contextmanager
def running_application(cluster: ComparedCluster, program: list[str]) -> Iterator[Application]:
    token = str(uuid4())
    cluster.create_token(uuid4().hex, policy(), token)
    cluster.leader().put(KEY, b"hello")
    application = Application(program, Api(cluster.fleet["c1"].address, HTTP), token)
    with daemon(application.command, cluster.fleet.directory / "spring.log", ENVIRONMENT | application.environment):
        application.wait_until_up()
        yield application


def change_delay_s(cluster: ComparedCluster, application: Application) -> float:
    value = uuid4().hex
    started = time.monotonic()
    cluster.fleet["c1"].put(KEY, value.encode())
    eventually("the new value", DELAY_MAX_S, lambda: application.get("/greeting") == value)
    return time.monotonic() - started


def measure(clusters: dict[str, ComparedCluster], program: list[str], changes: int) -> dict[str, list[float]]:
    """Return the delays of each side, in seconds."""
    delays: dict[str, list[float]] = {side: [] for side in clusters}
    with ExitStack() as stack:
        applications = {side: stack.enter_context(running_application(clusters[side], program)) for side in clusters}
        for _ in range(changes):
            for side, cluster in clusters.items():
                time.sleep(PAUSE_S)
                delays[side].append(change_delay_s(cluster, applications[side]))
    return delays


def main() -> int:
    arguments = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    arguments.add_argument("--changes", type=int, default=10, help="the number of changes on each side (default 10)")
    arguments.add_argument("--generation", choices=GENERATIONS, action="append", help="default: both")
    options = arguments.parse_args()
    if options.changes < 1:
        arguments.error("--changes must be at least 1")
    if reason := maven.missing_tools():
        raise Failure(reason)
    consul = programs.installed("consul")
    if not consul:
        raise Failure("consul is not on the PATH: run .ci/install-peers")
    built = {generation: build(generation) for generation in options.generation or GENERATIONS}
    verdicts = Verdicts(f"Delays of Spring's configuration changes, beside {programs.version(consul)}")
    with (
        verdicts.kept(),
        running_cluster(ROSTRA, "127.0.2.", is_consul=False) as ours,
        running_cluster(consul, "127.0.3.", is_consul=True) as theirs,
    ):
        for generation, program in built.items():
            title = f"Spring Boot {GENERATIONS[generation]['boot']}"
            delays = measure({"Rostra": ours, "Consul": theirs}, program, options.changes)
            for side, seconds in delays.items():
                print(f"{title}, {side}: {spread(seconds)} s", flush=True)
                verdicts.add(f"{title}, {side}: median", f"{median(seconds):.2f} s")
            verdicts.most(f"{title}, Rostra: longest", max(delays["Rostra"]), TARGET_S)
            verdicts.add(f"{title}, Consul: longest", f"{max(delays['Consul']):.2f} s")
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=900))
