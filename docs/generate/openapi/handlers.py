"""Finds what a handler reads and returns, by following the names in its code through `agent/api/` and `agent/http/`.

Like the search for permissions, this runs nothing, and may find a status or header that no request gets.
"""

import dis
import inspect
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from types import CodeType, FunctionType

from rostra.agent.http.routing import Route
from rostra.mesh.fields import Table

HEADER = re.compile(r"X-(Consul|Rostra)-[\w-]+")
_FOLLOWED = ("rostra.agent.api.", "rostra.agent.http.", "rostra.agent.views.")
_BODY_READERS = {"read_body", "decode_body", "definition_in"}


@dataclass
class Found:
    """What a handler's code refers to. `tables` has those of its request body, by `module.NAME`."""

    tables: dict[str, Table] = field(default_factory=dict)
    statuses: set[int] = field(default_factory=set)
    headers: set[str] = field(default_factory=set)
    names: set[str] = field(default_factory=set)


def examine(route: Route) -> Found:
    found = Found()
    for function in _functions(route):
        codes = list(_codes(function.__code__))
        names = {name for code in codes for name in code.co_names}
        values = _globals(function)
        found.names |= names
        if names & _BODY_READERS:
            module = function.__module__.rpartition(".")[2]
            found.tables |= {f"{module}.{name}": one for name, one in values.items() if isinstance(one, Table)}
        constants = [one for code in codes for one in code.co_consts]
        if names & {"HttpError", "Response", "json_response", "text_response"}:
            found.statuses |= {one for one in constants if type(one) is int and 400 <= one <= 504}
        for one in (*constants, *values.values()):
            texts = one if type(one) in (tuple, dict) else (one,)
            found.headers |= {text for text in texts if type(text) is str and HEADER.fullmatch(text)}
    return found


def _functions(route: Route) -> Iterator[FunctionType]:
    waiting: list[object] = [route.handler]
    seen = set()
    while waiting:
        one = waiting.pop()
        one = one.func if isinstance(one, partial) else one
        if isinstance(one, FunctionType) and one.__module__.startswith(_FOLLOWED) and one not in seen:
            seen.add(one)
            function = inspect.unwrap(one)
            yield function
            waiting += _globals(function).values()


@cache
def _globals(function: FunctionType) -> dict[str, object]:
    """Return the global variables that a function uses."""
    steps = (step for code in _codes(function.__code__) for step in dis.get_instructions(code))
    return {step.argval: function.__globals__.get(step.argval) for step in steps if step.opname == "LOAD_GLOBAL"}


def _codes(code: CodeType) -> Iterator[CodeType]:
    """Yield a function's code, and that of the functions and comprehensions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes(constant)
