"""`rostra connect proxy`: parse flags, handle signals, and start the proxy and the thread that fetches its
configuration.

The proxy runs either as a child of the agent or as its own systemd unit. As a child with `-lifeline-fd`, it exits when
the agent closes that pipe or dies. As a unit, it needs only the agent's HTTP address. The exit status is 0 after
SIGTERM or SIGINT, and 1, with a one-line reason, if the proxy cannot start.
"""

import errno
import os
import resource
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from rostra.connect_proxy.admin import serve_admin
from rostra.connect_proxy.hot_restart import Predecessor
from rostra.connect_proxy.log import LEVELS, Log
from rostra.connect_proxy.serve import Limits, Proxy
from rostra.connect_proxy.shared import SharedProxies
from rostra.connect_proxy.source import AgentClient, AgentError, AgentSource, FileSource, Source
from rostra.runtime.clients.client_settings import Token, address_from, choose_token
from rostra.runtime.observability import log_queue
from rostra.runtime.observability.escape import escape
from rostra.runtime.observability.tracebacks import describe
from rostra.runtime.parsing.flags import BOOLEANS, take_flags
from rostra.runtime.parsing.inputs import InputError, read_secret
from rostra.runtime.process import core_dumps, signals, systemd, tuning

if TYPE_CHECKING:
    from rostra.connect_proxy.gateway.serve import Gateway

USAGE = """Usage: rostra connect proxy [options]

  Runs the built-in proxy of the service mesh for one service.

  -sidecar-for=ID         run the sidecar of the local service with this ID (CONNECT_SIDECAR_FOR)
  -proxy-id=ID            proxy with this ID (CONNECT_PROXY_ID)
  -mesh-gateway           the proxy with that ID is a mesh gateway
  -http-addr=URL          the local agent: http://host:port, https://host:port or unix:///path
                          (ROSTRA_HTTP_ADDR or CONSUL_HTTP_ADDR; default http://127.0.0.1:8500)
  -ca-file=FILE           CA certificates for an HTTPS agent (CONSUL_CACERT); -ca-path=DIRECTORY (CONSUL_CAPATH)
  -client-cert=FILE       client certificate (CONSUL_CLIENT_CERT), with -client-key=FILE (CONSUL_CLIENT_KEY)
  -tls-server-name=NAME   name to expect in the agent's certificate (CONSUL_TLS_SERVER_NAME)
  -token=SECRET           ACL token (CONSUL_HTTP_TOKEN); flags take precedence over variables
  -token-file=FILE        file with the ACL token (CONSUL_HTTP_TOKEN_FILE); a file takes precedence over a value
  -log-level=LEVEL        trace, debug, info, warn or err (default info)
  -log-json               log one JSON object per line
  -max-connections=N      maximum number of connections (default: as many as file descriptors allow)
  -handshake-timeout=N    seconds that a peer has for its TLS handshake (default 10)
  -idle-timeout=N         close connections that are idle for N seconds (default 0: never); not with -mesh-gateway
  -admin-addr=HOST:PORT   serve /stats and /ready over HTTP; loopback addresses only

Without registration, for development:

  -service=NAME           use the identity of this service
  -upstream=NAME:PORT     reach this service at 127.0.0.1:PORT; may be given several times
  -listen=HOST:PORT       public listener, together with -service-addr
  -service-addr=HOST:PORT where the application listens
  -register               register as NAME-proxy while running; with -register-id=X its ID is NAME-proxy-X
"""
_TLS = {
    "ca_file": "CONSUL_CACERT",
    "ca_path": "CONSUL_CAPATH",
    "client_cert": "CONSUL_CLIENT_CERT",
    "client_key": "CONSUL_CLIENT_KEY",
    "tls_server_name": "CONSUL_TLS_SERVER_NAME",
}
_SWITCHES = ("h", "help", "register", "log-json", "stale", "mesh-gateway")
_FDS_WANTED = 1024


class UsageError(Exception):
    """An invalid command line. The message says what to change."""


@dataclass(slots=True)
class Options:
    """The parsed command line. Each field is a flag. A flag takes a number if the field's default is a number."""

    sidecar_for: str = ""
    proxy_id: str = ""
    mesh_gateway: bool = False
    http_addr: str = ""
    ca_file: str = ""
    ca_path: str = ""
    client_cert: str = ""
    client_key: str = ""
    tls_server_name: str = ""
    token: str = ""
    token_file: str = ""
    log_level: str = "info"
    max_connections: int = 0
    handshake_timeout: float = 10.0
    idle_timeout: float = 0.0
    admin_addr: str = ""
    lifeline_fd: int = -1
    succeeds: int = 0  # pid of the process whose ports this one takes over
    service: str = ""
    upstream: list[str] = field(default_factory=list)
    listen: str = ""
    service_addr: str = ""
    register: bool = False
    register_id: str = ""
    log_json: bool = False
    pprof_addr: str = ""  # accepted for units written for Consul, and ignored
    stale: bool = False  # Consul's flag only permits stale reads, and the proxy reads from its agent anyway
    datacenter: str = ""  # Consul's flag: refused by name
    shared: str = ""  # for the agent: the file that names the proxies of this process, see shared.py
    snapshot: str = ""  # for tests and benchmarks: a file instead of an agent
    help: bool = False


def parse_options(argv: Sequence[str], env: dict[str, str]) -> Options:
    """Parse `argv` (without the program name), with defaults from `env`. Raises UsageError or InputError."""
    options = Options(http_addr=address_from(env) or "http://127.0.0.1:8500")
    for attribute, variable in _TLS.items():
        setattr(options, attribute, env.get(variable, ""))
    if env.get("CONSUL_HTTP_SSL", "").lower() in ("1", "t", "true") and "://" not in options.http_addr:
        options.http_addr = "https://" + options.http_addr
    words = list(argv)
    for name, value in take_flags(words, _SWITCHES.__contains__):
        attribute = "help" if name == "h" else name.replace("-", "_")
        if attribute not in Options.__slots__ or "_" in name:
            raise UsageError(f"flag provided but not defined: -{name}")
        if value is None:
            raise UsageError(f"flag needs an argument: -{name}")
        if attribute == "upstream":
            options.upstream.append(value)
            continue
        kind = type(getattr(options, attribute))
        try:
            setattr(options, attribute, BOOLEANS[value] if kind is bool else kind(value))
        except KeyError:
            raise UsageError(f"-{name}={value!r} is not true or false") from None
        except ValueError:
            raise UsageError(f"-{name}={value!r} is not a number") from None
    if words:
        raise UsageError(f"unexpected argument {words[0]!r}")
    if not any(_ways(options)):
        options.sidecar_for = env.get("CONNECT_SIDECAR_FOR", "")
        options.proxy_id = env.get("CONNECT_PROXY_ID", "")
    _check(options)
    if not options.help:
        # A proxy that the agent supervises has its service's token or none, never one from the agent's environment.
        sources = env if options.lifeline_fd < 0 else {}
        token = _choose_token(options, sources)
        options.token = token.secret
        options.token_file = token.file
        if token.warning:
            print(escape(f"rostra connect proxy: warning: {token.warning}"), file=sys.stderr)
    return options


def _choose_token(options: Options, env: dict[str, str]) -> Token:
    """Choose as the CLI does, but let a variable compete with -token-file: a release's proxy preferred the variable."""
    if options.token_file and not options.token:
        for variable in ("ROSTRA_HTTP_TOKEN", "CONSUL_HTTP_TOKEN"):
            if env.get(variable, "").strip():
                return choose_token({}, env[variable], options.token_file, flag=variable)
    return choose_token(env, options.token, options.token_file)


def _ways(options: Options) -> tuple[str, ...]:
    return options.sidecar_for, options.proxy_id, options.snapshot, options.service, options.shared


def _check(options: Options) -> None:
    if options.help:
        return
    if options.datacenter:
        raise UsageError("-datacenter is not supported: a proxy is always in its agent's datacenter; omit the flag")
    if options.log_level.lower() not in LEVELS:
        raise UsageError(f"-log-level={options.log_level!r} is not one of {', '.join(LEVELS)}")
    if sum(map(bool, _ways(options))) != 1:
        raise UsageError("give one of -sidecar-for, -proxy-id and -service")
    if not options.service and (options.upstream or options.listen or options.service_addr):
        raise UsageError("-upstream, -listen and -service-addr belong to -service; a registered proxy has its own")
    if options.mesh_gateway and not options.proxy_id:
        raise UsageError("-mesh-gateway needs -proxy-id, the ID of a registered service of the kind mesh-gateway")
    if options.mesh_gateway and options.idle_timeout:
        raise UsageError("-idle-timeout does not apply to a mesh gateway: set it at the sidecars")
    if options.register and not options.listen:
        raise UsageError("-register needs -service, -listen and -service-addr")
    if options.handshake_timeout <= 0 or options.idle_timeout < 0 or options.max_connections < 0:
        raise UsageError("timeouts and limits must be positive")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the proxy until a signal arrives or the parent closes the `-lifeline-fd` pipe. Return the exit status."""
    log_queue.protect_streams()
    try:
        options = parse_options(sys.argv[1:] if argv is None else argv, dict(os.environ))
        if options.help:
            print(USAGE, end="")
            return 0
        if options.lifeline_fd >= 0:
            _die_with(options.lifeline_fd)
        core_dumps.disable()
        log = Log(options.log_level, as_json=options.log_json)
        log_queue.render_notice = log.dropped_notice
        _raise_fd_limit(log)
        predecessor = Predecessor(options.succeeds)
        proxy, source = _build(options, log, predecessor.retire if options.succeeds else None)
    except (UsageError, AgentError, InputError, OSError) as error:
        print(escape(f"rostra connect proxy: {error}"), file=sys.stderr)
        return 1
    failure: list[str] = []

    def fail(reason: str) -> None:
        failure.append(reason)
        proxy.stop()

    proxy.loop.wake_on_signals()
    signal.signal(signal.SIGTERM, lambda _signal, _frame: proxy.stop())
    if options.lifeline_fd < 0:
        signal.signal(signal.SIGINT, lambda _signal, _frame: proxy.stop())
    else:  # only a supervisor arranges a hot restart
        signals.on(signal.SIGUSR1, proxy.share_ports)
        signals.on(signal.SIGUSR2, proxy.retire)
    if options.admin_addr:
        try:
            log.info("admin listening", address=serve_admin(options.admin_addr, proxy.stats))
        except (OSError, ValueError) as error:
            print(escape(f"rostra connect proxy: -admin-addr={options.admin_addr}: {error}"), file=sys.stderr)
            return 1
    threading.excepthook = partial(_thread_died, log)
    tuning.freeze_startup_objects(collect_first=False)
    predecessor.ask_for_ports(proxy.loop)
    if source is not None:
        source.start(fail)
    systemd.ready()
    proxy.run()
    if source is not None:
        source.stop()
    log.debug("stopped", **proxy.stats())
    if failure:
        log.error(failure[0])
        return 1
    return 0


def _build(
    options: Options, log: Log, succeeded: Callable[[], None] | None
) -> tuple[Proxy | SharedProxies | Gateway, Source | None]:
    """Return what this process serves, and the source of its configuration unless it has its own."""
    limits = Limits(options.max_connections, options.handshake_timeout, options.idle_timeout)
    if options.shared:
        return SharedProxies(options.shared, log, limits, partial(_client, options), succeeded), None
    if options.mesh_gateway:
        from rostra.connect_proxy.gateway.serve import Gateway
        from rostra.connect_proxy.gateway.source import GatewaySource

        gateway = Gateway(log, limits, succeeded=succeeded)
        client = _client(options, options.token)
        return gateway, GatewaySource(client, gateway, options.proxy_id, _token_reader(options))
    proxy = Proxy(log, limits, succeeded=succeeded)
    return proxy, _source(options, log, proxy)


def _token_reader(options: Options) -> Callable[[], str] | None:
    def read_token() -> str:
        try:
            return read_secret(options.token_file)
        except InputError as error:
            raise OSError(errno.EINVAL, str(error)) from None

    return read_token if options.token_file else None


def _client(options: Options, token: str) -> AgentClient:
    return AgentClient(options.http_addr, token, **{name: getattr(options, name) for name in _TLS})


def _source(options: Options, log: Log, proxy: Proxy) -> Source:
    if options.snapshot:
        return FileSource(options.snapshot, log, proxy.post_snapshot)
    client = _client(options, options.token)
    if options.service:
        from rostra.connect_proxy.adhoc import AdHocSource, parse_ad_hoc

        as_id = f"{options.service}-proxy-{options.register_id}".removesuffix("-") if options.register else ""
        try:
            plan = parse_ad_hoc(options.service, options.upstream, options.listen, options.service_addr, as_id)
        except ValueError as error:
            raise UsageError(str(error)) from None
        return AdHocSource(client, log, proxy.post_snapshot, plan)
    source = AgentSource(
        client,
        log,
        proxy.post_snapshot,
        proxy_id=options.proxy_id,
        sidecar_for=options.sidecar_for,
        read_token=_token_reader(options),
        obey=proxy.obey,
        uses=proxy.uses,
    )
    proxy.flows.tell = source.tell_flows
    return source


def _thread_died(log: Log, args: threading.ExceptHookArgs) -> None:
    """Exit when a thread dies, so that the supervisor restarts the proxy instead of it failing silently.

    `runtime.concurrency.tasks.exit_on_thread_crash` does the same for the other programs.
    """
    name = args.thread.name if args.thread is not None else "?"
    try:
        log.error("a thread died; exiting", thread=name, error=args.exc_value and describe(args.exc_value))
    finally:
        log_queue.exit_now(70)


def _die_with(fd: int) -> None:
    """Exit when the parent closes `fd`, and ignore Ctrl-C and SIGHUP, which the agent handles.

    `runtime.process.lifeline` does the same, but imports asyncio, which this program does not otherwise need.
    """
    signals.survive(signal.SIGINT, signal.SIGHUP)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    os.set_inheritable(fd, False)
    os.set_blocking(fd, True)

    def wait() -> None:
        with suppress(OSError):
            while os.read(fd, 4096):
                pass
        log_queue.exit_now(0)

    threading.Thread(target=wait, name="lifeline", daemon=True).start()


def _raise_fd_limit(log: Log) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            soft = hard
    if soft != resource.RLIM_INFINITY and soft < _FDS_WANTED:
        log.warn("low file descriptor limit", limit=soft, change="raise LimitNOFILE of the unit (or ulimit -n)")
