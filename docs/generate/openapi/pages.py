"""Renders the OpenAPI description as Markdown for `make site`: one page for each tag, and one for the schemas."""

from collections.abc import Iterator
from typing import Any

from docs.generate.api_page import table

Json = dict[str, Any]


def pages(document: Json) -> dict[str, str]:
    """Return the text of each page by its name."""
    found: dict[str, list[str]] = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            (tag,) = operation["tags"]
            found.setdefault(tag, [f"# {tag}"]).extend(_operation(document, f"{method.upper()} {path}", operation))
    found = dict(sorted(found.items()))
    components = document["components"]
    found["Headers and statuses"] = [
        "# Headers and statuses",
        table(
            ("Header", "Meaning"), [(f"`{name}`", one["description"]) for name, one in components["headers"].items()]
        ),
        table(
            ("Status", "Meaning"), [(name[-3:], one["description"]) for name, one in components["responses"].items()]
        ),
    ]
    found["Schemas"] = ["# Schemas"]
    for name, schema in components["schemas"].items():
        fields = list(_fields(schema))
        shown = table(("Field", "Type", "Description"), fields) if fields else _type(schema)
        found["Schemas"] += [f"## {name}", shown]
    return {name: "\n\n".join(parts) + "\n" for name, parts in found.items()}


def _operation(document: Json, name: str, operation: Json) -> Iterator[str]:
    yield f"## `{name}`"
    yield operation["description"]
    success = operation["responses"]["200"]
    facts = {
        "Operation": f"`{operation['operationId']}`",
        "Permissions": " ".join(f"`{one}`" for one in operation["x-permissions"]),
        "Request body": _content(operation.get("requestBody", {})),
        "Response": _content(success) or "empty",
        "Response headers": " ".join(f"`{header}`" for header in success["headers"]),
        "Statuses": " ".join(operation["responses"]),
    }
    yield "\n".join(f"- **{label}:** {text}" for label, text in facts.items() if text)
    shared = document["components"]["parameters"]
    parameters = [shared[_name(one)] if "$ref" in one else one for one in operation["parameters"]]
    rows = [(f"`{one['name']}`", one["in"], _type(one["schema"]), one["description"]) for one in parameters]
    yield table(("Parameter", "In", "Type", "Meaning"), rows)


def _content(holder: Json) -> str:
    return "; ".join(f"{_type(one['schema'])} as `{media}`" for media, one in holder.get("content", {}).items())


def _fields(schema: Json, prefix: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the rows of an object's fields, and of those of the unnamed objects inside it."""
    for name, field in schema.get("properties", {}).items():
        yield f"`{prefix}{name}`", _type(field), field.get("description", "")
        yield from _fields(field.get("items", field), f"{prefix}{name}{'[]' if 'items' in field else ''}.")


def _type(schema: Json) -> str:
    if "$ref" in schema:
        return f"[{_name(schema)}](schemas.md#{_name(schema).lower()})"
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(map(_type, choices))
    if values := schema.get("enum") or ("const" in schema and [schema["const"]]):
        return " or ".join(f"`{str(value).lower()}`" for value in values)
    if isinstance(inner := schema.get("items") or schema.get("additionalProperties"), dict) and inner:
        return f"{'list' if 'items' in schema else 'map'} of {_type(inner)}"
    kinds = schema.get("type", "any JSON")
    return (
        "duration" if schema.get("format") == "go-duration" else kinds if isinstance(kinds, str) else " or ".join(kinds)
    )


def _name(reference: Json) -> str:
    return reference["$ref"].rpartition("/")[2]
