"""`/v1/txn`: applies up to 128 operations on keys, nodes, services and checks atomically.

Each operation is converted to a "part": one step of the transaction that `server/state/key_value/txn.py` executes.
Errors that do not depend on the stored state are detected here, with the same messages as on the servers. A read-only
transaction bypasses the Raft log: a server answers it in the requested consistency mode.
"""

import binascii
from collections.abc import Callable, Sequence
from typing import Any

from rostra.agent.api.catalog import CHECK_IN_CATALOG, SERVICE_IN_CATALOG, TENANCY, check_map, service_map
from rostra.agent.api.kv import given_session, locking_session
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import drop_empty_unknown, quoted, read
from rostra.agent.definitions.location import locality_of
from rostra.agent.definitions.schema import LOCALITY, fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import note_unknown, parameters
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json, load_json
from rostra.agent.views.api_json import check_json, dump_kv, node_json, service_json
from rostra.mesh.fields import Table
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, SetKey
from rostra.server.state.key_value.txn import LOOKS, PARTS_MAX, LookAtCatalog, LookAtKey, LookAtTree, transact
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Denied, RostraError, TooLarge
from rostra.wire.methods.sessions import TXN_DENIED, TXN_READ, TxnErrors, TxnOutcome, TxnRead

Given = dict[str, Any]  # the fields of an operation or of its object

_VERSIONED = (*fields(types.WHOLE, "modify_index"), *fields(types.UNREAD, "create_index"))
_ONE_NAMESPACE = fields(types.NAMESPACE, "namespace")
_KEY = Table(fields(types.TEXT, "verb key value session"), fields(types.WHOLE, "flags index"), _ONE_NAMESPACE)
_NODE = Table(
    fields(types.TEXT, "id node address datacenter"),
    fields(types.TEXT_MAP, "tagged_addresses meta"),
    fields(LOCALITY, "locality"),
    TENANCY,
    _VERSIONED,
)
_SERVICE = Table(
    tuple(SERVICE_IN_CATALOG.by_name.values()), fields(types.UNREAD, "content_hash"), _ONE_NAMESPACE, _VERSIONED
)
_CHECK = Table(tuple(CHECK_IN_CATALOG.by_name.values()), _ONE_NAMESPACE, _VERSIONED)
_OPERATION = Table(
    fields(_KEY, "kv"),
    fields(Table(fields(types.TEXT, "verb"), fields(_NODE, "node")), "node"),
    fields(Table(fields(types.TEXT, "verb node"), fields(_SERVICE, "service")), "service"),
    fields(Table(fields(types.TEXT, "verb"), fields(_CHECK, "check")), "check"),
)


async def transaction(request: Request, agent: Agent) -> Response:
    """Applies up to 128 operations on keys, nodes, services and checks atomically.

    Each operation needs the permission of its own route; see [acl.md](acl.md#transactions).

    Beyond Consul: a write is one entry in the Raft log, and each refused operation has its own reason.
    """
    operations = _operations(request, agent.config.kv_max_value_bytes)
    parts: dict[int, object] = {}  # by the position of the operation
    invalid: list[tuple[int, str]] = []
    for at, (what, given) in enumerate(operations):
        try:
            parts[at] = _PART_OF[what](given)
        except HttpError as e:
            invalid.append((at, e.message))
    names = [what for what, _ in operations]
    valid = list(parts.values())
    if invalid and all(map(_is_unconditional, valid)):  # no other operation can fail, so skip the Raft log
        denied = await _denied(request, agent, valid) if valid and agent.config.acl_enabled else ()
        return _answer(names, _with_errors((denied, ()), list(parts), invalid))
    if not all(isinstance(part, LOOKS) for part in valid):
        outcome = await _write(request, agent, valid, is_aborted=bool(invalid))
        if not outcome[0] and any(isinstance(part, SetKey) and part.acquire for part in valid):
            await agent.known_locks.refresh_lease(request.query.get("dc"))
        return _answer(names, _with_errors(outcome, list(parts), invalid))
    args: TxnRead = {"parts": tuple(map(encode_value, valid)), "mode": read_options(request, agent).mode}
    answer = await agent.servers.call(TXN_READ, args, caller=request.caller)
    if invalid:
        return _answer(names, _with_errors(answer["outcome"], list(parts), invalid))
    known = answer["known_leader"]
    contact_ms = answer["last_contact_ms"]
    response = _answer(
        names, answer["outcome"], Index=0, LastContact=contact_ms, KnownLeader=known, ConsistencyLevel=""
    )
    response.headers |= {
        "X-Consul-KnownLeader": "true" if known else "false",
        "X-Consul-LastContact": str(contact_ms),
    }
    if answer.get("filtered") and request.token:
        response.headers["X-Consul-Results-Filtered-By-ACLs"] = "true"
    return response


async def _write(request: Request, agent: Agent, parts: list[object], *, is_aborted: bool) -> TxnOutcome:
    """Commit the transaction's operations (`parts`) through Raft, and return the outcome.

    A missing permission is not raised, but returned as an error of the operation that needs it.
    """
    for part in parts:
        if isinstance(part, SetKey) and (part.acquire or part.release):
            agent.known_locks.note(part)
    try:
        return await write(agent.servers, transact(parts, is_aborted=is_aborted), request.caller)
    except Denied:
        if errors := await _denied(request, agent, parts):
            return errors, ()
        raise


async def _denied(request: Request, agent: Agent, parts: list[object]) -> TxnErrors:
    """Return (position, message) for each operation in `parts` that the caller has no permission for."""
    try:
        return await agent.servers.call(TXN_DENIED, {"parts": transact(parts).parts}, caller=request.caller)
    except RostraError:  # the token is unknown
        return ()


def _is_unconditional(part: object) -> bool:
    """Return whether this transaction operation succeeds regardless of the stored state."""
    if isinstance(part, SetKey):
        return part.cas is None and part.acquire is None and part.release is None
    return isinstance(part, DeleteTree) or (isinstance(part, DeleteKey) and part.cas is None)


def _with_errors(outcome: TxnOutcome, positions: list[int], invalid: list[tuple[int, str]]) -> TxnOutcome:
    """Merge the agent's validation errors (`invalid`) with the errors in the servers' `outcome`.

    The servers received only the valid operations. `positions` gives the index of each of those in the original
    request.
    """
    if not invalid:
        return outcome
    return sorted([*invalid, *((positions[at], why) for at, why in outcome[0] if at < len(positions))]), ()


def _operations(request: Request, value_bytes_max: int) -> list[tuple[str, Given]]:
    """Return the object type and the fields of each operation. Raises BadRequest, TooLarge."""
    try:
        if not request.body.strip():
            raise BadRequest("EOF")
        body = load_json(request.body)
        if not isinstance(body, list | None):
            raise BadRequest("expected an array of operations")
        if body and len(body) > PARTS_MAX:
            raise TooLarge(f"Transaction contains too many operations ({len(body)} > {PARTS_MAX})")
        unread = drop_empty_unknown(_OPERATION, body)
        found = [read(_OPERATION, one, f"[{at}].", unread=unread) for at, one in enumerate(body or ())]
        for at, one in enumerate(found):
            if (key := one["kv"]) is not None:
                key["value"] = value = _bytes(key["value"], f"[{at}].KV.Value")
                if len(value) > value_bytes_max:
                    size = f"{len(value)} > {value_bytes_max} bytes"
                    raise TooLarge(f"Value for key {quoted(key['key'])} is too large ({size})")
                if min(key["flags"], key["index"]) < 0:
                    raise BadRequest(f"[{at}].KV: Flags and Index must not be negative")
    except BadRequest as e:
        raise BadRequest(f"Failed to parse body: {e.message.removeprefix('Request decode failed: ')}") from None
    note_unknown(request, unread)
    named = ([pair for pair in one.items() if pair[1] is not None] for one in found)
    return [pairs[0] for pairs in named if pairs]  # empty operations are skipped


def _bytes(text: str, where: str) -> bytes:
    try:
        return binascii.a2b_base64(text.replace("\r", "").replace("\n", ""), strict_mode=True)
    except ValueError as e:
        raise BadRequest(f"{where} must be base64: {str(e).lower()}") from None


# -- from verbs to parts -----------------------------------------------------------------------------------------------


def _of_key(given: Given) -> object:
    make = _KEY_VERBS.get(given["verb"])
    if not given["key"] and given["verb"] != "delete-tree":
        raise HttpError(409, "Must provide key")
    if make is None:
        raise HttpError(409, f'unknown KV verb "{given["verb"]}"')
    return make(given["key"], given)


def _set(key: str, given: Given, **how: Any) -> SetKey:
    return SetKey(key, given["value"], given["flags"], **how)


_KEY_VERBS: dict[str, Callable[[str, Given], object]] = {
    "set": _set,
    "cas": lambda key, given: _set(key, given, cas=given["index"]),
    "lock": lambda key, given: _set(key, given, acquire=locking_session(given["session"])),
    "unlock": lambda key, given: _set(key, given, release=given_session(given["session"])),
    "get": lambda key, given: LookAtKey(key),
    "get-or-empty": lambda key, given: LookAtKey(key, or_empty=True),
    "get-tree": lambda key, given: LookAtTree(key),
    "check-index": lambda key, given: LookAtKey(key, index=given["index"]),
    "check-session": lambda key, given: LookAtKey(key, session=given["session"].lower()),
    "check-not-exists": lambda key, given: LookAtKey(key, is_absent=True),
    "delete": lambda key, given: DeleteKey(key),
    "delete-cas": lambda key, given: DeleteKey(key, given["index"]),
    "delete-tree": lambda key, given: DeleteTree(key),
}


def _of_node(given: Given) -> object:
    node = given["node"] or read(_NODE, {})
    if given["verb"] == "get":
        return LookAtCatalog(node["node"], node["id"])
    if not node["node"]:
        raise HttpError(409, "Must provide node")
    return _of_catalog("Node", given["verb"], node["node"], node["modify_index"], lambda: _registration(node))


def _of_service(given: Given) -> object:
    service = given["service"] or read(_SERVICE, {})
    if given["verb"] != "get" and service["id"] and not service["service"]:
        raise HttpError(409, "Must provide service name with ID")
    return _of_catalog(
        "Service",
        given["verb"],
        given["node"],
        service["modify_index"],
        lambda: {"skip_node_update": True, "service": service_map(service)},
        service_id=(service["id"], service["service"]),
    )


def _of_check(given: Given) -> object:
    check = given["check"] or read(_CHECK, {})
    return _of_catalog(
        "Check",
        given["verb"],
        check["node"],
        check["modify_index"],
        lambda: {"skip_node_update": True, "checks": (check_map(check),)},
        check_id=(check["check_id"], check["name"]),
    )


def _of_catalog(
    what: str, verb: str, node: str, version: int, registration: Callable[[], dict[str, Any]], **named: tuple[str, str]
) -> LookAtCatalog | Register | Deregister:
    """Convert a transaction operation on a node, service or check to the command that the servers execute.

    `named` has the (ID, name) of the service or check, and is empty for an operation on a node.
    """
    if verb == "get":
        return LookAtCatalog(node, **{field: given_id for field, (given_id, _) in named.items()})
    ids = {field: given_id or name for field, (given_id, name) in named.items()}
    cas = version if verb.endswith("cas") else None
    if verb in ("set", "cas"):
        return Register(node, cas=cas, **registration())
    if verb in ("delete", "delete-cas"):
        if "" in ids.values():  # without an ID, the whole node would be deleted
            raise HttpError(409, f"Must provide {what.lower()} ID")
        return Deregister(node, cas=cas, **ids)
    raise HttpError(409, f'unknown {what} verb "{verb}"')


def _registration(node: Given) -> dict[str, object]:
    return {
        "address": node["address"],
        "node_id": node["id"],
        "tagged_addresses": node["tagged_addresses"],
        "node_meta": node["meta"],
        "locality": locality_of(node["locality"]),
    }


# -- from rows to the response -----------------------------------------------------------------------------------------


def _answer(names: Sequence[str], outcome: TxnOutcome, **more: object) -> Response:
    errors, rows = outcome
    shown = b"null" if errors else b"[%s]" % b",".join([b'{"%s":%s}' % _SHOWN[names[at]](row) for at, row in rows])
    told = dump_json([{"OpIndex": at, "What": why} for at, why in errors] or None)
    rest = b"".join(b',"%s":%s' % (name.encode(), dump_json(value)) for name, value in more.items())
    body = b'{"Results":%s,"Errors":%s%s}' % (shown, told, rest)
    return Response(409 if errors else 200, body, {"Content-Type": JSON_TYPE})


def _bare(shown: Given, *lists: str) -> bytes:
    """Replace empty lists with null, as Consul does in transaction results."""
    return dump_json(shown | {name: shown[name] or None for name in lists})


_PART_OF = {"kv": _of_key, "node": _of_node, "service": _of_service, "check": _of_check}
_SHOWN: dict[str, Callable[[Row], tuple[bytes, bytes]]] = {
    "kv": lambda row: (b"KV", dump_kv("", row)),
    "node": lambda row: (b"Node", dump_json(node_json(row))),
    "service": lambda row: (b"Service", _bare(service_json(row), "Tags")),
    "check": lambda row: (b"Check", _bare(check_json(row), "ServiceTags")),
}

ROUTES = (Route("PUT", "/v1/txn", transaction, at_servers, query=parameters("stale consistent")),)
