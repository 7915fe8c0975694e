"""Trace spans of the control plane: for a write at the agent, its commit and apply at the leader, and an xDS push.

A span names only the kind of a write command, never its fields, so that readers of traces cannot see keys and values.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from random import getrandbits, random

from rostra.agent.telemetry.formats import ROSTRA, Span
from rostra.mesh.fields import Json
from rostra.wire.caller import Caller
from rostra.wire.errors import Internal, NoLeader, Timeout

_TRACEPARENT = re.compile(r"[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")


def new_id(digits: int = 16) -> str:
    return f"{getrandbits(4 * digits) or 1:0{digits}x}"


@dataclass(frozen=True)
class ControlPlane:
    """The tracer of the control plane. `tracing` holds the settings of `telemetry/global`, with defaults."""

    tracing: Json
    send: Callable[[Span], None]

    def write(self, kind: str, caller: Caller) -> tuple[Caller, Callable[[Exception | None], None]]:
        """Start the trace span of a write. Return the caller to use for the write, and a function that ends the span.

        If the span is sampled, the returned caller is a copy of `caller` that carries the span's trace context.
        Otherwise it is `caller` itself.
        """
        began_ns = time.monotonic_ns()
        came = _TRACEPARENT.match(caller.trace)
        is_sampled = bool(int(came[3], 16) & 1) if came else self._draw()
        trace = came[1] if came else new_id(32)
        parent = came[2] if came else ""
        own = new_id()

        def end(error: Exception | None) -> None:
            took_ns = time.monotonic_ns() - began_ns
            if is_sampled or isinstance(error, NoLeader | Timeout | Internal) or self._is_slow(took_ns):
                times = (time.time_ns() - took_ns, took_ns)
                why = type(error).__name__ if error else ""
                self.send(Span(ROSTRA, f"write {kind}", "server", trace, own, parent, *times, self._tags, why))

        return replace(caller, trace=f"00-{trace}-{own}-01") if is_sampled else caller, end

    def applied(self, traceparent: str, kind: str, start_ns: int, commit_ns: int, apply_ns: int) -> None:
        """Emit two spans for one write: one for its Raft commit, and one for applying it to the state machine.

        The timings come from this host's server process, which reports them while it is the leader
        (`server/node/spans.py`).
        """
        if came := _TRACEPARENT.match(traceparent):
            for name, times in (("commit", (start_ns, commit_ns)), ("apply", (start_ns + commit_ns, apply_ns))):
                self.send(Span(ROSTRA, f"{name} {kind}", "internal", came[1], new_id(), came[2], *times, self._tags))

    def pushed(self, envoy: str, kind: str, count: int, took_s: float, is_refused: bool) -> None:
        """Emit a span for an xDS update that Envoy has acknowledged or rejected.

        Rejected updates and slow updates always get a span. All others are sampled.
        """
        took_ns = int(took_s * 1e9)
        if is_refused or self._draw() or self._is_slow(took_ns):
            tags = self._tags | {"rostra.envoy": envoy, "rostra.resources": count}
            ids = (new_id(32), new_id(), "")
            times = (time.time_ns() - took_ns, took_ns)
            self.send(Span(ROSTRA, f"xds push {kind}", "client", *ids, *times, tags, "refused" * is_refused))

    @property
    def _tags(self) -> Json:
        tags: Json = self.tracing["Tags"]
        return tags

    def _draw(self) -> bool:
        percent: float = self.tracing["ControlPlane" if "ControlPlane" in self.tracing else "Sampling"]
        return random() * 100 < percent  # noqa: S311

    def _is_slow(self, took_ns: int) -> bool:
        slow_ns: int = self.tracing["Slow"]
        return 0 < slow_ns <= took_ns
