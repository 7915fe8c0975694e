"""One measurement of all requests, at a server's agent and at a client agent, with ACLs and default deny.

The DNS token reads the whole catalog, so both agents watch the names of all services. One client sends one request at a
time to each. A count is the median of 40 requests, and includes the work after the response. Resuming a coroutine or a
generator counts as a call. Timers, eviction, garbage collection, and time in C or in the kernel are not counted.
"""

import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from bench.cost.counters import SAMPLES, WARM_UP, Cost, Counters, counting_environment
from bench.cost.workload import Application, fill
from bench.processes import Fleet

#: "new" has the API of current Consul, and the offline settings of `rostra init`.
PROFILES: dict[str, dict[str, Any]] = {
    "defaults": {},
    "new": {"consul_api": "1.22", "offline_start": {"mesh": True, "http": True}},
}
_TOKEN = "management"
_TOKENS = dict.fromkeys(("initial_management", "agent", "dns"), _TOKEN)
_ACL = {"enabled": True, "default_policy": "deny", "tokens": _TOKENS}
_AGENTS = {"leader": "s1", "client": "c1"}


def measure(profile: str, network: str, keep: bool = False) -> dict[str, Cost]:
    """Start a cluster on the addresses that begin with `network`, and return the cost of each row."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        fleet = Fleet(
            servers=1,
            prefix=network,
            extra={"acl": _ACL, **PROFILES[profile]},
            environments=lambda name: counting_environment(directory),
            keep=keep,
            log_level="warn",
            token=_TOKEN,
        )
        stack.enter_context(fleet)
        token = fill(fleet["s1"], WARM_UP + SAMPLES)
        requests = {}
        for role, name in _AGENTS.items():
            application = stack.enter_context(closing(Application(fleet[name], token)))
            requests[role] = application.prepare()
        counters = Counters(directory, fleet["s1"].tree() + fleet["c1"].tree())
        counters.start()
        return {
            f"{kind} ({role})": counters.cost(requests[role][kind]) for kind in requests["leader"] for role in _AGENTS
        }
