"""Consul's HTTP API, with keys and sessions as rows of Rostra's state.

`server/migration/__init__.py` defines the terms.
"""

import asyncio
from binascii import a2b_base64
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from itertools import batched
from typing import Any, NamedTuple

from rostra.mesh.fields import Json
from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices, next_slice
from rostra.server.state.engine.rows import KVRow, SessionRow, session_row
from rostra.server.state.key_value.session import LOCK_DELAY_MS_MAX
from rostra.wire.errors import Conflict
from rostra.wire.values.durations import MILLISECOND, parse_duration

#: Every transaction that writes behind checks this key, so that an earlier leader's delayed request fails.
MARKER = "rostra-migration/writer"
TXN_OPERATIONS_MAX = 64
REQUESTS_AT_ONCE = 8
_NO_SESSION = "00000000-0000-0000-0000-000000000000"
#: Each key's JSON object begins with this field. It cannot occur in a string, where quotes are escaped.
_FIRST_FIELD = b'"LockIndex":'


class Unavailable(Conflict):
    """Consul has not responded, or has refused a request. A write may have been applied nevertheless."""


class Reply(NamedTuple):
    status: int
    consul_index: int
    pieces: list[bytes]

    @property
    def text(self) -> str:
        return b"".join(self.pieces[:1])[:300].decode(errors="replace").strip()

    def json(self) -> Any:
        return _decoded(b"".join(self.pieces) or b"null")


class Consul:
    """Every method raises Unavailable."""

    def __init__(self, send: Callable[[str, str, bytes | None], Awaitable[Reply]]) -> None:
        self._send = send
        self.highest_index = 0

    async def request(self, method: str, path: str, body: object = None, *, accepts: Sequence[int] = ()) -> Reply:
        """Send `body`: bytes unchanged, anything else as JSON. The status must be 200, or one of `accepts`."""
        data = body if body is None or isinstance(body, bytes) else fast_json.dumps(body)
        reply = await self._send(method, f"/v1/{path}", data)
        is_from_proxy = reply.status == 401 and "ACL support disabled" not in reply.text
        if is_from_proxy or reply.status not in (200, *accepts):
            hint = "; give a global-management token with `rostra migrate follow`" if reply.status == 403 else ""
            raise Unavailable(f"Consul responds to {method} /v1/{path[:100]} with {reply.status}: {reply.text}{hint}")
        self.highest_index = max(self.highest_index, reply.consul_index)
        return reply

    async def get(self, path: str) -> Any:
        return (await self.request("GET", path)).json()

    async def put(self, path: str, body: object = None) -> Any:
        return (await self.request("PUT", path, body)).json()

    async def transact(self, operations: Iterable[Json]) -> Json:
        """Send a transaction of KV operations, and return its `Results` and `Errors`."""
        return dict((await self.request("PUT", "txn", [{"KV": one} for one in operations], accepts=(409,))).json())

    async def require_management(self) -> bool:
        """Return whether Consul has ACLs. A lesser token is an error, because lists would silently omit rows."""
        reply = await self.request("GET", "acl/token/self", accepts=(401, 403))
        if reply.status == 401:
            return False
        links = reply.json().get("Policies") or () if reply.status == 200 else ()
        if all(link["ID"] != "00000000-0000-0000-0000-000000000001" for link in links):
            raise Unavailable(
                "the Consul token is missing, unknown, or lacks the policy global-management:"
                " give such a token with -from-token-file"
            )
        return True

    async def peers(self) -> list[str]:
        reply = await self.request("GET", "peerings", accepts=(400, 404, 500))
        if reply.status == 200:
            return [one["Name"] for one in reply.json() or ()]
        if reply.status != 404 and "must be enabled" not in reply.text:
            raise Unavailable(f"cannot read Consul's peerings: {reply.text}")
        return []

    async def keys_index(self) -> int:
        """Return the index of the last change to any key, which Consul reports for a missing key."""
        return (await self.request("GET", f"kv/{MARKER}/missing", accepts=(404,))).consul_index

    async def keys(self) -> AsyncIterator[list[KVRow]]:
        """Read all keys consistently, and decode them in parts, so as not to block the event loop."""
        reply = await self.request("GET", "kv/?recurse&consistent", accepts=(404,))
        await self.require_management()
        if reply.status == 404:
            return
        rest = b""
        for piece in reply.pieces:
            rest += piece
            last = rest.rfind(b"{", 0, max(0, rest.rfind(_FIRST_FIELD)))
            if last > 0:
                yield _key_rows(rest[:last].rstrip(b", \r\n\t") + b"]")
                rest = b"[" + rest[last:]
                await next_slice(ESSENTIAL)
        yield _key_rows(rest)

    async def sessions(self) -> dict[str, SessionRow]:
        found = {}
        async for part in in_slices(await self.get("session/list?consistent") or (), lane=ESSENTIAL):
            found.update({one["ID"]: _session_row(one) for one in part})
        return found

    async def lock_delayed(self, keys: Sequence[str]) -> set[str]:
        """Return those of the keys that are in a lock delay. The transactions fail in any case, and write nothing."""
        found = set()
        for some in batched(keys, TXN_OPERATIONS_MAX, strict=False):
            outcome = await self.transact({"Verb": "lock", "Key": key, "Session": _NO_SESSION} for key in some)
            found.update({some[one["OpIndex"]] for one in outcome["Errors"] if one["What"].endswith("lock delay")})
        return found


def _decoded(data: bytes) -> Any:
    try:
        return fast_json.loads(data)
    except ValueError:
        raise Unavailable("the response is not JSON: check that -from names the HTTP API of a Consul agent") from None


def _key_rows(data: bytes) -> list[KVRow]:
    return [key_row(one) for one in _decoded(data) if one["Key"] != MARKER]


def key_row(one: Json) -> KVRow:
    value = a2b_base64(one["Value"] or "")
    holder = one.get("Session", "")
    return KVRow(one["Key"], value, one["Flags"], one["LockIndex"], holder, one["CreateIndex"], one["ModifyIndex"])


def _session_row(one: Json) -> SessionRow:
    return session_row(
        one["ID"],
        one["Node"],
        one["Name"],
        min(max(0, one["LockDelay"]) // MILLISECOND, LOCK_DELAY_MS_MAX),
        one["Behavior"],
        parse_duration(one["TTL"] or "0") // MILLISECOND,
        tuple(one.get("NodeChecks") or ()),
        tuple(check["ID"] for check in one.get("ServiceChecks") or ()),
        one["CreateIndex"],
        one["ModifyIndex"],
        tuple(one.get("Checks") or ()),
        one["TTL"],
        one["LockDelay"],
    )


async def for_each[T](items: Iterable[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for a few items at a time. Raise the first error only once no request is in flight."""
    rest = iter(items)

    async def run() -> None:
        for item in rest:
            await work(item)

    for outcome in await asyncio.gather(*(run() for _ in range(REQUESTS_AT_ONCE)), return_exceptions=True):
        if outcome is not None:
            raise outcome
