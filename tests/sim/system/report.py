"""Sums up runs: what happened, what was excused, and what never happened."""

import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence

from tests.sim.system import automatic_actions
from tests.sim.system.world import Record
from tests.support.generated import requests, settings


def line(record: Record) -> str:
    result = "ok"
    if violation := record.violation:
        result = f"BROKEN at {violation.at_s:.0f} s: {_summary(violation.detail)}"
    return f"seed {record.seed}: {record.digest}, {record.simulated_s:.0f} s in {record.cpu_s:.1f} s of CPU: {result}"


def totals(records: Sequence[Record], *, is_long: bool) -> str:
    """`is_long` names everything that never happened, which is otherwise only counted."""
    counts = sum((record.counts for record in records), Counter())
    simulated_s = sum(record.simulated_s for record in records)
    cpu_s = sum(record.cpu_s for record in records)

    def section(name: str) -> dict[str, int]:
        return {key: count for (one, key), count in sorted(counts.items()) if one == name}

    def counted(name: str) -> str:
        return ", ".join(f"{key} {count}" for key, count in section(name).items()) or "none"

    def missing(everything: Iterable[str], seen: Iterable[str]) -> str:
        names = [name for name in everything if name not in seen]
        return f"{len(names)} of {len(list(everything))}" + (f": {'; '.join(names)}" if is_long and names else "")

    acted = automatic_actions.acted(section("log"))
    rows = {
        "failed seeds": ", ".join(map(str, sorted({record.seed for record in records if record.violation}))) or "none",
        "faults": counted("fault"),
        "lock clients": counted("lock client"),
        "progress": counted("progress"),
        "excused": counted("excused"),
        "routes without a successful generated request": missing(requests.routes(), section("route")),
        "settings never drawn": missing(settings.drawable(), section("setting")),
        "automatic actions that never acted": missing(automatic_actions.IN_REACH, acted),
    }
    rate = simulated_s / max(cpu_s, 1e-9)
    head = f"{len(records)} runs: {simulated_s / 60:.0f} simulated minutes, {rate:.1f} for each CPU minute"
    lines = [
        textwrap.fill(text, 120, initial_indent=f"  {name}: ", subsequent_indent="    ") for name, text in rows.items()
    ]
    return "\n".join([head, *lines])


def _summary(detail: str) -> str:
    """Return the first line of a violation's detail, and the last one if it is a traceback."""
    first, *others = detail.strip().splitlines()
    return first[:240] + (f" … {others[-1][:160]}" if "File " in detail else "")
