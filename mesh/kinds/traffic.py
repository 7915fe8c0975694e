"""The kinds fault-injection and rate-limit, which Consul lacks."""

from collections.abc import Iterator
from datetime import datetime

from rostra.mesh.fields import Field, Json, Many, Number, Subfield, Table, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.kind import OF_SERVICE, Kind
from rostra.mesh.kinds.parts import DURATION, NAME, SHARE, TEXT, how_many, needed
from rostra.mesh.support import (
    ALL_PROXIES,
    AS_BLOCK,
    CONTROL_PLANE,
    HTTP,
    RECEIVERS,
    Case,
    Support,
)


def _time(text: str) -> Iterator[str]:
    try:
        has_zone = datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        has_zone = False
    if not has_zone:
        yield f'Until must be a time with its zone, such as "2030-01-31T18:00:00Z", not "{text[:64]}"'


_FAULT = Table(
    Subfield("Sources", Many(NAME), "Only requests from these services. Default: all."),
    parts.MATCH,
    Subfield("Delay", DURATION, "Delay the requests by this duration."),
    Subfield("Abort", Number(200, 599), "Respond with this HTTP status."),
    Subfield("Percentage", SHARE, "Percentage of the matching requests to affect.", default=100, keeps_zero=True),
    rule=lambda fault: () if how_many(fault, "Delay Abort") else ("needs a Delay, an Abort, or both",),
)
FAULT_INJECTION = Kind(
    "fault-injection",
    "Deliberately delays or fails requests to the named service, for a limited time.",
    needed("Faults", Many(_FAULT, "Fault[{}] "), "The first matching fault applies.", Support(RECEIVERS & HTTP)),
    Field(
        "Until",
        TEXT,
        "When the faults expire (RFC 3339).",
        rule=_time,
        required="Until is required: every fault has to end",
        support=CONTROL_PLANE,
    ),
    since="Rostra",
    permissions=OF_SERVICE,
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
    "Limits the request rate at each instance of the named service.",
    parts.INSTANCE_LEVEL,
    Field(
        "Sources",
        Many(Table(needed("Name", NAME, "A service, or `*`.", AS_BLOCK), *parts.RATE)),
        "Limits for individual callers.",
        support=Support(
            RECEIVERS & HTTP,
            protects=ALL_PROXIES,
            instead='set Protocol = "http" for a service, or use the source "*" for a gateway',
            cases=(Case("*", lambda source: source.get("Name") == "*", parts.RATE_SUPPORT),),
        ),
    ),
    since="Rostra",
    permissions=OF_SERVICE,
    rule=_rate_limit,
    unsupported={"Config": "this kind limits a service: limit API requests with the setting limits.request_limits"},
)
