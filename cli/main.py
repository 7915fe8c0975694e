"""The entry point of `rostra`: the table of top-level commands ("nouns"), dispatch and exit statuses.

`main()` is the console script. It imports only the module of the command that was given. Every failure is one line on
stderr. The status is 1 for an error, 127 for an unknown command, 130 after Ctrl-C, and 141 if stdout's pipe was closed.
"""

import atexit
import gc
import io
import os
import re
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from types import ModuleType

from rostra.cli.output import OutputError, block, discard_output, flush, note, open_standard_files, progress, say
from rostra.runtime.parsing.inputs import InputError
from rostra.runtime.process import core_dumps, signals

TYPE_CHECKING = False
if TYPE_CHECKING:
    from rostra.cli.command import Command, CommandTable

#: The top-level commands and their summaries, under the headings of `rostra -h`.
GROUPS = {
    "Set up and run": {
        "init": "Bootstrap a secured cluster on this host, or join one",
        "agent": "Run an agent",
        "server": "Run a server process without its agent",
        "join-token": "Manage the tokens that admit new nodes",
        "validate": "Check agent configuration files",
        "reload": "Reload an agent's configuration",
        "dns": "Set up this host's resolver, and explain DNS names",
        "migrate": "Migrate from a running Consul cluster",
    },
    "Services and data": {
        "services": "Register, deregister and export services",
        "catalog": "List datacenters, nodes and services",
        "maint": "Put a node or service into maintenance mode",
        "query": "Manage prepared queries",
        "kv": "Read and write the key-value store",
        "session": "Manage lock sessions",
        "lock": "Run a command while holding a lock",
        "watch": "Run a command whenever data changes",
        "event": "Fire a user event",
        "exec": "Run a command on the nodes of the cluster",
    },
    "Service mesh": {
        "intention": "Allow and deny calls between services",
        "config": "Manage configuration entries",
        "traffic": "Shift requests to a canary, and inject faults",
        "mesh": "Show mesh traffic, and check the path between services",
        "connect": "Run proxies and manage the mesh CA",
        "connections": "List and close open mesh connections",
        "proxy": "Inspect the proxies of this host",
    },
    "Security": {
        "acl": "Manage ACL tokens, policies, roles and auth methods",
        "login": "Log in with an auth method to get an ACL token",
        "logout": "Delete a token that was created by login",
        "audit": "Search, export and verify the audit log",
        "tls": "Create a CA and certificates for HTTPS",
        "keygen": "Generate a cluster secret for the encrypt setting",
        "keyring": "Accept Consul's keyring command (Rostra has no gossip keys)",
    },
    "Cluster operations": {
        "members": "List the members of the cluster",
        "join": "Join an agent to a cluster by address",
        "leave": "Remove this node from the cluster and stop its agent",
        "force-leave": "Mark a failed node as left",
        "link": "Link this datacenter with others",
        "peering": "Share services with clusters that have their own ACLs",
        "operator": "Manage Raft peers, autopilot and the cluster CA",
        "snapshot": "Save, restore and inspect snapshots of the cluster's state",
        "recover": "Recover a cluster after losing servers",
        "recovery-key": "Manage the key that rebuilds a cluster from a snapshot",
    },
    "Troubleshooting": {
        "doctor": "Find problems on this host and suggest fixes",
        "history": "Show what changed, and keep earlier versions of keys",
        "explain": "Explain why a service instance is or is not returned",
        "health": "Show when and why health checks changed",
        "troubleshoot": "Diagnose proxies, upstreams and ports",
        "monitor": "Stream an agent's log",
        "info": "Show an agent's runtime statistics",
        "debug": "Collect an agent's state, metrics and logs for a bug report",
        "trace": "Show traces from an OpenTelemetry file",
        "rtt": "Estimate the round-trip time between nodes",
    },
    "Other": {
        "completion": "Set up shell completion",
        "openapi": "Print the OpenAPI description of the HTTP API",
        "version": "Print the version",
    },
}
#: The subpackage of `cli/commands/` for each heading.
_PACKAGES = {
    "Set up and run": "setup",
    "Services and data": "data",
    "Service mesh": "service_mesh",
    "Security": "security",
    "Cluster operations": "cluster",
    "Troubleshooting": "troubleshooting",
    "Other": "program",
}
NOUNS = {noun: summary for group in GROUPS.values() for noun, summary in group.items()}
#: These commands run the user's program, which would inherit a limit on core dumps. Many others handle private keys.
_KEEP_CORE_DUMPS = ("lock", "watch")
#: The number of new objects after which Python collects garbage. Imports create many objects but little garbage.
_GC_THRESHOLD = 50_000
#: These commands keep Python's lower threshold, because they must stay small.
_PROXIES = (["connect", "proxy"], ["connect", "proxies"])
#: These commands set up, run or examine a node, which is refused in FIPS mode. The values are their exit statuses in
#: that case: after 78, systemd does not restart a unit.
_REFUSED_IN_FIPS_MODE = {"agent": 78, "server": 78, "connect": 1, "doctor": 2, "init": 1, "validate": 1}
FIPS_FLAG = "/proc/sys/crypto/fips_enabled"
#: Either spelling of a subcommand is accepted.
_SYNONYMS = {"ls": "list", "list": "ls"}
#: Consul's commands that Rostra does not have, and what to use instead.
NOT_AVAILABLE = {
    "acl translate-rules": "there are no legacy ACL rules; translate them with Consul before you migrate",
    "operator area": "there are no network areas; `rostra link` connects datacenters",
    "operator utilization": "there are no licence reports; `rostra operator usage instances` counts services",
    "resource": "there is no resource API; use `rostra config` and `rostra catalog`",
}


def main(argv: list[str] | None = None) -> int:
    """Run a command line (default: `sys.argv`) and return its exit status."""
    if argv is None:
        _survive_signals(sys.argv[1:])
        open_standard_files()
        _insist_on_utf8()
        sys.unraisablehook = _report_unraisable
        atexit.register(gc.freeze)  # otherwise Python scans all imported modules for garbage, just before it exits
        if sys.argv[1:3] not in _PROXIES:
            gc.set_threshold(_GC_THRESHOLD)
        if len(sys.argv) > 1 and sys.argv[1] not in _KEEP_CORE_DUMPS:
            core_dumps.disable()
    words = sys.argv[1:] if argv is None else argv
    try:
        "".join([] if words[:1] == ["kv"] else words).encode()  # keys and values are bytes
    except UnicodeEncodeError:
        at, word = next((at, word) for at, word in enumerate(words) if re.search("[\ud800-\udfff]", word))
        may_be_secret = re.search("token|secret|encrypt|join", " ".join(words[max(0, at - 2) : at + 1]))
        return _fail("rostra: an argument is not UTF-8: " + (f"number {at + 1}" if may_be_secret else ascii(word)))
    try:
        status = _run(words)
        flush()
        return status
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        discard_output()
        return 141
    except OutputError as e:
        discard_output()
        return _fail(f"rostra: {e}")


def _survive_signals(words: list[str]) -> None:
    """Make signals harmless before the command's modules are imported, which takes most of the time to start."""
    is_agent = words[:1] == ["agent"]
    if is_agent or words[:1] == ["server"] or words[:2] == ["connect", "proxies"]:
        signals.survive(signal.SIGHUP, except_for=signal.SIGUSR2 if is_agent else 0)  # that one stops an agent
    else:
        signals.survive()
    signals.unblock()


def _report_unraisable(unraisable: sys.UnraisableHookArgs) -> None:
    """Ignore the failure to close a file whose constructor Ctrl-C has interrupted. Python would print it."""
    error = unraisable.exc_value
    if not (isinstance(error, AttributeError) and isinstance(error.obj, io.IOBase)):
        sys.__unraisablehook__(unraisable)


def _insist_on_utf8() -> None:
    """Restart Python in UTF-8 mode if the locale has another encoding. Paths and names must always be UTF-8."""
    if sys.getfilesystemencoding() != "utf-8" and os.environ.get("PYTHONUTF8") != "1":
        os.environ["PYTHONUTF8"] = "1"
        signals.ignore_until_restarted()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def _run(words: list[str]) -> int:
    if len(words) > 1 and words[0] == "help":
        return _run([*words[1:], "-h"])
    if not words or words[0] in ("-h", "-help", "--help", "help"):
        (say if words else note)(*_overview())
        return 0 if words else 127
    noun = words[0]
    rest = words[1:]
    if noun.startswith("--"):
        noun = noun[1:]
    if noun in ("-v", "-version"):
        noun = "version"
        rest = []
    if noun in ("-autocomplete-install", "-autocomplete-uninstall"):
        return _complete(noun.endswith("-install"))
    for name in (noun, " ".join([noun, *rest[:1]])):
        if name in NOT_AVAILABLE:
            return _fail(f"rostra {name}: not available in this version; {NOT_AVAILABLE[name]}")
    if noun.startswith("-"):
        return _fail(f"rostra: {_misplaced(noun, 'rostra COMMAND')}", 127)
    if noun not in NOUNS:
        from rostra.cli.command import did_you_mean

        return _fail(f"rostra: there is no command {noun!r}{did_you_mean(noun, NOUNS)} (rostra -h lists them)", 127)
    if noun in _REFUSED_IN_FIPS_MODE and (sign := _sign_of_fips_mode()):
        message = f"rostra {noun}: {sign}. Rostra does not support FIPS mode: use a host without it"
        return _fail(message, _REFUSED_IN_FIPS_MODE[noun])
    return _run_noun(noun, rest)


def _sign_of_fips_mode() -> str:
    """Return what shows that FIPS mode is on, or "". A bundle's OpenSSL ignores the mode, so the kernel is asked."""
    import hashlib

    with suppress(OSError), open(FIPS_FLAG, "rb") as flag:
        if flag.read().strip() == b"1":
            return f"{FIPS_FLAG} is 1"
    try:
        hashlib.blake2b(digest_size=8)
    except AttributeError, TypeError, ValueError:
        return "this Python refuses the hash function BLAKE2, as it does in FIPS mode"
    return ""


def _complete(is_wanted: bool) -> int:
    from rostra.cli.errors import Failed

    completion = module_of("completion")
    try:
        completion.install() if is_wanted else completion.uninstall()
    except Failed as e:
        return _fail(str(e))
    return 0


def module_of(noun: str) -> ModuleType:
    """Import and return the module of a top-level command."""
    import importlib

    package = next(_PACKAGES[heading] for heading, nouns in GROUPS.items() if noun in nouns)
    return importlib.import_module(f"rostra.cli.commands.{package}.{noun.replace('-', '_')}")


def commands_of(noun: str) -> dict[str, Command]:
    """Import and return all subcommands of a top-level command, by the words that follow it."""
    return {name: load_command(noun, name) for name in module_of(noun).COMMANDS}


def load_command(noun: str, name: str) -> Command:
    """Return one subcommand. If it is deferred, import it."""
    commands: CommandTable = module_of(noun).COMMANDS
    entry = commands[name]
    return entry()[name] if callable(entry) else entry


def _run_noun(noun: str, words: list[str]) -> int:
    from rostra.cli.command import check_arguments, did_you_mean, parse
    from rostra.cli.errors import Failed, HelpWanted, UsageError
    from rostra.cli.scope import check_scope

    commands: CommandTable = module_of(noun).COMMANDS
    name, rest = choose(commands, words)
    title = f"rostra {noun} {name}".rstrip()
    if name not in commands:
        if rest and rest[0] in ("-h", "-help", "--help"):
            say(*_noun_overview(noun, name))
            return 0
        if not rest:
            note(*_noun_overview(noun, name))
            return 1
        if rest[0].startswith("-"):
            return _fail(f"{title}: {_misplaced(rest[0], f'{title} SUBCOMMAND')}")
        known = {c.removeprefix(name).strip().split(" ")[0]: 0 for c in commands if c.startswith(name)}
        hint = did_you_mean(rest[0], known) or f"; there are {', '.join(known)}"
        return _fail(f"{title}: there is no subcommand {rest[0]!r}{hint}")
    command = load_command(noun, name)
    try:
        if command.program:
            if any(word in ("-h", "-help", "--help") for word in rest):
                raise HelpWanted
            return command.program(rest)
        call = parse(rest, command)
        check_arguments(call, command.max_args)
        check_scope(f"{noun} {name}".rstrip(), call)
        assert command.run is not None
        try:
            return command.run(call) or 0
        finally:
            progress("")
    except HelpWanted:
        from rostra.cli.help import help_text

        say(block(help_text(command).removesuffix("\n")))
        return 0
    except UsageError as e:
        return _fail(f"{title}: {e} ({title} -h)")
    except Failed as e:
        return _fail(e.message, e.status)
    except InputError as e:
        return _fail(str(e))
    except KeyboardInterrupt, BrokenPipeError, OutputError:
        raise
    except Exception as e:
        from rostra.runtime.observability.tracebacks import describe, format_traceback

        if os.environ.get("ROSTRA_DEBUG"):
            note(*format_traceback(e).splitlines())
            return 1
        return _fail(f"{title}: internal error: {describe(e)} (ROSTRA_DEBUG=1 shows the traceback)")


def choose(commands: Iterable[str], words: list[str]) -> tuple[str, list[str]]:
    """Return the longest subcommand or group of subcommands that `words` start with, and the remaining words."""
    groups = {" ".join(name.split()[:n]) for name in commands for n in range(1, len(name.split()) + 1)}
    name = ""
    rest = list(words)
    while rest and rest[0]:
        spellings = (f"{name} {word}".strip() for word in (rest[0], _SYNONYMS.get(rest[0], rest[0])))
        if not (longer := next((spelling for spelling in spellings if spelling in groups), "")):
            break
        name = longer
        rest = rest[1:]
    return name, rest


def _misplaced(flag: str, command: str) -> str:
    name = flag.partition("=")[0]  # the value may be a token
    return f"flags go after the command: {command} {name}{'=...' if '=' in flag else ''}"


def _overview() -> list[str]:
    lines = ["Usage: rostra [-version] [-help] <command> [<args>]"]
    width = max(map(len, NOUNS))
    for heading, nouns in GROUPS.items():
        lines += ["", f"{heading}:"]
        lines += [f"    {noun:<{width}}    {summary}" for noun, summary in nouns.items()]
    return [*lines, "", "Run 'rostra COMMAND -h' for the options of a command and an example."]


def _noun_overview(noun: str, name: str) -> list[str]:
    commands = {c: command for c, command in commands_of(noun).items() if c.startswith(name)}
    width = max(map(len, commands))
    lines = [f"    {c:<{width}}    {command.summary}" for c, command in sorted(commands.items())]
    title = f"rostra {noun} {name}".rstrip()
    return [f"Usage: {title} <subcommand> [options] [args]", "", f"  {NOUNS[noun]}.", "", "Subcommands:", *lines]


def _fail(message: str, status: int = 1) -> int:
    note(message)
    return status


if __name__ == "__main__":
    sys.exit(main())
