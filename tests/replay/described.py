"""Compare the facts of recorded responses with the OpenAPI description: status, media type, headers and fields."""

import json
import re
from collections.abc import Iterator
from functools import cache
from typing import Any

from rostra.agent.api.openapi import FILE
from tests.replay.facts import PRESENT, Facts
from tests.replay.recordings import Recording, target_of
from tests.replay.steps import steps_of

Json = dict[str, Any]


@cache
def description() -> Json:
    return json.loads(FILE.read_text())


def mismatches(scenario: str, recording: Recording) -> Iterator[str]:
    """Yield a line for each fact of a response that the description contradicts or lacks."""
    paths = description()["paths"]
    operations = {f"{method.upper()} {path}": one for path in paths for method, one in paths[path].items()}
    for step in steps_of(scenario):
        facts = recording.get(step.name) if step.is_request and step.is_recorded else None
        if facts and (route := target_of(step, operations)):
            yield from (f"{step.name} => {problem}" for problem in problems(operations[route], facts))


def problems(operation: Json, facts: Facts) -> Iterator[str]:
    statuses = {value.split()[0] for name, value in facts.items() if name == "status" or name.startswith("as ")}
    yield from (f"status {status}" for status in statuses - set(operation["responses"]))
    status = facts.get("status", "").partition(" ")[0]
    if status not in operation["responses"]:
        return
    response = _resolved(operation["responses"][status])
    if response.get("x-optional-json") or (status != "200" and "content" not in response):
        return
    content = response.get("content", {})
    media_type = facts.get("header content-type")
    if media_type not in content and (media_type or (content and status == "200")):
        yield f"media type {media_type}"
        return
    headers = {f"header {name.lower()}" for name in response["headers"]}
    for name, value in facts.items():
        if name.startswith("header x-") and name not in headers and status == "200":
            yield name
        elif name.startswith("field ") and media_type == "application/json":
            path = name.removeprefix("field ")
            types = _types_at(content[media_type]["schema"], "" if path == "." else path)
            recorded = {"null"} if value == PRESENT else set(value.split(" or "))
            if "any" not in types and not recorded <= types:
                yield f"{name} is {value}, not {sorted(types)}"


def _types_at(schema: Json, path: str) -> set[str]:
    """Return the JSON types that a schema allows at a path such as `[].Node.Meta`. Unlisted fields have none."""
    schema = _resolved(schema)
    if choices := schema.get("anyOf"):
        return {kind for choice in choices for kind in _types_at(choice, path)}
    if "type" not in schema:
        return {"any"}
    kinds = [schema["type"]] if isinstance(schema["type"], str) else schema["type"]
    if not path:
        return {kind.replace("integer", "number") for kind in kinds}
    if path.startswith("[]"):
        return _types_at(schema["items"], path[2:]) if "array" in kinds else set()
    name, rest = re.fullmatch(r"\.([^.[]*)(.*)", path).groups()
    if "object" not in kinds:
        return set()
    if "properties" in schema:
        return _types_at(schema["properties"][name], rest) if name in schema["properties"] else set()
    values = schema.get("additionalProperties", True)
    if values is True:
        return {"any"}
    return _types_at(values, rest) or (_types_at(schema, rest) if rest.startswith(".") else set())  # keys may have dots


def _resolved(node: Json) -> Json:
    if "$ref" not in node:
        return node
    _, _, part, name = node["$ref"].split("/")
    return description()["components"][part][name]
