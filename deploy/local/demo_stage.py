"""The demo's hosts, and the functions with which a step calls them and prints the responses."""

import http.client
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from dnslib import DNSRecord

ROSTRA = Path(os.environ.get("ROSTRA_BIN") or Path(sys.executable).with_name("rostra"))
SERVERS = {"s1": "127.0.10.1", "s2": "127.0.10.2", "s3": "127.0.10.3"}
CLIENTS = {"c1": "127.0.10.4", "c2": "127.0.10.5"}
MEMBERS = {**SERVERS, **CLIENTS}
#: The one server of the second datacenter.
REMOTE = "r1"
HOSTS = {**MEMBERS, REMOTE: "127.0.10.6"}
UPSTREAM = ("127.0.10.4", 9191)  # where web's sidecar listens for what web sends to api
#: The longest wait for a step. Most take a few seconds, but many times longer on a busy machine.
TIMEOUT_S = 90


class Failure(Exception):
    """A step did not do what it should."""


# -- telling ------------------------------------------------------------------------------------------------------

_IS_TERMINAL = sys.stdout.isatty()
_step = "start"


def paint(code: str, text: str) -> str:
    return f"\033[{code}m{text}\033[0m" if _IS_TERMINAL else text


def step(title: str) -> None:
    global _step
    _step = title
    print(f"\n{paint('1', title)}", flush=True)


def present_step() -> str:
    return _step


def show(command: str) -> None:
    print(f"  {paint('36', '$ ' + command)}", flush=True)


def answer(text: str) -> None:
    for line in text.rstrip().splitlines():
        print(f"    {line}", flush=True)


def ok(text: str) -> None:
    print(f"  {paint('32', 'ok')} {text}", flush=True)


def check(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


# -- asking -------------------------------------------------------------------------------------------------------


def run(command: Sequence[str | Path], shown: str, *, expect: int | None = 0, quiet: bool = False) -> str:
    if not quiet:
        show(shown)
    done = subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, timeout=TIMEOUT_S, stdin=subprocess.DEVNULL
    )
    output = (done.stdout + done.stderr).strip()
    if not quiet:
        answer(output)
    if expect is not None and done.returncode != expect:
        raise Failure(f"`{shown}` exited with code {done.returncode}, expected {expect}: {output}")
    return output


def rostra(*arguments: str, at: str, expect: int | None = 0, quiet: bool = False) -> str:
    """Run the CLI against the agent of host `at`. Flags follow the command's words, as in Consul."""
    words = list(arguments)
    flags_at = next((i for i, word in enumerate(words) if word.startswith("-")), min(2, len(words)))
    words.insert(flags_at, f"-http-addr={HOSTS[at]}:8500")
    return run([ROSTRA, *words], shlex.join(["rostra", *words]), expect=expect, quiet=quiet)


def resolve(name: str, record_type: str = "A", *, at: str, quiet: bool = False) -> list[str]:
    """Query the DNS server of host `at`, and show the equivalent `dig` command. Return no records if it is silent."""
    try:
        response = DNSRecord.question(name, record_type).send(HOSTS[at], 8600, timeout=10)
        records = sorted(str(record.rdata) for record in DNSRecord.parse(response).rr)
        output = "\n".join(records)
    except OSError as error:
        records = []
        output = f"no response: {error}"
    if not quiet:
        show(f"dig @{HOSTS[at]} -p 8600 +short {name} {record_type}")
        answer(output)
    return records


def http_request(
    method: str, host: str, port: int, path: str, body: bytes | None = None, timeout_s: float = 5.0
) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def get(url: str) -> tuple[int, str]:
    """Fetch a URL. Return the status and body, or (0, the reason) if there is no response."""
    host, _, rest = url.removeprefix("http://").partition(":")
    port, _, path = rest.partition("/")
    try:
        status, body = http_request("GET", host, int(port), "/" + path)
        return status, body.decode().strip()
    except (OSError, http.client.HTTPException) as e:
        return 0, f"{type(e).__name__}: {e}"


def api(at: str, path: str) -> Any:
    status, body = http_request("GET", HOSTS[at], 8500, "/v1" + path)
    if status != 200:
        raise Failure(f"GET /v1{path} at {at}: {status} {body.decode(errors='replace').strip()}")
    return json.loads(body)


def eventually[T](what: str, look: Callable[[], T]) -> tuple[T, float]:
    """Poll `look`. Return its first true value and the elapsed seconds. Exceptions count as false."""
    began = time.monotonic()
    last: object = None
    while True:
        try:
            found = look()
            if found:
                return found, time.monotonic() - began
            last = found
        except (OSError, http.client.HTTPException, ValueError, Failure) as e:
            last = e
        if time.monotonic() - began > TIMEOUT_S:
            raise Failure(f"{what}: not within {TIMEOUT_S} s (last seen: {last!r})")
        time.sleep(0.02)
