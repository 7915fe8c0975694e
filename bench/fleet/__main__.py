"""Measure what a fleet of agents costs the servers, at rest and during failures. See bench/README.md.

    python -m bench.fleet rest [--agents 2000] [--seconds 20] [--virtual]

Each scenario uses the sizes of its target unless options override them. It runs in its own network, process and mount
namespaces, so nothing outlives it. Exits with 1 if a target is missed, and with 2 if it could not run.
"""

import argparse
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.fleet import scenarios
from bench.fleet.layout import Layout
from bench.processes import ENVIRONMENT, Failure, Verdicts, guarded
from tests.support.processes import die_with_parent

#: Each scenario's overrides of the default options.
SCENARIOS: dict[str, dict[str, Any]] = {
    "rest": {},
    "steady": {},
    "model": {"agents": 1000, "rate": 2.0, "no_dns": True},
    "catalog": {"agents": 1, "seconds": 5.0, "no_dns": True},
    "fanout": {"agents": 1000, "hot": 250, "rate": 4.0, "seconds": 25.0},
    "service": {"agents": 1000, "hot": 5000, "rate": 10.0, "instances": 0, "watched": 0, "no_dns": True},
    "kill-server": {},
    "kill-leader": {},
    "sick-server": {"agents": 1000, "watch_s": 40.0},
    "leases": {"agents": 1000},
    "flap": {"seconds": 28.0},
    "cold": {"seconds": 0.0},
    "restart": {},
    "cut": {},
    "stall": {},
    "certificates": {"patience": 180.0},
    "intention": {"rate": 0.5},
}
ONLY_REAL = ("model", "catalog", "sick-server", "leases", "cold", "restart", "stall", "certificates", "intention")


def model() -> None:
    """Run `steady` on real sockets and on the virtual clock, and compare the results."""


def read_options(argv: list[str]) -> argparse.Namespace:
    told = "\n".join(f"  {name:13} {_play_of(name).__doc__}" for name in SCENARIOS)
    parser = argparse.ArgumentParser(
        "bench/fleet", description=__doc__, epilog=told, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("scenario", choices=SCENARIOS, metavar="SCENARIO")
    add("--agents", type=int, default=2000)
    add("--servers", type=int, default=3, choices=(3, 5, 7), help="voters")
    add("--replicas", type=int, default=0, choices=range(9), metavar="0..8", help="read replicas")
    add("--acls", action="store_true", help="default deny, with a token for each agent")
    add("--seconds", type=float, default=20.0, help="for how long it is measured")
    add("--virtual", action="store_true", help="on the virtual clock, with measured costs; no agent serves DNS there")
    add("--instances", type=int, default=2, help="on each agent")
    add("--per-service", type=int, default=50, help="instances")
    add("--watched", type=int, default=2, help="services that each agent watches")
    add("--hot", type=int, default=0, help="instances of one more service, which all watch")
    add("--rate", type=float, default=0.0, help="changes a second")
    add("--share", type=float, default=0.0, help="of the agents, that flap, stall or are cut off")
    add("--filled", type=int, default=200_000, help="instances of `catalog`")
    add("--no-dns", action="store_true", help="agents serve no DNS, for which each watches the names of services")
    add("--all-nodes", action="store_true", help="each agent watches all nodes, as after a question for one of them")
    add("--then-kill", action="store_true", help="`rest` goes on as `kill-server`, with the same fleet")
    add("--watch-s", type=float, default=20.0, help="for how long after a kill no node may fail")
    add("--patience", type=float, default=60.0, help="seconds that a recovery may take")
    add("--within", type=float, help="seconds after which the whole run is ended; 600, or 0.15 for each agent")
    add("--per-process", type=int, default=500, help="light agents")
    add("--keep", action="store_true", help="leave logs and data behind")
    add("--inside", help=argparse.SUPPRESS)
    parser.set_defaults(**SCENARIOS[parser.parse_args(argv).scenario])
    options = parser.parse_args(argv)
    if options.within is None:
        options.within = max(600.0, 0.15 * options.agents)
    if options.virtual and options.scenario in ONLY_REAL:
        parser.error(f"{options.scenario} needs real processes: leave out --virtual")
    if options.replicas and (options.virtual or options.scenario == "model"):
        parser.error("read replicas need real processes: leave out --replicas or --virtual")
    if not 0 < options.agents <= 60_000 or min(options.per_process, options.per_service, options.within) < 1:
        parser.error("--agents is from 1 to 60000; --per-process, --per-service and --within are at least 1")
    return options


def _play_of(scenario: str) -> Any:
    return model if scenario == "model" else getattr(scenarios, scenario.replace("-", "_"))


# -- outside of the namespaces


def launch(argv: list[str], options: argparse.Namespace) -> tuple[int, dict[str, float]]:
    """Run a scenario in new namespaces. Return its exit status and results."""
    directory = Path(tempfile.mkdtemp(prefix="fleet-"))
    results = directory / "results.json"
    apart = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", *(["--map-root-user"] if os.getuid() else [])]
    child = subprocess.Popen(
        [*apart, sys.executable, "-m", "bench.fleet", *argv, f"--inside={results}"],
        env={**os.environ, "TMPDIR": str(directory)},
        preexec_fn=die_with_parent,
        start_new_session=True,
    )
    try:
        # a fallback: the child's own alarm may be swallowed by an exception handler
        status = child.wait(options.within + 10)
        return (status, json.loads(results.read_text())) if results.exists() else (2, {})
    except subprocess.TimeoutExpired:
        print(f"failed: not done within {options.within:g} s; see --within", file=sys.stderr)
        return 2, {}
    finally:
        child.kill()
        child.wait()
        if options.keep:
            print(f"logs and data are in {directory}", file=sys.stderr)
        else:
            shutil.rmtree(directory, ignore_errors=True)


def compare(argv: list[str], options: argparse.Namespace) -> int:
    same = [f"--agents={options.agents}", f"--rate={options.rate}", "--no-dns"]
    same += ["steady" if word == "model" else word for word in argv]
    _, real = launch(same, options)
    _, virtual = launch([*same, "--virtual"], options)
    if not real or not virtual:
        return 2
    verdicts = Verdicts("The virtual clock beside real sockets")
    for what in real:
        ratio = virtual[what] / real[what]
        bar = ("0.67 to 1.5 ×", 1 / 1.5 <= ratio <= 1.5) if "core" in what else ()
        verdicts.add(what, f"real {real[what]:.1f}, virtual {virtual[what]:.1f}: {ratio:.2f} ×", *bar)
    return verdicts.finish()


# -- inside


def play(options: argparse.Namespace) -> int:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    if not options.virtual and most < (
        needed := 1000 + max(options.agents, 8 * min(options.agents, options.per_process))
    ):
        raise Failure(f"{options.agents} agents need {needed} open files in a process, and `ulimit -Hn` is {most}")
    layout = Layout(
        options.agents,
        options.instances,
        options.per_service,
        options.watched,
        options.hot,
        has_dns=not (options.no_dns or options.virtual),
        has_proxies=options.scenario == "intention",
        watches_nodes=options.all_nodes,
        has_acls=options.acls,
        voters=options.servers,
        replicas=options.replicas,
    )
    if options.scenario == "catalog":
        ENVIRONMENT["ROSTRA_LOOP_TICK_MS"] = "1"
    if options.virtual:
        from bench.fleet.virtual_time import install

        install()  # before Rostra is imported, because default arguments capture the clock
        from bench.fleet.virtual import virtual_stage

        made = virtual_stage(layout)
    else:
        from bench.fleet.real import real_stage

        made = real_stage(layout, options.per_process, has_slow_disks=options.scenario == "sick-server")
    how = "on the virtual clock" if options.virtual else "on real sockets"
    features = f"{'with' if layout.has_dns else 'no'} DNS, {'with' if layout.has_acls else 'no'} ACLs"
    servers = f"{layout.voters} voters, {layout.replicas} replicas"
    verdicts = Verdicts(f"{options.scenario}: {options.agents} agents {how}, {servers}, {features}")
    with made as stage, verdicts.kept():
        results = _play_of(options.scenario)(stage, options, verdicts)
        status = verdicts.finish()
        Path(options.inside).write_text(json.dumps(results or {}))
        sys.stdout.flush()
        os._exit(status)  # the namespace ends with this process, and all that runs in it


def main(argv: list[str]) -> int:
    options = read_options(argv)
    if options.inside:
        return guarded(lambda: play(options), within_s=options.within)
    if missing := [program for program in ("unshare", "ip", "mount") if not shutil.which(program)]:
        print(f"failed: install {' and '.join(missing)}", file=sys.stderr)
        return 2
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(130))
    return compare(argv, options) if options.scenario == "model" else launch(argv, options)[0]


if __name__ == "__main__":
    status = main(sys.argv[1:])
    sys.stdout.flush()
    os._exit(status)  # the finalizers of 20,000 virtual agents would take minutes
