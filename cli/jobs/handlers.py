"""`python -m rostra.cli.jobs.handlers`: the process that runs an agent's `watches` and remote exec jobs.

The agent (`agent/process/job_process.py`) starts it if either is configured, and it exits with the agent. It is an HTTP
client like any command, with one thread per watch. It sends the agent these messages:

- ["log", level, event, fields]
- ["delivered", number, ltime], before the watch with that number passes the events up to `ltime` to its handler
- ["handled", number], when that handler has finished
"""

import signal
import ssl
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from http.client import HTTPException
from typing import Any

from rostra.agent.definitions.watch import Watch, read_watch
from rostra.cli.api import Client
from rostra.cli.errors import Failed
from rostra.cli.jobs.exec_protocol import EVENT
from rostra.cli.jobs.follow import WatchUpdate, new_events, watch_updates
from rostra.cli.jobs.program import end_all, started
from rostra.cli.jobs.remote_job import run_job
from rostra.cli.jobs.shell import by_shell
from rostra.cli.output import note
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.tracebacks import describe
from rostra.wire.values.durations import SECOND, parse_duration

#: How much of a handler's output is logged.
_TAIL_BYTES = 4096
#: A handler that runs longer is logged once, because it blocks its watch.
_SLOW_S = 60.0
_STOP_S = 0.5
#: Limit of concurrent `rostra exec` jobs. Further ones wait.
_JOBS_MAX = 16


class HandlersProgram:
    """The runner of an agent's watches and remote exec jobs.

    `settings` has the keys http_addr, node, watches, remote_exec, and delivered: for each watch, the `LTime` of the
    last event that an earlier process passed to its handler. The callback `send` passes a message to the agent.
    """

    def __init__(self, settings: Mapping[str, Any], send: Callable[[list[object]], None]) -> None:
        self._settings = settings
        self._send = send
        self._send_lock = threading.Lock()
        self._jobs = threading.Semaphore(_JOBS_MAX)

    def start(self) -> None:
        for number, given in enumerate(self._settings["watches"]):
            threading.Thread(target=self._watch, args=(number, given), daemon=True).start()
        if self._settings["remote_exec"]:
            threading.Thread(target=self._run_jobs, daemon=True).start()

    def log(self, level: str, event: str, **fields: object) -> None:
        self._tell_agent("log", level, event, fields)

    def _tell_agent(self, *message: object) -> None:
        with self._send_lock:
            self._send(list(message))

    def _client(self, watch: Watch) -> Client:
        address = self._settings["http_addr"]
        return Client(address, token=watch.token, datacenter=watch.datacenter, stale=watch.is_stale)

    def _failed(self, watch: str, why: Failed, retry_s: float) -> None:
        self.log("err", "watch failed, trying again", watch=watch, reason=str(why), in_s=retry_s)

    # -- watches

    def _watch(self, number: int, given: Mapping[str, Any]) -> None:
        watch = read_watch(given)
        client = self._client(watch)
        client.notes_filtering = False
        may_warn = not watch.token
        updates = watch_updates(client, watch, partial(self._failed, watch.title))
        if watch.type == "event":
            updates = new_events(updates, self._settings["delivered"][number])
        for change in updates:
            if may_warn and client.was_filtered:
                may_warn = False
                self.log("warn", "ACLs may hide data from a watch; set its token", watch=watch.title)
            has_events = watch.type == "event" and change.value
            if has_events:
                self._tell_agent("delivered", number, change.value[-1]["LTime"])
            http = given.get("http_handler_config")
            if http:
                problem, output = post(http, change)
            else:
                problem, output = self._run(watch.title, given, change)
            if watch.type == "connect_leaf":  # the output may contain the private key
                output = ""
            if problem:
                self.log("err", "watch handler failed", watch=watch.title, reason=problem, output=output)
            else:
                self.log("debug", "watch handler has run", watch=watch.title, index=change.at_index, output=output)
            if has_events:
                self._tell_agent("handled", number)

    def _run(self, name: str, given: Mapping[str, Any], change: WatchUpdate) -> tuple[str, str]:
        """Run a script handler. Return the error ("" for success) and the end of its output."""
        argv = list(given.get("args") or by_shell(given["handler"]))
        tail = b""
        slow_at = time.monotonic() + _SLOW_S
        try:
            with started(argv, stdin=change.json, env={"CONSUL_INDEX": str(change.at_index)}) as program:
                for data in program.output(_SLOW_S):
                    tail = (tail + data)[-_TAIL_BYTES:]
                    if time.monotonic() > slow_at:
                        self.log(
                            "warn",
                            "watch handler is still running; the watch is waiting for it",
                            watch=name,
                            program=argv[0],
                        )
                        slow_at = float("inf")
                status = program.wait()
        except (OSError, ValueError) as e:
            return f"cannot start {argv[0]}: {getattr(e, 'strerror', None) or e}", ""
        return f"exit status {status}" if status else "", tail.decode(errors="replace")

    # -- remote execution

    def _run_jobs(self) -> None:
        watch = read_watch({"type": "event", "name": EVENT})
        client = self._client(watch)
        updates = new_events(watch_updates(client, watch, partial(self._failed, "exec")))
        next(updates)  # ignore events from before this process started
        for change in updates:
            for event in change.value:
                self._jobs.acquire()
                threading.Thread(target=self._run_job, args=(client, event), daemon=True).start()

    def _run_job(self, client: Client, event: Mapping[str, str]) -> None:
        try:
            run_job(client, self._settings["node"], event, self.log)
        except Exception as e:
            reason = str(e) if isinstance(e, Failed) else describe(e)
            self.log("err", "remote command did not finish", id=event["ID"], reason=reason)
        finally:
            self._jobs.release()


def post(given: Mapping[str, Any], change: WatchUpdate) -> tuple[str, str]:
    """Send an update to an HTTP handler. Return the error ("" for success) and the start of the response."""
    # An http:// handler needs the context too, because it may redirect to https://.
    context = _tls_context(bool(given.get("tls_skip_verify")))
    ways = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    headers = {name: ", ".join(values) for name, values in (given.get("header") or {}).items()}
    headers |= {"Content-Type": "application/json", "X-Consul-Index": str(change.at_index)}
    timeout_s = parse_duration(given.get("timeout") or "10s") / SECOND
    try:
        method = given.get("method") or "POST"
        request = urllib.request.Request(given["path"], change.json, headers, method=method)  # noqa: S310 - http(s)
        with urllib.request.build_opener(*ways).open(request, timeout=timeout_s) as answer:
            return "", answer.read1(_TAIL_BYTES).decode(errors="replace")
    except urllib.error.HTTPError as e:
        with e:
            return f"{e.code} {e.reason}", e.read1(_TAIL_BYTES).decode(errors="replace")
    except (OSError, ValueError, HTTPException) as e:
        return str(getattr(e, "reason", None) or e) or type(e).__name__, ""


@lru_cache(maxsize=2)
def _tls_context(skip_verify: bool) -> ssl.SSLContext:
    from rostra.runtime.clients.client_tls import client_context

    return client_context(verify=not skip_verify)


def main(argv: list[str]) -> int:
    from rostra.runtime.concurrency.tasks import EXIT_FAIL_STOP
    from rostra.runtime.process.lifeline import FLAG, Lifeline

    if len(argv) != 2 or argv[0] != FLAG:
        note("this program is started by the agent for its `watches`; use `rostra watch` instead")
        return 1
    log_queue.protect_streams()
    lifeline = Lifeline(int(argv[1]))
    program = HandlersProgram(lifeline.receive(), lifeline.send)

    def died(args: threading.ExceptHookArgs) -> None:
        program.log("err", "handler thread crashed", error=args.exc_value and describe(args.exc_value))
        log_queue.exit_now(EXIT_FAIL_STOP)

    def end(*_: object) -> None:
        end_all(_STOP_S)
        log_queue.exit_now(0)

    threading.excepthook = died
    signal.signal(signal.SIGTERM, end)
    lifeline.watch(end)
    program.start()
    while True:
        signal.pause()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
