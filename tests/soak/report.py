"""Print the verdict on a soak run as Markdown, and write it and the plots to the run's directory.

    python -m tests.soak.report [build/soak]

Exits with 1 if the run has failed or is still in progress.
"""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.soak.records import FILE_NAME, read_records
from tests.soak.verdict import LIMITED, MEASURES, Change, Verdict

MIB = 1 << 20


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("directory", type=Path, nargs="?", default=Path("build/soak"), help="default build/soak")
    directory = parser.parse_args().directory
    if not (directory / FILE_NAME).is_file():
        parser.error(f"{directory} has no {FILE_NAME}; name the output directory of `make soak`")
    return report(directory)


def report(directory: Path) -> int:
    """Print the verdict, write `verdict.md` and `plots.png`, and return the exit status."""
    verdict = Verdict(read_records(directory))
    text = "".join(f"{line}\n" for line in markdown(verdict))
    print(text, end="", flush=True)
    (directory / "verdict.md").write_text(text)
    plot(verdict, directory / "plots.png")
    return 1 if verdict.problems else 0


def markdown(verdict: Verdict) -> Iterator[str]:
    """Yield the lines of the report. A cell of the table has the final median, and its growth since the baseline."""
    cells = {(change.process, change.measure): _cell(change) for change in verdict.changes}
    yield f"| Process | {' | '.join(MEASURES.values())} |"
    yield "| --- " * (len(MEASURES) + 1) + "|"
    for process in sorted(verdict.samples):
        yield f"| {process} | {' | '.join(cells.get((process, measure), '') for measure in MEASURES)} |"
    yield ""
    samples = [sample for each in verdict.samples.values() for sample in each]
    for measure, title in LIMITED.items():
        if sizes := [(sample[measure], sample[f"{measure}_max"]) for sample in samples if measure in sample]:
            size, limit = max(sizes)
            yield f"- Largest {title.lower()}: {_amount(measure, size)} (limit {_amount(measure, limit)})."
    mesh_calls = sum(count for activity, count in verdict.done.items() if activity.startswith("mesh_"))
    mesh_failures = sum(failure["activity"].startswith("mesh_") for failure in verdict.failures)
    yield f"- Duration: {verdict.duration_s / 60:.0f} minutes, with {len(verdict.faults)} injected faults."
    yield f"- Mesh calls: {mesh_calls:,} succeeded, {mesh_failures:,} failed."
    yield (
        f"- All activities: {sum(verdict.done.values()):,} succeeded, {len(verdict.failures):,} failed "
        f"({len(verdict.unexpected_failures):,} outside injected faults)."
    )
    yield f"- Verdict: {'failed' if verdict.problems else 'passed'}."
    yield from (f"  - {problem}" for problem in verdict.problems)


def plot(verdict: Verdict, path: Path) -> None:
    """Draw one chart per measure, with one line per process."""
    from matplotlib.figure import Figure  # here, because it takes a second to import

    measures = MEASURES | LIMITED
    figure = Figure(figsize=(14, 14), layout="constrained")
    lines = {}
    for axes, (measure, title) in zip(figure.subplots((len(measures) + 1) // 2, 2).flat, measures.items()):
        unit = MIB if measure.endswith("_bytes") else 1
        for number, (process, samples) in enumerate(sorted(verdict.samples.items())):
            if points := [(one["t"] / 60, one[measure] / unit) for one in samples if measure in one]:
                style = {"color": f"C{number}", "linestyle": "-" if number < 10 else "--", "linewidth": 1}
                (lines[process],) = axes.plot(*zip(*points), **style)
        axes.axvline(verdict.duration_s / 120, color="gray", linestyle=":")
        axes.set(title=f"{title} (MiB)" if unit == MIB else title, xlabel="minutes", ylim=(0, None))
    figure.legend(lines.values(), lines.keys(), loc="outside upper center", ncols=6)
    figure.savefig(path)


def _cell(change: Change) -> str:
    text = f"{_amount(change.measure, change.after)} ({change.growth:+.1%})"
    return f"**{text}**" if change.is_excessive else text


def _amount(measure: str, value: float) -> str:
    if not measure.endswith("_bytes"):
        return f"{value:,.0f}"
    return f"{value / MIB:.1f} MiB" if value >= MIB else f"{value / 1024:.0f} KiB"


if __name__ == "__main__":
    sys.exit(main())
