"""`rostra mesh wait SERVICE`: waits until calls from a service on this host reach its upstreams.

It needs neither the application nor the servers: it asks only for the agent's own state, and sends test traffic.
"""

import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

from rostra.cli.api import ApiError, Json, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.commands.service_mesh.proxy import proxies_of
from rostra.cli.commands.shared.local_agent import CONFIG_DIR_FLAG, with_own_token
from rostra.cli.diagnosis import OK
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined, note, say
from rostra.wire.values.shell import shell_words

TIMED_OUT = 2
TIMEOUT_S_MAX = 86_400
_RETRY_S = 0.25
_RETRY_S_MAX = 2.0
#: The command says what it waits for after this time, and again whenever that changes.
_QUIET_S = 3.0
#: Test results that show a working path: any response of the application, or a refusal of this one request.
_WORKING_PATH = re.compile(
    r"from the application$|: (JWT|Permissions\[\d+\]|no permission fits), so it did not reach"
    r"|from a proxy \((jwt_authn|ext_authz_denied|lua_response)"
)


def _wait(call: Call) -> None:
    from rostra.cli.commands.service_mesh.mesh_probes import is_on_this_host

    if not call.args or not call.args[0]:
        raise UsageError("name a service of this host")
    if not 0 < call["timeout"] <= TIMEOUT_S_MAX:
        raise UsageError("-timeout must be above 0s, and at most 24h")
    if not is_on_this_host(call.client.address):
        raise Failed(f"the agent at {call.client.address} is on another host: run this command there")
    waiter = _Waiter(call)
    try:
        _in_background(waiter.run).result(call["timeout"])
    except TimeoutError:
        heading = f"the upstreams of {waiter.service} do not work after {call['timeout']:g}s:"
        raise Failed(joined([heading, *waiter.problems], "\n  "), TIMED_OUT) from None
    finally:
        waiter.stopped.set()
    names = ", ".join(sorted({name for _, name, _ in waiter.working}))
    say(f"The upstreams of {waiter.service} work: {names}" if names else f"The proxy of {waiter.service} is ready")


class _Waiter:
    """Tests each upstream until it has worked once. `problems` explains those that have not."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self.service = call.args[0]
        self._selected = set(call.args[1:])
        self.problems = ["the agent has not responded"]
        self.working: set[tuple[str, str, str]] = set()
        self.stopped = threading.Event()
        self._failures: dict[tuple[str, str, str], str] = {}

    def run(self) -> None:
        quiet_until = time.monotonic() + _QUIET_S
        noted: list[str] = []
        pause_s = _RETRY_S
        while True:
            try:
                self._test_upstreams()
            except Failed as error:
                self.problems = [error.message]
            if not self.problems or self.stopped.wait(pause_s):
                return
            pause_s = min(pause_s * 1.2, _RETRY_S_MAX)
            if self.problems != noted and time.monotonic() > quiet_until:
                noted = self.problems
                note(joined(["Waiting:", *noted], "\n  "))

    def _test_upstreams(self) -> None:
        self._call = with_own_token(self._call, self.service)  # the agent may only just have opened its socket
        self._call.client.notes_filtering = False
        tests = {}
        for proxy, upstream in list(self._upstreams()):
            key = proxy["ID"], upstream["Name"], str(upstream["Listener"])
            if key not in self.working:
                tests[key] = _in_background(partial(self._problem_of, proxy, upstream))
        self._failures = {key: self._failures.get(key, f"{key[1]}: the test call has not finished") for key in tests}
        self.problems = list(self._failures.values())
        for key, test in tests.items():
            if problem := test.result():
                self._failures[key] = f"{key[1]}: {problem}"
            else:
                self.working.add(key)
                del self._failures[key]
            self.problems = list(self._failures.values())

    def _upstreams(self) -> Iterator[tuple[Json, Json]]:
        """Yield each selected upstream with its proxy. Raises Failed while a proxy has no configuration."""
        proxies = proxies_of(self._call.client, self.service)
        names = set[str]()
        for proxy in [one for one in proxies if one["ID"] == f"{self.service}-sidecar-proxy"] or proxies:
            if proxy["Upstreams"] is None:
                why = next(iter(proxy["Problems"]), "it is starting, or waits for its configuration")
                raise Failed(f"{proxy['ID']} is not ready: {why}")
            names.update(upstream["Name"] for upstream in proxy["Upstreams"])
            for upstream in proxy["Upstreams"]:
                if upstream["Name"] in self._selected or (upstream["Listener"] and not self._selected):
                    yield proxy, upstream
        if unknown := self._selected - names:
            raise Failed(f"{self.service} has no upstream {min(unknown)}; it has: {', '.join(sorted(names)) or 'none'}")

    def _problem_of(self, proxy: Json, upstream: Json) -> str:
        from rostra.cli.commands.service_mesh.mesh_probes import Listener, Request, send

        name = upstream["Name"]
        no_instance = f"no instance serves; see `rostra explain service {shell_words(name)}`"
        if not (listener := upstream["Listener"]):
            return "" if upstream["Endpoints"] else no_instance
        is_supervised = bool({"builtin", "envoy"} & {*proxy["Engines"]})
        at = Listener(listener["Address"], listener["Port"], listener["Path"], is_supervised)
        request = Request(is_relayed=partial(self._has_connection, proxy, name))
        if upstream["Protocol"] != "tcp":
            request = Request("/", protocol=upstream["Protocol"])
        result = send(name, at, request, name)
        if result.status == OK or _WORKING_PATH.search(result.found):
            return ""
        if not upstream["Endpoints"]:
            return no_instance
        command = f"rostra intention check {shell_words(proxy['Service'])} {shell_words(name)}"
        return f"{result.found}; the instance is unreachable or the call is denied: see `{command}`"

    def _has_connection(self, proxy: Json, destination: str) -> bool:
        query = {"local": "1", "source": proxy["Service"], "destination": destination}
        with suppress(ApiError):
            rows = self._call.client.get(path("connect", "connections"), query)["Connections"]
            return any(row["Proxy"] == proxy["ID"] for row in rows)
        return False


def _in_background[T](work: Callable[[], T]) -> Future[T]:
    """Run `work` in a thread that, unlike those of an executor, does not delay the command's exit."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


COMMANDS = {
    "wait": Command(
        "mesh wait [options] SERVICE [UPSTREAM...]",
        "Wait until the upstreams of a service work",
        _wait,
        (Flag("timeout", "How long to wait, up to 24h.", "duration", 60.0), CONFIG_DIR_FLAG),
        http_flags="agent",
        text="Run it on the service's host before the application starts, for example as ExecStartPre. SERVICE is a\n"
        "name or an instance's ID. The command waits for the agent, the registration and the proxy, and then until a\n"
        "test call reaches each upstream: a GET of /, a gRPC health check, or an idle TCP connection.\n"
        "The test of a silent TCP server takes one to three seconds.\n"
        "An upstream of a transparent proxy or gateway is awaited only if it is named, until it has an instance.\n"
        "It needs service:read on the service. Root needs no token.\n"
        "Exit status: 0 if the upstreams work, 2 after the timeout.",
        max_args=None,
        example="rostra mesh wait web\nrostra mesh wait -timeout=5m web-1 db",
    ),
}
