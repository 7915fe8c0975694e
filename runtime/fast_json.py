"""JSON for the agent and the server, from orjson: `dumps` returns bytes. The CLI uses `json`, which starts faster.

These are orjson's own objects, because a wrapper would add a call to every request. See ADR 10.
"""

from orjson import Fragment, JSONDecodeError, JSONEncodeError, dumps, loads

__all__ = ["Fragment", "JSONDecodeError", "JSONEncodeError", "dumps", "loads"]
