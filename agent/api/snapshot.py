"""`/v1/snapshot`: saves the cluster state as an archive, and restores the state from an archive.

The servers send the raw state and this agent builds the archive (`wire/archive.py`), so servers spend no time on
compression. An uploaded archive is kept in an unnamed temporary file until it is fully verified, and only then sent to
the servers. An archive contains every key and value, so all routes need `acl:write`.
"""

import asyncio
import errno
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing
from typing import Any

from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import acl_write
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Handler, Request, Response, Route, json_response
from rostra.agent.http.warnings import as_header
from rostra.server.state.engine.resource import parts
from rostra.wire.archive import PIECE_BYTES, STATE_BYTES_MAX, Archive, ArchiveWriter, Origin
from rostra.wire.conventions.site_changes import describe, describe_revoked, to_json
from rostra.wire.errors import Conflict
from rostra.wire.methods import StreamMethod
from rostra.wire.methods.backup import SNAPSHOT_PREVIEW, SNAPSHOT_RESTORE, SNAPSHOT_SAVE, RestoreRequest, TokenLoss
from rostra.wire.transport.frames import unpack

#: How many objects of each list the warning of a restore names.
WARNED_MAX = 12


async def save(request: Request, agent: Agent) -> Response:
    """Returns the state as an archive that ends with a checksum, so that the client can verify it.

    Beyond Consul: the private keys in it are encrypted.
    """
    mode = "stale" if request.query.has("stale") else "default"
    state = agent.servers.download(SNAPSHOT_SAVE, {"mode": mode}, caller=request.caller)
    about: dict[str, Any] = unpack(await anext(state))
    known_leader = about.pop("known_leader")
    contact_ms = about.pop("contact_ms")
    origin = Origin(**about, saved_at_ms=int(time.time() * 1000))
    headers = {
        "Content-Type": "application/x-gzip",
        "X-Consul-Index": str(origin.at_index),
        "X-Consul-KnownLeader": "true" if known_leader else "false",
        "X-Consul-LastContact": str(contact_ms),
    }
    return Response(headers=headers, pieces=_archived(state, ArchiveWriter(origin)))


async def _archived(state: AsyncGenerator[bytes], writer: ArchiveWriter) -> AsyncGenerator[bytes]:
    async with aclosing(state):
        yield await asyncio.to_thread(writer.begin)  # it may have to import tarfile
        async for data in _gathered(state):
            yield await asyncio.to_thread(writer.add, data)
        yield writer.end()


async def restore(request: Request, agent: Agent) -> Response:
    """Replaces the cluster state with the state in the archive, on all servers at the same Raft index. The parts of the
    current state named in `?keep` are preserved. `?stale` is refused.

    Beyond Consul: a corrupted archive is detected before anything is replaced, and no index decreases. At a primary
    with secondaries and at a secondary, a restore that changes ACLs, entries or intentions gets 409 without `?force`.
    With `?force`, the response lists them in `Sites`. Elsewhere, `X-Rostra-Warnings` names the first few. With
    `?check-revocations` and without `?force`, any cluster responds with 409 if the restore would bring back a deleted
    token, role or policy, or an earlier version of one.
    """
    if request.query.has("stale"):
        raise HttpError(500, "stale not allowed for restore")
    reply = await _upload(request, agent, SNAPSHOT_RESTORE)
    sites = to_json(reply["sites"])
    if not reply["index"]:
        advice = "To restore it anyway, add -force (over HTTP, ?force)"
        if "acl" not in parts(request.query.get("keep")):
            advice = f"To keep the current tokens and policies, add -keep=acl. {advice}"
        reasons = (*describe(sites), *describe_revoked(reply.get("revoked", ())))
        raise Conflict("\n".join(("nothing was restored.", *reasons, advice)))
    headers = {"X-Consul-Index": str(reply["index"])}
    if request.query.flag("force"):
        return json_response({"Sites": sites}, headers=headers)
    return Response(headers=headers | as_header([*describe(sites, is_done=True, names_max=WARNED_MAX)]))


async def preview(request: Request, agent: Agent) -> Response:
    """Compares an archive with the current ACLs, entries and intentions, and changes nothing. Returns `NeedsForce`,
    and in `Sites` what each `Datacenter` would lose (`Lost`) and get back (`Returning`). At a secondary, `KeepsDataOf`
    names the primary. `Revoked` names the deleted or changed tokens, roles and policies that would come back.
    `TokenLosses` lists the running services and agents that would be left without a token, up to 1,024 of
    `TokenLossCount`.

    Beyond Consul: the whole route.
    """
    reply = await _upload(request, agent, SNAPSHOT_PREVIEW)
    sites = to_json(reply["sites"])
    found: dict[str, object] = {"NeedsForce": reply["needs_force"], "KeepsDataOf": reply["kept"], "Sites": sites}
    found["Revoked"] = reply.get("revoked", [])
    found["TokenLosses"] = [_loss_json(loss) for loss in reply["token_losses"]]
    found["TokenLossCount"] = reply["token_loss_count"]
    return json_response(found)


def _loss_json(loss: TokenLoss) -> dict[str, object]:
    return {
        "Node": loss["node"],
        "ServiceID": loss["service_id"],
        "AccessorID": loss["accessor"],
        "Certain": loss["is_certain"],
    }


async def _upload[T](request: Request, agent: Agent, method: StreamMethod[RestoreRequest, T]) -> T:
    """Verify the archive in the request's body, and send its state to the servers."""
    assert request.pieces is not None
    force = request.query.flag("force")
    checks_revocations = request.query.flag("check-revocations")
    keep = parts(request.query.get("keep"))
    if agent.restoring.locked():
        raise Conflict("another snapshot is being restored through this agent: wait until that finishes")
    async with agent.restoring:
        try:
            with tempfile.TemporaryFile(dir=data_dir(agent.config) or None) as file:
                async for data in _gathered(request.pieces):
                    await asyncio.to_thread(file.write, data)
                archive = await asyncio.to_thread(Archive, file)
                args = RestoreRequest(
                    level=archive.origin.level, cluster_id=archive.origin.cluster_id, keep=keep, force=force
                )
                if checks_revocations:
                    args["check_revocations"] = True
                state = _in_thread(archive.state())
                return await agent.servers.upload(method, args, state, caller=request.caller)
        except OSError as e:
            if e.errno != errno.ENOSPC:
                raise
            raise HttpError(500, "this agent's disk has no room for the snapshot: nothing was restored") from None


async def _gathered(pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Combine small chunks into larger ones, because passing a small chunk to a thread costs more than
    processing it.
    """
    gathered = list[bytes]()
    size = 0
    async for piece in pieces:
        gathered.append(piece)
        size += len(piece)
        if size >= PIECE_BYTES:
            yield b"".join(gathered)
            gathered = []
            size = 0
    yield b"".join(gathered)


async def _in_thread[T](pieces: Iterator[T]) -> AsyncIterator[T]:
    end = object()
    while (piece := await asyncio.to_thread(next, pieces, end)) is not end:
        yield piece  # type: ignore[misc]


def _upload_route(path: str, handler: Handler, names: str) -> Route:
    return Route("PUT", path, handler, acl_write, STATE_BYTES_MAX, parameters(names), streams="body")


ROUTES = (
    Route("GET", "/v1/snapshot", save, acl_write, query=parameters("stale"), streams="answer"),
    _upload_route("/v1/snapshot", restore, "check-revocations force keep stale"),
    _upload_route("/v1/snapshot/preview", preview, "keep"),
)
