"""The tables of docs/reference/config-entries.md: `make docs` writes them, and a test compares them."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path

from docs.generate.api_page import table
from rostra.mesh import fields
from rostra.mesh.entries import KINDS
from rostra.mesh.fields import Collection, Field, MapOf, Table, Type
from rostra.mesh.kinds.parts import SAMENESS_GROUP, TENANCY

PAGE = Path(__file__).parents[2] / "docs/reference/config-entries.md"
BEGIN = "<!-- Below this line `make docs` writes, from the tables in mesh/kinds. -->\n"
Row = tuple[str, ...]
Rows = tuple[Row, ...]
_HEAD = ("Field", "Type", "Description")
_NAMES: dict[type, str] = {
    fields.Pattern: "regex",
    fields.Text: "string",
    fields.Number: "number",
    fields.Switch: "bool",
    fields.Duration: "duration",
    Type: "object",
}


def tables() -> str:
    """All that follows BEGIN."""
    page = _Page()
    parts = ["## Kinds"]
    for kind in KINDS.values():
        facts = [f"Since Consul {kind.since}." if kind.since != "Rostra" else "Only in Rostra."]
        facts += [f"Its name must be `{kind.only_name}`."] if kind.only_name else []
        parts += [f"### {kind.name}", " ".join([kind.help, *facts]), page.table(kind.name, kind.fields)]
    parts.append("## Shared blocks")
    for block in page.shared:
        parts += [f"### {block.title}", page.table(block.title, block.fields)]
    return "\n" + "\n\n".join(parts) + "\n"


class _Page:
    """The shared blocks that the tables have named so far, and the place that describes each field."""

    def __init__(self) -> None:
        self.shared: list[Table] = []
        self._places: dict[Rows, str] = {}

    def table(self, title: str, block: Iterable[Field]) -> str:
        return table(_HEAD, list(self._rows(block, "", title)))

    def _rows(self, block: Iterable[Field], prefix: str, title: str) -> Iterator[Row]:
        """Yield a row for each field, or one reference for a series of rows that an earlier block has."""
        here = f"`{prefix[:-1]}` of {_link(title)}" if prefix else _link(title)
        for place, group in groupby(_documented(block), lambda field: self._places.get(_all_rows(field))):
            series = list(group)
            if place and sum(len(_all_rows(field)) for field in series) > 1:
                yield ", ".join(f"`{prefix}{_name(field)}`" for field in series), "", f"As in {place}."
                continue
            for field in series:
                self._places.setdefault(_all_rows(field), here)
                yield _row(field, prefix)
                yield from self._rows(_subfields(field), f"{prefix}{_name(field)}.", title)
                kind = _item_type(field)
                if isinstance(kind, Table) and kind.title and kind not in self.shared and not _is_never_applied(field):
                    self.shared.append(kind)


def _documented(block: Iterable[Field]) -> list[Field]:
    return [f for f in block if f not in (*TENANCY, SAMENESS_GROUP) and not isinstance(f.type, fields.Unread)]


def _item_type(field: Field) -> Type:
    return field.type.item if isinstance(field.type, Collection) else field.type


def _subfields(field: Field) -> list[Field]:
    """Return the fields that are listed below a field, and not in a shared block."""
    kind = _item_type(field)
    is_inline = isinstance(kind, Table) and not kind.title and not _is_never_applied(field)
    return _documented(kind.fields) if is_inline else []


def _name(field: Field) -> str:
    if isinstance(field.type, Collection):
        return field.name + ("[name]" if isinstance(field.type, MapOf) else "[]")
    return field.name


def _row(field: Field, prefix: str) -> Row:
    kind = _named(_item_type(field))
    sentences = [_description(field)]
    if field.required:
        kind += ", required"
    elif field.default is not None:
        kind += f", default `{field.default}`"
    if field.since:
        sentences.append("Only in Rostra." if field.since == "Rostra" else f"Since {field.since}.")
    return f"`{prefix}{_name(field)}`", kind, " ".join(sentences)


def _all_rows(field: Field, prefix: str = "") -> Rows:
    """Return the rows of a field and of all fields below it."""
    below = (row for subfield in _subfields(field) for row in _all_rows(subfield, f"{prefix}{_name(field)}."))
    return _row(field, prefix), *below


def _link(title: str) -> str:
    return f"[{title}](#{title.lower().replace(' ', '-')})"


def _is_never_applied(field: Field) -> bool:
    return field.support is not None and not field.support.applied and not field.support.cases


def _description(field: Field) -> str:
    if not _is_never_applied(field):
        return field.help
    consequence = "Refused" if field.support.protects else "Has no effect"
    advice = field.support.instead or "remove it"
    return f"{consequence}. {advice[0].upper()}{advice[1:]}."


def _named(kind: Type) -> str:
    if isinstance(kind, Table) and kind.title:
        return _link(kind.title)
    if isinstance(kind, fields.Text) and kind.words:
        return " ".join(f"`{word}`" for word in kind.words.split())
    return next(name for of, name in _NAMES.items() if isinstance(kind, of))


def write() -> None:
    PAGE.write_text(PAGE.read_text().partition(BEGIN)[0] + BEGIN + tables())
