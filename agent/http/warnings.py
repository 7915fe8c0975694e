"""The response header that carries warnings about a request that has succeeded."""

import json
from collections.abc import Sequence

#: A JSON array of warnings. They are in a header because Consul's clients expect the body `true`.
WARNINGS_HEADER = "X-Rostra-Warnings"
#: Proxies in front of an agent take about 4 KiB of headers.
_HEADER_CHARS_MAX = 3000


def as_header(warnings: Sequence[str]) -> dict[str, str]:
    """Return the `X-Rostra-Warnings` header, or {} if there are no warnings.

    Long warnings are truncated, and the last ones are dropped if the header would exceed its size limit.
    """
    found = [text[:400] for text in warnings]
    while len(json.dumps(found)) > _HEADER_CHARS_MAX:
        found.pop()
    return {WARNINGS_HEADER: json.dumps(found)} if found else {}
