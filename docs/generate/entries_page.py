"""The tables of docs/reference/config-entries.md: `make docs` writes them, and a test compares them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from docs.generate.api_page import table
from rostra.mesh import fields
from rostra.mesh.entries import KINDS
from rostra.mesh.fields import Collection, Field, MapOf, Table, Type
from rostra.mesh.kinds.parts import SAMENESS_GROUP, TENANCY

PAGE = Path(__file__).parents[2] / "docs/reference/config-entries.md"
BEGIN = "<!-- Below this line `make docs` writes, from the tables in mesh/kinds. -->\n"
_HEAD = ("Field", "Type", "Default", "Since", "Description")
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
    shared: list[Table] = []
    parts = ["## Kinds"]
    for kind in KINDS.values():
        facts = [f"Since Consul {kind.since}." if kind.since != "Rostra" else "Only in Rostra."]
        facts += [f"Its name must be `{kind.only_name}`."] if kind.only_name else []
        parts += [f"### {kind.name}", " ".join([kind.help, *facts]), table(_HEAD, list(_rows(kind.fields, "", shared)))]
    parts.append("## Shared blocks")
    for block in shared:
        parts += [f"### {block.title}", table(_HEAD, list(_rows(block.fields, "", shared)))]
    return "\n" + "\n\n".join(parts) + "\n"


def _rows(those: Iterable[Field], prefix: str, shared: list[Table]) -> Iterator[tuple[str, ...]]:
    for field in those:
        if field in (*TENANCY, SAMENESS_GROUP) or isinstance(field.type, fields.Unread):
            continue
        name = prefix + field.name
        kind = field.type
        if isinstance(kind, Collection):
            name = name + ("[name]" if isinstance(kind, MapOf) else "[]")
            kind = kind.item
        if field.required:
            default = "required"
        elif field.default is None:
            default = ""
        else:
            default = f"`{field.default}`"
        yield f"`{name}`", _named(kind), default, field.since, _description(field)
        if _is_never_applied(field):
            continue
        if isinstance(kind, Table) and not kind.title:
            yield from _rows(kind.fields, name + ".", shared)
        elif isinstance(kind, Table) and kind not in shared:
            shared.append(kind)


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
        return f"[{kind.title}](#{kind.title.lower().replace(' ', '-')})"
    if isinstance(kind, fields.Text) and kind.words:
        return " ".join(f"`{word}`" for word in kind.words.split())
    return next(name for of, name in _NAMES.items() if isinstance(kind, of))


def write() -> None:
    PAGE.write_text(PAGE.read_text().partition(BEGIN)[0] + BEGIN + tables())
