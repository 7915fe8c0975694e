"""The tables of docs/reference/proxy-support.md: `make docs` writes them, and a test compares them."""

from __future__ import annotations

from pathlib import Path

from docs.generate.api_page import table
from rostra.agent.definitions.schema import PROXY
from rostra.mesh.entries import KINDS
from rostra.mesh.fields import Table
from rostra.mesh.support import HTTP, OF_KIND, Proxy, Support
from rostra.mesh.support_table import declarations

PAGE = Path(__file__).parents[2] / "docs/reference/proxy-support.md"
BEGIN = "<!-- Below this line `make docs` writes, from the declarations beside the fields. -->\n"
_COLUMNS = {"Built-in": Proxy.BUILTIN, "Envoy, TCP": Proxy.ENVOY_TCP, "Envoy, HTTP": Proxy.ENVOY_HTTP}
_COLUMNS |= {kind: proxies for kind, proxies in OF_KIND.items() if kind != "connect-proxy"}


def tables() -> str:
    """Return all that follows BEGIN."""
    parts = []
    for title, schema in ({name: kind.table for name, kind in KINDS.items()} | {"Registration": PROXY}).items():
        if rows := _rows(schema):
            parts += [f"## {title}", table(("Fields", *_COLUMNS, "If not applied"), rows)]
    return "\n" + "\n\n".join(parts) + "\n"


def _rows(schema: Table) -> list[tuple[str, ...]]:
    """Return one row for all fields that have the same support."""
    names: dict[tuple[str, ...], list[str]] = {}
    for field, support in declarations(schema):
        if not support.is_central:
            cells = (*(_cell(support, proxies) for proxies in _COLUMNS.values()), support.instead)
            names.setdefault(cells, []).append(f"**`{field}`**" if support.protects else f"`{field}`")
    return [(", ".join(fields), *cells) for cells, fields in names.items()]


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
