"""`GET /v1/agent/monitor`: streams the process log of the agent and of the server process on its host."""

import asyncio
from collections.abc import AsyncGenerator
from functools import partial

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_read
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import TEXT_TYPE, Request, Response
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability.log import get, parse_level
from rostra.runtime.observability.log_lines import LogLines, follow_log
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods.status import SERVER_LOG

log = get("monitor")


async def monitor(request: Request, agent: Agent) -> Response:
    """Streams the process log until the client disconnects.

    Beyond Consul: it includes the log of the server on this host.
    """
    level = request.query.get("loglevel") or "info"
    try:
        parse_level(level)
    except ValueError:
        raise BadRequest(f"Bad request: Unknown log level: {level}") from None
    lines = _lines(agent, level, request.query.has("logjson"), request.caller)
    return Response(headers={"Content-Type": TEXT_TYPE}, pieces=lines)


async def _lines(agent: Agent, level: str, as_json: bool, caller: Caller) -> AsyncGenerator[bytes]:
    with follow_log(level, as_json=as_json) as lines:
        async with Tasks("monitor") as tasks:
            if agent.server_process is not None:
                tasks.supervise(
                    "log of the server process", partial(_follow_server_process, agent, level, as_json, caller, lines)
                )
            yield b""  # sends the headers, so the client knows that the stream has begun
            while True:
                yield await lines.take()


async def _follow_server_process(agent: Agent, level: str, as_json: bool, caller: Caller, lines: LogLines) -> None:
    begun = b""  # an incomplete line, held back so that the agent's lines do not split it
    try:
        async for data in agent.servers.download(SERVER_LOG, {"level": level, "as_json": as_json}, caller=caller):
            whole, newline, begun = (begun + data).rpartition(b"\n")
            if newline:
                lines.add(whole + newline)
    except Denied:  # the agent recovery token, for example
        log.warn("the server process does not accept this monitor's token; it shows only the agent's log")
        await asyncio.Event().wait()  # returning would restart the task


ROUTES = (
    no_dc_route(
        "GET", "/v1/agent/monitor", monitor, agent_read, query=parameters("loglevel logjson"), streams="answer"
    ),
)
