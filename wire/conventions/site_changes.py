"""The report of what a site would lose and get back if its data were replaced, and its JSON and text forms."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple


class SiteChanges(NamedTuple):
    """The effect of a replacement on one site. Each item names one object, such as `policy web (overwritten)`."""

    datacenter: str
    lost: Sequence[str] = ()  # deleted or overwritten
    returning: Sequence[str] = ()  # absent now, so each may be a revocation that is undone
    waits: bool = False  # the site keeps its data until an operator runs `rostra link follow -force` there

    @property
    def is_empty(self) -> bool:
        return not self.lost and not self.returning


def to_json(sites: Iterable[Sequence[Any]]) -> list[dict[str, Any]]:
    """Convert `SiteChanges`, or the arrays that carry them in an RPC reply, to the HTTP API's `Sites`."""
    return [dict(zip(("Datacenter", "Lost", "Returning", "Waits"), site)) for site in sites]


def describe_revoked(names: Sequence[str]) -> Iterator[str]:
    """Yield the lines that list the deleted or changed tokens, roles and policies which a restore would bring back."""
    if names:
        yield "The restore would bring back these, which may undo revocations:"
        yield from (f"  {name}" for name in names)


def describe(
    sites: Iterable[Mapping[str, Any]], *, is_done: bool = False, names_max: int | None = None
) -> Iterator[str]:
    """Yield the lines that list the result of `to_json`. Sites with the same changes share a list."""
    groups: dict[tuple[tuple[str, ...], tuple[str, ...], bool], list[str]] = {}
    for site in sites:
        groups.setdefault((tuple(site["Lost"]), tuple(site["Returning"]), site["Waits"]), []).append(site["Datacenter"])
    for (lost, returning, waits), names in groups.items():
        where = f"In {', '.join(names)}"
        if waits:
            where += " (only after `rostra link follow -force` there)"
        subject = "these" if is_done and not waits else "these would"
        for effect, objects in (("disappear or change", lost), ("appear or come back", returning)):
            if objects:
                yield f"{where}, {subject} {effect}:"
                yield from (f"  {name}" for name in objects[:names_max])
            if names_max is not None and len(objects) > names_max:
                yield "  and more"
