"""Size limits on what agents send to servers. Servers enforce the limits, and agents also check them before sending.

The limits keep a command out of the Raft log if a server could fail to apply it, now or at any later replay.
`server/rpc/endpoint.py` checks incoming requests; `agent/registration/bounds.py` and `agent/config/rules.py` check user
input.
"""

import math
import re
from typing import Any

from rostra.wire.errors import BadRequest, TooLarge
from rostra.wire.transport.frames import ANSWER_FRAME_BYTES_MAX

#: The limits of an agent's command or query.
NAME_CHARS_MAX = 16 << 10
TEXT_CHARS_MAX = 128 << 10
ITEMS_MAX = 16 << 10
DEPTH_MAX = 32
#: The limits of a service with its checks, and of a node's checks: each is sent in one row, which is never split.
INSTANCE_BYTES_MAX = ANSWER_FRAME_BYTES_MAX // 4
#: The limits of a host's report of its proxies' connections.
CONNECTIONS_BYTES_MAX = 2 << 10, 128 << 10
DATACENTER_CHARS_MAX = 64
NODE_NAME_RULE = "1 to 64 letters, digits, '-', '_' or '.'"

_NODE_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_PLAIN = frozenset((type(None), bool, int, float))


def is_node_name(name: str) -> bool:
    """Return True if this is a valid node name. The name appears in certificates, DNS and paths."""
    return _NODE_NAME.fullmatch(name) is not None


def check_arguments(args: object, items_max: int = ITEMS_MAX, text_chars_max: int = TEXT_CHARS_MAX) -> None:
    """Check the size and nesting of a command's or query's fields. Raises BadRequest or TooLarge.

    Nesting matters most. If a map in the Raft log exceeded Python's recursion limit, every server would stop on
    applying it, and again after every restart.
    """
    if type(args) is not dict:
        raise BadRequest("the fields must be a map")
    deeper: list[Any] = []
    for value in args.values():
        kind = type(value)
        if kind is str:
            if len(value) > NAME_CHARS_MAX:
                raise TooLarge(f"a field of {len(value)} characters; at most {NAME_CHARS_MAX} are allowed")
        elif kind is dict or kind is tuple:
            deeper.append(value)
        elif kind not in _PLAIN and kind is not bytes:
            raise BadRequest(f"a field is of type {kind.__name__}")
    depth = 0
    count = 0
    while deeper:
        depth += 1
        if depth > DEPTH_MAX:
            raise TooLarge(f"maps and lists are nested more than {DEPTH_MAX} deep")
        level, deeper = deeper, []
        for holder in level:
            count += len(holder)
            if count > items_max:
                raise TooLarge(f"more than {items_max} items in maps and lists")
            for value in (*holder, *holder.values()) if type(holder) is dict else holder:
                kind = type(value)
                if kind is str:
                    if len(value) > text_chars_max:
                        raise TooLarge(f"a text of {len(value)} characters; at most {text_chars_max} are allowed")
                elif kind is dict or kind is tuple:
                    deeper.append(value)
                elif kind is float:
                    if not math.isfinite(value):
                        raise BadRequest("a number is not finite")
                elif kind not in _PLAIN:
                    raise BadRequest(f"a value is of type {kind.__name__}")
