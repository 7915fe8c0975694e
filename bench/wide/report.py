"""The results as Markdown, which is also what the terminal shows, and as JSON lines."""

import json
from collections.abc import Sequence
from dataclasses import asdict

from bench.wide.results import GROUPS, RATIO_MIN, Clock, Growth, Result, Timing, growths, mean, ranked, ratios_of
from bench.wide.table.declarations import declaration_of

_RANKED_COLUMNS = ("Wall ratio", "CPU ratio", "Rostra wall", "Consul wall", "Rostra CPU", "Consul CPU", "Bytes")
_GROWTH_COLUMNS = ("Time growth", "Result growth", "Small", "Large", "Bytes")


def markdown(results: Sequence[Result], clock: Clock, rows_max: int | None = None) -> str:
    """Return the report. With `rows_max`, it has only that many of the worst rows, and of Rostra's own rows."""
    rated = ranked(results, clock)
    low = [result for ratio, result in rated if ratio < RATIO_MIN]
    own = growths(results, clock)
    flagged = [growth for growth in own if growth.is_flagged(clock)]
    others = [growth for growth in own if not growth.is_flagged(clock)]
    invalid = [(one.size, one.row.mode, one.row.name, one.problem) for one in results if one.problem]
    sections = {
        f"Beside Consul, the worst {clock} time first": _ranking([result for _, result in rated[:rows_max]]),
        "Geometric means": _means(results),
        f"Rows below {RATIO_MIN}: {len(low)} of {len(rated)}": _ranking(low),
        f"Rostra's own rows whose {clock} time grows faster than their result": _growth(flagged, clock),
        "Rostra's other own rows": _growth(others[:rows_max], clock),
        "Invalid rows": _table(("Size", "Mode", "Row", "Problem"), invalid),
    }
    legend = (
        "A ratio is Consul's time divided by Rostra's. Times are medians in ms. Bytes are those of Rostra's result."
    )
    return "\n\n".join([legend, *(f"## {title}\n\n{table}" for title, table in sections.items())]) + "\n"


def json_line(result: Result) -> str:
    row = result.row
    return json.dumps(
        {
            "row": row.name,
            "declaration": declaration_of(row.case.step),
            "mode": row.mode,
            "size": result.size,
            "rostra": result.rostra and asdict(result.rostra),
            "consul": result.consul and asdict(result.consul),
            "wall_ratio": result.ratio(Clock.WALL),
            "cpu_ratio": result.ratio(Clock.CPU),
            "problem": result.problem,
            "sizes_differ": row.case.sizes_differ,
        }
    )


def progress(result: Result, clock: Clock) -> str:
    outcome = result.problem
    if result.rostra and not outcome:
        ratio = result.ratio(clock)
        outcome = f"{result.rostra.ms(clock):.2f} ms" + (f", ratio {ratio:.2f}" if ratio else "")
    return f"{result.size} {result.row.mode} {result.row.name}: {outcome}"


def _ranking(results: Sequence[Result]) -> str:
    lines = [
        (*_compared(one.rostra, one.consul), one.size, one.row.mode, one.row.name)
        for one in results
        if one.rostra and one.consul
    ]
    return _table((*_RANKED_COLUMNS, "Size", "Mode", "Row"), lines)


def _compared(ours: Timing, theirs: Timing) -> list[str]:
    ratios = [theirs.ms(clock) / ours.ms(clock) for clock in Clock]
    times_ms = [timing.ms(clock) for clock in Clock for timing in (ours, theirs)]
    return [*(f"{value:.2f}" for value in (*ratios, *times_ms)), str(ours.size_bytes)]


def _means(results: Sequence[Result]) -> str:
    lines = []
    for group in GROUPS:
        if count := len(ratios_of(group, results, Clock.WALL)):
            means = [f"{mean(group, results, clock):.2f}" for clock in Clock]
            lines.append((*means, str(group.target or ""), str(count), group.title))
    return _table(("Wall ratio", "CPU ratio", "Target", "Rows", "Group"), lines)


def _growth(found: Sequence[Growth], clock: Clock) -> str:
    lines = []
    for one in found:
        values = (one.of_time(clock), one.of_result, one.small.ms(clock), one.large.ms(clock))
        lines.append((*(f"{value:.2f}" for value in values), str(one.large.size_bytes), one.row.mode, one.row.name))
    return _table((*_GROWTH_COLUMNS, "Mode", "Row"), lines)


def _table(columns: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Return a table whose columns are aligned, except for the last one."""
    if not lines:
        return "None."
    cells = [[" ".join(cell.replace("|", "\\|").split()) for cell in line] for line in (columns, *lines)]
    widths = [max(len(line[at]) for line in cells) for at in range(len(columns) - 1)] + [3]
    cells.insert(1, ["-" * width for width in widths])
    return "\n".join("| " + " | ".join(cell.ljust(width) for cell, width in zip(line, widths)) + " |" for line in cells)
