"""The reasons of errors. Code that treats one error specially tests `error.reason`, never the message."""

from enum import StrEnum, auto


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


def received_reason(sent: object) -> Reason:
    """Return the reason of a peer's error, or NONE if it sent none, or one of a newer version."""
    return next((reason for reason in Reason if reason == sent), Reason.NONE)
