"""The Docker check: run a program in a container through the engine API
(https://docs.docker.com/reference/api/engine/).

The engine is at `DOCKER_HOST`, by default `unix:///var/run/docker.sock`; Podman also works. The agent's user must be in
the socket's group. Exit statuses mean the same as for scripts. The engine cannot stop a program that it has started, so
one that exceeds the timeout keeps running in its container.
"""

import asyncio
import json
import os
import re
from typing import Any
from urllib.parse import quote

from rostra.agent.checks.check import CRITICAL, PASSING, WARNING, Result
from rostra.agent.checks.http import Exchange
from rostra.agent.checks.spec import CheckSpec
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.wire.http.response import Malformed, Response
from rostra.wire.values.durations import SECOND, format_duration

_SOCKET = "unix:///var/run/docker.sock"
_ANSWER_BYTES_MAX = 64 << 10


class _Refused(Exception):
    """The engine responded with an error status."""


async def run(spec: CheckSpec, _targets: Targets = ANYWHERE) -> Result:
    """Run `spec.args` once in the container. Engine errors become a critical result."""
    engine = os.environ.get("DOCKER_HOST", _SOCKET)
    if not engine.startswith("unix://"):
        return Result(CRITICAL, f"DOCKER_HOST is {engine!r}: only unix:// is supported, the engine of this host")
    socket = engine.removeprefix("unix://")
    program = {"AttachStdout": True, "AttachStderr": True, "Tty": True, "Cmd": list(spec.args)}
    container = quote(spec.docker_container_id, safe="")
    try:
        async with asyncio.timeout(spec.timeout_s):
            prefix = await _version_prefix(socket)
            made = await _asked(socket, "POST", f"{prefix}/containers/{container}/exec", program)
            place = f"{prefix}/exec/{quote(str(made['Id']), safe='')}"
            said = await _ask(socket, "POST", f"{place}/start", {"Detach": False, "Tty": True}, spec.output_bytes_max)
            ended = await _asked(socket, "GET", f"{place}/json")
        status = {0: PASSING, 1: WARNING}.get(ended["ExitCode"], CRITICAL)
    except TimeoutError:
        return Result(CRITICAL, f"Timed out ({format_duration(round(spec.timeout_s * SECOND))}) running check")
    except OSError as error:
        return Result(CRITICAL, f"cannot reach the Docker engine at {socket}: {error.strerror or error}")
    except (Malformed, ValueError, KeyError, TypeError) as error:
        return Result(CRITICAL, f"{socket} does not respond as a Docker engine: {error!r}")
    except _Refused as error:
        return Result(CRITICAL, str(error))
    return Result(status, said.tail.decode(errors="replace").replace("\r\n", "\n"))


async def _version_prefix(socket: str) -> str:
    """Return the path prefix of the Docker engine's own API version, such as `/v1.47`, or "" if it announces none.

    Requests without a version are deprecated, and a hard-coded version would eventually be refused as too old. The
    engine is asked on every run of the check, because it may have been upgraded in between.
    """
    version = (await _ask(socket, "GET", "/_ping", None, _ANSWER_BYTES_MAX)).fields.get("api-version", "")
    return f"/v{version}" if re.fullmatch(r"[0-9]{1,4}\.[0-9]{1,4}", version) else ""


async def _asked(socket: str, method: str, path: str, body: object = None) -> dict[str, Any]:
    answer = json.loads((await _ask(socket, method, path, body, _ANSWER_BYTES_MAX)).tail)
    if not isinstance(answer, dict):
        raise TypeError(answer)
    return answer


async def _ask(socket: str, method: str, path: str, body: object, keep: int) -> Response:
    """Send one request to the Docker engine, and return the response with the last `keep` bytes of its body.

    Raises OSError, Malformed or _Refused.
    """
    content = b"" if body is None else json.dumps(body).encode()
    head = (
        f"{method} {path} HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(content)}\r\nConnection: close\r\n\r\n"
    )
    exchange = Exchange(head.encode() + content, Response(keep, unpacks=False, also=("api-version",)))
    try:
        await asyncio.get_running_loop().create_unix_connection(lambda: exchange, socket)
        await exchange.decided
        await exchange.ended
    finally:
        exchange.abort()
    answer = exchange.response
    if not 200 <= answer.status <= 299:
        raise _Refused(f"the Docker engine says {answer.status_text}: {answer.tail.decode(errors='replace').strip()}")
    return answer
