"""`rostra init`: a closed cluster on this host, or this host in one that there is, ready to be started.

It writes one configuration file and fills the data directory. To found a cluster it runs the agent until the first
tokens are made. Whoever runs it should be the user who will run the agent.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from rostra.cli.api import Client, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import joined, say
from rostra.runtime.consul_version import ANNOUNCED, CURRENT, is_called_consul
from rostra.runtime.inputs import STDIN, read_secret

FILE_NAME = "rostra.hcl"
READY_S = 30.0
#: What a join that broke off leaves behind, and goes on with: the node's key must stay.
_OF_A_JOIN = {"tls", "node-id", "servers.json", "acl-tokens.json"}


def _init(call: Call) -> int:
    if call["consul-api"] not in (None, *ANNOUNCED):
        raise UsageError(f"-consul-api must be {' or '.join(ANNOUNCED)}")
    file = Path(call["config-dir"]) / FILE_NAME
    if file.exists():
        raise Failed(f"{file} is there already: remove it, and its data_dir, to set this host up anew")
    data_dir = Path(call["data-dir"])
    _check_writable(file.parent)
    _check_writable(data_dir)
    left = {each.name for each in data_dir.iterdir()} if data_dir.exists() else set()
    if left - (_OF_A_JOIN if call["join"] else set()):
        raise Failed(f"{data_dir} is not empty: give another -data-dir, or empty it if nothing in it is needed")
    node = call["node"] or socket.gethostname().partition(".")[0]
    return _join(call, file, data_dir, node) if call["join"] else _found(call, file, data_dir, node)


def _check_writable(directory: Path) -> None:
    """Said before anything is done, or a join token used up."""
    present = next(each for each in (directory, *directory.absolute().parents) if each.exists())
    if not os.access(present, os.W_OK | os.X_OK):
        raise Failed(f"{present}: this user may not write there; run rostra init as the user who will run the agent")


def _join(call: Call, file: Path, data_dir: Path, node: str) -> int:
    import asyncio

    from rostra.agent.cluster.joining import join
    from rostra.runtime.join_token import parse_join_token
    from rostra.wire.errors import RostraError

    text = read_secret(STDIN) if call["join"] == STDIN else call["join"]
    try:
        answer = asyncio.run(join(parse_join_token(text), data_dir, node, address=call["bind"]))
    except RostraError as e:
        raise Failed(f"{node} has not joined: {e.message}") from None
    servers = [one["host"] for one in answer["servers"]]
    _write(file, call, data_dir, node, answer["datacenter"], server=answer["role"] == "server", retry_join=servers)
    say(f"{node} has joined the cluster as {answer['role']}. Start it:", "", f"    {_start(file)}")
    return 0


def _found(call: Call, file: Path, data_dir: Path, node: str) -> int:
    try:
        call.client.request("GET", path("status", "leader"))
    except Failed:
        pass
    else:
        raise Failed(f"an agent answers at {call.client.address}: stop it, or give -http-addr for the new one")
    _write(file, call, data_dir, node, call["datacenter"], server=True, bootstrap=True)
    for number in (signal.SIGTERM, signal.SIGHUP):  # the agent must not outlive whoever knows its first token
        signal.signal(number, lambda *_: sys.exit(1))
    program = [sys.executable, "-m", "rostra.cli.main", "agent", f"-config-dir={file.parent}"]
    log = data_dir / "init.log"
    with os.fdopen(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as out:
        agent = subprocess.Popen(program, stdout=out, stderr=out, stdin=subprocess.DEVNULL)
    try:
        management, invitation = _first_tokens(call, agent, node)
    except BaseException as e:
        agent.terminate()
        agent.wait()
        file.unlink()  # nothing stands in the way of another try, but the data directory
        if isinstance(e, Failed):
            last = log.read_text(errors="replace").splitlines()[-3:]
            raise Failed(joined([f"no cluster was founded: {e}", *last])) from None
        raise
    say(f"{node} is the first server of a new cluster, which lets nobody do anything without a token.", "")
    say("Keep this one: it may do everything, and is not shown again.", "", f"    {management}", "")
    say("For the next host, within an hour: rostra init -join=-, and there this line:", "", f"    {invitation}", "")
    say("More of them: rostra join-token create [-role=server]")
    if call["run"]:
        return _stay(agent)
    agent.terminate()
    agent.wait()
    say("", "Start the server:", "", f"    {_start(file)}")
    return 0


def _first_tokens(call: Call, agent: Any, node: str) -> tuple[str, str]:
    """(that may do everything, a join token), once this host's agent has a token of its own."""
    client, until = call.client, time.monotonic() + READY_S

    def ask(where: str, body: Any = None, token: str = "") -> Any:
        as_whom = Client(client.address, token=token) if token else client
        while True:
            if agent.poll() is not None:
                raise Failed("the agent has ended")
            try:
                return json.loads(as_whom.put(where, body).body or "null")
            except Failed as e:
                if time.monotonic() > until:
                    raise Failed(str(e)) from None
                time.sleep(0.05)

    management = ask(path("acl", "bootstrap"))["SecretID"]
    identity = {"NodeName": node.lower(), "Datacenter": call["datacenter"]}
    rights = {"NodeIdentities": [identity], "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
    own = ask(path("acl", "token"), {"Description": f"agent of {node}", **rights}, management)
    ask(path("agent", "token", "agent"), {"Token": own["SecretID"]}, management)
    return management, ask(path("operator", "join-token"), {}, management)["Token"]


def _stay(agent: Any) -> int:
    """As if this were the agent: signals go to it."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda signum, frame: agent.send_signal(signum))
    return int(agent.wait())


def _start(file: Path) -> str:
    return f"rostra agent -config-dir={file.parent}"


def _write(file: Path, call: Call, data_dir: Path, node: str, datacenter: str, **settings: Any) -> None:
    """All that agents of a closed cluster need to be told."""
    said = {"node_name": node, "datacenter": datacenter, "data_dir": str(data_dir.absolute())}
    if call["bind"]:
        said["bind_addr"] = call["bind"]
    said["consul_api"] = call["consul-api"] or (CURRENT if is_called_consul() else "")
    lines = [f"{name} = {json.dumps(value)}" for name, value in {**said, **settings}.items() if value]
    acl = '\nacl {\n  enabled = true\n  default_policy = "deny"\n  enable_token_persistence = true\n}\n'
    try:
        file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o640), "w") as out:
            out.write("# Made by rostra init.\n" + "\n".join(lines) + acl)
    except OSError as e:
        raise Failed(f"{e.filename}: {e.strerror}") from None


COMMANDS = {
    "": Command(
        "init [options]",
        "Founds a closed cluster on this host, or joins one",
        _init,
        (
            Flag("join", "Join the cluster that made this join token, which - reads from stdin. Default: found one."),
            Flag("node", "Name of this node. Default: the host name, up to its first dot."),
            Flag("bind", "Address for other nodes. Default: this host's private one."),
            Flag("datacenter", "Datacenter of a new cluster.", default="dc1"),
            Flag(
                "consul-api",
                "Version of Consul that the agent answers as: 1.8 or 1.22. Default: 1.8, and 1.22 for consul init.",
                values=tuple(ANNOUNCED),
            ),
            Flag("data-dir", "Directory for the state of this node, empty or not there.", default="/var/lib/rostra"),
            Flag("config-dir", f"Where {FILE_NAME} is written.", default="/etc/rostra.d"),
            Flag("run", "Go on as the agent of the new cluster, instead of ending.", "switch"),
        ),
        reach="agent",
        takes=0,
        text="Run it as the user who will run the agent.",
    )
}
