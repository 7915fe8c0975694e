"""Converts the code's declarations of fields to JSON Schema, and collects the schemas that have a name."""

from typing import Any

from rostra.agent.definitions import schema as definitions
from rostra.agent.definitions import types
from rostra.mesh.fields import Field, Many, MapOf, Table, Type
from rostra.runtime.parsing.filter import ByName, Each, Fields, Kind

Json = dict[str, Any]

ANY: Json = {}
STRING = {"type": "string"}
BOOLEAN = {"type": "boolean"}
INTEGER = {"type": "integer", "format": "int64"}
UNSIGNED = INTEGER | {"minimum": 0}
UNSIGNED_64 = UNSIGNED | {"format": "uint64"}
#: TypeScript takes an object without `additionalProperties` for an empty one.
OBJECT = {"type": "object", "additionalProperties": True}
DURATION = {"type": "string", "format": "go-duration", "examples": ["30s"]}
BINARY = {"type": "string", "format": "binary"}


def array_of(item: Json) -> Json:
    return {"type": "array", "items": item}


def map_of(value: Json) -> Json:
    return {"type": "object", "additionalProperties": value}


def nullable(schema: Json) -> Json:
    if "type" in schema:
        return schema | {"type": [schema["type"], "null"]}
    return {"anyOf": [schema, {"type": "null"}]}


def each(schema: Json, names: str) -> dict[str, Json]:
    """Return the properties with these space-separated names, which all have one schema."""
    return dict.fromkeys(names.split(), schema)


#: The types of request fields, by what `Scalar.expects`.
_SCALARS = {
    types.TEXT.expects: STRING,
    types.WHOLE.expects: INTEGER,
    types.SWITCH.expects: BOOLEAN,
    types.DURATION.expects: DURATION | {"type": ["string", "integer"]},
    types.TEXTS.expects: array_of(STRING),
    types.HTTP_STATUSES.expects: array_of(INTEGER),
    types.TEXT_MAP.expects: map_of(STRING),
    types.HEADER.expects: map_of(array_of(STRING)),
    types.MAP.expects: OBJECT,
    types.UNREAD.expects: ANY,
    types.PARTITION.expects: {"description": "Not supported: it must be empty."},
}
_KINDS = {Kind.TEXT: STRING, Kind.WHOLE: INTEGER, Kind.SWITCH: BOOLEAN, Kind.TEXTS: nullable(array_of(STRING))}
#: Nested tables that get a name. Those of configuration entries have their title.
_NAMES = {
    definitions.CHECK: "CheckDefinition",
    definitions.PROXY: "ProxyDefinition",
    definitions.SERVICE: "ServiceDefinition",
    definitions.UPSTREAM: "UpstreamDefinition",
}


class Schemas:
    """The named schemas of a description. Each method returns a schema, or a reference to a named one."""

    def __init__(self) -> None:
        self.named: dict[str, Json] = {}
        self._references: dict[object, Json] = {}

    def name(self, name: str, schema: Json) -> Json:
        assert self.named.setdefault(name, schema) == schema, f"two schemas are called {name}"
        return {"$ref": f"#/components/schemas/{name}"}

    def of_table(self, table: Table, name: str = "") -> Json:
        """Describe a request body or a configuration entry. A table keeps the first name that it gets."""
        if table in self._references:
            return self._references[table]
        properties = {}
        for field in table.fields:
            described = {"description": field.help} if field.help else {}
            properties[field.api or field.name] = self._of_member(field) | described
        schema: Json = {"type": "object", "properties": properties}
        if table.required:
            schema["required"] = [field.name for field in table.required]
        if table.is_strict:
            schema["additionalProperties"] = False
        if name := _NAMES.get(table) or name or camel_case(table.title):
            schema = self._references[table] = self.name(name, schema)
        return schema

    def _of_member(self, field: Field) -> Json:
        """Describe a field of a request. Lists and maps of the HTTP API may be null, as they are in its responses."""
        schema = self._of_type(field.type)
        is_collection = schema.get("type") == "array" or bool(schema.get("additionalProperties"))
        return nullable(schema) if field.api and is_collection else schema

    def _of_type(self, kind: Type) -> Json:
        if isinstance(kind, types.Scalar):
            return _SCALARS[kind.expects]
        if isinstance(kind, Table):
            return self.of_table(kind)
        if isinstance(kind, Many | MapOf):
            return (array_of if isinstance(kind, Many) else map_of)(self._of_type(kind.item))
        schema = kind.schema()
        if words := schema.pop("enum", None):  # a generated enum would refuse the values that later releases add
            schema["examples"] = words[1:]
        return schema

    def of_fields(self, fields: Fields, name: str = "", **more: Json) -> Json:
        """Describe an object of a response from the fields that `?filter` can select, and `more`.

        Later uses of the same `fields` refer to the schema with this name.
        """
        if not name and fields in self._references:
            return self._references[fields]
        schema = {"type": "object", "properties": {key: self._of_field(one) for key, one in fields.of.items()} | more}
        if name:
            schema = self.name(name, schema)
            self._references.setdefault(fields, schema)
        return schema

    def _of_field(self, field: Kind | Fields | Each | ByName) -> Json:
        if isinstance(field, Fields):
            return self.of_fields(field)
        if isinstance(field, Each):
            return nullable(array_of(self.of_fields(field.fields)))
        if isinstance(field, ByName):
            return nullable(map_of(self._of_field(field.value)))
        return _KINDS[field]

    def object(self, name: str, *properties: dict[str, Json]) -> Json:
        return self.name(name, {"type": "object", "properties": {k: v for some in properties for k, v in some.items()}})

    def properties(self, table: Table) -> dict[str, Json]:
        """Return the fields of a request body for the response that shows the same object."""
        return {field.api: self._of_member(field) for field in table.fields}

    def require(self, name: str, fields: str) -> None:
        """Mark the space-separated fields that a named schema always has."""
        assert set(fields.split()) <= set(self.named[name]["properties"]), name
        self.named[name]["required"] = fields.split()


def camel_case(words: str) -> str:
    parts = "".join(c if c.isalnum() else " " for c in words).split()
    return "".join(part[0].upper() + part[1:] for part in parts)
