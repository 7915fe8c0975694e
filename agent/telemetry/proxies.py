"""Turn the proxies' records of requests and connections into spans and access log lines.

Each service's telemetry policy decides which of the two are produced, and where the log lines go.
"""

import os
import re
import select
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

from rostra.agent.context import Agent
from rostra.agent.telemetry import records
from rostra.agent.telemetry.exporter import Exporter, is_export
from rostra.agent.telemetry.formats import Batch, otlp_line
from rostra.agent.telemetry.outbox import Outbox, Refused
from rostra.mesh.fields import Json
from rostra.mesh.flows import Counts, Flow
from rostra.mesh.kinds.telemetry import Policy
from rostra.runtime import fast_json
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.observability import log as _log

#: The limit of spans for one batch of the flow log, which are all encoded in one iteration of the event loop.
_CONNECTION_SPANS_MAX = 64
_READER_MS = 1000


class Proxies:
    """Converts the proxies' records to spans and access log lines, and queues them for delivery.

    The caller must run `self.lines.run()` as a task, which writes the queued log lines to a file or stream.
    """

    def __init__(self, agent: Agent, exporter: Exporter) -> None:
        self._agent = agent
        self._writer = SideThreads(1, "access log")
        self._exporter = exporter
        self._sink: Json = {}  # the same for all services
        self.lines = Outbox("access", self._write, agent.metrics, _log.RateLimited(_log.get("agent.telemetry"), 60.0))

    def take(self, line: bytes) -> bool:
        """Export one proxy record as a span, an access log line, or both. Return False if the record is unusable.

        `line` is JSON: an object from Envoy, or the pair [proxy ID, row] from a built-in proxy.
        """
        try:
            told = fast_json.loads(line.decode(errors="replace"))
            record, policy = self._of_envoy(told) if isinstance(told, dict) else self._of_builtin(*told)
            is_own_export = is_export(record, self._exporter.collector_services)
            if "span" in record["for"] and policy.tracing and not is_own_export:
                self._exporter.span(records.as_span(record, policy.tracing["Tags"]))
            if "log" in record["for"] and policy.logs and not (is_own_export and policy.logs.get("Type") == "otlp"):
                self._log(record, policy.logs)
        except ValueError, TypeError, LookupError, AttributeError:  # truncated, or its proxy is gone
            return False
        return True

    def take_connections(self, connections: list[tuple[Flow, Counts]]) -> None:
        """Export spans for the outbound TCP connections that Envoys have closed."""
        views = (fed.view for feed in self._agent.envoys.feeds for fed in feed.proxies.values() if fed.view)
        tracing = {view.traffic.own.service: view.traffic.telemetry.tracing for view in views}
        sampled = records.of_connections(connections, tracing)
        for record in islice(sampled, _CONNECTION_SPANS_MAX):
            if not is_export(record, self._exporter.collector_services):
                self._exporter.span(records.as_span(record, tracing[record["service"]]["Tags"]))
        self._agent.metrics.count("telemetry.dropped", sum(1 for _ in sampled), {"signal": "records"})

    def _of_envoy(self, told: Json) -> tuple[Json, Policy]:
        proxy_id = bytes.fromhex(told["proxy"]).decode()
        views = [fed.view for feed in self._agent.envoys.feeds if (fed := feed.proxies.get(proxy_id)) and fed.view]
        record = records.of_envoy(told, views[-1].traffic)
        if told["for"] == "span" and record["is_sampled"] and told["user_agent"] != "rostra-mesh-check":
            if told["direction"] == "inbound":
                what = "Received"
            elif record["parent"]:
                what = "Continued"
            else:
                what = "Begun"
            self._agent.telemetry.note(proxy_id, what, self._agent.local.services)
        return record, views[-1].traffic.telemetry

    def _of_builtin(self, proxy_id: str, row: object) -> tuple[Json, Policy]:
        service, policy = self._agent.proxies.telemetry_of(proxy_id)
        return records.of_builtin(row, service, policy), policy

    def _log(self, record: Json, logs: Json) -> None:
        line = records.as_line(record, logs)
        if logs.get("Type") == "otlp":
            level = "warn" if record["error"] else "info"
            ids = (record["trace_id"] or "", record["span_id"] or "")
            fields = {} if "JSONFormat" in logs or "TextFormat" in logs else records.fields_of(record)
            told = otlp_line(1000 * record["start_us"], level, line.decode(), fields, *ids)
            self._exporter.line(record["service"], told)
        else:
            self._sink = logs
            self.lines.add("", line + b"\n")

    async def _write(self, batch: Batch) -> None:
        config = self._agent.config
        directory = config.access_log_dir or (config.data_dir and f"{config.data_dir}/access-logs")
        lines = [line for _, line in batch]
        await self._writer.run(write_lines, self._sink, Path(directory) if directory else None, lines)


# Write access logs to the agent's stdout or stderr, or to a rotated file. Runs in a worker thread.
#
# A config entry chooses only the name of the file. The directory is an agent setting.


def write_lines(logs: Json, directory: Path | None, lines: list[bytes]) -> None:
    """Write lines to the configured sink. Any failure raises Refused, because a retry would duplicate lines."""
    try:
        if logs.get("Type") != "file":
            _to_stream(2 if logs.get("Type") == "stderr" else 1, lines)
        elif directory is None:
            raise Refused("this agent has no data_dir: set its access_log_dir")
        else:
            directory.mkdir(0o700, exist_ok=True)
            name = re.sub(r"^\W|[^\w.-]", "_", logs["Path"].rpartition("/")[2] or "access.log")
            _to_file(directory / name, lines, logs.get("RotateBytes", 64 << 20), logs.get("RotateFiles", 4))
    except OSError as error:
        raise Refused(f"cannot write the access log: {error}") from None


def _to_stream(fd: int, lines: Iterable[bytes]) -> None:
    """Write the lines one by one, so that they are not mixed up with lines of the process log.

    Raises Refused if `fd` stays unwritable, because a thread that blocks here would keep the agent from exiting.
    """
    ready = select.poll()
    ready.register(fd, select.POLLOUT)
    for line in lines:
        while line:
            if not ready.poll(_READER_MS):
                raise Refused("the agent's standard output is not being read")
            line = line[os.write(fd, line[: select.PIPE_BUF]) :]


def _to_file(path: Path, lines: list[bytes], bytes_max: int, files_max: int) -> None:
    left = lines[::-1]
    while left:
        with open(path, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600)) as file:
            size = file.tell()
            while left and (not size or size + len(left[-1]) <= bytes_max):
                size += file.write(left.pop())
        for number in range(files_max, 0, -1) if left else ():
            with suppress(FileNotFoundError):
                os.replace(f"{path}.{number - 1}" if number > 1 else path, f"{path}.{number}")
