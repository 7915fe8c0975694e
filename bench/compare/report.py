"""Results as a line of progress, as JSON lines, and as the Markdown tables of docs/benchmarks.md."""

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from statistics import median

from bench.compare.alternate import REGRESSION_RATIO
from bench.compare.row import PER_S, Result
from bench.compare.samples import Sample


def progress(result: Result) -> str:
    if note := _note(result):
        return f"{result.row.name:<28}{note}"
    sides = [
        f"{side} {_value(samples, result.row.unit)} (p99 {_p99(samples)} ms, CPU {_cpu(samples)} µs)"
        for side, samples in result.samples.items()
    ]
    ratios = f"  ratio {_ratio(result)}  floor {_floor(result)}" if result.ratios else ""
    target = f"  target {_target(result)}" if result.ratios and result.target else ""
    return f"{result.row.name:<28}{'  '.join(sides)}{ratios}{target}"


def json_line(result: Result) -> str:
    row = result.row
    samples = {side: [asdict(sample) for sample in samples] for side, samples in result.samples.items()}
    about = {"row": row.name, "title": row.title, "unit": row.unit, "ratio": result.ratio, "target": result.target}
    about["floor"] = result.floor
    return json.dumps(about | {"skipped": result.skipped, "invalid": result.problem, "samples": samples})


def markdown(results: Sequence[Result], sides: Sequence[str]) -> str:
    """Return one table for the rows beside the other side, and one for the rows beside Envoy."""
    tables = (
        ([result for result in results if not result.row.peer], sides),
        ([result for result in results if result.row.peer], [sides[0], "Envoy"]),
    )
    return "\n".join(_table(rows, names) for rows, names in tables if rows)


def _table(results: Sequence[Result], sides: Sequence[str]) -> str:
    header = ["Measurement", *sides, "Ratio (range)", "Floor", "Target", "p99, ms", "CPU per request, µs"]
    lines = [header, ["---"] * len(header)]
    for result in results:
        cells = [f"**{note}**"] if (note := _note(result)) else _cells(result)
        lines.append([result.row.title, *cells, *[""] * (len(header) - len(cells) - 1)])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def _cells(result: Result) -> list[str]:
    sides = list(result.samples.values())
    values = [_value(samples, result.row.unit) for samples in sides]
    if result.ratio and min(result.ratio, 1 / result.ratio) < REGRESSION_RATIO:
        better = 0 if result.ratio >= 1 else 1
        values[better] = f"**{values[better]}**"
    details = [" / ".join(map(_p99, sides)), " / ".join(map(_cpu, sides))]
    return [*values, _ratio(result), _floor(result), _target(result), *details]


def _note(result: Result) -> str:
    if result.skipped:
        note = f"skipped: {result.skipped}"
    elif result.problem:
        note = f"INVALID: {result.problem}"
    else:
        note = ""
    return " ".join(note.replace("|", "/").split())


def _value(samples: Sequence[Sample], unit: str) -> str:
    text = _median(sample.value for sample in samples) + ("" if unit == PER_S else f" {unit}")
    if failed := sum(sample.details.get("failed_requests", 0) for sample in samples):
        text += f", {failed / len(samples):,.0f} failed requests"
    return text


def _p99(samples: Sequence[Sample]) -> str:
    return _median(sample.p99_ms for sample in samples)


def _cpu(samples: Sequence[Sample]) -> str:
    return _median(sample.cpu_us for sample in samples)


def _ratio(result: Result) -> str:
    ratios = result.ratios
    spread = f" ({_number(min(ratios))} to {_number(max(ratios))})" if len(ratios) > 1 else ""
    return _median(ratios) + spread


def _floor(result: Result) -> str:
    return f"{result.floor:g}{', REGRESSED' if result.has_regressed else ''}"


def _target(result: Result) -> str:
    if result.target is None:
        return ""
    return f"{result.target:g}{', not reached' if result.is_missed else ''}"


def _median(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return _number(median(known)) if known else "–"


def _number(value: float) -> str:
    if value >= 100:
        return f"{value:,.0f}"
    if value >= 10:
        return f"{value:.1f}"
    return f"{value:.2f}"
