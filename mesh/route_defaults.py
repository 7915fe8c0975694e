"""Choose the timeouts and retries of a route.

A route overrides its resolver, which overrides the `RouteDefaults` of the destination's service-defaults, which
override those of proxy-defaults. Each timeout is chosen by itself. The retry settings are chosen together, so that a
route's own conditions are never mixed with those of a default.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import RETRIES, ROUTE_DEFAULTS
from rostra.wire.values.durations import MILLISECOND, format_duration

_RETRIES = tuple(field.name for field in RETRIES)


class Levels(NamedTuple):
    """The places that can configure one route.

    `route` is its `Destination`. `resolvers` has the `Resolver` of each chain node to which it sends requests, and the
    first one with a setting decides. `mesh` is the `RouteDefaults` of proxy-defaults.
    """

    route: Json
    resolvers: Sequence[Json]
    mesh: Json

    def request_timeout_ns(self, *, is_grpc: bool) -> int:
        """Return the timeout, which is 0 or negative if there is none.

        The mesh's does not apply to a gRPC call, which has its own deadline or is meant to stay open.
        """
        holders = self._holders()[:-1] if is_grpc else self._holders()
        return int(next(filter(None, (one.get("RequestTimeout") for one in holders)), 0))

    def idle_timeout_ns(self) -> int:
        """Return the idle timeout, which is 0 if it is unset and negative if it is disabled."""
        return int(next(filter(None, (one.get("IdleTimeout") for one in self._holders())), 0))

    def retries(self) -> Json:
        """Return the retry settings, or {} if no place has any."""
        settings = ({name: one[name] for name in _RETRIES if name in one} for one in self._holders())
        return next(filter(None, settings), {})

    def _holders(self) -> list[Json]:
        return [self.route, *self.resolvers, *(one.get(ROUTE_DEFAULTS, {}) for one in self.resolvers), self.mesh]


def in_effect(resolver: Json, *defaults: Json) -> Iterator[tuple[Json, list[str]]]:
    """Yield each entry of `defaults` with the fields of its `RouteDefaults` that no earlier entry overrides."""
    taken = set(resolver)
    for entry in defaults:
        if fields := [name for name in entry.get(ROUTE_DEFAULTS, ()) if name not in taken]:
            yield entry, fields
        taken.update(fields)
        if taken.intersection(_RETRIES):
            taken.update(_RETRIES)


def retry_warnings(settings: Json) -> Iterator[str]:
    """Yield the lint warnings about the retries of a route's `Destination`, or of `RouteDefaults`."""
    retries = settings.get("NumRetries", 0)
    timeout_ns = settings.get("RequestTimeout", 0)
    # Envoy pauses for up to 25 ms before the first retry, twice as long before the next, and 250 ms at most.
    pauses_ns = (sum(25 << n for n in range(min(retries, 4))) + 250 * max(0, retries - 4)) * MILLISECOND
    if 0 < timeout_ns <= pauses_ns:
        took = f"{format_duration(pauses_ns)}, but the request times out after {format_duration(timeout_ns)}"
        yield f"the backoff for {retries} retries can take {took}"
    if retries and not any(name.startswith(("RetryOn", "PerTry")) for name in settings):
        yield "without RetryOn, only requests that reached no instance are retried"
