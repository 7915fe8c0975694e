"""Judge a play's keywords: the hosts that it selects, and its strategy."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from typing import Any

from ansible.inventory.manager import split_host_pattern


def selects(pattern: Any, host: str, groups: Iterable[str]) -> bool:
    """Return whether a pattern selects a host, whatever the limit. Ranges and regular expressions select none."""
    names = [host, "all", *groups]
    matches: dict[str, list[bool]] = {"": [], "&": [], "!": []}
    for term in split_host_pattern(pattern):
        sign = term[0] if term[0] in "&!" else ""
        matches[sign].append(any(fnmatchcase(name, term.removeprefix(sign)) for name in names))
    return any(matches[""] or [True]) and all(matches["&"]) and not any(matches["!"])


def strategy_problem(strategy: str, hosts: Collection[str]) -> str:
    """Return why the checks that run once cannot protect these hosts, or ""."""
    if len(hosts) < 2 or not strategy.endswith(("free", "host_pinned")):
        return ""
    return (
        f"with the strategy {strategy}, a host would be changed before all hosts are checked:"
        " give this play `strategy: linear`, or set ANSIBLE_STRATEGY=linear"
    )


def destroy_problem(pattern: Any) -> str:
    """Return why the play `destroy` must not use a pattern, or "". One that names no host would select them all."""
    if pattern and any(term[0] not in "&!" for term in split_host_pattern(pattern)):
        return ""
    return (
        "Name the hosts to remove Rostra from, with all its data: -e rostra_destroy=web-1,"
        " or -e rostra_destroy=all for the whole cluster. The variable has no effect in the inventory"
    )
