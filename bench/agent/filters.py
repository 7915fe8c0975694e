"""Measure what `?filter=` adds to a read of 100 healthy instances at a client agent.

    python -m bench.agent.filters [--seconds 1] [--turns 5]

The filter matches all rows, so both responses have the same length. Needs wrk. Exits with 1 if a target is missed.
"""

import subprocess
import sys
from urllib.parse import quote

from bench.agent.acl import Load
from bench.processes import HTTP, Failure, Fleet, Node, Verdicts, guarded, median, parser

INSTANCES = 100
PLAIN = "/v1/health/service/web?passing"
FILTERED = PLAIN + "&filter=" + quote('"bench" in Service.Tags and Service.Meta.version == "1"')


def rate(node: Node, path: str, seconds: int) -> float:
    argv = ["wrk", "-t1", "-c64", f"-d{seconds}s", f"http://{node.address}:{HTTP}{path}"]
    per_second, refused = Load.rate(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True))
    if refused or len(node.get(path)) != INSTANCES:
        raise Failure(f"{path} is not answered with all instances")
    return per_second


def main() -> int:
    flags = parser(__doc__)
    flags.add_argument("--seconds", type=int, default=1)
    flags.add_argument("--turns", type=int, default=5)
    options = flags.parse_args()
    verdicts = Verdicts("A filter")
    with Fleet(prefix=options.network, keep=options.keep) as fleet:
        agent = fleet["c1"]
        for i in range(INSTANCES):
            service = {"Service": "web", "Port": 80, "Tags": ["bench"], "Meta": {"version": "1"}}
            agent.put("/v1/catalog/register", {"Node": f"n{i}", "Address": f"10.0.0.{i + 1}", "Service": service})
        turns = [[rate(agent, path, options.seconds) for path in (PLAIN, FILTERED)] for _ in range(options.turns)]
    share = median([filtered / plain for plain, filtered in turns])
    verdicts.add("without", f"{median([plain for plain, _ in turns]):,.0f} a second")
    verdicts.add("with", f"{share:.2f} of that", "≥ 0.8", share >= 0.8)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=600))
