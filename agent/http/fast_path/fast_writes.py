"""Fast path for writes: a `PUT /v1/kv/KEY` whose headers were seen before goes to the servers without HTTP parsing.

When such a write is parsed, its header block is remembered together with the body length, the caller's token and
the response headers. A later request takes the fast path if an idle connection (`agent/http/server/connection.py`)
receives the whole request in one read, with the same header block and a key that needs no decoding. All other requests
are parsed.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from msgspec import Struct

from rostra.agent.cluster.interface import Servers
from rostra.agent.http.fast_path.fast_reads import FastPathConnection
from rostra.agent.http.protocol.parser import RequestHead
from rostra.agent.http.protocol.reply import CONNECTION_LINES, date_line, start_of_head
from rostra.agent.http.routing import Response
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability.metrics import Histogram
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied

FAST_WRITE_PREFIX = b"PUT /v1/kv/"
#: The number of remembered header blocks, each at most one piece of the parser long. The oldest are evicted.
FORMS_MAX = 4096
#: Larger requests gain nothing from the fast path.
REQUEST_BYTES_MAX = 16 << 10
KEY_BYTES_MAX = 512

_LINE_END = b" HTTP/1.1\r\n"
_HEAD_END = b"\r\n\r\n"
#: Keys that need no decoding or path cleaning, and have no query string.
PLAIN_KEY = re.compile(rb"[A-Za-z0-9_~@:=-][A-Za-z0-9_.~@:=-]*(?:/[A-Za-z0-9_~@:=-][A-Za-z0-9_.~@:=-]*)*/?")


class Form(Struct, eq=False):
    """The remembered headers of a KV write, with which a later write that has the same headers can skip parsing.

    `lines` is the raw header block. `body_bytes`, `caller` and `keep_alive` were parsed from it. `before` and `after`
    are the parts of the encoded success response that precede and follow the Date header.
    """

    lines: bytes
    body_bytes: int
    caller: Caller
    keep_alive: bool
    before: bytes
    after: bytes


@dataclass(eq=False, repr=False)
class FastWrites:
    """The fast path for KV writes: remembers header blocks, and starts the writes that repeat one.

    `_refused(error, client, keep_alive)` returns the encoded response to a failed write.
    """

    _servers: Servers
    _refused: Callable[[Exception, str, bool], bytes]
    _durations: Histogram  # in ms
    enabled: bool = True
    _forms: LimitedMap[bytes, Form] = field(default_factory=lambda: LimitedMap(FORMS_MAX))  # by the lines of headers

    def remember(self, request: RequestHead, response: Response) -> None:
        """Remember the request's headers, so that later writes with the same headers take the fast path."""
        caller: Caller = response.fast_path
        if not self.enabled or caller.trace:  # the headers of a traced request do not come again
            return
        if request.body_bytes is None or "Expect" in request.headers or not request.is_http_11:
            return
        lines = request.raw.partition(_LINE_END)[2].removesuffix(b"\r\n")
        before = start_of_head(response.status, response.headers)
        connection = CONNECTION_LINES[request.keep_alive, True]
        after = b"Content-Length: %d\r\n%b\r\n%b" % (len(response.body), connection, response.body)
        caller = replace(caller, address="")
        self._forms[lines] = Form(lines, request.body_bytes, caller, request.keep_alive, before, after)

    def begin(self, connection: FastPathConnection, data: bytes) -> bool:
        """Start the write request in `data` if it qualifies for the fast path, and return whether it was started.

        The response is later passed to `connection.fast_path_respond`.
        """
        line_end = data.find(_LINE_END, len(FAST_WRITE_PREFIX), KEY_BYTES_MAX)
        if line_end < 0 or len(data) > REQUEST_BYTES_MAX:
            return False
        head_end = data.find(_HEAD_END, line_end) + 2
        form = self._forms.get(data[line_end + len(_LINE_END) : head_end])
        if form is None or len(data) - head_end - 2 != form.body_bytes:
            return False
        key = data[len(FAST_WRITE_PREFIX) : line_end]
        if not PLAIN_KEY.fullmatch(key):
            return False
        command = {"key": key.decode(), "value": data[head_end + 2 :]}
        caller = form.caller if not connection.client else replace(form.caller, address=connection.client)
        return self._servers.begin_write(SetKey.kind, command, caller, _Write(self, connection, form))

    def clear(self) -> None:
        self._forms.clear()

    def ended(self, connection: FastPathConnection, began: float, answer: bytes, keep_alive: bool) -> None:
        self._durations.add((time.perf_counter() - began) * 1000.0)
        connection.fast_path_respond(answer, keep_alive)


class _Write:
    """A fast-path write in flight. It has the interface of a future, and responds to the client when its result
    is set.
    """

    __slots__ = ("_began", "_connection", "_form", "_writes")

    def __init__(self, writes: FastWrites, connection: FastPathConnection, form: Form) -> None:
        self._writes = writes
        self._connection = connection
        self._form = form
        self._began = time.perf_counter()

    def done(self) -> bool:
        return False

    def set_result(self, result: object) -> None:
        form = self._form
        writes = self._writes
        writes.ended(self._connection, self._began, form.before + date_line() + form.after, form.keep_alive)

    def set_exception(self, error: Exception) -> None:
        if isinstance(error, Denied):  # send further refusals the normal way, which throttles them
            self._writes._forms.pop(self._form.lines, None)
        answer = self._writes._refused(error, self._connection.client, self._form.keep_alive)
        self._writes.ended(self._connection, self._began, answer, self._form.keep_alive)
