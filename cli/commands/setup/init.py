"""`rostra init`: bootstraps a cluster with ACLs on this host, or joins this host to an existing cluster.

The command writes one configuration file and initializes the data directory. To bootstrap, it runs the agent until the
first tokens are created. Run the command as the user who will run the agent.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rostra.cli.api import Client, path
from rostra.cli.command import Call, Command, Flag
from rostra.cli.commands.cluster.recovery_key import create_key
from rostra.cli.errors import Failed, UsageError, failing_on_os_error
from rostra.cli.output import despite_output_errors, joined, say
from rostra.cli.streams import is_stdout, is_stream, output_file
from rostra.runtime.consul_version import ANNOUNCED, CURRENT, is_called_consul
from rostra.runtime.parsing.inputs import STDIN, read_secret
from rostra.wire.values.address import host_port
from rostra.wire.values.shell import shell_words

if TYPE_CHECKING:
    from rostra.agent.config import Config

Process = subprocess.Popen[bytes]

FILE_NAME = "rostra.hcl"
#: New hosts get this setting. It is no default, because an upgrade must not put keys on disk.
OFFLINE_START = """offline_start {
  mesh = true # proxies start without servers; their keys are stored in data_dir
  http = true # without servers, applications get the last known instances
}"""
#: Nor must an upgrade begin to remove nodes.
RECONNECT_TIMEOUT = 'reconnect_timeout = "168h" # clients that are failed or left for a week are removed'
READY_S = 60.0
_RPC_PORT = 8300
#: What an interrupted join leaves behind. The next attempt resumes with it, because the node's key must stay.
_OF_A_JOIN = {"tls", "node-id", "servers.json", "acl-tokens.json"}


@despite_output_errors()
def _init(call: Call) -> int:
    if call["consul-api"] not in (None, *ANNOUNCED):
        raise UsageError(f"-consul-api must be {' or '.join(ANNOUNCED)}")
    if call["run"] and call["start"]:
        raise UsageError("use either -run or -start")
    file = Path(call["config-dir"]) / FILE_NAME
    if file.exists():
        raise Failed(f"{file} already exists: to set up this host again, remove it and its data_dir")
    data_dir = Path(call["data-dir"])
    _check_writable(file.parent)
    _check_writable(data_dir)
    refuse_stdout(call, "management-token-file", "recovery-key")
    token_file = call["management-token-file"]
    if token_file and call["join"]:
        raise UsageError("-management-token-file applies only to a new cluster, not with -join")
    if token_file and not is_stream(token_file):
        if os.path.lexists(token_file):
            raise Failed(f"{token_file} already exists: name another -management-token-file, or remove it")
        _check_writable(Path(token_file).parent)
    left = {each.name for each in data_dir.iterdir()} if data_dir.exists() else set()
    if left - (_OF_A_JOIN if call["join"] else set()):
        raise Failed(f"{data_dir} is not empty: give another -data-dir, or empty it if nothing in it is needed")
    node = call["node"] or socket.gethostname().partition(".")[0]
    return _join(call, file, data_dir, node) if call["join"] else _bootstrap_cluster(call, file, data_dir, node)


def _check_writable(directory: Path) -> None:
    """Raise Failed unless this user may write to the directory.

    The check runs early, before any file is written or a join token is used up.
    """
    present = next(each for each in (directory, *directory.absolute().parents) if each.exists())
    if not os.access(present, os.W_OK | os.X_OK):
        raise Failed(f"{present}: this user may not write there; run rostra init as the user who will run the agent")


def _join_addresses(file: Path, data_dir: Path, servers: list[dict[str, Any]]) -> list[str]:
    """Return `retry_join`. The servers report only their RPC port.

    If the other configuration files replace the default with that port, their join port is the servers' too.
    """
    from rostra.agent.config import ConfigErrors, load

    try:
        config = load([f"-config-dir={file.parent}", f"-data-dir={data_dir}", "-bind=127.0.0.1"])
    except ConfigErrors:  # the agent reports them when it starts
        return [one["host"] for one in servers]
    return [
        host_port(one["host"], config.join_port) if one["port"] == config.server_port != _RPC_PORT else one["host"]
        for one in servers
    ]


def _join(call: Call, file: Path, data_dir: Path, node: str) -> int:
    import asyncio

    from rostra.agent.cluster.membership.token_join import join
    from rostra.runtime.tls.join_token import parse_join_token
    from rostra.wire.errors import RostraError
    from rostra.wire.transport.dialing import set_source

    set_source(call["bind"] or "")
    text = read_secret(STDIN) if call["join"] == STDIN else call["join"]
    try:
        answer = asyncio.run(join(parse_join_token(text), data_dir, node, address=call["bind"]))
    except RostraError as e:
        raise Failed(f"{node} has not joined: {e.message}") from None
    servers = _join_addresses(file, data_dir, answer["servers"])
    _write(file, call, data_dir, node, answer["datacenter"], server=answer["role"] == "server", retry_join=servers)
    say(f"{node} has joined the cluster as a {answer['role']}.")
    if call["run"]:
        return _run_in_foreground(_spawn(file, None))
    if call["start"]:
        start_in_background(call, file, data_dir, node, answer.get("token", ""))
        return 0
    say("", "Start its agent, or its systemd units:", "", f"    {_start(file)}")
    if answer["role"] == "client":
        say("", "Then register a service on this node: rostra services register -create-token FILE")
    return 0


def _bootstrap_cluster(call: Call, file: Path, data_dir: Path, node: str) -> int:
    key_file = Path(call["recovery-key"] or file.parent / "recovery.key")
    is_file = not is_stream(str(key_file))
    if is_file and key_file.exists():
        raise Failed(f"{key_file} already exists and is never overwritten: move it away, or use -recovery-key=FILE")
    if is_file and call["recovery-key"] and not os.access(key_file.parent, os.W_OK | os.X_OK):
        raise Failed(f"cannot create {key_file}: its directory is missing, or this user may not write there")
    _write(file, call, data_dir, node, call["datacenter"], server=True, bootstrap=True)
    try:
        client, has_encrypt = _prepare_bootstrap(call, file, data_dir)
    except BaseException:
        file.unlink()
        raise
    for number in (signal.SIGTERM, signal.SIGHUP):  # on exit, stop the agent: only we know its first token
        signal.signal(number, lambda *_: sys.exit(1))
    log = data_dir / "init.log"
    agent = _spawn(file, log)
    try:
        management, own, join_token = _first_tokens(call, client, agent, node, has_encrypt=has_encrypt)
        create_key(client.with_token(management), str(key_file))
        if call["management-token-file"]:
            save_secret(call["management-token-file"], management)
    except BaseException as e:
        _stop(agent)
        file.unlink()  # only the data directory now blocks another attempt
        if isinstance(e, Failed):
            raise Failed(joined([f"the cluster was not bootstrapped: {e}", *_last_lines(log)])) from None
        raise
    say(f"{node} is the first server of a new cluster. ACLs are enabled, with default deny.", "")
    if call["management-token-file"]:
        say(f"The management token has every permission. It is saved in {call['management-token-file']}.", "")
    else:
        say("The management token has every permission. Store it safely; it is not shown again:", "")
        say(f"    {management}", "")
    say(f"The recovery key is saved in {key_file}. Move it off the servers and keep it safe:")
    say("if all servers are lost, you need this key and a snapshot to rebuild the cluster.", "")
    say("This join token admits one client, not a server, and expires in an hour:", "", f"    {join_token}", "")
    # The log so far is of an agent that had no token yet. Its warnings and hints no longer apply.
    if call["run"]:
        os.truncate(log, 0)
        _say_next_steps(call, file, client)
        return _run_in_foreground(agent)
    _stop(agent)
    log.unlink()
    if call["start"]:
        start_in_background(call, file, data_dir, node, own)
        say()
    _say_next_steps(call, file, client)
    return 0


def _prepare_bootstrap(call: Call, file: Path, data_dir: Path) -> tuple[Client, bool]:
    """Return a client for the new agent, and whether its other configuration files set `encrypt`."""
    from rostra.agent.cluster.membership.node_settings import FOUNDING_KEY
    from rostra.runtime.tls.secret import local_secret

    config = _load(file)
    if (primary := config.primary_datacenter) and primary != config.datacenter:
        raise Failed(  # the agent would use up its link token, and then refuse to bootstrap ACLs
            f"{file.parent} sets primary_datacenter to {primary}, but a secondary cannot create the first ACL tokens:"
            " remove primary_datacenter and link_token, and run rostra init again. Then run `rostra link establish`"
            f" and `rostra link follow {shell_words(primary)}` (see docs/guides/datacenters.md)"
        )
    client = _client_of(call, config)
    try:
        client.request("GET", path("status", "leader"))
    except Failed:
        if not config.encrypt.reveal():
            local_secret(data_dir / FOUNDING_KEY)  # instead of the key that all of this user's loopback nodes share
        return client, bool(config.encrypt.reveal())
    raise Failed(f"an agent is already running at {client.address}: stop it, or give this one another -client address")


def _first_tokens(call: Call, client: Client, agent: Process, node: str, *, has_encrypt: bool) -> tuple[str, str, str]:
    """Create the management token, the agent's token and a join token, and return their secrets."""

    def ask(where: str, body: object = None, token: str = "", method: str = "PUT") -> Any:
        return json.loads(
            _retry(agent, lambda: client.with_token(token).put(where, body, method=method)).body or "null"
        )

    management = ask(path("acl", "bootstrap"))["SecretID"]
    identity = {"NodeName": node.lower(), "Datacenter": call["datacenter"]}
    permissions = {"NodeIdentities": [identity], "TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}
    own = ask(path("acl", "token"), {"Description": f"agent of {node}", **permissions}, management)["SecretID"]
    ask(path("agent", "token", "agent"), {"Token": own}, management)
    if not has_encrypt:  # from now on, only a join token admits a node
        ask(path("operator", "cluster-ca", "secret"), None, management, "DELETE")
    return management, own, ask(path("operator", "join-token"), {}, management)["Token"]


def _say_next_steps(call: Call, file: Path, client: Client) -> None:
    token_file = call["management-token-file"]
    variables = [
        f"CONSUL_HTTP_TOKEN_FILE={shell_words(os.path.abspath(token_file))}"
        if token_file
        else "CONSUL_HTTP_TOKEN=TOKEN"
    ]
    if client.address != "http://127.0.0.1:8500":
        variables.append(f"CONSUL_HTTP_ADDR={shell_words(client.address)}")
    steps = [] if call["run"] or call["start"] else [f"Start the agent, or its systemd units: {_start(file)}"]
    steps += [
        f"Use the management token: export {' '.join(variables)}",
        "Create a join token for two more servers: rostra join-token create -role=server -uses=2",
        "On each new host, run this and paste a join token: rostra init -join=-",
        "Register a service on the host that runs it: rostra services register -create-token FILE",
        "Keep earlier versions of your keys, to undo mistakes: rostra history enable PREFIX",
    ]
    say("Next steps (docs/get-started/tutorial.md has an example):")
    say(*(f"  {number}. {step}" for number, step in enumerate(steps, 1)))


def start_in_background(call: Call, file: Path, data_dir: Path, node: str, token: str) -> None:
    """Start the agent in the background, and wait until its node is in the catalog.

    `token` is the agent's ACL token, which is used to read the catalog.
    """
    client = _client_of(call, _load(file)).with_token(token)
    log = data_dir / "agent.log"
    pid_file = data_dir / "agent.pid"
    agent = _spawn(file, log, f"-pid-file={pid_file.absolute()}", detached=True)

    def is_registered() -> None:
        if not client.get(path("catalog", "node", node)):
            raise Failed("the node is not in the catalog yet")

    try:
        _retry(agent, is_registered)
    except BaseException as e:
        _stop(agent)
        if isinstance(e, Failed):
            problem = f"{node} is set up, but its agent did not start: {e}"
            raise Failed(joined([problem, *_last_lines(log), f"To try again: {_start(file)}"])) from None
        raise
    say(f"Its agent is running as process {agent.pid}, and logs to {log}.")


def _load(file: Path) -> Config:
    """Load the agent's configuration from the whole directory that contains `file`.

    Other files in that directory may set the agent's ports and addresses.
    """
    from rostra.agent.config import ConfigErrors, load

    try:
        return load([f"-config-dir={file.parent}"])
    except ConfigErrors as e:
        raise Failed(joined(map(str, e.problems))) from None


def _client_of(call: Call, config: Config) -> Client:
    """Return a client without a token for this node's agent.

    The address in `config` takes precedence over CONSUL_HTTP_ADDR, which may point to another node.
    """
    host = next(iter(config.http_addrs or config.client_addrs), "")
    if call["http-addr"] or not host or (config.http_port <= 0 and not host.startswith("unix://")):
        return call.client.with_token("")
    if host.startswith("unix://"):
        return Client(host)
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return Client(f"http://{host_port(host, config.http_port)}")


def _spawn(file: Path, log: Path | None, *flags: str, detached: bool = False) -> Process:
    program = [sys.executable, "-P", "-m", "rostra.cli.main", "agent", f"-config-dir={file.parent.absolute()}", *flags]
    if log is None:
        return subprocess.Popen(program, stdin=subprocess.DEVNULL)
    with os.fdopen(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb") as out:
        return subprocess.Popen(program, stdout=out, stderr=out, stdin=subprocess.DEVNULL, start_new_session=detached)


def _retry[T](agent: Process, request: Callable[[], T]) -> T:
    """Repeat a request until it succeeds. Raises Failed if the agent exits, or after `READY_S` seconds."""
    deadline = time.monotonic() + READY_S
    while True:
        if agent.poll() is not None:
            raise Failed("the agent has exited")
        try:
            return request()
        except Failed:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def _stop(agent: Process) -> None:
    agent.terminate()
    agent.wait()


def _last_lines(log: Path) -> list[str]:
    return log.read_text(errors="replace").splitlines()[-3:]


def refuse_stdout(call: Call, *flags: str) -> None:
    """Raise UsageError if one of these flags names standard output, which carries the command's other results."""
    for flag in flags:
        if call[flag] and is_stdout(call[flag]):
            raise UsageError(f"-{flag} cannot be standard output, which has other text too: give a file or a pipe")


def save_secret(name: str, secret: str) -> None:
    """Write a secret to a stream or a new file. Raises Failed."""
    with failing_on_os_error(name):
        Path(name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with output_file(name, put=os.link) as out:
            out.write(f"{secret}\n".encode())


def _run_in_foreground(agent: Process) -> int:
    """Wait for the agent, and forward signals to it."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1):
        signal.signal(number, lambda signum, frame: agent.send_signal(signum))
    return int(agent.wait())


def _start(file: Path) -> str:
    return f"rostra agent -config-dir={shell_words(str(file.parent))}"


def _write(file: Path, call: Call, data_dir: Path, node: str, datacenter: str, **settings: object) -> None:
    """Write the configuration file of a node of a cluster with ACLs."""
    common = {"node_name": node, "datacenter": datacenter, "data_dir": str(data_dir.absolute())}
    if call["bind"]:
        common["bind_addr"] = call["bind"]
    common["client_addr"] = call["client"]
    common["consul_api"] = call["consul-api"] or (CURRENT if is_called_consul() else "")
    lines = [f"{name} = {json.dumps(value)}" for name, value in {**common, **settings}.items() if value]
    if settings["server"]:
        lines.append(RECONNECT_TIMEOUT)
    lines.append(OFFLINE_START)
    acl = '\nacl {\n  enabled = true\n  default_policy = "deny"\n  enable_token_persistence = true\n}\n'
    with failing_on_os_error():
        file.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o640), "w") as out:
            out.write("# Made by rostra init.\n" + "\n".join(lines) + acl)


COMMANDS = {
    "": Command(
        "init [options]",
        "Bootstrap a secured cluster on this host, or join one",
        _init,
        (
            Flag(
                "join", "Join token of the cluster to join, or - to read it from stdin. Default: bootstrap a cluster."
            ),
            Flag("node", "Name of this node. Default: the host name, up to its first dot."),
            Flag("bind", "Address on which other nodes reach this one. Default: this host's private address."),
            Flag("client", "Address on which the agent serves HTTP and DNS. Default: 127.0.0.1."),
            Flag("datacenter", "Datacenter of a new cluster.", default="dc1"),
            Flag(
                "consul-api",
                "Consul version that the agent reports. Default: 1.8, or 1.22 when run as consul init.",
                values=tuple(ANNOUNCED),
            ),
            Flag("data-dir", "Directory for this node's state. It must be empty or absent.", default="/var/lib/rostra"),
            Flag("config-dir", f"Directory in which {FILE_NAME} is written.", default="/etc/rostra.d"),
            Flag("management-token-file", "Save a new cluster's management token in this file, and do not print it."),
            Flag(
                "recovery-key", "Save a new cluster's recovery key in this file. Default: recovery.key in -config-dir."
            ),
            Flag("run", "Run the agent in the foreground afterwards.", "switch"),
            Flag(
                "start",
                "Start the agent in the background, and wait until the node is in the catalog."
                " agent.log and agent.pid are in the data directory.",
                "switch",
            ),
        ),
        http_flags="agent",
        text="Run it as the user who will run the agent. A new cluster has ACLs with default deny, and admits nodes\n"
        "only by join token, unless another file in the configuration directory sets encrypt."
        " The command does not use -token or -token-file, and -http-addr defaults to the new agent's HTTP address.",
        example="# On the first server\nrostra init -bind=10.0.0.11\n# On another host; paste a join token\n"
        "rostra init -join=-",
    )
}
