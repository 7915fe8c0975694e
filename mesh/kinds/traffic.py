"""The kinds that Consul lacks: faults on purpose, rates for each caller, and what proxies tell of their traffic."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

from rostra.mesh.fields import Block, ByName, Field, Json, Many, Number, Text, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.defaults import ACCESS_LOGS
from rostra.mesh.kinds.kind import OF_SERVICE, Kind
from rostra.mesh.kinds.parts import DURATION, NAME, SHARE, TEXT, how_many, needed


def _time(text: str) -> Iterator[str]:
    try:
        has_zone = datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        has_zone = False
    if not has_zone:
        yield f'Until must be a time with its zone, such as "2030-01-31T18:00:00Z", not "{text[:64]}"'


_FAULT = Block(
    Field("Sources", Many(NAME), "Only requests of these services; none: of all."),
    parts.MATCH,
    Field("Delay", DURATION, "They wait so long."),
    Field("Abort", Number(200, 599), "They are answered with this status."),
    Field("Percentage", SHARE, "So many of them.", default=100, keeps_zero=True),
    rule=lambda fault: () if how_many(fault, "Delay Abort") else ("needs a Delay, an Abort, or both",),
)
FAULT_INJECTION = Kind(
    "fault-injection",
    "Delays or fails requests to the service of this name on purpose, for a limited time.",
    needed("Faults", Many(_FAULT, "Fault[{}] "), "The first that fits counts."),
    Field("Until", TEXT, "When it ends (RFC 3339).", rule=_time, required="Until is required: every fault has to end"),
    since="Rostra",
    rights=OF_SERVICE,
)


def _rate_limit(entry: Json) -> Iterator[str]:
    sources = entry.get("Sources", ())
    rates = [*sources, *([entry["InstanceLevel"]] if "InstanceLevel" in entry else ())]
    if not rates or not all(how_many(rate, "RequestsPerSecond Routes") for rate in rates):
        yield "InstanceLevel or Sources is required, each with RequestsPerSecond or Routes"
    for name in repeated(source.get("Name", "").lower() for source in sources):
        yield f'Sources defines "{name}" more than once'


RATE_LIMIT = Kind(
    "rate-limit",
    "How many requests each instance of the service of this name takes.",
    parts.INSTANCE_LEVEL,
    Field("Sources", Many(Block(needed("Name", NAME, "A service, or `*`."), *parts.RATE)), "For single callers."),
    since="Rostra",
    rights=OF_SERVICE,
    rule=_rate_limit,
)

_TRACING = Block(
    Field("Provider", Text("opentelemetry zipkin datadog none"), "The collector's protocol.", default="opentelemetry"),
    Field("Address", NAME, "Host and port of the collector."),
    Field("Sampling", SHARE, "So many percent of requests begin a trace.", default=1, keeps_zero=True),
    Field("Tags", ByName(TEXT, count_max=64), "Added to each span."),
)
TELEMETRY = Kind(
    "telemetry",
    "Traces and access logs of the service of this name, or with the name `global` of all.",
    Field("Tracing", _TRACING, "Where spans go, and how many."),
    Field("AccessLogs", ACCESS_LOGS, "In place of those of proxy-defaults."),
    since="Rostra",
    rights=(
        lambda can, name: name.lower() == "global" or can.service_read(name),
        lambda can, name: can.mesh_write() if name.lower() == "global" else can.service_write(name),
    ),
)
