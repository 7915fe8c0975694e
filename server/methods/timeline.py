"""Handlers for the timeline: reading it, agents' reports of held changes, and copying between servers."""

import asyncio
from functools import partial

from rostra.runtime.concurrency.slices import each_in_slices, in_slices
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, checked_by_handler, handle, handle_stream, method_table
from rostra.server.state.history.timeline import FLAP_DAMPING, OUTPUT_CHARS_MAX, Entry, affected_services
from rostra.server.timeline.archive import Archive, row_of
from rostra.server.timeline.recorder import Recorder
from rostra.server.timeline.search import newest_entries, with_token
from rostra.wire.bounds import check_arguments
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods import Done
from rostra.wire.methods.timeline import (
    ENTRIES_MAX,
    HELD_CHANGES_MAX,
    TIMELINE_COPY,
    TIMELINE_READ,
    TIMELINE_REPORT,
    Batch,
    Cursor,
    HeldReport,
    TimelineQuery,
)
from rostra.wire.rpc import ServedBytes
from rostra.wire.transport.frames import pack

READERS_MAX = 4
#: An agent's clock is taken to be right if it differs by less than this from the server's.
CLOCK_TOLERANCE_MS = 1000
_SENT_AT_ONCE = 100
_NAME_CHARS_MAX = 256
_STATUSES = ("passing", "warning", "critical")


class TimelineMethods:
    def __init__(self, node: ServerNode, recorder: Recorder) -> None:
        self._node = node
        self._recorder = recorder
        self._readers = asyncio.Semaphore(READERS_MAX)
        self.table = method_table(
            handle_stream(TIMELINE_READ, self.read, checked_by_handler),
            handle(TIMELINE_REPORT, self.report, by_node_key),
            handle(TIMELINE_COPY, self.copy, by_node_key),
        )

    async def read(self, peer: Peer, query: TimelineQuery, caller: Caller | None, stream: ServedBytes) -> Done:
        check_arguments(query)
        limit = query["limit"]
        _check_numbers(query["since_ms"], query["until_ms"], limit)
        if not 0 < limit <= ENTRIES_MAX or any(type(name) is not str for name in (query["service"], query["node"])):
            raise BadRequest(f"a query of the timeline has a service, a node, and a limit from 1 to {ENTRIES_MAX}")
        await self._node.barrier(query["mode"])
        async with self._readers:
            await self._recorder.catch_up()
            can = self._node.can(caller)
            found = await newest_entries(self._node, self._recorder, query, can)
            begins_ms = await self._recorder.use(Archive.begins_ms)
        entries = [with_token(entry, self._node.tables, can) async for entry in each_in_slices(found[-limit:])]
        await stream.send_bytes(pack({"more": len(found) > limit, "begins_ms": begins_ms}))
        async for some in in_slices(entries, _SENT_AT_ONCE):
            await stream.send_bytes(pack(some))
        return ()

    async def report(self, peer: Peer, report: HeldReport, caller: Caller | None) -> Done:
        """Store held changes. An agent can report only on checks that the catalog has for its own node."""
        if len(report["changes"]) > HELD_CHANGES_MAX:
            raise BadRequest(f"a report has at most {HELD_CHANGES_MAX} changes")
        _check_numbers(report["now_ms"])
        tables = self._node.tables
        now_ms = self._node.wall_ms()
        behind_ms = now_ms - report["now_ms"]
        correction_ms = behind_ms if abs(behind_ms) >= CLOCK_TOLERANCE_MS else 0
        rows = []
        for reported_ms, check_id, previous, status, output in report["changes"]:
            _check_numbers(reported_ms)
            if previous not in _STATUSES or status not in _STATUSES or type(output) is not str:
                raise BadRequest("a held change has two statuses and an output")
            if check := tables.checks.get((tables.node_name(peer.name), check_id)):
                at_ms = max(0, min(reported_ms + correction_ms, now_ms))
                entry = Entry(
                    *(at_ms, 0, "check", "changed", check.id, check.node, check.service_name),
                    status=status,
                    previous_status=previous,
                    output=output[:OUTPUT_CHARS_MAX],
                    held_by=FLAP_DAMPING,
                )
                services = await self._node.read(partial(affected_services, check=check))
                rows.append(row_of((entry, services), reported_ms))
        await self._recorder.add(rows)
        return ()

    async def copy(self, peer: Peer, cursor: Cursor, caller: Caller | None) -> Batch:
        if peer.role != "server":
            raise Denied("only a server of this cluster may copy the health history")
        _check_numbers(cursor["position"])
        return await self._recorder.use(lambda archive: archive.batch_after(cursor))


def _check_numbers(*numbers: object) -> None:
    if not all(type(number) is int and 0 <= number < 1 << 62 for number in numbers):
        raise BadRequest("a time, limit or position must be a whole number, 0 or more")
