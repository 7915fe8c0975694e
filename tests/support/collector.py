"""An OTLP collector on loopback that a test can make slow or broken, and an application that calls another.

OpenTelemetry's own message classes read what comes as OTLP, and refuse each field that they do not know.
"""

import asyncio
import base64
import re
import ssl
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web
from google.protobuf import json_format
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.support.processes import eventually
from tests.support.traffic import App, At


class Seen(NamedTuple):
    """A span that the collector has received."""

    trace: str
    id: str
    parent: str
    service: str
    name: str
    kind: str
    start_us: int
    duration_us: int
    tags: dict[str, str]
    is_error: bool


class Collector(App):
    """`exported`: as the exporter `file` of a real one writes spans. `lines`: each a record with its attributes."""

    def __init__(self, host: str, tls: ssl.SSLContext | None = None) -> None:
        self.spans: list[Seen] = []
        self.lines: list[tuple[Any, dict[str, str]]] = []
        self.metrics: dict[str, Any] = {}
        self.exported = ""
        self.headers = dict[str, str]()
        super().__init__(host, "collector", tls)
        self.url = f"http{'s' * bool(tls)}://{host}:{self.port}"

    def trace(self, trace: str, count: int) -> list[Seen]:
        """Its spans by their start, once there are so many."""

        def look() -> list[Seen]:
            found = sorted((span for span in self.spans if span.trace == trace), key=lambda span: span.start_us)
            assert len(found) == count, [(span.service, span.name) for span in found]
            return found

        return eventually(f"{count} spans of {trace}", look, 20)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        self.headers = dict(request.headers)
        while (status := self.status()) is None:
            await asyncio.sleep(0.01)
        if status != 200:
            return web.Response(status=status, headers={"Location": "/elsewhere"})
        assert request.method == "POST"
        assert request.content_type == "application/json"
        take = {
            "/v1/traces": self._spans,
            "/v1/logs": self._lines,
            "/v1/metrics": self._metrics,
        }
        take[request.path](await request.text())
        return web.json_response({})

    def _spans(self, text: str) -> None:
        self.exported += text + "\n"
        for resource in parsed(text, ExportTraceServiceRequest()).resource_spans:
            for s in resource.scope_spans[0].spans:
                tags = attributes(resource.resource) | attributes(s)
                start = s.start_time_unix_nano // 1000
                ids = s.trace_id.hex(), s.span_id.hex(), s.parent_span_id.hex()
                names = tags["service.name"], s.name, s.SpanKind.Name(s.kind).removeprefix("SPAN_KIND_").lower()
                is_error = s.status.code == s.status.STATUS_CODE_ERROR
                self.spans.append(Seen(*ids, *names, start, s.end_time_unix_nano // 1000 - start, tags, is_error))

    def _lines(self, text: str) -> None:
        for resource in parsed(text, ExportLogsServiceRequest()).resource_logs:
            about = attributes(resource.resource)
            self.lines += [(line, about | attributes(line)) for line in resource.scope_logs[0].log_records]

    def _metrics(self, text: str) -> None:
        (resource,) = parsed(text, ExportMetricsServiceRequest()).resource_metrics
        self.metrics = self.metrics | {metric.name: metric for metric in resource.scope_metrics[0].metrics}


class Relay(App):
    """Asks `to` for the same path, with the headers whose names begin with one of `copies`."""

    to: At
    copies: tuple[str, ...] = ("traceparent",)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        headers = {name: value for name, value in request.headers.items() if name.lower().startswith(self.copies)}
        async with aiohttp.request("GET", f"http://{self.to[0]}:{self.to[1]}{request.path}", headers=headers) as answer:
            return web.Response(body=await answer.read(), status=answer.status, headers={"x-app": self.name})


def parsed(text: str, message: Any) -> Any:
    """OTLP has ids as hexadecimal, where protobuf's JSON has base64."""

    def recoded(found: re.Match[str]) -> str:
        return found[1] + base64.b64encode(bytes.fromhex(found[2])).decode()

    return json_format.Parse(re.sub(r'("(?:trace|span|parentSpan)Id":")([^"]*)', recoded, text), message)


def attributes(holder: Any) -> dict[str, str]:
    return {one.key: str(getattr(one.value, one.value.WhichOneof("value"))) for one in holder.attributes}
