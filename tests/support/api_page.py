"""The tables of docs/reference/api.md, from the routes: `make docs` writes them, and a test compares them.

A route has its declaration (`Route` and `parameters` in agent/http) and the docstring of its handler: what it does, and
after `Beyond Consul: ` what Consul lacks. parameters.py describes the parameters. Permissions are traced in the code.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any

from rostra.agent.http.parameters import BLOCKING, EVERYWHERE, MEANINGS, MODES
from rostra.agent.http.routing import Route
from rostra.agent.routes import all_routes
from tests.support.rights import rights_of

PAGE = Path(__file__).parents[2] / "docs/reference/api.md"
#: What stands above it in the page is written by hand.
BEGIN = "<!-- Below this line `make docs` writes, from the routes. -->\n"

#: Those that have a column of their own, or none.
_TOLD_APART = EVERYWHERE | MODES | BLOCKING | {"cached", "hash", "ns"}


def told(of: Callable[..., Any]) -> tuple[str, str]:
    """Return a handler's description and its advantage over Consul, from its docstring."""
    function = of.func if isinstance(of, partial) else of
    text, _, better = " ".join((inspect.getdoc(function) or "").split()).partition("Beyond Consul: ")
    return text.strip(), better[:1].upper() + better[1:]


def tables(routes: Iterable[Route]) -> str:
    """All that follows BEGIN."""
    routes = sorted(routes, key=lambda route: (_resource(route), route.path, route.method))
    parts = ["## Routes"]
    for resource, group in groupby(routes, _resource):
        parts += [f"### {resource}", table(_HEAD, _rows(list(group)))]
    used = {name for route in routes for name in route.query or ()}
    parts += [
        "## Parameters",
        table(("Parameter", "Meaning"), [(f"`{n}`", MEANINGS.get(n, "")) for n in sorted(used)]),
    ]
    return "\n\n".join(parts) + "\n"


_HEAD = ("Route", "Description", "Parameters", "Blocks on", "Modes", "Permissions", "Compared with Consul")


def _resource(route: Route) -> str:
    return route.path.split("/")[2]


def _rows(routes: list[Route]) -> list[tuple[str, ...]]:
    """One for each route, or for all that say the same of themselves."""
    rows: dict[tuple[str, ...], list[str]] = {}
    for route in routes:
        text, better = told(route.handler)
        names = route.query or frozenset()
        row = (
            text,
            _listed(names - _TOLD_APART),
            _listed(names & {"index", "hash"}),
            _listed(names & (MODES | {"cached"})),
            _listed(rights_of(route)),
            better,
        )
        rows.setdefault(row, []).append(f"`{route.method} {route.path}`")
    return [("<br>".join(names), *row) for row, names in rows.items()]


def _listed(names: Iterable[str]) -> str:
    return " ".join(f"`{name}`" for name in sorted(names))


def table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]]) -> str:
    """Without the columns in which nothing stands."""
    columns = [(name, "---", *cells) for name, *cells in zip(head, *rows) if any(cells)]
    return "\n".join(f"| {' | '.join(cell.replace('|', '&#124;') for cell in row)} |" for row in zip(*columns))


def main() -> None:
    above, begin, _ = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(above + (begin or BEGIN) + "\n" + tables(all_routes()))


if __name__ == "__main__":
    main()
