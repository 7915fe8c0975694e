"""`rostra exec`: runs a command on many nodes at once and shows their output, with the protocol of `consul exec`.

A user event notifies the nodes of the job. The job and its results are stored in the KV store (see
`jobs/exec_protocol.py`).
"""

import binascii
import json
import math
import re
import time

from rostra.cli.api import key_path, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing
from rostra.cli.jobs.exec_protocol import EVENT
from rostra.cli.jobs.kept_session import TTL_S, WAIT_S, Session
from rostra.cli.output import block, flush, is_terminal, joined, note, progress, say
from rostra.runtime.parsing.inputs import STDIN, read_bytes

_AGAIN_S = 0.5
_SCRIPT_BYTES_MAX = 16 << 20
_NO_ANSWER = (
    "No node responded: agents run commands only if their configuration has disable_remote_exec = false."
    " With ACLs, their default token must be able to read the event _rexec and write the job's keys"
)


def _exec(call: Call) -> int:
    if not call.args:
        raise Failed("Must specify a command to execute")
    if call["tag"] and not call["service"]:
        raise Failed("Cannot provide tag filter without service filter.")
    job = _job(call) | {"Wait": int(call["wait"] * 1e9)}
    began = time.monotonic()
    with failing("Failed to create session"):
        session = Session(call.client, "Remote Exec", "delete")
    with session:  # the job's keys are deleted with the session, even if we crash
        _say_verbose(call, f"Created remote execution session: {session.id}")
        above = f"{call['prefix']}/{session.id}"
        with failing("Failed to create job file"):
            if call.client.put(key_path(f"{above}/job"), job, {"acquire": session.id}).text != "true":
                raise Failed("the session has ended")
        _say_verbose(call, "Uploaded remote execution spec")
        time.sleep(call["wait-repl"])
        filters = {name: call[name] or None for name in ("node", "service", "tag")}
        payload = {"Prefix": call["prefix"], "Session": session.id}
        with failing("Failed to fire event"):
            event = json.loads(call.client.put(path("event", "fire", EVENT), payload, filters).body)["ID"]
        _say_verbose(call, f"Fired remote execution event: {event}")
        answers = _Answers(call, above, session)
        answers.collect(call["wait"])
    say(f"{len(answers.exits)} / {len(answers.acks)} node(s) completed / acknowledged")
    _say_verbose(call, f"Completed in {time.monotonic() - began:0.2f} seconds")
    if not answers.acks:
        note(_NO_ANSWER)
    return 2 if answers.acks - answers.exits.keys() or any(answers.exits.values()) else 0


def _job(call: Call) -> dict[str, object]:
    if call.args == ["-"]:
        return {"Script": binascii.b2a_base64(read_bytes(STDIN, _SCRIPT_BYTES_MAX), newline=False).decode()}
    return {"Command": " ".join(call.args)} if call["shell"] else {"Args": call.args}


def _say_verbose(call: Call, line: str) -> None:
    if call["verbose"]:
        say(line)


class _SessionOver(Failed):
    """The job's session was invalidated, so no node can respond any more."""


class _Answers:
    """The collector of a job's results: the acknowledgements, output and exit codes that nodes write to the KV store.

    The parameter `above` is the job's key prefix.
    """

    def __init__(self, call: Call, above: str, session: Session) -> None:
        self.acks: set[str] = set()
        self.exits: dict[str, int] = {}
        self._call = call
        self._client = call.client
        self._above = above + "/"
        self._session = session
        self._lines: dict[str, bytes] = {}  # each node's incomplete last line
        self._seen = {f"{above}/job"}
        self._index = 0

    def collect(self, wait_s: float) -> None:
        """Show the nodes' results as they arrive.

        Stop when all live nodes have finished, or when nothing has arrived for `wait_s` seconds. That timeout is
        doubled while a node is still running the command.
        """
        nodes = self._nodes()
        until = time.monotonic() + wait_s
        while (left := until - time.monotonic()) > 0 and len(self.exits) < nodes:
            try:
                if self._read_new_keys(min(left, WAIT_S)):
                    until = time.monotonic() + wait_s * (2 if len(self.acks) > len(self.exits) else 1)
                self._session.renew_if_due()
            except _SessionOver:
                raise
            except Failed:  # an election takes less time than the session's TTL
                if time.monotonic() - self._session.renewed_at > TTL_S:
                    raise
                time.sleep(_AGAIN_S)
                until += _AGAIN_S
            progress(f"{len(self.exits)} of {len(self.acks)} nodes done")

    def _read_new_keys(self, wait_s: float) -> bool:
        """Wait up to `wait_s` for new keys and show them. Return whether there were any."""
        query = {"keys": "", "index": self._index or None, "wait": f"{int(wait_s * 1000) + 1}ms"}
        answer = self._client.request("GET", key_path(self._above), query)
        if answer.status == 404:
            raise _SessionOver("The session of this execution was invalidated, and its keys were deleted")
        keys = [key for key in self._client.decoded(answer) if key not in self._seen]
        for key in sorted(keys, key=lambda key: key.endswith("/exit")):  # exit codes after the output
            self._take(key)
            self._seen.add(key)
        self._index = int(answer.headers.get("X-Consul-Index") or 0)
        return bool(keys)

    def _nodes(self) -> float:
        """Return the number of live nodes, or infinity if the datacenter's members cannot be listed.

        `collect` stops early once that many nodes have finished.
        """
        try:
            if self._client.is_for_other_datacenter():
                return math.inf
            members = self._client.get(path("agent", "members"))
        except Failed:
            return math.inf
        return sum(1 for member in members if member["Status"] == 1)

    def _take(self, key: str) -> None:
        node, _, name = key.removeprefix(self._above).partition("/")
        if name == "ack":
            self.acks.add(node)
            _say_verbose(self._call, f"==> {node}: acknowledged")
        elif name == "exit":
            self._show(node, b"", is_last=True)
            text = self._value(key).decode(errors="replace")
            self.exits[node] = int(text) if re.fullmatch("-?[0-9]{1,10}", text) else -1
            say(f"==> {node}: finished with exit code {text}")
        elif name.startswith("out/"):
            data = self._value(key)
            if not data:
                _say_verbose(self._call, f"==> {node}: heartbeat received")
            self._show(node, data)
        else:
            note(f"Unknown key {key!r}, ignoring.")

    def _value(self, key: str) -> bytes:
        rows = self._client.find(key_path(key)) or [{}]
        return binascii.a2b_base64(rows[0].get("Value") or "")

    def _show(self, node: str, data: bytes, *, is_last: bool = False) -> None:
        *lines, rest = (self._lines.pop(node, b"") + data).split(b"\n")
        if is_last and rest:
            lines.append(rest)
        elif rest:
            self._lines[node] = rest
        for line in lines:
            shown = line.removesuffix(b"\r") if is_terminal() else line
            say(joined([f"    {node}: ", block(shown.decode(errors="surrogateescape"))], ""))
        flush()


COMMANDS = {
    "": Command(
        "exec [options] [-|COMMAND...]",
        "Run a command on the nodes of the cluster",
        _exec,
        (
            Flag("node", "Only nodes whose name matches this regular expression."),
            Flag("service", "Only nodes with a service whose ID matches this regular expression."),
            Flag("tag", "With -service, only services with a tag that matches this regular expression."),
            Flag("prefix", "KV prefix under which the job and its results are stored.", default="_rexec"),
            Flag("shell", "Run COMMAND with the node's $SHELL, or /bin/sh. Default: true.", "choice", True),
            Flag("wait", "Stop after this long without a response; doubled while a command runs.", "duration", 2.0),
            Flag("wait-repl", "Time to let the job replicate before the nodes are notified.", "duration", 0.2),
            Flag("verbose", "Print each step.", "switch"),
        ),
        http_flags="server",
        child_at=0,
        text="With -, stdin is sent as a script. Only agents with disable_remote_exec = false run commands, as"
        " the agent's user. Flags must come before COMMAND. Exit status 2: the command failed or did not"
        " finish on a node that acknowledged it. If no node responds, the status is 0.",
        max_args=None,
        example="rostra exec -service=web uptime",
    )
}
