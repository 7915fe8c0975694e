"""Reduce the result of a step to the facts that a program may rely on. The wording of messages is not among them."""

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

#: The value of each fact by its name, such as {"status": "200", "field [].Node": "string"}.
Facts = dict[str, str]
#: The value of a fact that only has to exist, such as a table or a field that was null.
PRESENT = "present"

_TYPES = {dict: "object", list: "array", str: "string", int: "number", float: "number", bool: "boolean"}
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_COLUMN = re.compile(r"[A-Z][A-Za-z /%()-]*(\d\d)?( \w+)?")
#: The name in `Create Time:  VALUE`, `MinQuorum = VALUE`, or `Flags      VALUE`.
_LABEL = re.compile(r"\s*([A-Z][A-Za-z]*(?: [A-Z][A-Za-z]*)*)(?::\s|:$| {6})|\s*(\w+) = ")


@dataclass(frozen=True)
class Result:
    """A response, or the exit status and output of a command."""

    status: int
    output: bytes = b""
    errors: str = ""
    headers: dict[str, str] = field(default_factory=dict)

    @property
    def text(self) -> str:
        return self.output.decode(errors="replace")


def is_success(status: int) -> bool:
    return status == 0 or 200 <= status < 300


def outcome(result: Result) -> str:
    """Return the status, and whether the result is empty or false: ACLs and check-and-set refuse in these ways too."""
    body = result.text.strip()
    return f"{result.status} {body}" if body in ("[]", "{}", "null", "false") else str(result.status)


def facts_of(result: Result) -> Facts:
    facts = {"status": outcome(result)}
    for name, value in result.headers.items():
        if name == "content-type":
            facts["header content-type"] = value.partition(";")[0]
        elif name.startswith("x-consul-"):
            facts[f"header {name}"] = PRESENT
    documents = _json_documents(result.text)
    types = defaultdict[str, set[str]](set)
    for document in documents:
        for path, kind in _fields(document, ""):
            types[path].add(kind)
    for path, kinds in types.items():
        facts[f"field {path or '.'}"] = " or ".join(sorted(kinds - {PRESENT})) or PRESENT
    if not documents and not result.headers:
        facts |= dict.fromkeys(_tables_and_labels(result.text), PRESENT)
    return facts


def _json_documents(text: str) -> list[Any]:
    """Return the text's one JSON document, or those of its lines, or nothing if it is not JSON."""
    with suppress(ValueError):
        return [json.loads(text)]
    with suppress(ValueError):
        return [json.loads(line) for line in text.splitlines()]
    return []


def _fields(value: Any, path: str) -> Iterator[tuple[str, str]]:
    yield path, _TYPES.get(type(value), PRESENT)
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from _fields(inner, f"{path}.{_UUID.sub('UUID', key)}")
    elif isinstance(value, list):
        for inner in value:
            yield from _fields(inner, f"{path}[]")


def _tables_and_labels(text: str) -> Iterator[str]:
    for line in text.splitlines():
        cells = re.split(r" {2,}", line.strip())
        if len(cells) > 1 and all(map(_COLUMN.fullmatch, cells)):
            yield f"table {' | '.join(cells)}"
        elif label := _LABEL.match(line):
            yield f"label {label[1] or label[2]}"
