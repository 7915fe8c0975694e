"""Tell a gRPC call that its client has cancelled from one that has failed, for flows and spans.

Envoy logs no status for either, or infers UNKNOWN from the HTTP status 200. A client also resets a call at its
deadline. Before any response, that is how a server that hangs shows, so such a call remains a failure.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

#: The gRPC status of a cancelled call.
STATUS = 1
#: Envoy's response code details if the client has reset the stream, or has closed its connection.
_ENDED_BY_CLIENT = ("http2.remote_reset", "downstream_remote_disconnect")
_TIMEOUT = re.compile("([0-9]{1,8})([HMSmun])")
_UNIT_MS = {"H": 3_600_000, "M": 60_000, "S": 1000, "m": 1, "u": 1e-3, "n": 1e-6}
#: The client's timer starts before the request reaches Envoy.
_DEADLINE_SHARE = 0.8


def is_cancelled(record: Mapping[str, object], why: object, http_status: int, grpc_status: int | None) -> bool:
    """Return whether the client has cancelled a gRPC call. `why` is Envoy's response code details.

    A `record` from a gRPC listener has the keys of `DEADLINE` in `agent/xds/observability/flows.py`.
    """
    if why not in _ENDED_BY_CLIENT:
        return False
    if http_status:
        return http_status == 200 and grpc_status == 2
    if not isinstance(waited_ms := record.get("waited_ms"), int):
        return False
    timeout = _TIMEOUT.fullmatch(str(record.get("grpc_timeout")))
    return timeout is None or waited_ms + 1 < _DEADLINE_SHARE * int(timeout[1]) * _UNIT_MS[timeout[2]]
