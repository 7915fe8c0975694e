"""Assembles the OpenAPI description. Its texts and permissions are those of docs/reference/api.md."""

import json
import re
from collections.abc import Iterable

from docs.generate import api_page
from docs.generate.openapi import bodies, parameters
from docs.generate.openapi.handlers import Found, examine
from docs.generate.openapi.schemas import ANY, BINARY, STRING, Json, Schemas, camel_case
from docs.generate.permissions import permissions_of
from rostra.agent.api.openapi import FILE
from rostra.agent.api.routes import all_routes
from rostra.agent.http.consul_api import DIFFERENCES
from rostra.agent.http.routing import Route

INTRODUCTION = """\
The HTTP API of a Rostra agent. It is that of Consul, with additions. docs/reference/api.md has the details.

**Blocking queries.** A route with the parameter `index` can wait for a change. Read it once, and take the header \
`X-Consul-Index` from the response, even from a 404. Repeat the request with that value as `index`, and a `wait` \
such as `30s` (default 5m, at most 10m). It returns when the result has changed or the time is up, with the index \
for the next request. Give the HTTP client a timeout that exceeds `wait` by a tenth. Routes with \
`hash` wait in the same way for `X-Consul-ContentHash`.

**Paths.** A placeholder at the end of a path may contain slashes, as they are or as `%2F`. It may also be empty.

**Switches.** A boolean parameter whose only value is `true` takes effect whenever it is present. Omit it instead \
of sending `false`.

**Permissions.** `x-permissions` lists the ACL permissions that a route may check. A request may need fewer.

**Errors** are plain text. **Responses** may gain fields in later releases. Routes with the tag `internal` serve \
Rostra's own programs."""
_TOKENS = {
    "ConsulToken": {"type": "apiKey", "in": "header", "name": "X-Consul-Token"},
    "Bearer": {"type": "http", "scheme": "bearer"},
}
_MEANINGS = api_page.MEANINGS | {"max_stale": "as `stale`, unless the server's state is older than this"}
_PLACEHOLDER = re.compile(r"\{(\w+)\}")
_LINK = re.compile(r"\[([^][\"]+)\]\(([\w./-]*)(#[\w-]+)?\)")
#: The statuses of the limits, of the checks of parameters and tokens, and of the errors that servers return.
_OF_ALL = (400, 403, 404, 429, 500, 503)
_OF_WRITES = (408, 409, 413)
_OF_HISTORY = re.compile(r"/v1/rostra/(history|purge|rollback|undo)/")
_TEXT = {bodies.TEXT: {"schema": STRING}}
_ERROR_HEADERS = {301: ("Location",), 429: ("Retry-After", "X-Rostra-Outcome")}


def name_of(route: Route) -> str:
    return f"{route.method} {route.path}"


class Description:
    """The description of these routes, in `document`."""

    def __init__(self, routes: Iterable[Route]) -> None:
        routes = sorted(routes, key=lambda route: (route.path, route.method))
        self._names = set(map(name_of, routes))
        self._schemas = Schemas()
        self._requests = bodies.requests(self._schemas)
        self._responses = bodies.responses(self._schemas)
        unknown = {*self._requests, *self._responses, *bodies.MEDIA_TYPES, *bodies.STATUSES_WITH_BODY} - self._names
        unknown |= bodies.EMPTY_404 - self._names
        unknown |= {*parameters.TYPES_AT, *parameters.REQUIRED_AT} - {route.path for route in routes}
        assert not unknown, f"these routes do not exist: {unknown}"
        self._parameters: Json = {}
        paths: Json = {}
        for route in routes:
            paths.setdefault(route.path, {})[route.method.lower()] = self._operation(route)
        self.document = {
            "openapi": "3.1.0",
            "info": {"title": "Rostra", "version": "1", "description": INTRODUCTION},
            "servers": [{"url": "http://127.0.0.1:8500"}],
            "security": [*({name: []} for name in _TOKENS), {}],
            "paths": paths,
            "components": {
                "securitySchemes": _TOKENS,
                "parameters": dict(sorted(self._parameters.items())),
                "headers": {name: {"description": text, "schema": STRING} for name, text in parameters.HEADERS.items()},
                "responses": {f"Status{status}": _error(status) for status in parameters.STATUSES},
                "schemas": dict(sorted(self._schemas.named.items())),
            },
        }

    def _operation(self, route: Route) -> Json:
        found = examine(route)
        text = api_page.described(route)
        operation = {
            "operationId": self._operation_id(route),
            "tags": [api_page.section_of(route)],
            "summary": re.split(r"(?<=\.) ", _LINK.sub(r"\1", text))[0],
            "description": text,
            "x-permissions": permissions_of(route),
            "parameters": self._parameters_of(route),
            "requestBody": self._request_body(route, found),
            "responses": self._responses_of(route, found),
            "deprecated": 410 in found.statuses and "/acl/" in route.path,
            "x-stream": route.streams == "answer",
        }
        return {key: value for key, value in operation.items() if value or key == "x-permissions"}

    def _operation_id(self, route: Route) -> str:
        """Join the method and the path's words. A placeholder is named only if there is also a route without it."""
        path = re.sub(r"/\{\w+\}", "", route.path)
        if path != route.path and f"{route.method} {path}" in self._names:
            path = _PLACEHOLDER.sub(r"by_\1", route.path)
        return re.sub(r"\W", "_", route.method.lower() + path.removeprefix("/v1"))

    def _parameters_of(self, route: Route) -> list[Json]:
        assert route.query is not None, f"{name_of(route)} must declare its parameters"
        found = [
            self._parameter(name, "path", parameters.PLACEHOLDERS[name], STRING, is_required=True)
            for name in _PLACEHOLDER.findall(route.path)
        ]
        own_types = parameters.TYPES_AT.get(route.path, {})
        for name in sorted(route.query | ({"max_stale"} if {"index", "stale"} <= route.query else set())):
            schema = own_types.get(name) or parameters.TYPES[name]
            is_required = name in parameters.REQUIRED_AT.get(route.path, "").split()
            if is_required or name in own_types:
                found.append(_parameter(name, "query", _MEANINGS[name], schema, is_required))
            else:
                found.append(self._parameter(name, "query", _MEANINGS[name], schema))
        for name, applies in (("Cache-Control", "cached" in route.query), ("traceparent", route.method != "GET")):
            if applies:
                found.append(self._parameter(name, "header", parameters.REQUEST_HEADERS[name], STRING))
        return found

    def _parameter(self, name: str, place: str, meaning: str, schema: Json, is_required: bool = False) -> Json:
        """Declare a parameter that routes share, and return the reference to it."""
        self._parameters[f"{place}-{name}"] = _parameter(name, place, meaning, schema, is_required)
        return {"$ref": f"#/components/parameters/{place}-{name}"}

    def _request_body(self, route: Route, found: Found) -> Json | None:
        if name_of(route) in self._requests:
            media_type, schema = self._requests[name_of(route)]
        elif found.tables and route.method != "GET":
            ((name, table),) = found.tables.items()
            words = dict.fromkeys(
                word.removesuffix("s") for word in re.findall("[a-z]+", name.lower().replace("ies", "y"))
            )
            media_type = bodies.JSON
            schema = self._schemas.of_table(table, camel_case(" ".join([*words, "request"])))
        else:
            return None
        return {"content": {media_type: {"schema": schema}}}

    def _responses_of(self, route: Route, found: Found) -> Json:
        name = name_of(route)
        success = {"description": "Success.", "headers": _references(_headers_of(route, found))}
        content = self._content(route, found)
        if name in bodies.OPTIONAL_BODY:
            success["x-optional-json"] = True
        elif content:
            success["content"] = content
        statuses = {*_OF_ALL, *found.statuses, *(row.status for row in DIFFERENCES if name in row.routes)} - {200}
        statuses.update(_OF_WRITES if route.method != "GET" else ())
        statuses.update((301, 405) if "{" in route.path else ())
        statuses.update((410,) if _OF_HISTORY.match(route.path) else ())
        statuses.update((401,) if "/acl/" in route.path else ())
        responses = {status: {"$ref": f"#/components/responses/Status{status}"} for status in statuses}
        if name in bodies.EMPTY_404:
            responses[404] = {"description": "It does not exist. The body is empty."}
        for status, meaning in bodies.STATUSES_WITH_BODY.get(name, {}).items():
            description = f"{meaning} Or, as plain text: {parameters.STATUSES[status]}"
            responses[status] = success | {"description": description, "content": content | _TEXT}
        return {str(status): response for status, response in sorted((responses | {200: success}).items())}

    def _content(self, route: Route, found: Found) -> Json:
        """Describe the body of a successful response. The result is empty if there is none."""
        name = name_of(route)
        has_json = route.method == "GET" or found.names & {"json_response", "JSON_TYPE", "answer"}
        schema = self._responses.get(name, ANY)
        if schema and "explain" in (route.query or ()):
            schema = {"anyOf": [bodies.explanation(self._schemas), schema]}
        others = {bodies.JSON: schema, bodies.TEXT: STRING}
        media_types = bodies.MEDIA_TYPES.get(name, (bodies.JSON,) if has_json else ())
        return {media_type: {"schema": others.get(media_type, BINARY)} for media_type in media_types}


def _parameter(name: str, place: str, meaning: str, schema: Json, is_required: bool) -> Json:
    return {"name": name, "in": place, "description": meaning, "required": is_required, "schema": schema}


def _headers_of(route: Route, found: Found) -> set[str]:
    query = route.query or frozenset()
    names = {*parameters.COMMON_HEADERS, *found.headers} - {
        *parameters.OTHER_REQUEST_HEADERS,
        *parameters.ERROR_HEADERS,
    }
    names.update(parameters.READ_HEADERS if query & {"index", "stale"} or "consistency_headers" in found.names else ())
    names.update(parameters.CACHE_HEADERS if "cached" in query else ())
    names.update(parameters.WRITE_HEADERS if route.method != "GET" else ())
    return names


def _references(headers: Iterable[str]) -> Json:
    assert set(headers) <= set(parameters.HEADERS), f"describe {set(headers) - set(parameters.HEADERS)} in HEADERS"
    return {name: {"$ref": f"#/components/headers/{name}"} for name in sorted(headers)}


def _error(status: int) -> Json:
    headers = _references(_ERROR_HEADERS.get(status, ("X-Rostra-Outcome",)))
    error = {"description": parameters.STATUSES[status], "headers": headers}
    return error if status == 301 else error | {"content": _TEXT}


def generated() -> str:
    """Return the description as JSON, with one line for each operation and component, so that diffs stay small."""
    return _in_lines(Description(all_routes()).document, 3) + "\n"


def _in_lines(value: object, levels: int) -> str:
    if levels and isinstance(value, dict) and value:
        return (
            "{\n" + ",\n".join(f"{json.dumps(key)}:{_in_lines(one, levels - 1)}" for key, one in value.items()) + "\n}"
        )
    return _LINK.sub(_without_link, json.dumps(value, separators=(",", ":"))) if value else json.dumps(value)


def _without_link(link: re.Match[str]) -> str:
    """Replace a relative link, which leads nowhere outside the manual, by the path of its page."""
    place = f"docs/reference/{link[2] or 'api.md'}".replace("reference/../", "") + (link[3] or "")
    return place if link[1] == "above" or link[1].endswith(".md") else f"{link[1]} ({place})"


def write() -> None:
    FILE.write_text(generated())
