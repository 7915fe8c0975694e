"""The kind telemetry: destinations and sampling of traces, metrics and logs.

Only the entry `global` sets destinations and formats. A service's entry sets the sampling of its own traffic.
"""

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from rostra.mesh import log_format
from rostra.mesh.fields import Field, Json, Many, MapOf, Number, Subfield, Table, Text
from rostra.mesh.kinds.defaults import ACCESS_LOGS, access_log_errors
from rostra.mesh.kinds.kind import Kind
from rostra.mesh.kinds.parts import DURATION, LONG_TEXT, METHODS, NAME, SHARE, SWITCH, TEXT, absolute
from rostra.mesh.support import (
    CALLERS,
    CONTROL_PLANE,
    HTTP,
    RECEIVERS,
    Proxy,
    Support,
)
from rostra.wire.values.durations import SECOND

OF_ALL = ("telemetry", "global")
_OF_SERVICE = {
    "Tracing": ("Enabled", "Sampling", "Routes", "Slow", "Tags", "Propagation", "TrustCallers"),
    "AccessLogs": ("Enabled", "Sampling", "MinStatus", "MinDuration", "DisableListenerLogs"),
}


class Policy(NamedTuple):
    """The effective telemetry settings of one proxy, with defaults. A disabled part is empty."""

    tracing: Json = {}
    logs: Json = {}


def policy_of(service: str, find: Callable[[tuple[str, str]], Json]) -> Policy:
    """Return the effective tracing and access log settings of a service's proxies.

    `find` looks up a configuration entry, and returns {} if it does not exist. The service's own entry is looked up
    only if a tracing backend or access logs are configured globally.
    """
    general = find(OF_ALL)
    defaults = find(("proxy-defaults", "global"))
    logs = general.get("AccessLogs", defaults.get("AccessLogs"))
    backend = general.get("Backend")
    own = find(("telemetry", service)) if backend or logs is not None else {}
    logs = {} if logs is None else {"Sampling": 100} | logs | own.get("AccessLogs", {})
    return Policy(tracing_of(general, own), logs if logs.get("Enabled") else {})


def tracing_of(general: Json, own: Json) -> Json:
    backend = general.get("Backend", {})
    first = general.get("Tracing", {})
    second = own.get("Tracing", {})
    formats = ("w3c", *["b3multi"] * ("Zipkin" in backend), *["datadog"] * ("Datadog" in backend))
    found: Json = {"Sampling": 1, "Slow": SECOND, "Propagation": formats} | first | second
    return found | {"Tags": second.get("Tags", {}) | first.get("Tags", {})} if backend and found.get("Enabled") else {}


def _url(text: str) -> Iterator[str]:
    found = re.fullmatch(r"https?://(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::([0-9]{1,5}))?(?:/[\w./~-]*)?", text, re.ASCII)
    if not found or not 0 < int(found[1] or 80) < 65536:
        yield "use http://HOST:PORT or https://HOST:PORT, without password or query: anyone can read this entry"


def _logs(logs: Json) -> Iterator[str]:
    yield from access_log_errors(logs)
    yield from log_format.errors(logs)
    if not re.fullmatch(r"\w[\w.-]{0,127}", logs.get("Path", "none")):
        yield "Path must be the name of a file in each agent's access_log_dir, such as access.log"


def _whole(entry: Json) -> Iterator[str]:
    if entry.get("Name", "").lower() != "global":
        taken: list[str] = [name for name in ("Backend", "Metrics", "Logs") if name in entry]
        taken += [f"{part}.{key}" for part, own in _OF_SERVICE.items() for key in entry.get(part, ()) if key not in own]
        yield from (f"{name} can only be set in the entry telemetry/global" for name in taken)
        return
    backend = entry.get("Backend", {})
    named = backend.keys() - {"CACert"}
    if not named and (backend or entry.get("Tracing", {}).get("Enabled")):
        yield "Backend needs one of OTLP, Zipkin and Datadog"
    if {"Zipkin", "Datadog"} <= named:
        yield "Zipkin and Datadog cannot both be set"
    pushed = [name for name in ("Metrics", "Logs") if "Enabled" in entry.get(name, {})]
    pushed += ["AccessLogs"] * (entry.get("AccessLogs", {}).get("Type") == "otlp")
    yield from (f"{name} need Backend.OTLP" for name in pushed if "OTLP" not in named)
    if entry.get("Metrics", {}).get("Interval", SECOND) < SECOND:
        yield "Metrics.Interval must be at least 1s"


def _tags(tags: Json) -> Iterator[str]:
    if not all(re.fullmatch(r"[\w./-]{1,64}", name) for name in tags):
        yield "a tag name must consist of 1 to 64 letters, digits and . / _ -"


_BACKEND = Table(
    Subfield("OTLP", TEXT, "URL of an OTLP/HTTP collector, without `/v1/…`.", rule=_url),
    Subfield("Zipkin", TEXT, "Send spans to this Zipkin URL instead.", rule=_url),
    Subfield("Datadog", TEXT, "Send spans to this Datadog agent URL instead.", rule=_url),
    Subfield("CACert", LONG_TEXT, "CA certificates for HTTPS, as PEM. Default: the host's."),
)
_ROUTE = Table(
    Subfield("PathPrefix", NAME, "A prefix of the path.", rule=absolute("PathPrefix")),
    Subfield("Methods", Many(Text(METHODS), count_max=16), "HTTP methods to match. Default: all."),
    Subfield(
        "Sampling",
        SHARE,
        "Percentage of the matching requests to trace.",
        required="Sampling is required",
        keeps_zero=True,
    ),
)
_TRACING = Table(
    Subfield("Enabled", SWITCH, "Proxies and agents create spans.", keeps_zero=True),
    Subfield("Sampling", SHARE, "Percentage of the traces that start here to keep.", default=1, keeps_zero=True),
    Field(
        "Routes",
        Many(_ROUTE, count_max=32),
        "Sampling rates for specific requests. The first match applies.",
        support=Support(HTTP),
    ),
    Subfield(
        "Slow",
        DURATION,
        "Always keep HTTP requests that take this long. 0 disables this.",
        default="1s",
        keeps_zero=True,
    ),
    Subfield("Tags", MapOf(NAME, count_max=16), "Added to spans. Tags of `global` win.", rule=_tags),
    Field(
        "Propagation",
        Many(Text("w3c b3 b3multi datadog"), count_max=4),
        "Header formats to add to those of the request. Default: `w3c` and the backend's format.",
        support=Support(HTTP),
    ),
    Field(
        "TrustCallers",
        SWITCH,
        "A gateway keeps every trace that an outside client marks as sampled.",
        keeps_zero=True,
        support=Support(Proxy.INGRESS_HTTP | Proxy.API_HTTP),
    ),
    Subfield(
        "ControlPlane",
        SHARE,
        "Percentage of writes and xDS pushes to trace. Default: `Sampling`. Only in `global`.",
        keeps_zero=True,
    ),
)
_ACCESS_LOGS = Table(
    Subfield("Enabled", SWITCH, "Log a line for each request or connection.", keeps_zero=True),
    Subfield("Type", Text("stdout stderr file otlp"), "Destination of the log.", default="stdout"),
    Subfield("Format", Text("json text"), "Built-in format, used unless you set a custom one.", default="json"),
    *(field for field in ACCESS_LOGS.fields if field.name not in ("Enabled", "Type")),
    Field(
        "MinStatus",
        Number(0, 599),
        "Log only requests with at least this status, or at least `MinDuration`.",
        keeps_zero=True,
        support=Support(HTTP),
    ),
    Subfield(
        "MinDuration",
        DURATION,
        "Log only requests with at least this duration, or at least `MinStatus`.",
        keeps_zero=True,
    ),
    Subfield(
        "Sampling",
        SHARE,
        "Percentage of those requests to log. Failures and denials are logged despite these three fields.",
        default=100,
        keeps_zero=True,
    ),
    Subfield("RotateBytes", Number(4096, 1 << 30), "Rotate the file at this size.", default=64 << 20),
    Subfield("RotateFiles", Number(1, 32), "Number of rotated files to keep.", default=4),
    rule=_logs,
)
_METRICS = Table(
    Subfield("Enabled", SWITCH, "Each agent pushes its metrics."),
    Subfield("Interval", DURATION, "Interval between pushes.", default="30s"),
)
_LOGS = Table(
    Subfield("Enabled", SWITCH, "Agents and servers send their process logs."),
    Subfield("Level", Text("info warn error"), "Minimum level to send.", default="info"),
)
TELEMETRY = Kind(
    "telemetry",
    "Configures traces and access logs for the named service, or for all services with the name `global`."
    " See [observability](../guides/observability.md).",
    Field("Backend", _BACKEND, "Where agents send telemetry. Only in `global`.", support=CONTROL_PLANE),
    Field(
        "Tracing",
        _TRACING,
        "Tracing. A service's fields override those of `global`.",
        support=Support(CALLERS | RECEIVERS, listeners="all"),
    ),
    Field(
        "AccessLogs",
        _ACCESS_LOGS,
        "Overrides those of proxy-defaults. Only `global` can set the destination and format. A service's block "
        "applies only if `global` or proxy-defaults has one.",
        support=Support(CALLERS | RECEIVERS, listeners="all"),
    ),
    Field("Metrics", _METRICS, "Only in `global`.", support=CONTROL_PLANE),
    Field("Logs", _LOGS, "Only in `global`.", support=CONTROL_PLANE),
    since="Rostra",
    permissions=(
        lambda can, name: name.lower() == "global" or can.service_read(name),
        lambda can, name: can.mesh_write() if name.lower() == "global" else can.service_write(name),
    ),
    rule=_whole,
)
