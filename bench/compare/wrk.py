"""Sends a load with wrk."""

import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from random import Random

from bench.compare import programs
from bench.compare.loads import Load
from bench.compare.samples import Run, Sample, nonzero
from bench.processes import Failure, cpu_s

SCRIPT = Path(__file__).with_name("replay.lua")
_PREPARED_PER_CLIENT_S = 20_000


@dataclass(frozen=True, slots=True)
class Clients:
    """Clients that each send their next request when the previous one is answered.

    Client `n` sends `headers[n]`. wrk can tell connections apart only by their thread, so each client has a thread.
    With `is_shared`, one thread drives all connections, with the requests and headers of client 0. With `allows_404`,
    a missing key is no error. `prepared_per_s` requests are prepared for each second; faster clients repeat theirs.
    """

    load: Load
    headers: Sequence[str]
    reconnects: bool = False
    is_shared: bool = False
    allows_404: bool = False
    prepared_per_s: int = 64_000

    @property
    def threads(self) -> int:
        return 1 if self.is_shared else len(self.headers)


def token_headers(tokens: Sequence[str], name: str = "X-Consul-Token") -> list[str]:
    return [f"{name}: {token}\r\n" for token in tokens]


def send(clients: Clients, address: str, run: Run, pids: Sequence[int]) -> Sample:
    """Load `address` (host:port) for one run, and measure the CPU time of `pids`. A status from 400 is an error."""
    directory = run.directory / "requests"
    if not directory.exists():  # otherwise the other side has prepared them
        write_requests(clients, run, directory)
    command = [str(programs.find("wrk")), f"-t{clients.threads}", f"-c{len(clients.headers)}", f"-d{run.duration_s}s"]
    command += ["--timeout=10s", f"--script={SCRIPT}", f"http://{address}", "--", str(directory)]
    command += ["allow-404"] if clients.allows_404 else []
    before_s = cpu_s(pids)
    output = programs.output(command, timeout_s=run.duration_s + 60)
    used_s = cpu_s(pids) - before_s
    result = json.loads(output.splitlines()[-1])
    if not (count := result["requests"]):
        raise Failure(f"{address} answered no request in {run.duration_s} s")
    return Sample(
        value=count / result["seconds"],
        p99_ms=result["p99_us"] / 1000,
        cpu_us=used_s / count * 1e6,
        errors=nonzero(status=result["status"], socket=result["socket"], timeout=result["timeout"]),
        details={"p50_ms": result["p50_us"] / 1000, "response_bytes": result["bytes"] / count},
        command=shlex.join(command),
    )


def write_requests(clients: Clients, run: Run, directory: Path) -> None:
    """Write each thread's requests as `replay.lua` reads them. They depend on the run and the client, not the side."""
    directory.mkdir(parents=True)
    count = min(clients.prepared_per_s // clients.threads, _PREPARED_PER_CLIENT_S) * run.duration_s
    for client in range(clients.threads):
        headers = clients.headers[client] + ("Connection: close\r\n" if clients.reconnects else "")
        requests = islice(clients.load(client, Random(f"{run.directory.name} {client}")), count)
        (directory / str(client)).write_bytes(b"".join(request.encode(headers) + b"\0" for request in requests))
