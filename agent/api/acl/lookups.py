"""Parses the IDs and links in ACL requests, and reads the rows that they name."""

from collections.abc import Callable, Iterable, Mapping

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import (
    checked_uuid,
)
from rostra.agent.http.routing import Request
from rostra.agent.views.api_json import Json
from rostra.mesh.fields import Many, Table
from rostra.server.state.access.acl import (
    LINKS_MAX,
    Identity,
    Policies,
    Roles,
)
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import BadRequest

NOT_FOUND = "ACL not found"

LINK = Table(fields(types.TEXT, "id name"), is_strict=False)
LINK_FIELDS = (
    fields(Many(LINK), "policies"),
    fields(Many(Table(fields(types.TEXT, "service_name"), fields(types.TEXTS, "datacenters"))), "service_identities"),
    fields(Many(Table(fields(types.TEXT, "node_name datacenter"))), "node_identities"),
    fields(
        Many(
            Table(
                fields(types.TEXT, "template_name"),
                fields(Table(fields(types.TEXT, "name")), "template_variables"),
                fields(types.TEXTS, "datacenters"),
            )
        ),
        "templated_policies",
    ),
)
SHOWN_FIELDS = fields(
    types.UNREAD, "hash create_index modify_index create_time expiration_time auth_method legacy namespace"
)

_Linkable = type[Policies] | type[Roles]


async def rows_of(request: Request, query: Query[object]) -> Mapping[Key, Row]:
    return (await request.reads.rows(query)).rows


async def row_of(request: Request, of: Callable[..., Query[object]], key: str) -> Row | None:
    """Return the row with this key, or None. `of` is the type of query, such as `Policies`."""
    return (await rows_of(request, of(only=(key,)))).get(key)


async def rows_among(request: Request, of: _Linkable, wanted: Iterable[str]) -> Mapping[Key, Row]:
    """Return the rows of the policies or roles whose ID or name is in `wanted`, keyed by ID."""
    only = tuple(sorted(set(wanted)))
    return await rows_of(request, of(only=only)) if only else {}


async def row_named(request: Request, of: _Linkable, name: str) -> Row | None:
    """Return the row of the policy or role with this name, or None."""
    return next((row for row in (await rows_among(request, of, [name])).values() if row[1] == name), None)


async def linked_ids(request: Request, given: Iterable[Json] | None, of: _Linkable, what: str) -> tuple[str, ...]:
    """Return the IDs of the linked policies or roles, deduplicated. Raises HttpError for an unknown name."""
    given = list(given or ())
    rows = await rows_among(request, of, (link["name"] for link in given if not link["id"]))
    ids = {row[1]: row[0] for row in rows.values()}
    found = []
    for link in given:
        if link["id"]:
            found.append(link["id"])
        elif link["name"] in ids:
            found.append(ids[link["name"]])
        else:
            raise HttpError(500, f'No such ACL {what} with name "{link["name"]}"')
    return tuple(dict.fromkeys(found))


def identities_in(body: Json) -> tuple[Identity, ...]:
    return (
        *(("service", one["service_name"], tuple(one["datacenters"])) for one in body["service_identities"] or ()),
        *(
            ("node", one["node_name"], (one["datacenter"],) if one["datacenter"] else ())
            for one in body["node_identities"] or ()
        ),
        *(
            (one["template_name"], (one["template_variables"] or {}).get("name", ""), tuple(one["datacenters"]))
            for one in body["templated_policies"] or ()
        ),
    )


def id_to_update(request: Request, given: str, what: str) -> str:
    """Return the object ID in the path, or "" if the request creates an object.

    `given` is the ID in the request body. Raises BadRequest if the body sets an ID for a new object, or if the two IDs
    differ.
    """
    wanted = request.params.get("id", "")
    if not wanted and given:
        raise BadRequest(f"Bad request: Cannot specify the ID when creating a new {what}")
    if wanted and given not in ("", wanted):
        raise BadRequest(f"Bad request: {what.title().replace(' ', '')} ID in URL and payload do not match")
    return wanted


def cas_in(request: Request) -> int | None:
    text = request.query.get("cas")
    if request.query.has("cas") and not (text.isdecimal() and len(text) < 19):
        raise BadRequest("Bad request: ?cas takes a ModifyIndex")
    return int(text) if text else None


def uuid_in(request: Request, what: str) -> str:
    return checked_uuid(request.require("id", f"Bad request: Missing {what} ID"), f"failed acl {what} lookup")


async def rows_for_list(request: Request, of: _Linkable, linked: set[str]) -> Mapping[Key, Row]:
    """Fetch the policies or roles that a list response links to, keyed by ID.

    `linked` holds their IDs. If there are more than `LINKS_MAX` IDs, all policies or roles are fetched instead.
    """
    return await (rows_of(request, of()) if len(linked) > LINKS_MAX else rows_among(request, of, linked))
