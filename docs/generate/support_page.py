"""The tables of docs/reference/proxy-support.md: `make docs` writes them, and a test compares them."""

import re
from pathlib import Path

from docs.generate.api_page import table
from rostra.agent.definitions.schema import PROXY
from rostra.mesh.entries import KINDS
from rostra.mesh.fields import Table
from rostra.mesh.support import HTTP, OF_KIND, Proxy, Support
from rostra.mesh.unapplied import declarations

PAGE = Path(__file__).parents[2] / "docs/reference/proxy-support.md"
BEGIN = "<!-- Below this line `make docs` writes, from the declarations beside the fields. -->\n"
_COLUMNS = {"Built-in": Proxy.BUILTIN, "Envoy, TCP": Proxy.ENVOY_TCP, "Envoy, HTTP": Proxy.ENVOY_HTTP}
_COLUMNS |= {kind: proxies for kind, proxies in OF_KIND.items() if kind != "connect-proxy"}
_DEFAULTS = "proxy-defaults"
_OVERRIDE_DEFAULTS = ("service-defaults", "Registration")
Fields = list[tuple[str, tuple[str, ...]]]


def tables() -> str:
    """Return all that follows BEGIN."""
    schemas = {name: kind.table for name, kind in KINDS.items()} | {"Registration": PROXY}
    sections = {title: _fields(schema) for title, schema in schemas.items()}
    defaults = {(name.lower(), cells) for name, cells in sections[_DEFAULTS]}
    parts = []
    for title, fields in sections.items():
        if not fields:
            continue
        parts.append(f"## {title}")
        if title in _OVERRIDE_DEFAULTS:
            differing = {_block(name) for name, cells in fields if (name.lower(), cells) not in defaults}
            same = dict.fromkeys(f"`{_block(name)}`" for name, _ in fields if _block(name) not in differing)
            parts.append(f"These fields are applied as in [{_DEFAULTS}](#{_DEFAULTS}): {', '.join(same)}.")
            parts.append(_table([(name, cells) for name, cells in fields if _block(name) in differing]))
        else:
            parts.append(_table(fields))
    return "\n" + "\n\n".join(parts) + "\n"


def _fields(schema: Table) -> Fields:
    """Return the formatted name and the cells of each field that concerns proxies."""
    fields = []
    for field, support in declarations(schema):
        if not support.is_central:
            cells = tuple(_cell(support, proxies) for proxies in _COLUMNS.values())
            fields.append((f"**`{field}`**" if support.protects else f"`{field}`", cells))
    return fields


def _block(name: str) -> str:
    """Return the top-level field of a formatted name."""
    return re.findall(r"\w+", name)[0]


def _table(fields: Fields) -> str:
    """Return a table with one row for all fields that have the same support, without the proxies that apply none."""
    names: dict[tuple[str, ...], list[str]] = {}
    for name, cells in fields:
        names.setdefault(cells, []).append(name)
    rows = [(", ".join(group), *cells) for cells, group in names.items()]
    columns = [column for column in zip(("Fields", *_COLUMNS), *rows) if set(column[1:]) != {"no"}]
    if len(columns) == 1:
        return f"No proxy applies these fields: {rows[0][0]}."
    head, *body = zip(*columns)
    return table(head, body)


def _cell(support: Support, proxies: Proxy) -> str:
    if proxies in support.applied:
        return "yes"
    if applied := proxies & support.applied:
        return ("HTTP" if applied in HTTP else "TCP") + "; TCP denies" * bool(proxies & support.denies)
    if proxies in support.denies:
        return "denies"
    return "moves" if support.moves and proxies == Proxy.BUILTIN else "no"


def write() -> None:
    PAGE.write_text(PAGE.read_text().partition(BEGIN)[0] + BEGIN + tables())
