"""Give one server of three each illness in turn, as the leader and as a follower, and report what applications notice.

Needs `unshare`, `ip` and `nft`, and `consul` on the PATH. bench/README.md has the method.
"""

import argparse
import math
import sys
import time
from contextlib import ExitStack
from itertools import pairwise

from bench.compare.programs import find
from bench.processes import ROSTRA, Node, Verdicts, eventually, guarded
from bench.sick_server import locks
from bench.sick_server.applications import Applications
from bench.sick_server.browsers import browsing
from bench.sick_server.cluster import PATIENCE_S, Cluster, running
from bench.sick_server.illnesses import ILLNESSES, SLOW_SYNC_S, Illness, delayed_syncs
from bench.sick_server.results import Noticed, worst
from tests.support.isolation import require_namespaces

PRODUCTS = ("rostra", "consul")
ROLES = ("leader", "follower")
CURRENT_S_MAX = 10
LATENCY_BACK_S_MAX = 30
LEADER_CHANGES_MAX = 1
MOVES_MAX = 2
LOCKS_SURVIVE_S = 6

USUAL_S = 3.0
#: An illness ends after this time once no host notices it any more, and otherwise after `LONGEST_S`.
SHORTEST_S = 12.0
LONGEST_S = LATENCY_BACK_S_MAX + 2.0
#: The latest changes need this long to arrive, and latency must be usual for this long.
CALM_S = 2.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--product", choices=PRODUCTS, action="append", help="default: both")
    parser.add_argument("--illness", choices=list(ILLNESSES), action="append", help="default: all")
    parser.add_argument("--role", choices=ROLES, action="append", help="default: both")
    instead = parser.add_mutually_exclusive_group()
    instead.add_argument("--all-slow", type=float, default=0, metavar="MINUTES", help="make all three disks slow")
    instead.add_argument("--locks", type=float, nargs="+", metavar="SECONDS", help="cut off the host of a lock holder")
    parser.add_argument("--session-failure-timeout", metavar="DURATION", help="that setting of Rostra's agents")
    parser.add_argument("--keep", action="store_true", help="leave logs and data behind")
    options = parser.parse_args()
    require_namespaces("bench.sick_server")
    return guarded(lambda: _run(options), within_s=3600 + 120 * options.all_slow)


def _run(options: argparse.Namespace) -> int:
    verdicts = Verdicts("A sick server")
    with verdicts.kept():
        for product in options.product or PRODUCTS:
            is_consul = product == "consul"
            program = find("consul") if is_consul else ROSTRA
            timeout = "" if is_consul else options.session_failure_timeout
            settings = {"session_failure_timeout": timeout} if timeout else {}
            with running(program, is_consul=is_consul, keep=options.keep, settings=settings) as cluster:
                if options.keep:
                    print(f"{product}: {cluster.fleet.directory}", flush=True)
                _run_product(cluster, product, options, verdicts)
    return verdicts.finish()


def _run_product(cluster: Cluster, product: str, options: argparse.Namespace, verdicts: Verdicts) -> None:
    def add(what: str, figure: str, target: str, is_met: bool | None) -> None:
        print(f"{product}, {what}: {figure}", flush=True)
        is_judged = is_met is not None and not cluster.is_consul
        verdicts.add(f"{product}, {what}", figure, target if is_judged else "", is_met if is_judged else None)

    if options.all_slow:
        with locks.held(cluster, find("consul"), list(cluster.fleet.nodes.values())) as given_up:
            changes, moves = _all_slow(cluster, options.all_slow)
            add("hosts that lost a lock", " ".join(given_up()) or "none", "none", not given_up())
        add("changes of the leader", str(changes), f"≤ {LEADER_CHANGES_MAX}", changes <= LEADER_CHANGES_MAX)
        if not cluster.is_consul:
            add("most moves of one agent", str(moves), f"≤ {MOVES_MAX}", moves <= MOVES_MAX)
        return
    for seconds in options.locks or ():
        cluster.settle()
        result = locks.interrupt(cluster, find("consul"), seconds)
        must_survive = seconds <= LOCKS_SURVIVE_S
        figure = f"left DNS {_seconds(result.left_dns_s)}, sessions {'kept' if result.kept_sessions else 'lost'}"
        add(f"{seconds:g} s without packets", figure, "kept", result.kept_sessions if must_survive else None)
        for name, (stopped_s, started_s) in (("lock", result.lock), ("semaphore", result.semaphore)):
            figure = f"holder stopped {_seconds(stopped_s)}, contender started {_seconds(started_s)}"
            is_met = stopped_s <= started_s and (stopped_s == math.inf or not must_survive)
            add(f"{seconds:g} s, {name}", figure, "survives" if must_survive else "no overlap", is_met)
    for name in () if options.locks else options.illness or ILLNESSES:
        for role in options.role or ROLES:
            illness = ILLNESSES[name]
            others, own, lost = _observe(cluster, illness, role)
            target = f"{CURRENT_S_MAX} s, {CURRENT_S_MAX} s, 0, {LATENCY_BACK_S_MAX} s"
            add(f"{name}, {role}, other hosts", _describe(others), target, _meets(others))
            add(f"{name}, {role}, own host", _describe(own), target, _meets(own) if illness.reaches_others else None)
            add(f"{name}, {role}, hosts that lost a lock", " ".join(lost) or "none", "none", not lost)


def _observe(cluster: Cluster, illness: Illness, role: str) -> tuple[Noticed, Noticed, list[str]]:
    """Return the worst that other hosts noticed, what the sick server's host did, and the hosts that lost a lock."""
    fleet = cluster.fleet
    leader = cluster.settle()
    followers = [server for server in fleet.servers if server is not leader]
    sick = leader if role == "leader" else followers[1]
    healthy = followers[0]  # it reaches both other servers in a partial partition
    cluster.connect(fleet["c1"], sick)
    cluster.connect(fleet["c2"], healthy)
    hosts = [sick, *(node for node in fleet.nodes.values() if node is not sick)]
    browsed = [] if cluster.is_consul else [sick, fleet["c1"]]
    judged = hosts if illness.reaches_others else hosts[1:]
    with (
        locks.held(cluster, find("consul"), judged) as given_up,
        Applications(hosts, healthy) as applications,
        browsing(browsed),
    ):
        eventually("the first change at every host", PATIENCE_S, applications.have_changes)
        time.sleep(USUAL_S)
        with illness.begin(cluster, sick, leader):
            since = time.monotonic()
            until = _wait(applications, judged, since)
        lost = given_up()
    own, *others = (applications.noticed(host, since, until) for host in hosts)
    return worst(others), own, lost


def _wait(applications: Applications, hosts: list[Node], since: float) -> float:
    """Wait until the hosts no longer notice the illness, or for `LONGEST_S`. Return the time."""
    time.sleep(SHORTEST_S)
    while True:
        now = time.monotonic()
        noticed = worst([applications.noticed(host, since, now) for host in hosts])
        is_calm = noticed.latency_back_s + CALM_S <= now - since
        applications.is_changing = not is_calm and now - since < LONGEST_S - CURRENT_S_MAX
        if (is_calm and math.inf not in noticed) or now - since >= LONGEST_S:
            applications.is_changing = False
            return now
        time.sleep(0.5)


def _all_slow(cluster: Cluster, minutes: float) -> tuple[int, int]:
    """Return the number of changes of the leader, and the most new connections of one agent to a server."""
    fleet = cluster.fleet
    leaders = [cluster.settle()]
    with Applications(list(fleet.nodes.values()), fleet["c2"]) as applications, ExitStack() as illnesses:
        eventually("the first change at every host", PATIENCE_S, applications.have_changes)
        before = _connections(cluster)
        for server in fleet.servers:
            illnesses.enter_context(delayed_syncs(cluster, server, SLOW_SYNC_S))
        until = time.monotonic() + minutes * 60
        while time.monotonic() < until:
            leaders += filter(None, [fleet.leader(fleet.servers)])
            time.sleep(0.5)
        moves = max((new - old for old, new in zip(before, _connections(cluster))), default=0)
    return sum(old is not new for old, new in pairwise(leaders)), moves


def _connections(cluster: Cluster) -> list[int]:
    """Return how often each agent has connected to a server. Consul does not count that."""
    nodes = () if cluster.is_consul else cluster.fleet.nodes.values()
    return [int(node.samples()["consul_session_reconnects", ""]) for node in nodes]


def _meets(noticed: Noticed) -> bool:
    is_current = max(noticed.dns_s, noticed.deny_s) <= CURRENT_S_MAX
    return is_current and not noticed.failed_reads and noticed.latency_back_s <= LATENCY_BACK_S_MAX


def _describe(noticed: Noticed) -> str:
    return (
        f"DNS {_seconds(noticed.dns_s)}, deny {_seconds(noticed.deny_s)}, {noticed.failed_reads} failed reads,"
        f" writes {_seconds(noticed.latency_back_s)} ({noticed.last_latency:.1f}x)"
    )


def _seconds(seconds: float) -> str:
    return "never" if seconds == math.inf else f"{seconds:.1f} s"


if __name__ == "__main__":
    sys.exit(main())
