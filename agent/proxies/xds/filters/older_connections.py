"""Keep HTTP connections that are older than a protective extension from bypassing it.

Such a connection keeps its filters while it drains, but its routes are still updated. So a listener with the extension
marks each of its connections, and the routes respond with 503 on a connection without the mark.
"""

from collections.abc import Iterator

from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES, SURELY, UNSENT, Compiled, Key, extension, header
from rostra.mesh.fields import Json

_REFUSAL = {
    "direct_response": {"status": 503, "body": {"inline_string": "an Envoy extension needs a new connection\n"}},
    "response_headers_to_add": [header(UNSENT, SURELY)],  # a calling Envoy then retries the request
}


def marking_filter(marks: tuple[str, ...]) -> Json:
    """Return the network filter that marks each new connection."""
    value = {"factory_key": "envoy.string", "format_string": {"text_format_source": {"inline_string": "1"}}}
    states = [{"object_key": mark, **value} for mark in marks]
    return extension("filters.network.set_filter_state.v3.Config", **protective(on_new_connection=states))


def requiring(table: Json, marks: tuple[str, ...]) -> Json:
    """Return a route configuration that serves only the connections with all of these marks."""
    is_marked = protective(filter_state=[{"key": mark, "string_match": {"exact": "1"}} for mark in marks])
    hosts = []
    for host in table.get("virtual_hosts", ()):
        served = [route | {"match": route["match"] | is_marked} for route in host["routes"]]
        refused = [{"match": route["match"], **_REFUSAL} for route in host["routes"]]
        hosts.append(host | {"routes": served + refused})
    return table | {"virtual_hosts": hosts}


def postponed(before: Compiled, after: Compiled) -> Iterator[Key]:
    """Yield the resources that must reach Envoy after the others, so that no new connection lacks a mark."""
    for name in before.required_marks.keys() | after.required_marks.keys():
        previous = set(before.required_marks.get(name, ()))
        current = set(after.required_marks.get(name, ()))
        if previous < current:
            yield ROUTES, name
        elif current < previous:
            yield from (key for key in after.resources if key[0] == LISTENERS)
