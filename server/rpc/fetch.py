"""Answers the reads of a "fetch" request. `reads/fetch.py` describes the messages; `dispatch.py` runs the barrier."""

from collections.abc import Container, Sequence
from functools import partial
from typing import Any

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import RecordingAuthorizer
from rostra.runtime.concurrency import slices
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watches import hashes_of
from rostra.server.state.commands import QUERY_VOCABULARY
from rostra.server.state.engine.evaluation import Evaluation
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import Key, UnfilteredQuery, View
from rostra.server.state.tables import Tables
from rostra.wire.bounds import check_arguments
from rostra.wire.caller import Caller, read_caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.reads.fetch import CHANGED_ROWS_MAX, READ_BYTES_MAX, READS_MAX, ROWS_BYTES_MAX, ROWS_MAX, RULES_MAX
from rostra.wire.transport.frames import pack, unpack_first

#: After this long, the server answers no further read of a batch, so that other connections get their turn.
SLICE_S = 0.001


def check_reads(reads: object) -> Sequence[bytes]:
    """Return the encoded reads of a request. Raises BadRequest if they exceed the limits."""
    if type(reads) is not tuple or len(reads) > READS_MAX:
        raise BadRequest(f"a fetch has a list of at most {READS_MAX} reads")
    for read in reads:
        if type(read) is not bytes or len(read) > READ_BYTES_MAX:
            raise BadRequest(f"each read of a fetch is encoded in at most {READ_BYTES_MAX} bytes")
    return reads


def answer_reads(node: ServerNode, reads: Sequence[bytes], disabled: Container[str], agent: str) -> list[object]:
    """Answer as many reads as fit into the time slice, and at least one. Queries in `disabled` are not evaluated."""
    answers: list[object] = []
    until = slices.clock() + SLICE_S
    for read in reads:
        try:
            kind, fields, token, wants_rules, *base = unpack_first(read)
            query = QUERY_VOCABULARY.decode(kind, fields)
            check_arguments(fields)
            caller = read_caller(token)
            answer = partial(_answer, node, query, caller, agent, bool(wants_rules), base)
            answers.append(None if kind in disabled else node.store.try_read(answer))
        except Denied as e:
            answers.append({"message": e.message, "reason": e.reason.value})
        except Exception:  # the verb "read" reports the error to the agent, and logs it if it is a bug
            answers.append(None)
        if slices.clock() > until:
            break
    node.counts["reads"] += len(answers) - answers.count(None)
    return answers


def _answer(
    node: ServerNode,
    query: Query[object],
    caller: Caller,
    agent: str,
    wants_rules: bool,
    base: Sequence[Any],
    tables: Tables,
) -> object:
    """Evaluate one read. Return None if neither its result nor the changes since `base` fit a batch. Raises Denied."""
    can = node.can(caller, agent)
    recording = rules = gone = None
    if isinstance(can, PolicyAuthorizer):
        if wants_rules and can.rule_count <= RULES_MAX:
            rules = list(can.grants), can.default_allow, can.lists_keys
        recording = RecordingAuthorizer(can)
    if not query.allowed(recording or can, tables):
        node.check_query(query, caller)  # raises Denied, with the name of the missing permission
        return None
    evaluation = Evaluation(query, View(tables), recording or can)
    hashes = hashes_of(evaluation.watch_keys)
    rows = _packed(evaluation.rows_if_few(ROWS_MAX))
    if rows is None and base and base[1] == hashes:
        recording = None  # the checks of a few changed rows say nothing about the other rows
        evaluation = Evaluation(query, View(tables), can)
        rows, gone = _changes(node, evaluation, base[0], had_hidden=bool(base[2]))
    if rows is None:
        return None
    requires = None if recording is None or evaluation.hides else recording.required
    token_index = node.tokens.permissions_index(None, caller) if node.tokens else 0
    rows_index = None if isinstance(query, UnfilteredQuery) else evaluation.index
    index = evaluation.index if rows_index is None else max(rows_index, token_index)
    return index, hashes, rows, evaluation.hides, requires, rules, rows_index, token_index, gone


def _changes(
    node: ServerNode, evaluation: Evaluation[object], index: int, *, had_hidden: bool
) -> tuple[list[bytes] | None, list[Key]]:
    """Return the encoded rows that may have changed after `index`, or None. Also return the keys to remove."""
    invalidated = node.store.rows_invalidated_since(index, evaluation, CHANGED_ROWS_MAX)
    changes = None if invalidated is None else evaluation.changes(invalidated, had_hidden=had_hidden)
    if changes is None:
        return None, []
    rows, gone = changes
    return _packed(rows, ROWS_BYTES_MAX - len(pack(gone))), gone


def _packed(rows: list[tuple[Key, object]] | None, bytes_max: int = ROWS_BYTES_MAX) -> list[bytes] | None:
    """Encode each row. Return None if `rows` is None, or if the rows take more than `bytes_max`."""
    if rows is None or bytes_max < 0:
        return None
    packed = []
    for row in rows:
        packed.append(pack(row))
        bytes_max -= len(packed[-1])
        if bytes_max < 0:
            return None
    return packed
