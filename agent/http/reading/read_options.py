"""Parses the parameters that reads share: the consistency mode, blocking, caching and `?filter`."""

import math
import re

from msgspec import Struct

from rostra.agent.cluster.interface import Mode
from rostra.agent.context import Agent
from rostra.agent.http.errors import as_status_500
from rostra.agent.http.routing import Request
from rostra.runtime.parsing.filter import Fields, Test, compiled
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import SECOND, parse_duration

_DIGITS = re.compile(r"[0-9]{1,20}")
_MAX_AGE = re.compile(r"\bmax-age=([^,\s]*)", re.IGNORECASE)


class ReadOptions(Struct, frozen=True):
    mode: Mode = "default"
    index: int = 0  # 0: do not block
    wait_s: float = 0.0
    cached: bool = False
    age_s_max: float = math.inf  # of a cached result
    stale_s_max: float = 0.0  # 0: no limit
    is_public: bool = False  # a cached result needs no permission check


_PLAIN = ReadOptions()


def read_options(request: Request, agent: Agent) -> ReadOptions:
    """Parse the request's options. Raises BadRequest with Consul's texts."""
    query = request.query
    if not query:
        return _PLAIN
    stale = query.has("stale")
    consistent = query.has("consistent")
    cached = query.has("cached")
    if stale and consistent:
        raise BadRequest("Cannot specify ?stale with ?consistent, conflicting semantics.")
    if cached and consistent:
        raise BadRequest("Cannot specify ?cached with ?consistent, conflicting semantics.")
    stale_s_max = _max_stale_s(request) if "max_stale" in request.target else 0.0
    mode: Mode
    if stale or (stale_s_max and not consistent):
        mode = "stale"
    elif consistent:
        mode = "consistent"
    else:
        mode = "default"
    wait_s = blocking_wait_s(request, agent)
    return ReadOptions(mode, seen_index(request), wait_s, cached, stale_s_max=stale_s_max)


def _max_stale_s(request: Request) -> float:
    given = request.query.get("max_stale")
    try:
        return max(0.0, parse_duration(given) / SECOND) if given else 0.0
    except ValueError:
        raise BadRequest(f'Invalid max_stale value "{given[:64]}"') from None


def seen_index(request: Request) -> int:
    """Return `?index`, or 0 if the client does not want to block. Raises BadRequest."""
    index = request.query.get("index")
    if index and (not _DIGITS.fullmatch(index) or int(index) >= 2**64):
        raise BadRequest("Invalid index")
    return int(index or 0)


def blocking_wait_s(request: Request, agent: Agent) -> float:
    """Return the timeout of a blocking query, from `?wait` and the agent's settings. Raises BadRequest."""
    wait = request.query.get("wait")
    config = agent.config
    try:
        wait_s = parse_duration(wait) / SECOND if wait else 0.0
    except ValueError:
        raise BadRequest("Invalid wait time") from None
    return min(wait_s if wait_s > 0 else config.default_query_time_s, config.max_query_time_s)


def age_s_max(request: Request) -> float:
    """Return the maximum age of a cached response, from `Cache-Control: max-age=`. Raises BadRequest."""
    given = _MAX_AGE.search(request.headers.get("Cache-Control", ""))
    if given is None:
        return math.inf
    if not _DIGITS.fullmatch(given[1]):
        raise BadRequest("Invalid Cache-Control header.")
    return float(given[1])


def compile_filter(request: Request, fields: Fields) -> Test:
    """Compile `?filter=` into a predicate. Raises HttpError with Consul's text."""
    expression = request.query.get("filter")
    if not expression:
        return lambda shown: True
    with as_status_500("Failed to create boolean expression evaluator: "):
        return compiled(expression, fields)
