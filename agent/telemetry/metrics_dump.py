"""Writes the agent's metrics to the process log at SIGUSR1, one line for each."""

from __future__ import annotations

import asyncio

from rostra.agent.context import Agent
from rostra.agent.telemetry.gauges import as_json
from rostra.runtime.observability import log as logging

log = logging.get("agent.metrics")

_KINDS = {"Gauges": "gauge", "Counters": "counter", "Samples": "sample"}
#: The pause after each line, which lets the event loop work and the log's queue drain.
_PAUSE_S = 0.001


async def log_metrics_at_each(agent: Agent, requested: asyncio.Event) -> None:
    """Log the metrics each time `requested` is set."""
    while True:
        await requested.wait()
        requested.clear()
        metrics = await as_json(agent)
        for key, kind in _KINDS.items():
            for metric in metrics[key]:
                fields = {name.lower(): value for name, value in metric.items() if value != {}}
                log.requested(kind, **fields)
                await asyncio.sleep(_PAUSE_S)
