"""Finds the timeline entries that match a query. A caller sees only those whose object it could read now."""

from operator import itemgetter, methodcaller

from rostra.acl.authorizer import Authorizer
from rostra.mesh.entries import KINDS
from rostra.runtime.concurrency.slices import each_in_slices, next_slice
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.history.timeline import ACL_KINDS, HEALTH_KINDS, Entry
from rostra.server.state.history.versions import SECRET_ENTRY, may_see_actors
from rostra.server.timeline.archive import BATCH_ROWS
from rostra.server.timeline.recorder import Recorder
from rostra.server.timeline.version_changes import version_changes
from rostra.wire.methods.timeline import TimelineQuery

_DESCRIPTION_CHARS_MAX = 200


async def newest_entries(node: ServerNode, recorder: Recorder, query: TimelineQuery, can: Authorizer) -> list[Entry]:
    """Return the newest matching entries, oldest first. If any are left out, there are more than the query's limit."""
    if query["service"] and not can.service_read(query["service"]):
        return []  # even a node's check would tell where the service runs
    found = await _archived(recorder, query, can)
    found += await version_changes(node, query, can, found)
    keyed = [((entry.at_ms, entry.state_index or float("inf")), entry) async for entry in each_in_slices(found[::-1])]
    return list(map(itemgetter(1), sorted(keyed, key=itemgetter(0))))


async def _archived(recorder: Recorder, query: TimelineQuery, can: Authorizer) -> list[Entry]:
    found: list[Entry] = []
    before = (query["until_ms"] + 1, 0)
    while len(found) <= query["limit"]:
        batch = await recorder.use(methodcaller("find", query, before))
        await next_slice()
        found += [entry for _, entry in batch if _is_visible(entry, can)]
        if len(batch) < BATCH_ROWS:
            break
        before = batch[-1][0]
    return found


def _is_visible(entry: Entry, can: Authorizer) -> bool:
    if entry.kind in HEALTH_KINDS or entry.kind == "node":
        return can.node_read(entry.node) and (not entry.service or can.service_read(entry.service))
    if entry.kind == "key":
        return can.key_read_all(entry.name) and can.key_list(entry.name)
    if entry.kind == "token":  # it can have the subject of a login
        return may_see_actors(can)
    if entry.kind in ACL_KINDS.values():
        return can.acl_read()
    if entry.kind == SECRET_ENTRY:
        return KINDS[SECRET_ENTRY].may_read(can, entry.name)
    return entry.kind == "snapshot" and can.operator_read()


def with_token(entry: Entry, tables: Lookups, can: Authorizer) -> tuple[Entry, str]:
    """Return an entry and the description of its token. Both name the token only to a reader of the audit log."""
    if not may_see_actors(can):
        return entry._replace(accessor="", subject=""), ""
    token = tables.tokens.get(entry.accessor)
    return entry, token.description[:_DESCRIPTION_CHARS_MAX] if token else ""
