"""Long-running programs resolve names only through `runtime/network/names.py`, and exit only after draining their log.

The tests read the source. They cannot see a name that is passed to a socket's own `connect` or `bind`.
"""

import ast
import functools
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TREES = ("agent", "cli/doctor", "cli/jobs", "connect_proxy", "dns", "runtime", "server", "wire")

#: For each replacement: the functions that it replaces, and the only files that may use them.
RULES = {
    "runtime.network.names": (
        r"socket\.(getaddrinfo|gethostby\w+|getfqdn|create_connection)|.*\.getnameinfo",
        {"runtime/network/names.py", "cli/doctor/host.py"},  # doctor tests the host's resolver, in daemon threads
    ),
    "event_loop.run": (r"asyncio\.(run|Runner|new_event_loop|SelectorEventLoop)", {"runtime/network/event_loop.py"}),
    "log_queue.exit_now": (r"os\._exit", {"runtime/observability/log_queue.py"}),
}
#: uvloop sends the host of these calls to libuv's lookup queue, even if it is an address.
NEED_A_SOCKET = ("create_server", "start_server", "create_datagram_endpoint")

pytestmark = pytest.mark.slow


@functools.cache
def uses():
    """Return (file, dotted name) of each attribute and import, and the calls that lack a socket."""
    names = set()
    without_socket = []
    for path in (path for tree in TREES for path in (ROOT / tree).rglob("*.py")):
        file = str(path.relative_to(ROOT))
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute):
                names.add((file, f"{getattr(node.value, 'id', '')}.{node.attr}"))
            elif isinstance(node, ast.ImportFrom):
                names.update((file, f"{node.module}.{alias.name}") for alias in node.names)
            elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in NEED_A_SOCKET:
                has_socket = any(keyword.arg == "sock" for keyword in node.keywords)
                if not has_socket and ast.unparse(node.func) != "socket.create_server":
                    without_socket.append(f"{file}:{node.lineno}")
    return names, without_socket


@pytest.mark.parametrize("replacement", RULES)
def test_replacement_is_not_bypassed(replacement):
    pattern, allowed = RULES[replacement]
    names, _ = uses()
    assert {file for file, name in names if re.fullmatch(pattern, name)} == allowed


def test_listeners_and_datagram_endpoints_are_given_a_socket():
    _, without_socket = uses()
    assert without_socket == []
