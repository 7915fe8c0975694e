"""A row of the comparison, and its result."""

from dataclasses import dataclass, field
from statistics import median

from bench.compare.samples import Sample
from bench.compare.side import Measurement

PER_S = "/s"
_LOWER_IS_BETTER = ("s", "ms", "MB", "%")


@dataclass(frozen=True, slots=True)
class Row:
    """`target` is the ratio to Consul that Rostra aims for. `needs` names programs. `peer` takes Consul's place."""

    name: str
    title: str
    measurement: Measurement
    groups: tuple[str, ...]
    target: float | None = None
    unit: str = PER_S
    needs: tuple[str, ...] = ("wrk",)
    has_warm_up: bool = True
    peer: Measurement | None = None


@dataclass(slots=True)
class Result:
    """The samples of a row by the name of the side, Rostra first. `skipped` and `failure` say why there are none."""

    row: Row
    target: float | None = None
    floor: float | None = None
    samples: dict[str, list[Sample]] = field(default_factory=dict)
    skipped: str = ""
    failure: str = ""

    @property
    def problem(self) -> str:
        """The reason why the row is invalid, or ""."""
        errors = [
            f"{side} had {count} errors ({kind}) in run {number}"
            for side, samples in self.samples.items()
            for number, sample in enumerate(samples, 1)
            for kind, count in sample.errors.items()
        ]
        return self.failure or "; ".join(errors)

    @property
    def has_failed(self) -> bool:
        """Whether the row is invalid for another reason than the errors of the other side."""
        own_samples = next(iter(self.samples.values()), [])
        return bool(self.failure) or any(sample.errors for sample in own_samples)

    @property
    def ratios(self) -> list[float]:
        """How many times better Rostra was in each pair of runs. Empty without a valid comparison."""
        if len(self.samples) != 2 or self.problem:
            return []
        pairs = [(ours.value, theirs.value) for ours, theirs in zip(*self.samples.values())]
        return [theirs / ours if self.row.unit in _LOWER_IS_BETTER else ours / theirs for ours, theirs in pairs]

    @property
    def ratio(self) -> float | None:
        return median(self.ratios) if self.ratios else None

    @property
    def is_missed(self) -> bool:
        return self.ratio is not None and self.target is not None and self.ratio < self.target

    @property
    def has_regressed(self) -> bool:
        return self.ratio is not None and self.floor is not None and self.ratio < self.floor
