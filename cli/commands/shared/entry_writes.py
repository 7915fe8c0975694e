"""The requests that write and delete configuration entries, and their check-and-set flags."""

import json

from rostra.cli.api import HttpReply, Json, Query
from rostra.cli.command import Call, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined

CAS_FLAGS = (
    Flag("cas", "Change the entry only if its ModifyIndex equals -modify-index.", "switch"),
    Flag("modify-index", "Expected ModifyIndex for -cas. With 0, the entry must not exist.", "whole"),
)


def send_change(call: Call, method: str, where: str, body: Json | None, query: Query | None = None) -> HttpReply:
    """Send a write request. A validation error is shown without its HTTP status, which is 500 as in Consul."""
    answer = call.client.request(method, where, query, b"" if body is None else json.dumps(body).encode())
    if answer.status in (400, 500) and answer.headers.get("X-Rostra-Outcome") == "refused":
        raise Failed(joined(answer.text.splitlines(), "\n  "))
    call.client.decoded(answer)  # raises for any other error
    return answer


def cas_query(call: Call) -> dict[str, int]:
    """Return the query parameters for `CAS_FLAGS`. Raises UsageError."""
    if call["modify-index"] is not None and not call["cas"]:
        raise UsageError("-modify-index requires -cas")
    return {"cas": call["modify-index"] or 0} if call["cas"] else {}
