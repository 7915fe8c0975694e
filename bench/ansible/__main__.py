"""Measure what the play `site` costs for each agent, and compare the counts with their budgets. It needs root.

python -m bench.ansible [--fleet HOSTS] [--limit HOSTS] [--only-controller]
"""

import argparse
import json
import re
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.lab import hosts
from tests.lab.stand_ins import stand_ins
from tests.support.lab.builds import built
from tests.support.lab.collection import RELEASED, TREES, Ansible, installed, released_collection
from tests.support.lab.plays import play

SMALL_FLEET = 20
#: The controller's budget, as a multiple of Ansible's floor. A small run mostly shows the fixed cost, and has none.
FLOORS_MAX = 2.5
#: Creates the agent tokens that stand-ins would have got by joining.
CREATE_TOKENS = """
import json, sys, urllib.request
headers = {"X-Consul-Token": open("/etc/rostra/management-token").read().strip()}
for number in range(int(sys.argv[1])):
    body = json.dumps({"Description": f"agent of x{number}, a stand-in"}).encode()
    urllib.request.urlopen(urllib.request.Request("http://127.0.0.1:8500/v1/acl/token", body, headers, method="PUT"))
"""


class Counts(NamedTuple):
    tasks: int
    modules: int
    on_server: int


BUDGETS = {"first installation": Counts(25, 8, 0), "no change": Counts(15, 3, 0)}


@contextmanager
def cluster() -> Iterator[Ansible]:
    """Provide a booted server and four bare agents."""
    directory = Path(tempfile.mkdtemp(prefix="rostra-lab-"))
    lab = hosts.Lab(directory, hosts.root_tree(TREES))
    try:
        about = {name: {"ansible_host": lab.add(name).address} for name in ("s1", "a1", "a2", "a3", "old")}
        children = {"rostra_servers": {"hosts": {"s1": about.pop("s1")}}, "rostra_agents": {"hosts": about}}
        common = {"ansible_user": "root", "ansible_python_interpreter": "/usr/bin/python3"}
        common["rostra_wheelhouse"] = str(built("wheelhouse"))
        ansible = Ansible(lab, {"all": {"vars": common, "children": children}}, timeout_s=7200)
        installed(lab)
        play(ansible, "site", "--limit=s1")
        yield ansible
    finally:
        lab.close()
        shutil.rmtree(directory, ignore_errors=True)


def tasks_of(host: str, output: str) -> int:
    """Return how many tasks a host has run or skipped."""
    recap = re.search(rf"(?m)^{host} +: ok=(\d+).* skipped=(\d+)", output)
    assert recap, output
    return int(recap[1]) + int(recap[2])


def run_site(ansible: Ansible, *names: str) -> tuple[Counts, float]:
    """Return the tasks and CPU time of the last host, which runs no task for the others, and all modules of the run."""
    last = ansible.lab.hosts[names[-1]]
    cpu_before_s = last.cpu_s()
    output = play(ansible, "site", "-vvv", f"--limit={','.join(names)}").stdout
    cpu_s = last.cpu_s() - cpu_before_s
    addresses = re.findall(r"(?m)^<([\d.]+)> SSH: EXEC .*/usr/bin/python3", output)
    on_server = addresses.count(ansible.lab.hosts["s1"].address)
    return Counts(tasks_of(last.name, output), len(addresses), on_server), cpu_s


def per_agent(ansible: Ansible) -> tuple[Counts, float]:
    """Return what a second agent adds to a run."""
    one, cpu_s = run_site(ansible, "a1")
    two = run_site(ansible, "a2", "a3")[0]
    return Counts(two.tasks, two.modules - one.modules, two.on_server - one.on_server), cpu_s


def controller_cpu_s(ansible: Ansible, count: int, limit: int) -> tuple[float, float]:
    """Return the controller's CPU time per host on `limit` of `count` stand-ins, for a run that changes nothing.

    The second result is Ansible's floor: a play with as many tasks and modules for each host, which are all trivial.
    """
    inventory: dict[str, Any] = ansible.inventory["all"]["children"]
    inventory["rostra_agents"] = stand_ins(ansible.lab.directory, count, are_enrolled=True)

    def measure(playbook: str) -> tuple[float, int]:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        output = play(ansible, playbook, f"--limit=rostra_agents[0:{limit - 1}]").stdout
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        return cpu_s / limit, tasks_of(f"x{limit - 1}", output)

    site_s, tasks = measure("site")
    modules = BUDGETS["no change"].modules
    trivial = [{"command": "true"}] * modules + [{"set_fact": {"trivial": True}}] * (tasks - modules)
    floor = ansible.lab.directory / "floor.json"
    floor.write_text(json.dumps([{"hosts": "rostra_agents", "gather_facts": False, "tasks": trivial}]))
    return site_s, measure(str(floor))[0]


def measure_agents(ansible: Ansible) -> list[str]:
    """Print what the play costs for a real agent, and return the counts that are over budget."""
    overruns = []
    measured = {run: per_agent(ansible) for run in BUDGETS}
    installed(ansible.lab, released_collection(ansible.lab))
    released_cpu_s = {run: run_site(ansible, "old")[1] for run in BUDGETS}
    installed(ansible.lab)
    for run, (counts, cpu_s) in measured.items():
        print(f"Per agent, {run}")
        for name, count, budget in zip(Counts._fields, counts, BUDGETS[run], strict=True):
            print(f"  {name.replace('_', ' a '):12}{count:4} of {budget}")
            if count > budget:
                overruns.append(f"{run}: {name}")
        share = cpu_s / released_cpu_s[run]
        print(f"  host CPU  {cpu_s:6.1f} s, {share:.2f} of {released_cpu_s[run]:.1f} s with {RELEASED}", flush=True)
    return overruns


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fleet", type=int, default=1000, help="the stand-ins of the large inventory; 0 leaves it out")
    parser.add_argument("--limit", type=int, help="how many of them the play runs on; default: all")
    parser.add_argument("--only-controller", action="store_true", help="leave out the measurements on real agents")
    options = parser.parse_args()
    if lacking := hosts.why_not():
        parser.error(f"the lab {lacking}")
    overruns = []
    with cluster() as ansible:
        if not options.only_controller:
            overruns += measure_agents(ansible)
        if options.fleet:
            ansible.lab.hosts["s1"].said("python3", "-c", CREATE_TOKENS, str(max(options.fleet, SMALL_FLEET)))
            for count in (SMALL_FLEET, options.fleet):
                limit = min(count, options.limit or count)
                cpu_s, floor_s = controller_cpu_s(ansible, count, limit)
                print(
                    f"Controller CPU per host, on {limit} of {count} inventory hosts: {cpu_s:.2f} s,"
                    f" {cpu_s / floor_s:.1f} times the floor of {floor_s:.2f} s",
                    flush=True,
                )
                if limit > SMALL_FLEET and cpu_s > FLOORS_MAX * floor_s:
                    overruns.append("controller CPU")
    if overruns:
        print(f"Over budget: {', '.join(overruns)}", file=sys.stderr)
    return 1 if overruns else 0


if __name__ == "__main__":
    sys.exit(main())
