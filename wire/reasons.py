"""The reasons of errors. Code that treats one error specially tests `error.reason`, never the message.

Nodes below feature level 6 send no reason, and match the text of the messages that they receive. This module has the
only such matches. The texts in `_OLDER_TEXTS` must stay in the messages for as long as those nodes are supported.
"""

from __future__ import annotations

import re
from enum import StrEnum, auto

#: The feature level from which a node accepts a reason with every error.
REASONS_LEVEL = 6


class Reason(StrEnum):
    """Why a request failed, in more detail than the error's code. The names are sent and stored, in lower case."""

    NONE = ""
    UNKNOWN_TOKEN = auto()  # the ACL token does not exist, or has expired
    PREVIOUS_CA = auto()  # the node's certificate is from a cluster CA that was replaced
    OTHER_CLUSTER = auto()
    REVOKED_KEY = auto()  # the node's key was revoked
    CLONE = auto()  # another process runs with this node's key
    ADDRESS_NOT_ALLOWED = auto()  # the source address is outside the allowed networks
    NOT_A_HELLO = auto()  # the peer does not speak Rostra's RPC
    UNKNOWN_PROTOCOL = auto()
    UNKNOWN_REQUEST = auto()  # the server is too old for this verb, method or query
    UNKNOWN_AT_SITE = auto()  # the linked site is too old for this verb
    LEVEL_TOO_LOW = auto()
    NODE_NAME_RESERVED = auto()
    DUPLICATE_INTENTION = auto()
    OVERLOADED = auto()
    NO_PATH = auto()  # there is no link to the datacenter
    SITE_UNREACHABLE = auto()  # there is a link, but no connection
    NOT_PRIMARY = auto()
    OTHER_PRIMARY = auto()  # a redirect: see `primary_redirect.py`
    NOT_IN_HISTORY = auto()  # the history does not have the state at that index or time
    NODE_IS_ALIVE = auto()  # so it cannot be forced to leave


#: Error code -> reason -> a regular expression for the start of an older server's message.
_OLDER_TEXTS = {
    "denied": {
        Reason.UNKNOWN_TOKEN: "ACL not found",
        Reason.PREVIOUS_CA: "the certificate of this node is of a former cluster CA",
        Reason.OTHER_CLUSTER: "the peer belongs to cluster",
        Reason.ADDRESS_NOT_ALLOWED: "its address is not in serf_",
    },
    "bad_request": {
        Reason.UNKNOWN_PROTOCOL: "unknown protocol",
        Reason.UNKNOWN_REQUEST: "unknown (verb|stream|act|kind)",
        Reason.UNKNOWN_AT_SITE: r"\S+ does not know the verb|datacenter \S+ does not support",
    },
    "conflict": {
        Reason.NODE_NAME_RESERVED: "Node name",
        Reason.DUPLICATE_INTENTION: "duplicate intention found:",
        Reason.LEVEL_TOO_LOW: ".* needs level",
    },
    "no_leader": {
        Reason.OVERLOADED: "The server is overloaded: ",
        Reason.NO_PATH: "No path to datacenter$",
        Reason.SITE_UNREACHABLE: "Remote DC has no server currently reachable",
        Reason.NOT_PRIMARY: ".*it is not the primary",
    },
}


def received_reason(code: str, message: str, sent: object) -> Reason:
    """Return the reason of a peer's error. `sent` is None from an older server, and may be unknown from a newer one."""
    if sent is not None:
        return next((reason for reason in Reason if reason == sent), Reason.NONE)
    texts = _OLDER_TEXTS.get(code, {})
    return next((reason for reason, text in texts.items() if re.match(text, message)), Reason.NONE)
