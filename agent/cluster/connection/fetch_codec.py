"""Encodes the reads of a "fetch" request, and decodes the server's answers. `wire/reads/fetch.py` describes both."""

from typing import Any

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.cluster.interface import Fetched, Read, ReadAnswer
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied
from rostra.wire.reads.fetch import BASE_LEVEL, READ_BYTES_MAX
from rostra.wire.reasons import received_reason
from rostra.wire.transport.frames import pack, unpack


def encode_read(read: Read, level: int) -> bytes:
    """Encode one read for a server of this feature level.

    A read that does not fit into a batch becomes empty, which the server leaves unanswered.
    """
    base = read.base if read.base and level >= BASE_LEVEL else ()
    try:
        encoded = pack((*encode_value(read.query), read.token, read.wants_rules, *base))
    except ValueError, OverflowError:  # `Servers.read` reports this to the one request that it concerns
        return b""
    return encoded if len(encoded) <= READ_BYTES_MAX else b""


def decode_answer(answer: Any) -> Fetched:
    if answer is None:
        return None
    if isinstance(answer, dict):
        return Denied(answer["message"], received_reason(answer["reason"]))
    index, watch_keys, rows, hides, requires, rules, *rest = answer
    authorizer = None
    if rules is not None:
        grants, default_allow, lists_keys = rules
        authorizer = PolicyAuthorizer(frozenset(Grant(*grant) for grant in grants), default_allow, lists_keys)
    return ReadAnswer(index, watch_keys, [unpack(row) for row in rows], hides, requires, authorizer, *rest[:3])
