"""`/v1/kv/`: parses requests to the KV store and formats their responses.

Check-and-set and locking are implemented in the servers' state machine.
"""

import asyncio
import re
from contextlib import suppress

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.parameters import is_on, parameters, read_parameters
from rostra.agent.http.reading.reads import PlainRead
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape, as_array, dump_kv, rfc3339, ttl_text
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.server.state.engine.rows import KVRow, read_row, session_row
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.key_value.lock import RECOVERED, HoldRow, PastHoldRow
from rostra.server.state.key_value.semaphore import has_semaphore_name
from rostra.wire.errors import BadRequest, RostraError
from rostra.wire.methods.sessions import LOCK_STATE, LockState

VALUE_BYTES_MAX = 512 * 1024
CLOSED_SLOT_PAUSE_S = 1.0
_ROWS = Shape(lambda key, row: row, dump=dump_kv).all
_RAW_HEADERS = {"Content-Type": "text/plain", "X-Content-Type-Options": "nosniff", "Content-Security-Policy": "sandbox"}
#: A fragment is never empty, so that an empty value is not taken for a missing key.
_RAW = Shape(
    lambda key, row: row[1], dump=lambda key, value: b"=" + value, join=lambda parts: parts[0][1:] if parts else b""
).all
_KEY = PlainRead(GetKey, _ROWS, missing="")
_RAW_KEY = PlainRead(GetKey, _RAW, missing="", headers=_RAW_HEADERS)
_DIGITS = re.compile(r"[0-9]{1,20}")
_UUID_LENGTH = 36
_OF_READS = read_parameters("recurse raw keys separator why ns")
_REASONS = {
    "released": "it was released",
    "deleted": "the key was deleted",
    "destroyed": "the session was destroyed",
    "expired": "the session was not renewed in time",
    "check-critical": "the session relied on check {about!r}, which became critical",
    "check-gone": "the session relied on check {about!r}, which was deregistered",
    "node-gone": "the session's node was deregistered",
    "restored": "a snapshot was restored",
}


async def read(request: Request, agent: Agent) -> Response:
    """Reads a key. `?recurse` returns all keys with that prefix, `?keys` only their names, and `?raw` only the value.

    Beyond Consul: a blocking query on a key is woken only by changes to that key.
    """
    prefix = request.params["key"]
    query = request.query
    if query.has("keys"):
        separator = query.get("separator")
        view = _names(len(prefix) if separator else 0, separator).all
        return await _answer_listing(request, agent, KeyNames(prefix, separator), view, missing="" if prefix else None)
    if query.has("recurse"):
        if request.blocks:
            return await _answer_listing(request, agent, ListKeys(prefix), _ROWS, missing="")
        tree = PlainRead(ListKeys, _ROWS, missing="", on_missing=agent.listing_indexes.discard)
        return await request.reads.answer_plain(tree, prefix)
    key = request.require("key", "Missing key name")
    if query.has("why"):
        return await why(request, agent, key)
    return await request.reads.answer_plain(_RAW_KEY if query.has("raw") else _KEY, key)


async def put(request: Request, agent: Agent) -> Response:
    """Writes the body as the key's value. Returns false if `?cas`, `?acquire` or `?release` prevented the write.

    Beyond Consul: `LockIndex` never decreases while the key exists, even if it is written without the lock, so it can
    serve as a fencing token.
    """
    key = request.require("key", "Missing key name")
    query = request.query
    _refuse_together(request, "acquire", "cas", "release")
    command = SetKey(
        key,
        request.body,
        flags=_uint(query.get("flags")) if query.has("flags") else 0,
        cas=_uint(query.get("cas")) if query.has("cas") else None,
        acquire=locking_session(query.get("acquire")) if query.has("acquire") else None,
        release=given_session(query.get("release")) if query.has("release") else None,
    )
    agent.known_locks.note(command)
    is_written = await write(agent.servers, command, request.caller)
    if is_written and command.acquire:
        await agent.known_locks.refresh_lease(query.get("dc"))
    elif not is_written and command.cas is not None and has_semaphore_name(key):
        await _pace_contender(request, agent, command)
    return json_response(is_written)


async def _pace_contender(request: Request, agent: Agent, refused: SetKey) -> None:
    """Delay the refusal of a closed slot. Consul's client takes it for a lost race, and retries without a pause."""
    with suppress(RostraError):
        found = (await agent.results.fetch(GetKey(refused.key), token=request.token)).rows.get(refused.key)
        if refused.cas == (read_row(KVRow, found).modify_index if found else 0):
            await asyncio.sleep(CLOSED_SLOT_PAUSE_S)


async def delete(request: Request, agent: Agent) -> Response:
    """Deletes a key, or with `?recurse` all keys with that prefix. Returns false if the key exists and `?cas` does not
    match.
    """
    query = request.query
    if query.has("recurse"):
        if not is_on(request, "recurse"):  # Consul deletes the tree, so a client may mean either
            raise BadRequest("?recurse cannot be false, so nothing was deleted: omit it to delete one key")
        _refuse_together(request, "cas", "recurse")
        return json_response(await write(agent.servers, DeleteTree(request.params["key"]), request.caller))
    key = request.require("key", "Missing key name")
    cas = _uint(query.get("cas")) if query.has("cas") else None
    return json_response(await write(agent.servers, DeleteKey(key, cas), request.caller))


async def _answer_listing(
    request: Request, agent: Agent, listing: ListKeys | KeyNames, view: Rendering, *, missing: str | None
) -> Response:
    """Respond with a listing. If it is empty, a higher index ends a blocking query: see `listing_indexes.py`."""
    reads = request.reads
    response = await reads.answer(listing, view, missing=missing)
    if response.status == 404:
        reads.content = reads.index
        given = reads.options.index
        if not given:
            agent.listing_indexes.discard(listing.prefix, reads.index)
        elif reads.index > given:
            agent.listing_indexes.add(listing.prefix, reads.index)
    return response


@sized_cache(1 << 20)
def _names(prefix_length: int, separator: str) -> Shape:
    """Return the JSON format (`Shape`) for `?keys`: key names, cut after the first separator that follows the
    prefix.
    """
    if not separator:
        return Shape(lambda key, row: key)

    def show(key: Key, row: Row) -> str:
        assert isinstance(key, str)
        at = key.find(separator, prefix_length)
        return key if at < 0 else key[: at + len(separator)]

    return Shape(show, join=lambda parts: as_array(list(dict.fromkeys(parts))))


def _refuse_together(request: Request, *names: str) -> None:
    given = [n for n in names if request.query.has(n)]
    if len(given) > 1:
        raise BadRequest("Conflicting flags: " + "&".join(f"{n}={request.query.get(n)}" for n in given))


def _uint(text: str) -> int:
    if not _DIGITS.fullmatch(text):
        raise HttpError(500, f'strconv.ParseUint: parsing "{text}": invalid syntax')
    if int(text) >= 2**64:
        raise HttpError(500, f'strconv.ParseUint: parsing "{text}": value out of range')
    return int(text)


def given_session(session: str) -> str:
    """Return a session ID in lower case. Raises HttpError if it is empty."""
    if not session:
        raise HttpError(500, "missing session")
    return session.lower()


def locking_session(text: str) -> str:
    """Return the ID of a session that acquires a lock, in lower case. Raises HttpError unless it has a UUID's
    length.
    """
    if len(given_session(text)) != _UUID_LENGTH:
        raise HttpError(500, "failed session lookup: index error: UUID must be 36 characters")
    return text.lower()


ROUTES = (
    Route("GET", "/v1/kv/{key}", read, at_servers, query=_OF_READS, shares_responses=True),
    Route("PUT", "/v1/kv/{key}", put, at_servers, VALUE_BYTES_MAX, parameters("flags cas acquire release ns")),
    Route("DELETE", "/v1/kv/{key}", delete, at_servers, query=parameters("recurse cas ns")),
)


async def why(request: Request, agent: Agent, key: str) -> Response:
    """Answer `?why`: who holds a lock, when that session expires, and how the previous holder lost the lock.

    The request goes to the leader, because session TTLs and lock-delays run on the leader's clock; see
    `server/leader/session_expiry.py`.
    """
    about = await agent.servers.call(LOCK_STATE, {"key": key}, caller=request.caller)
    closed_slots = about.get("closed_slots", ())
    if about["key"] is None and about["past"] is None and not about["closed_ms"] and not closed_slots:
        return Response(404)
    row = read_row(KVRow, about["key"]) if about["key"] is not None else KVRow(key, b"")
    shown = {
        "Key": key,
        "LockIndex": row.lock_index,
        "Holder": _holder(about) if about["session"] is not None else None,
        "ClosedFor": ttl_text(about["closed_ms"]),
        "ClosedSlots": closed_slots,
        "LastHold": _past(read_row(PastHoldRow, about["past"])) if about["past"] is not None else None,
    }
    return json_response(shown)


def _holder(about: LockState) -> dict[str, object]:
    session = session_row(*about["session"] or ())
    began = read_row(HoldRow, about["hold"]) if about["hold"] is not None else None
    return {
        "Session": session.id,
        "Name": session.name,
        "Node": session.node,
        "Since": rfc3339(began.since_ms) if began else None,
        "SinceIndex": began.since_index if began else 0,
        "TTL": session.ttl or ttl_text(session.ttl_ms),
        "EndsIn": ttl_text(about["ends_in_ms"] or 0),
        "LockDelay": ttl_text(session.lock_delay_ms),
        "Behavior": session.behavior,
        "Checks": [{"CheckID": check_id, "Status": status} for check_id, status in about["checks"]],
    }


def _past(hold: PastHoldRow) -> dict[str, object]:
    return {
        "Session": hold.session,
        "Name": hold.session_name,
        "Node": hold.node,
        "Since": rfc3339(hold.since_ms) if hold.since_index else None,
        "Until": rfc3339(hold.until_ms),
        "Reason": _reason(hold),
    }


def _reason(hold: PastHoldRow) -> str:
    if (hold.why, hold.about) == (RECOVERED.why, RECOVERED.about):
        return "the cluster was recovered or rebuilt"
    return _REASONS.get(hold.why, hold.why).format(about=hold.about)
