"""A program that plays a scenario with the importable Rostra: `python -m tests.replay.player SCENARIO FACTS.json`.

It works in the directory of FACTS.json, and prints a transcript. It has a network namespace with no way out, so
scenarios can use the default ports. Importing takes most of a command's time, so it imports the CLI once and forks.
"""

import gc
import http.client
import http.server
import importlib
import io
import json
import os
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import closing, redirect_stderr, redirect_stdout
from pathlib import Path
from string import Template
from unittest.mock import patch

from rostra.cli import main as cli
from rostra.runtime.process import syscalls
from tests.replay.facts import Facts, Result, facts_of, is_success, outcome
from tests.replay.steps import Step, steps_of
from tests.support.isolation import isolate

STEP_S_MAX = 120
POLL_S = 0.1
#: How the CLI refuses a command or flag that only later versions have.
_UNKNOWN = re.compile("there is no (sub)?command|flag provided but not defined|not (yet )?available in this version")


class Player:
    def __init__(self) -> None:
        self._narrow_tokens = {"anonymous": "anonymous"}
        #: The pids of the running child processes by name.
        self._children: dict[str, int] = {}
        self._connections: list[socket.socket] = []

    def play(self, step: Step) -> Facts:
        """Play a step, and return its facts. A command that this version does not know has none."""
        variables = {**os.environ, **_assignments(step.variables)}
        facts = {}
        result = None if step.mode == "least" else self._run_until(step, variables)
        for name, secret in self._narrow_tokens.items() if step.mode in ("each", "least") else ():
            narrow = self._run(step, variables | {"CONSUL_HTTP_TOKEN": secret})
            facts[f"as {name}"] = outcome(narrow)
            if step.mode == "least" and is_success(narrow.status):
                result = narrow
                break
        result = result or self._run_until(step, variables)
        print(f"{result.status} {result.text[:2000]}{result.errors[-2000:]}".rstrip())
        if step.verb == "sh" and result.status:
            raise RuntimeError(f"{step.name}: failed")
        if _UNKNOWN.search(result.errors):
            return {}
        _keep_and_save(step, result)
        facts |= facts_of(result)
        for pattern in step.modifiers("shows"):
            facts[f"shows {pattern}"] = repr(sorted(re.findall(pattern, result.text)))
        ignored = step.modifiers("ignore")
        return {name: value for name, value in facts.items() if not any(re.search(one, name) for one in ignored)}

    def close(self) -> None:
        for pid in self._children.values():
            os.kill(pid, signal.SIGTERM)
        for name in list(self._children):
            self._wait(name)

    def _run_until(self, step: Step, variables: dict[str, str]) -> Result:
        if not step.modifiers("until"):
            return self._run(step, variables)
        (pattern,) = step.modifiers("until")
        deadline = time.monotonic() + STEP_S_MAX
        while time.monotonic() < deadline:
            try:
                result = self._run(step, variables)
            except OSError as error:
                result = Result(-1, errors=str(error))
            if re.search(pattern, f"{result.status} {result.text}", re.DOTALL):
                return result
            time.sleep(POLL_S)
        raise TimeoutError(f"{step.name}: no match for {pattern!r}; last seen: {result}")

    def _run(self, step: Step, variables: dict[str, str]) -> Result:
        rest = Template(step.rest).safe_substitute(variables)
        first, _, others = rest.partition(" ")
        match step.verb:
            case _ if step.is_request:
                body = Path(others[1:]).read_bytes() if others.startswith("@") else others.encode()
                return _request(step.verb, first, body, variables, is_stream=bool(step.modifiers("stream")))
            case "rostra" if step.mode:
                return _in_this_process(shlex.split(rest), variables)
            case "rostra":
                self._fork("command", lambda: cli.main(shlex.split(rest)), variables, *step.modifiers("input"))
                return self._wait("command")
            case "stop":
                os.kill(self._children[first], signal.SIGTERM)
                ended = self._wait(first)
                return Result(ended.status, errors=ended.errors)
            case "sh":
                done = subprocess.run(step.rest, shell=True, capture_output=True, env=variables, timeout=STEP_S_MAX)
                return Result(done.returncode, done.stdout, done.stderr.decode())
            case "start":
                self._fork(first, lambda: cli.main(shlex.split(others)[1:]), variables)
            case "serve":
                with http.server.ThreadingHTTPServer(("", int(first)), http.server.SimpleHTTPRequestHandler) as server:
                    self._fork(f"application-{first}", server.serve_forever, variables)
            case "connect":
                self._connections.append(socket.create_connection(("127.0.0.1", int(first))))
            case "set":
                os.environ.update(_assignments(rest))
            case "file":
                Path(first).parent.mkdir(parents=True, exist_ok=True)
                Path(first).write_text(Template("\n".join(step.indented)).safe_substitute(variables) + "\n")
            case "token":
                _create("policy", {"Name": first, "Rules": others}, variables)
                self._narrow_tokens[first] = _create("token", {"Policies": [{"Name": first}]}, variables)["SecretID"]
            case _:
                raise ValueError(f"{step.name}: unknown kind of step")
        return Result(0)

    def _fork(
        self, name: str, program: Callable[[], int | None], variables: dict[str, str], stdin: str = os.devnull
    ) -> None:
        sys.stdout.flush()
        with open(f"{name}.out", "wb") as output, open(f"{name}.err", "wb") as errors:
            if pid := os.fork():
                self._children[name] = pid
                return
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
        status = os.EX_SOFTWARE
        try:
            os.setpgid(0, 0)
            os.dup2(os.open(stdin, os.O_RDONLY), 0)
            os.environ.update(variables)
            status = program() or 0
        except SystemExit as ended:
            status = ended.code if isinstance(ended.code, int) else int(bool(ended.code))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)

    def _wait(self, name: str) -> Result:
        """Wait for a child process. One that does not end in time is killed, which its status shows."""
        pid = self._children.pop(name)
        descriptor = syscalls.pidfd_open(pid)
        if not select.select([descriptor], [], [], STEP_S_MAX)[0]:
            os.killpg(pid, signal.SIGKILL)
        os.close(descriptor)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return Result(status, Path(f"{name}.out").read_bytes(), Path(f"{name}.err").read_text())


def _assignments(text: str) -> dict[str, str]:
    return dict(Template(word).substitute(os.environ).split("=", 1) for word in text.split())


def _keep_and_save(step: Step, result: Result) -> None:
    for kept in step.modifiers("keep"):
        name, pattern = kept.split(" ", 1)
        found = re.search(pattern, result.text, re.MULTILINE)
        os.environ[name] = found[1] if found else "missing"  # later steps then differ too, and all are reported
    for path in step.modifiers("save"):
        Path(path).write_bytes(result.output)


def _in_this_process(words: list[str], variables: dict[str, str]) -> Result:
    """Run a command that only calls the API. With a dozen tokens for each command, even forking takes too long."""
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
    with patch.dict(os.environ, variables), redirect_stdout(output), redirect_stderr(io.StringIO()) as errors:
        status = cli.main(words)
    return Result(status, output.buffer.getvalue(), errors.getvalue())


def _request(method: str, path: str, body: bytes, variables: dict[str, str], *, is_stream: bool = False) -> Result:
    token = variables.get("CONSUL_HTTP_TOKEN")
    with closing(http.client.HTTPConnection(variables["CONSUL_HTTP_ADDR"], timeout=STEP_S_MAX)) as connection:
        connection.request(method, path, body or None, {"X-Consul-Token": token} if token else {})
        with connection.getresponse() as response:
            headers = {name.lower(): value for name, value in response.getheaders()}
            return Result(response.status, b"" if is_stream else response.read(), headers=headers)


def _create(kind: str, fields: dict[str, object], variables: dict[str, str]) -> dict[str, str]:
    result = _request("PUT", f"/v1/acl/{kind}", json.dumps(fields).encode(), variables)
    assert result.status == 200, result
    return json.loads(result.output)


def main(scenario: str, target: Path) -> None:
    outer_network = os.readlink("/proc/self/ns/net")
    isolate()
    if os.readlink("/proc/self/ns/net") == outer_network:
        sys.exit("cannot make a network namespace: run this as root, or allow user namespaces")
    os.chdir(target.parent)
    os.umask(0o077)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ.update(DIR=str(target.parent), HOME=str(target.parent), PYTHON=sys.executable)
    os.environ["CONSUL_HTTP_ADDR"] = "127.0.0.1:8500"
    for noun in cli.NOUNS:
        cli.commands_of(noun)
    for module in ("rostra.agent.config", "rostra.cli.api", "encodings.idna"):
        importlib.import_module(module)
    gc.freeze()
    began = time.monotonic()
    played = {}
    with closing(Player()) as player:
        for step in steps_of(scenario):
            print(f"\n>>> [{time.monotonic() - began:.2f} s] {step.name}")
            facts = player.play(step)
            if step.is_recorded:
                played[step.name] = facts
    target.write_text(json.dumps(played))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
