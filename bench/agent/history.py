"""Measures what history costs writes, the rollback of a large tree, and memory and disk at the history's limits."""

import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from bench.agent.acl import Load
from bench.processes import Failure, Fleet, Node, Verdicts, guarded, median, parser, rss_mb

TREE_KEYS = 20_000
VALUE_BYTES = 128
#: Larger, so that the Raft log is compacted several times in each third of the soak.
SOAK_VALUE_BYTES = 2048
#: For wrk. Every write has a new value, since an unchanged value would add no version.
SCRIPT = """
local n, path, padding = 0
function init(args) path, padding = args[3], string.rep("x", tonumber(args[4]) - 32) end
request = function()
  n = n + 1
  return wrk.format("PUT", string.format(path, n % 1000), nil, string.format("%16d%16d", os.time(), n) .. padding)
end
"""
#: Writes 1,000 keys with a prefix for some seconds, and returns the writes per second.
Write = Callable[[str, float], float]


def delete(node: Node, path: str) -> None:
    status, body, _ = node.ask("DELETE", path, timeout_s=30)
    if status != 200:
        raise Failure(f"DELETE {path}: {status} {body!r}")


def term(node: Node) -> float:
    return max(value for (name, _), value in node.samples().items() if name.endswith("raft_term"))


def write_cost(node: Node, write: Write, seconds: int, turns: int, verdicts: Verdicts) -> None:
    """Compare writes outside and inside an enabled prefix with those of a cluster that has no such prefix."""
    rates: dict[str, list[float]] = {"none": [], "outside": [], "inside": []}
    write("outside", 1)
    write("inside", 1)
    for _ in range(turns):
        rates["none"].append(write("outside", seconds))
        node.put("/v1/rostra/history/prefix/inside/")
        rates["outside"].append(write("outside", seconds))
        rates["inside"].append(write("inside", seconds))
        delete(node, "/v1/rostra/history/prefix/inside/")
    for name, target in (("outside", 0.95), ("inside", 0.75)):
        shares = sorted(after / before for before, after in zip(rates["none"], rates[name]))
        result = f"{median(rates['none']):,.0f} -> {median(rates[name]):,.0f} a second; by turn"
        result += f" {median(shares):.2f} ({shares[0]:.2f} to {shares[-1]:.2f})"
        verdicts.add(f"KV PUT {name} an enabled prefix", result, f"≥ {target}", median(shares) >= target)


def large_rollback(node: Node, verdicts: Verdicts) -> None:
    for first in range(0, TREE_KEYS, 50):
        keys = (f"app/tree/{number}" for number in range(first, first + 50))
        node.put("/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": "eHh4" * 43}} for key in keys])
    node.put("/v1/rostra/history/prefix/app/")
    first_term = term(node)
    delete(node, "/v1/kv/app/tree/?recurse")
    deletion = node.get("/v1/rostra/history/kv/app/tree/?recurse", timeout_s=60)["Versions"][0]["Index"]
    waits = [0.0]
    with ThreadPoolExecutor(1) as pool:
        began = time.monotonic()
        rollback = pool.submit(node.put, f"/v1/rostra/rollback/kv/app/tree/?recurse&to={deletion - 1}")
        while not rollback.done():
            sent = time.monotonic()
            node.put("/v1/kv/app/other", b"%d" % len(waits))
            waits.append(time.monotonic() - sent)
        rollback.result()
    verdicts.add(f"rollback of {TREE_KEYS:,} deleted keys", f"{time.monotonic() - began:.2f} s")
    restored = len(node.get("/v1/kv/app/tree/?keys"))
    verdicts.add("  keys restored", f"{restored:,}", f"{TREE_KEYS:,}", restored == TREE_KEYS)
    verdicts.add("  slowest other write", f"{max(waits):.2f} s")
    verdicts.add("  elections", f"{term(node) - first_term:.0f}", "0", term(node) == first_term)


def disk_mb(node: Node) -> float:
    """Return the size of the data directory without the audit log, which grows up to its own limit."""
    size = 0
    for path in node.data_dir.rglob("*"):
        with suppress(FileNotFoundError):
            size += 0 if path.parent.name == "audit" else path.stat().st_size
    return size / 1e6


def soak(node: Node, write: Write, seconds: int, verdicts: Verdicts) -> None:
    """Write at the limits of count and size, and compare the peaks of the second and the last third."""
    node.put("/v1/rostra/history/limits?size-mib=8&versions=2")
    node.put("/v1/rostra/history/prefix/soak/")
    samples = []
    writes = 0.0
    for second in range(seconds):
        writes += write(f"soak/{second // 3 % 4}", 1)
        history_mb = node.get("/v1/rostra/history/status")["Usage"]["kv"]["Bytes"] / 1e6
        samples.append((history_mb, sum(map(rss_mb, node.tree())), disk_mb(node)))
    verdicts.add("soak at the limits", f"{writes:,.0f} writes")
    third = seconds // 3
    for name, values in zip(("history", "memory of a server", "disk without the audit log"), zip(*samples)):
        before = max(values[third:-third])
        after = max(values[-third:])
        verdicts.add(f"  {name}, peak", f"{before:.1f} -> {after:.1f} MB", "≤ +10%", after <= 1.1 * before)


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--seconds", type=int, default=3, help="duration of each load (default 3)")
    arguments.add_argument("--turns", type=int, default=7, help="repetitions of each load; 0 skips them (default 7)")
    arguments.add_argument("--soak", type=int, default=180, help="seconds of the soak; 0 skips it (default 180)")
    options = arguments.parse_args()
    if shutil.which("wrk") is None:
        raise Failure("no wrk on this machine")
    verdicts = Verdicts("History")
    with tempfile.TemporaryDirectory() as name, Fleet(clients=0, prefix=options.network, keep=options.keep) as fleet:
        node = fleet.leader() or fleet["s1"]
        load = Load(Path(name), SCRIPT)

        def write(prefix: str, seconds: float) -> float:
            work = ("PUT", f"/v1/kv/{prefix}/%d", str(SOAK_VALUE_BYTES if prefix.startswith("soak") else VALUE_BYTES))
            rate, failed = load.rate(load.start(node, work, tokens=Path("/dev/null"), connections=64, seconds=seconds))
            if failed:
                raise Failure(f"{failed} writes below {prefix} failed")
            return rate

        if options.turns:
            write_cost(node, write, options.seconds, options.turns, verdicts)
        large_rollback(node, verdicts)
        if options.soak >= 3:
            soak(node, write, options.soak, verdicts)
    return verdicts.finish()


if __name__ == "__main__":
    sys.exit(guarded(main, within_s=1800))
