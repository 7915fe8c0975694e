"""`rostra`: the table of nouns, and how an ending becomes an exit status.

`main()` is the console script. It imports a noun's module only when that noun was given, and asks nothing of the
environment but its arguments. Every failure is one line on stderr: 1 for what did not work, 127 for no such command,
130 after Ctrl-C, 141 where the reader of our output went away.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from rostra.cli.output import OutputError, block, discard_output, flush, note, open_standard_files, progress, say
from rostra.runtime.inputs import InputError

if TYPE_CHECKING:
    from rostra.cli.command import Command

NOUNS = {
    "acl": "Interact with policies, roles and tokens",
    "agent": "Runs a Rostra agent",
    "audit": "Shows who has written what",
    "catalog": "Interact with the catalog",
    "completion": "Completes command lines in your shell",
    "config": "Interact with configuration entries",
    "connect": "Interact with the service mesh",
    "connections": "Shows and ends open connections of the mesh",
    "debug": "Saves what helps to find out what is wrong",
    "dns": "Has the resolver of this host ask the agent, and explains names",
    "doctor": "Says what is wrong on this host, and how to mend it",
    "event": "Fire a new event",
    "explain": "Says why an instance is found, or is not",
    "exec": "Runs a command on the nodes of the cluster",
    "force-leave": "Marks a failed node as left",
    "info": "Provides debugging information for operators",
    "init": "Founds a closed cluster on this host, or joins one",
    "intention": "Interact with service intentions",
    "join": "Tells an agent where others are",
    "join-token": "Lets new nodes into the cluster",
    "keygen": "Generates a new cluster secret",
    "keyring": "Manages gossip keys, of which there are none",
    "kv": "Interact with the key-value store",
    "leave": "Takes the node out of the cluster, and stops its agent",
    "lock": "Execute a command holding a lock",
    "login": "Makes a token for what another system has signed",
    "logout": "Removes a token that a login has made",
    "maint": "Controls node or service maintenance mode",
    "members": "Lists the members of a cluster",
    "mesh": "Shows who calls whom, and why a service does not reach another",
    "migrate": "Takes over what a running Consul has",
    "monitor": "Shows the log of an agent",
    "operator": "Provides tools for operators of the servers",
    "proxy": "Shows what the proxies of a host are told",
    "query": "Interact with prepared queries",
    "recover": "Goes on after most servers were lost",
    "reload": "Makes an agent read its configuration anew",
    "rtt": "Estimates network round trip time between nodes",
    "server": "Runs a server's core alone",
    "services": "Interact with services",
    "session": "Interact with sessions, by which locks are held",
    "snapshot": "Saves, restores and inspects snapshots of the servers' state",
    "tls": "Creates a CA and certificates for HTTPS",
    "trace": "Shows traces that a collector has written to a file",
    "traffic": "Shifts requests to a canary, and injects faults",
    "troubleshoot": "Diagnoses proxies, upstreams and ports",
    "validate": "Validate config files/directories",
    "version": "Prints the version",
    "watch": "Runs a program whenever something changes",
}
#: Consul's commands that Rostra does not have, and what to use instead.
NOT_AVAILABLE = {
    "acl translate-rules": "there are no legacy ACL rules; translate them with Consul before you migrate",
    "operator area": "there is one datacenter; `rostra members` lists its nodes",
    "operator utilization": "there are no licence reports; `rostra operator usage instances` counts services",
    "peering": "there is no cluster peering; reach another cluster through its ingress or API gateway",
    "resource": "there is no resource API; use `rostra config` and `rostra catalog`",
    "services export": "there are no peers to export to; publish the service with `rostra connect expose`",
    "services exported-services": "there are no peers, so no service is exported",
    "services imported-services": "there are no peers, so no service is imported",
}


def main(argv: list[str] | None = None) -> int:
    """Runs the command of these words (default: the process's) and returns its exit status."""
    if argv is None:
        open_standard_files()
        _insist_on_utf8()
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


def _insist_on_utf8() -> None:
    """Paths and names are UTF-8 for all who read them; Python takes it from the locale, and only at its start."""
    if sys.getfilesystemencoding() != "utf-8" and os.environ.get("PYTHONUTF8") != "1":
        os.environ["PYTHONUTF8"] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606


def _run(words: list[str]) -> int:
    if len(words) > 1 and words[0] == "help":
        return _run([*words[1:], "-h"])
    if not words or words[0] in ("-h", "-help", "--help", "help"):
        (say if words else note)(*_overview())
        return 0 if words else 127
    noun, rest = words[0], words[1:]
    if noun.startswith("--"):
        noun = noun[1:]
    if noun in ("-v", "-version"):
        noun, rest = "version", []
    if noun in ("-autocomplete-install", "-autocomplete-uninstall"):
        return _complete(noun.endswith("-install"))
    for name in (noun, " ".join([noun, *rest[:1]])):
        if name in NOT_AVAILABLE:
            return _fail(f"rostra {name}: not available in this version; {NOT_AVAILABLE[name]}")
    if noun not in NOUNS:
        from rostra.cli.command import did_you_mean

        return _fail(f"rostra: there is no command {noun!r}{did_you_mean(noun, NOUNS)} (rostra -h lists them)", 127)
    return _run_noun(noun, rest)


def _complete(is_wanted: bool) -> int:
    from rostra.cli.errors import Failed

    completion = _module_of("completion")
    try:
        completion.install() if is_wanted else completion.uninstall()
    except Failed as e:
        return _fail(str(e))
    return 0


def _module_of(noun: str) -> Any:
    import importlib

    return importlib.import_module(f"rostra.cli.{noun.replace('-', '_')}")


def commands_of(noun: str) -> dict[str, Command]:
    """By the words that follow the noun."""
    commands: dict[str, Command] = _module_of(noun).COMMANDS
    return commands


def _run_noun(noun: str, words: list[str]) -> int:
    from rostra.cli.command import check_arguments, did_you_mean, help_text, parse
    from rostra.cli.errors import Failed, HelpWanted, UsageError

    module = _module_of(noun)
    commands: dict[str, Command] = module.COMMANDS
    name, rest = choose(commands, words)
    title = f"rostra {noun} {name}".rstrip()
    if name not in commands:
        if rest and rest[0] in ("-h", "-help", "--help"):
            say(*_noun_overview(noun, name, module))
            return 0
        if not rest:
            note(*_noun_overview(noun, name, module))
            return 1
        known = {c.removeprefix(name).strip().split(" ")[0]: 0 for c in commands if c.startswith(name)}
        hint = did_you_mean(rest[0], known) or f"; there are {', '.join(known)}"
        return _fail(f"{title}: there is no subcommand {rest[0]!r}{hint}")
    command = commands[name]
    try:
        if command.program:
            if any(word in ("-h", "-help", "--help") for word in rest):
                raise HelpWanted
            return command.program(rest)
        call = parse(rest, command.all_flags, mixes=command.mixes)
        check_arguments(call, command.takes)
        assert command.run is not None
        try:
            return command.run(call) or 0
        finally:
            progress("")
    except HelpWanted:
        say(block(help_text(command).removesuffix("\n")))
        return 0
    except UsageError as e:
        return _fail(f"{title}: {e} ({title} -h)")
    except Failed as e:
        return _fail(e.message, e.status)
    except InputError as e:
        return _fail(str(e))
    except (KeyboardInterrupt, BrokenPipeError, OutputError):
        raise
    except Exception as e:
        if os.environ.get("ROSTRA_DEBUG"):
            raise
        return _fail(f"{title}: internal error: {type(e).__name__}: {e} (ROSTRA_DEBUG=1 shows where)")


def choose(commands: Iterable[str], words: list[str]) -> tuple[str, list[str]]:
    """The command with the most words, and what is left; or a group of commands, where more words are needed."""
    groups = {" ".join(name.split()[:n]) for name in commands for n in range(1, len(name.split()) + 1)}
    name, rest = "", list(words)
    while rest and rest[0] and f"{name} {rest[0]}".strip() in groups:
        name = f"{name} {rest.pop(0)}".strip()
    return name, rest


def _overview() -> list[str]:
    lines = [f"    {noun:<{max(map(len, NOUNS))}}    {summary}" for noun, summary in NOUNS.items()]
    return ["Usage: rostra [-version] [-help] <command> [<args>]", "", "Available commands are:", *lines]


def _noun_overview(noun: str, name: str, module: object) -> list[str]:
    commands = {c: command for c, command in module.COMMANDS.items() if c.startswith(name)}  # type: ignore[attr-defined]
    width = max(map(len, commands))
    lines = [f"    {c:<{width}}    {command.summary}" for c, command in sorted(commands.items())]
    title = f"rostra {noun} {name}".rstrip()
    return [f"Usage: {title} <subcommand> [options] [args]", "", f"  {NOUNS[noun]}.", "", "Subcommands:", *lines]


def _fail(message: str, status: int = 1) -> int:
    note(message)
    return status


if __name__ == "__main__":
    sys.exit(main())
