"""Make records for spans from the outbound TCP connections in Envoy's flow log. No I/O.

Envoy has no access logger for these spans, because adding or changing one would close the listener's connections. The
flow log has no times, so such a span has no duration.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from random import random

from rostra.mesh.fields import Json
from rostra.mesh.flows import UNKNOWN, Counts, Flow


def sampled(connections: Iterable[tuple[Flow, Counts]], tracing: Mapping[str, Json]) -> Iterator[Json]:
    """Yield the record of each failed or sampled connection. `tracing` has the settings of each calling service."""
    for flow, (_, _, bytes_up, bytes_down, _) in connections:
        if flow.destination == UNKNOWN or not (settings := tracing.get(flow.source)):
            continue
        is_sampled = random() * 100 < settings["Sampling"]  # noqa: S311
        error = "" if flow.outcome == "ok" else flow.rule or flow.outcome
        if is_sampled or error:
            yield {
                "service": flow.source,
                "engine": "envoy",
                "direction": "outbound",
                "source": flow.source,
                "destination": flow.destination,
                "subset": flow.subset or None,
                "trace_id": None,
                "span_id": None,
                "parent": "",
                "is_sampled": is_sampled,
                "start_us": time.time_ns() // 1000,
                "duration_us": 0,
                "bytes_received": bytes_up,
                "bytes_sent": bytes_down,
                "response_flags": "-",
                "error": error,
            }
