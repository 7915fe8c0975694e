"""The fleet scenarios and their targets. Each takes a `Stage` whose agents have not started.

CPU times vary little on a busy machine, but latencies do. So each scenario also reports the agents' event loop lag.
"""

import math
import random
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from bench.fleet.layout import HOT, STAMP
from bench.fleet.stage import Stage
from bench.processes import Failure, Verdicts

#: How long the agents may take to receive everything after the last change.
STRAGGLERS_S = 10.0
#: A sync of a hung disk outlasts the run.
HUNG_MS = 3_600_000


class Window:
    """The resource use of servers and agents from its creation until `close`."""

    def __init__(self, stage: Stage, *, judges: bool = False) -> None:
        self._stage = stage
        stage.tell("begin", judges=judges)
        self._before = {name: stage.metrics(name) for name in stage.servers}
        self._cpu_s = {name: stage.used(name).cpu_s for name in stage.servers}
        self._agents = stage.agents_used()
        self.began = stage.now()

    def restarted(self, server: str) -> None:
        self._cpu_s[server] = 0.0

    def close(self) -> Window:
        stage = self._stage
        self.seconds = stage.now() - self.began
        self.cpu_s = {name: stage.used(name).cpu_s - self._cpu_s[name] for name in stage.servers}
        self.agents_cpu_s, self.bytes = (now - before for now, before in zip(stage.agents_used(), self._agents))
        self.after = {name: stage.metrics(name) for name in stage.servers}
        self.seen = stage.tell("seen")
        self.held = sum(map(Counter, stage.tell("where")), Counter())
        self.counts = sum((Counter(one["counts"]) for one in self.seen), Counter())
        return self

    def grown(self, read: Callable[[dict[str, Any]], int]) -> int:
        """Return the growth of a Raft counter at the most advanced server."""
        return max(map(read, self.after.values())) - max(map(read, self._before.values()))

    def counted(self, what: str) -> int:
        """Return a counter's growth summed over the running servers. A restarted server counts from 0."""
        pairs = ((one["counts"][what], self._before[name]["counts"][what]) for name, one in self.after.items())
        return sum(now - before if now >= before else now for now, before in pairs)

    def steps_over(self, server: str, bound_ms: float) -> tuple[int, str]:
        """Return how many sampled steps of a server's loop exceeded the limit, and the upper bound of the longest."""
        before = self._before[server]["steps"]["buckets"]
        after = self.after[server]["steps"]["buckets"]
        more = {bound: count - before.get(bound, 0) for bound, count in after.items()}
        longest = max((bound for bound, count in more.items() if count), key=float, default="0")
        return sum(count for bound, count in more.items() if float(bound) > bound_ms), longest

    def shares(self) -> dict[str, float]:
        return {name: cpu_s / self.seconds for name, cpu_s in self.cpu_s.items()}

    def judge_cpu(self, to: Verdicts, bar: float | None = None) -> None:
        for name, share in self.shares().items():
            what = f"{name} ({'leader' if self.after[name]['is_leader'] else 'follower'}, {self.held[name]} sessions)"
            figure = f"{100 * share:.1f} % of a core, {self.cpu_s[name]:.2f} s in {self.seconds:.1f} s"
            to.add(what, figure, *(() if bar is None else (f"≤ {100 * bar:g} %", share <= bar)))

    def judge_calm(self, to: Verdicts, *, has_fault: bool = False) -> None:
        """Check that nothing unplanned disturbed the run."""
        elections = self.grown(lambda numbers: numbers["raft"].get("term", 0))
        bar = () if has_fault else ("0; 0", not self.counts["sessions"] and not elections)
        to.add("new sessions; new terms", f"{self.counts['sessions']}; {elections}", *bar)
        if self.agents_cpu_s:
            late_ms = 1000 * max(one["late_s"] for one in self.seen)
            figure = f"{100 * self.agents_cpu_s / self.seconds:.0f} % of a core; a loop was {late_ms:.0f} ms late"
            to.add("the light agents themselves", figure)


# -- at rest, and with changes -----------------------------------------------------------------------------------------


def rest(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Measure an idle fleet."""
    empty = {name: stage.used(name).rss_mb for name in stage.servers}
    _populate(stage)
    window = Window(stage)
    agents = stage.layout.agents
    stage.sleep(options.seconds)
    window.close().judge_cpu(to, 0.15)
    each_us = 1e6 * sum(window.shares().values()) / agents
    to.add("all servers together, for each agent", f"{each_us:.0f} µs a second")
    for name in stage.servers:
        if now := stage.used(name).rss_mb:
            what = f"{name}: its server process has {now:.0f} MB, had {empty[name]:.0f}; for each agent of the fleet"
            grown_kb = (now - empty[name]) * 2**20 / 1000
            to.most(what, grown_kb / agents, 20, "kB", digits=1)
            to.add("  for each of its own sessions", f"{grown_kb / max(1, window.held[name]):.0f} kB")
    to.add("log entries a second", f"{window.grown(lambda numbers: numbers['index']) / window.seconds:.1f}")
    window.judge_calm(to)
    if options.then_kill:
        _lose(stage, options, to, _a_server(stage, leads=False))


def steady(stage: Stage, options: Namespace, to: Verdicts) -> dict[str, float]:
    """Change 1% of the instances each minute."""
    _populate(stage)
    layout = stage.layout
    rate = options.rate or layout.agents * layout.instances / 100 / 60
    window, last_ms = _changes(stage, options, to, rate, lambda name: name != HOT, bar_ms=500)
    window.judge_cpu(to, 0.9)  # one loop cannot use more than a core, however much it lacks
    window.judge_calm(to)
    shares = window.shares()
    leader = next((name for name in shares if window.after[name]["is_leader"]), stage.servers[0])
    return {
        "the leader, % of a core": 100 * shares.pop(leader),
        "a follower, % of a core": 100 * sum(shares.values()) / len(shares),
        "change → all who watch it, median ms": _quantile(last_ms, 0.5),
        "change → all who watch it, p99 ms": _quantile(last_ms, 0.99),
    }


def fanout(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Make occasional changes to one service that all agents watch."""
    _populate(stage)
    window, _ = _changes(stage, options, to, options.rate, HOT.__eq__, bar_ms=100)
    window.judge_cpu(to)
    window.judge_calm(to)


def service(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Make frequent changes to one large service that all agents watch."""
    _populate(stage)
    window, last_ms = _changes(stage, options, to, options.rate, HOT.__eq__)
    window.judge_cpu(to)
    to.most("all servers together", 100 * sum(window.shares().values()), 50, "% of a core", digits=1)
    row_bytes = max(one["counts"].get("row_bytes", 0) for one in window.seen)
    deltas = max(1, row_bytes * len(last_ms) * stage.layout.agents)
    what = f"bytes out, pings and TLS included: {window.bytes / 1e6:.1f} MB; changed rows of {row_bytes} bytes"
    to.most(what, window.bytes / deltas, 3, "×")
    window.judge_calm(to)


def flap(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Toggle a check on 1% of the agents between passing and critical once a second, with flap damping enabled."""
    _populate(stage)
    agents = random.sample(range(stage.layout.agents), max(1, round(stage.layout.agents * (options.share or 0.01))))
    seconds = 2 * math.ceil(options.seconds / 4)
    for when in ("at first", "then"):  # damping sets in after some changes
        window = Window(stage, judges=True)
        plan = [
            (window.began + second + n / len(agents), agent, "own-0", "passing" if second % 2 else "critical", "flaps")
            for second in range(seconds)
            for n, agent in enumerate(agents)
        ]
        stage.tell("change", plan=plan)
        stage.sleep(max(0.0, window.began + seconds - stage.now()))
        entries = window.close().grown(lambda numbers: numbers["index"])
        what = f"{len(agents)} flapping checks {when}, {entries} log entries"
        to.most(what, entries / window.seconds, 20, "a second")
        useless = window.counts["useless"]
        to.add(f"  of {window.counts['deltas']} deltas, those that change only indexes", str(useless), "0", not useless)
        window.judge_cpu(to)
        window.judge_calm(to)


def intention(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Change the intentions of one service for which every agent builds a proxy snapshot."""
    _populate(stage)
    window = Window(stage)
    count = max(1, round(options.seconds * options.rate))
    for n in range(count):
        stage.ask("deny", stamp=f"{STAMP}{n}")
        stage.sleep(max(0.0, window.began + (n + 1) / options.rate - stage.now()))
    _judge_arrivals(stage, window, to, {f"{STAMP}{n}": stage.layout.agents for n in range(count)}, None)
    window.judge_cpu(to)
    window.judge_calm(to)


def _changes(
    stage: Stage, options: Namespace, to: Verdicts, rate: float, of: Callable[[str], bool], bar_ms: float | None = None
) -> tuple[Window, list[float]]:
    """Return changes that set each check to warning once, which avoids flap damping."""
    layout = stage.layout
    agents = range(stage.layout.agents)
    instances = [(n, i, name) for n in agents for i, name in layout.instances_on(n).items() if of(name)]
    count = max(1, round(rate * options.seconds))
    if count > len(instances):
        raise Failure(f"{count} changes need as many instances, and there are {len(instances)}: lower --seconds")
    watchers = Counter(name for n in agents for name in layout.watched_by(n))
    chosen = random.sample(instances, count)
    window = Window(stage)
    plan = [
        (window.began + (k + random.random() / 2) * options.seconds / count, agent, check_id, "warning", f"{STAMP}{k}")
        for k, (agent, check_id, _) in enumerate(chosen)
    ]
    stage.tell("change", plan=plan)
    stage.sleep(max(0.0, window.began + options.seconds - stage.now()))
    expected = {f"{STAMP}{k}": watchers[name] for k, (_, _, name) in enumerate(chosen)}
    return window, _judge_arrivals(stage, window, to, expected, bar_ms)


def _judge_arrivals(
    stage: Stage, window: Window, to: Verdicts, expected: dict[str, int], bar_ms: float | None
) -> list[float]:
    """Close the window, and report the milliseconds until the last watcher saw each change."""
    wanted = sum(expected.values())
    _until(stage, STRAGGLERS_S, lambda: sum(stage.tell("arrived")) >= wanted)
    window.close()
    made = {stamp: at for one in window.seen for stamp, at in one["made"].items()}
    took = {s: [1000 * (at - made[s]) for one in window.seen for at in one["arrivals"].get(s, ())] for s in expected}
    each_ms = [ms for times in took.values() for ms in times]
    last_ms = [max(times) if len(times) >= expected[s] else math.inf for s, times in took.items() if expected[s]]
    to.add(f"{len(expected)} changes, deliveries", str(len(each_ms)), str(wanted), len(each_ms) == wanted)
    to.add("change → one who watches it", _spread(each_ms, "ms"))
    bar = () if bar_ms is None else (f"p99 ≤ {bar_ms:g} ms", _quantile(last_ms, 0.99) <= bar_ms)
    to.add("change → all who watch it", _spread(last_ms, "ms"), *bar)
    return last_ms


# -- faults ------------------------------------------------------------------------------------------------------------


def kill_server(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Kill a follower with SIGKILL."""
    _populate(stage)
    _lose(stage, options, to, _a_server(stage, leads=False))


def kill_leader(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Kill the leader with SIGKILL."""
    _populate(stage)
    _lose(stage, options, to, _a_server(stage, leads=True))


def _lose(stage: Stage, options: Namespace, to: Verdicts, server: str) -> None:
    health = stage.ask("health")
    held = sum(one.get(server, 0) for one in stage.tell("where"))
    window = Window(stage)
    stage.kill(server)
    stage.ask("set_beacons", not_at=server)
    bar_s = 30 if stage.layout.watches_nodes or stage.layout.agents > 2000 else 10
    _judge_views(stage, options, to, f"{server} is killed with {held} sessions", window.began, bar_s)
    stage.sleep(max(0.0, window.began + options.watch_s - stage.now()))
    _judge_fault(stage, to, window.close(), health, has_bars=True)


def sick_server(stage: Any, options: Namespace, to: Verdicts) -> None:
    """Hang the disk of the follower with the most agents, while each agent holds a lock."""
    _populate(stage)
    stage.tell("lock")
    _monitor_locks(stage)
    stage.tell("prepare_to_move")
    server = _a_server(stage, leads=False)
    health = stage.ask("health")
    held = sum(one.get(server, 0) for one in stage.tell("where"))
    window = Window(stage)
    stage.fleet.disks[server].slow(HUNG_MS)
    stage.ask("write_megabyte", not_at=server)
    stage.ask("set_beacons", not_at=server)
    stage.tell("begin_reads")
    _judge_views(stage, options, to, f"the disk of {server} hangs with {held} sessions", window.began, 10)
    failed = sum(stage.tell("failed_reads"))
    to.add("default reads that failed meanwhile", str(failed), "0", not failed)
    stage.sleep(max(0.0, window.began + options.watch_s - stage.now()))
    window.close()
    to.add(f"agents that still use {server}", str(window.held[server]), "0", not window.held[server])
    to.add("new connections", str(window.counts["sessions"]))
    lost = stage.layout.agents - stage.ask("locks_held")
    to.add("locks that were lost", str(lost), "0", not lost)
    _judge_leases(stage, to)
    _judge_fault(stage, to, window, health, has_bars=True)


def leases(stage: Any, options: Namespace, to: Verdicts) -> None:
    """Let each agent hold a lock, and compare the leader's CPU use without and with the agents' leases."""
    _populate(stage)
    stage.tell("lock")
    leader = _a_server(stage, leads=True)
    before = Window(stage)
    stage.sleep(options.seconds)
    before.close().judge_cpu(to)
    _monitor_locks(stage)
    after = Window(stage)
    stage.sleep(options.seconds)
    after.close().judge_cpu(to)
    growth = after.shares()[leader] / before.shares()[leader] - 1
    to.most("the leases raise the leader's CPU use by", 100 * growth, 15, "%", digits=0)
    _judge_leases(stage, to)
    after.judge_calm(to)


def _monitor_locks(stage: Any) -> None:
    stage.tell("monitor_locks")
    stage.sleep(5)


def _judge_leases(stage: Any, to: Verdicts) -> None:
    failed = sum(stage.tell("failed_monitors"))
    to.add("holders whose lease expired", str(failed), "0", not failed)


def restart(stage: Any, options: Namespace, to: Verdicts) -> None:
    """Kill all servers with SIGKILL and restart them."""
    _populate(stage)
    health = stage.ask("health")
    window = Window(stage)
    servers = list(stage.servers)
    for do in (stage.kill, stage.start, window.restarted):
        for server in servers:
            do(server)
    stage.ask("set_beacons")
    _judge_views(stage, options, to, "all servers are killed and started", window.began)
    stage.sleep(max(0.0, window.began + options.watch_s - stage.now()))
    _judge_fault(stage, to, window.close(), health)


def cut(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Drop all packets of 30% of the agents for --seconds."""
    _populate(stage)
    health = stage.ask("health")
    window = Window(stage)
    count = round(stage.layout.agents * (options.share or 0.3))
    stage.cut(count)
    stage.ask("set_beacons", last=True)
    stage.sleep(max(0.0, window.began + options.seconds - stage.now()))
    failed = sum(status != "passing" for status, _ in stage.ask("health").values())
    to.add(f"of {count} nodes that are cut off, failed after {stage.now() - window.began:.0f} s", str(failed))
    stage.cut(0)
    healed = stage.now()
    _judge_views(stage, options, to, "the network is healed", healed)
    is_well = _until(stage, options.patience, lambda: _all_pass(stage), every_s=1.0)
    to.add("  until all nodes pass", f"{stage.now() - healed:.1f} s", "all", is_well)
    _judge_fault(stage, to, window.close(), {name: one for name, one in health.items() if _number(name) >= count})


def stall(stage: Any, options: Namespace, to: Verdicts) -> None:
    """Give half of the agents' processes no CPU time for --seconds, as on overloaded hosts."""
    _populate(stage)
    health = stage.ask("health")
    window = Window(stage)
    processes = math.ceil(len(stage.workers) * (options.share or 0.5))
    stage.stall(processes, options.seconds)
    resumed = stage.now()
    stage.ask("set_beacons")
    _judge_views(stage, options, to, f"{processes} of {len(stage.workers)} processes of agents run again", resumed)
    _judge_fault(stage, to, window.close(), health)


def _judge_views(
    stage: Stage, options: Namespace, to: Verdicts, what: str, since: float, bar_s: float | None = None
) -> None:
    took = [at - since for ends in stage.tell("current", until=since + options.patience) for at in ends]
    took += [math.inf] * (stage.layout.agents - len(took))
    bar = "all" if bar_s is None else f"≤ {bar_s:g} s"
    to.add(f"{what}: until views are current", _spread(took, "s"), bar, max(took) <= (bar_s or options.patience + 1))


def _judge_fault(stage: Stage, to: Verdicts, window: Window, before: dict[str, Any], has_bars: bool = False) -> None:
    """Check the recovery from a failure. `before` is the earlier health of the unaffected nodes."""
    after = stage.ask("health")
    failed = sum(after.get(name) != one for name, one in before.items())
    full = window.counts["full"]
    to.add(f"live nodes that were failed within {window.seconds:.0f} s", str(failed), "0", not failed)
    figure = f"{full}; {window.counts['resumed']} resumed; {window.bytes / 1e6:.1f} MB were sent in all"
    to.add("full answers of watches", figure, *(("0", not full) if has_bars else ()))
    each = window.counted("watch_bytes_resumed") / max(1, window.counts["resumed"])
    to.add("  bytes of a resumed one", f"{each:.0f}")
    to.add("probe rounds; answered", f"{window.counted('probe_rounds')}; {window.counted('probe_rounds_answered')}")
    window.judge_cpu(to)
    window.judge_calm(to, has_fault=True)


# -- all at once -------------------------------------------------------------------------------------------------------


def cold(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Start all agents within --seconds; each enrolls, registers and watches."""
    stage.tell("make_keys")
    window = Window(stage)
    agents = stage.layout.agents
    ends = stage.tell("start", at_once=agents, over_s=options.seconds, is_cold=True)
    to.add("until enrolled and registered", _spread([at - window.began for one in ends for at in one], "s"))
    stage.tell("watch", at_once=agents)
    to.add("until all have their views", f"{stage.now() - window.began:.1f} s")
    is_well = _until(stage, options.patience, lambda: _all_pass(stage), every_s=1.0)
    to.add("until all nodes pass", f"{stage.now() - window.began:.1f} s", "all", is_well)
    _judge_work(stage, to, window.close())


def certificates(stage: Stage, options: Namespace, to: Verdicts) -> None:
    """Rotate the cluster CA: every node trusts the new one, gets a certificate from it, and drops the previous one."""
    _populate(stage)
    health = stage.ask("health")
    former = stage.ask("act", kind="cluster-ca.status")["ca"]
    window = Window(stage)
    stage.ask("act", kind="cluster-ca.rotate")

    def is_over() -> bool:
        status = stage.ask("act", kind="cluster-ca.status")
        return status["ca"] != former and not status["step"]

    is_done = _until(stage, options.patience, is_over, every_s=0.5)
    to.add("until the former CA is trusted no more", f"{stage.now() - window.began:.1f} s", "done", is_done)
    _judge_work(stage, to, window.close())
    failed = sum(health[name] != one for name, one in stage.ask("health").items())
    to.add("live nodes that were failed", str(failed), "0", not failed)


def _judge_work(stage: Stage, to: Verdicts, window: Window) -> None:
    agents = stage.layout.agents
    entries = window.grown(lambda numbers: numbers["index"])
    figure = f"{1000 * sum(window.cpu_s.values()) / agents:.1f} ms, {entries / agents:.1f} log entries"
    to.add("all servers together, for each agent", f"{figure}, {window.bytes / agents / 1000:.0f} kB sent")
    window.judge_cpu(to)
    window.judge_calm(to, has_fault=True)


def catalog(stage: Any, options: Namespace, to: Verdicts) -> None:
    """Write a large catalog of nodes without agents, then kill and restart a follower."""
    empty = {name: stage.used(name).rss_mb for name in stage.servers}
    _populate(stage)
    count = options.filled
    window = Window(stage)
    stage.ask("fill", first=0, last=count, services=max(1, count // 100), per_node=20)
    to.add(f"{count} instances in {count // 100} services are written in", f"{window.close().seconds:.1f} s")
    window.judge_cpu(to)
    _judge_steps(window, to, stage.servers, "meanwhile")
    for name in stage.servers:
        now = stage.used(name).rss_mb
        to.most(
            f"{name}: {(now - empty[name]) * 2**20 / count:.0f} bytes an instance; its server process",
            now,
            2000,
            "MB",
            digits=0,
        )
    follower = _a_server(stage, leads=False)
    window = Window(stage)
    index = max(stage.metrics(name)["index"] for name in stage.servers)
    stage.kill(follower)
    stage.start(follower)
    window.restarted(follower)
    is_back = _until(stage, options.patience, lambda: stage.metrics(follower)["index"] >= index, every_s=0.2)
    to.most(
        f"{follower} is killed and started: until it has all", stage.now() - window.began if is_back else math.inf, 30
    )
    to.add("  processor time of that; its server process", "{:.1f} s; {:.0f} MB".format(*stage.used(follower)))
    stage.ask("fill", first=0, last=count // 100, services=max(1, count // 100), per_node=20, status="warning")
    stage.sleep(options.seconds)
    others = [name for name in stage.servers if name != follower]
    _judge_steps(window.close(), to, others, "during that, 1 % of changes, and rest")
    to.add(f"{follower}: its longest step since the start", f"{window.after[follower]['steps']['longest_ms']:.0f} ms")
    window.judge_calm(to, has_fault=True)


def _judge_steps(window: Window, to: Verdicts, servers: list[str], when: str) -> None:
    for name in servers:
        over, longest = window.steps_over(name, 5.0)
        to.add(f"{name}: steps over 5 ms {when}", f"{over}, none over {longest} ms", "0", not over)


# -- shared ------------------------------------------------------------------------------------------------------------


def _populate(stage: Stage) -> None:
    began = stage.now()
    stage.populate()
    if not _until(stage, 120, lambda: _all_pass(stage), every_s=1.0):
        raise Failure("the agents have started, and 120 s later some nodes still do not pass")
    servers_s = sum(stage.used(name).cpu_s for name in stage.servers)
    cost = f"{servers_s:.0f} s of processor time at the servers, {stage.agents_used()[0]:.0f} s at the agents"
    print(f"{stage.layout.agents} agents are up after {stage.now() - began:.0f} s; {cost}", file=sys.stderr)


def _all_pass(stage: Stage) -> bool:
    return sum(status == "passing" for status, _ in stage.ask("health").values()) == stage.layout.agents


def _a_server(stage: Stage, *, leads: bool) -> str:
    """Return the leader, or the follower or read replica with the most connections."""
    numbers = {name: stage.metrics(name) for name in stage.servers}
    if not (such := [name for name in numbers if numbers[name]["is_leader"] == leads]):
        raise Failure("the servers have no leader")
    return max(such, key=lambda name: numbers[name]["connections"])


def _until(stage: Stage, within_s: float, look: Callable[[], bool], every_s: float = 0.1) -> bool:
    ends = stage.now() + within_s
    while not look():
        if stage.now() > ends:
            return False
        stage.sleep(every_s)
    return True


def _number(name: str) -> int:
    return int(name.rpartition("-")[2])


def _quantile(values: Sequence[float], share: float) -> float:
    return sorted(values)[math.ceil(share * len(values)) - 1] if values else math.inf


def _spread(values: Sequence[float], unit: str) -> str:
    shown = (f"{name} {_quantile(values, share):.1f}" for name, share in (("p50", 0.5), ("p99", 0.99), ("most", 1)))
    return f"{', '.join(shown)} {unit}"
