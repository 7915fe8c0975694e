"""The types of the table, and the substitution of variables."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

Variables = dict[str, Any]
#: `$name`, or `${name}` before a letter.
_VARIABLE = re.compile(r"\$(?:([a-z_]+)|\{([a-z_]+)\})")


@dataclass(frozen=True, slots=True)
class Http:
    """An HTTP request. A body that is neither text nor bytes is sent as JSON. `token` replaces the caller's token.

    `keeps` maps a variable to the dotted path of its value in the response. The path "" keeps the whole body.
    """

    method: str
    path: str
    body: Any = None
    token: str = ""
    keeps: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    def keeping(self, **paths: str) -> Self:
        return replace(self, keeps=paths)

    def kept(self, response: bytes) -> Variables:
        """Return the variables that this request takes from its response."""
        return {name: _at(json.loads(response), path) if path else response for name, path in self.keeps.items()}


@dataclass(frozen=True, slots=True)
class Dns:
    """A DNS query."""

    record_type: str
    name: str
    over_tcp: bool = False
    expected_code: str = "NOERROR"

    def __str__(self) -> str:
        return f"DNS {self.record_type} {self.name}" + (" over TCP" if self.over_tcp else "")


@dataclass(frozen=True, slots=True)
class Cli:
    """A command line without the program's name. It runs in a directory with `files`, whose contents are bodies."""

    arguments: str
    files: Mapping[str, Any] = field(default_factory=dict)
    token: str = ""
    exit_codes: tuple[int, ...] = (0,)

    def __str__(self) -> str:
        return f"rostra {self.arguments}"


Step = Http | Dns | Cli


@dataclass(frozen=True, slots=True)
class Change:
    """A write that changes one row of a result. `undo` removes a row that it added, so that the data keeps its size.

    The next result must contain the text `shows`. If that is "", it must differ from the previous result.
    """

    write: Step
    shows: str = "$new"
    undo: Step | None = None


@dataclass(frozen=True, slots=True)
class Case:
    """A step to time. `before` and `after` run around each sample, and are not timed.

    - `is_read`: the step changes nothing, so it can be repeated.
    - `change`: the write that precedes a read after a change.
    - `first`: the case that stands for a first read, if a new token does not make this read a first one.
    - `label`: tells cases with the same request line apart.
    - `sizes_differ`: why the two products' results are not of comparable size.
    - `runs_last`: the step disturbs the cluster for the cases that follow.
    """

    step: Step
    is_read: bool = False
    change: Change | None = None
    before: tuple[Step, ...] = ()
    after: tuple[Step, ...] = ()
    first: Case | None = None
    label: str = ""
    sizes_differ: str = ""
    runs_last: bool = False

    @property
    def name(self) -> str:
        """The request line with its variables in capitals, as in `GET /v1/kv/KEY`."""
        line = _VARIABLE.sub(lambda match: _name(match).upper(), str(self.step))
        return f"{line} ({self.label})" if self.label else line


def get(path: str) -> Http:
    return Http("GET", f"/v1/{path}")


def put(path: str, body: Any = None, /, **fields: Any) -> Http:
    return Http("PUT", f"/v1/{path}", fields or body)


def post(path: str, body: Any = None, /, **fields: Any) -> Http:
    return Http("POST", f"/v1/{path}", fields or body)


def delete(path: str) -> Http:
    return Http("DELETE", f"/v1/{path}")


def reads(change: Change | None, *paths: str, sizes_differ: str = "") -> list[Case]:
    """Return a case for each of these GET requests, whose results all show `change`."""
    return [Case(get(path), is_read=True, change=change, sizes_differ=sizes_differ) for path in paths]


def fresh_variables(number: int) -> Variables:
    """Return the variables that differ between samples. `$new` is a name that no other number gives."""
    high, low = divmod(number % 50_000, 250)
    return {
        "new": f"new{number:06}",
        "number": 10_000 + number % 50_000,
        "address": f"127.60.{high}.{low + 1}",
        "reversed_address": f"{low + 1}.{high}.60.127",
    }


def fill(value: Any, variables: Variables) -> Any:
    """Replace the variables in a text or a JSON value. A text that is only a variable takes that variable's type."""
    if isinstance(value, dict):
        return {name: fill(item, variables) for name, item in value.items()}
    if isinstance(value, list):
        return [fill(item, variables) for item in value]
    if not isinstance(value, str):
        return value
    if whole := _VARIABLE.fullmatch(value):
        return variables[_name(whole)]
    return _VARIABLE.sub(lambda match: str(variables[_name(match)]), value)


def encode(body: Any, variables: Variables) -> bytes:
    """Return the bytes of a request body or file."""
    filled = fill(body, variables)
    if filled is None or isinstance(filled, bytes):
        return filled or b""
    return (filled if isinstance(filled, str) else json.dumps(filled)).encode()


def _name(variable: re.Match[str]) -> str:
    return variable[1] or variable[2]


def _at(value: Any, path: str) -> Any:
    for part in path.split("."):
        value = value[int(part)] if isinstance(value, list) else value[part]
    return value
