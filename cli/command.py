"""What a command of the CLI is: its flags, its arguments and its help.

A noun's module declares `COMMANDS`, a map from the words after the noun ("" where there are none) to a `Command`.
`cli/main.py` finds it, parses its flags into a `Call` and runs it. Must not import anything slow: it is on the way of
every command.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from rostra.cli.errors import HelpWanted, UsageError
from rostra.cli.output import say, tabbed_json
from rostra.runtime.flags import BOOLEANS, take_flags

if TYPE_CHECKING:
    from rostra.cli.api import Client


class Flag(NamedTuple):
    """`kind`: "switch", "choice" (a switch that may be left open: None), "text", "whole" (≥ 0), "duration" (seconds),
    "texts" (repeatable) or "pairs" (repeatable key=value). `values`: the only ones that a text may have.
    `refusal`: why the flag is not supported; see `unsupported`.
    """

    name: str
    help: str
    kind: str = "text"
    default: Any = None
    values: tuple[str, ...] = ()
    refusal: str = ""


def unsupported(names: str, reason: str, kind: str = "text", *, accepts: str = "") -> tuple[Flag, ...]:
    """Declare flags of Consul that Rostra cannot honour. `reason` also says what to use instead.

    They are refused by name, unless their value asks for nothing: it is empty, false, zero or `accepts`.
    """
    text = f'Only "{accepts}" is supported' if accepts else "Not supported"
    return tuple(Flag(name, f"{text}: {reason}.", kind, accepts or None, refusal=reason) for name in names.split())


#: Of commands that show something: "json" is what the agent answered, for programs.
FORMAT = Flag("format", "pretty or json. Default: pretty.", default="pretty", values=("pretty", "json"))

_AGENT_FLAGS = (
    Flag("http-addr", "Address of the agent: host:port, http://…, https://… or unix://PATH. Also CONSUL_HTTP_ADDR."),
    Flag("token", "ACL token. Takes precedence over CONSUL_HTTP_TOKEN_FILE and CONSUL_HTTP_TOKEN."),
    Flag("token-file", "File that holds the ACL token. Takes precedence over -token and the environment."),
    Flag("ca-file", "CA certificates to trust for https. Also CONSUL_CACERT."),
    Flag("ca-path", "Directory of CA certificates to trust for https. Also CONSUL_CAPATH."),
    Flag("client-cert", "Client certificate for https. Also CONSUL_CLIENT_CERT."),
    Flag("client-key", "Key of the client certificate. Also CONSUL_CLIENT_KEY."),
    Flag("tls-server-name", "Name to expect in the certificate. Also CONSUL_TLS_SERVER_NAME."),
    *unsupported("partition", "there are no admin partitions; omit the flag", accepts="default"),
)
_SERVER_FLAGS = (
    Flag("datacenter", "Datacenter to ask; default: the agent's own."),
    Flag("namespace", "Namespace, of Consul Enterprise; here there is one."),
    Flag("stale", "Let any server answer, not only the leader.", "switch"),
)


class Call:
    """One invocation: its flags by name, its arguments, and the way to the agent."""

    def __init__(self, flags: Mapping[str, Any], args: Sequence[str], given: Sequence[str] = ()) -> None:
        self.flags = flags
        self.given = given  # the names of the flags that were not left to their defaults
        self.args = list(args)
        self._client: Client | None = None

    def __getitem__(self, flag: str) -> Any:
        return self.flags[flag]

    @property
    def client(self) -> Client:
        if self._client is None:
            from rostra.cli.api import client_for

            self._client = client_for(self.flags)
        return self._client

    def said_as_json(self, value: Any) -> bool:
        """Whether -format=json was given; then the value has been said."""
        if self.flags["format"] != "json":
            return False
        say(tabbed_json(value))
        return True


class Command(NamedTuple):
    """`reach` says which HTTP flags it takes: "agent", "server" (with -datacenter and -stale) or "" for none.

    `takes` is how many arguments it has at most; None where it looks at them itself.
    """

    usage: str
    summary: str
    run: Callable[[Call], int | None] | None = None
    flags: tuple[Flag, ...] = ()
    reach: str = ""
    text: str = ""
    takes: int | None = None
    program: Callable[[list[str]], int] | None = None  # takes its own flags: the agent, the server, the proxy
    program_help: Callable[[], str] | None = None
    mixes: bool = False  # flags may follow its arguments

    @property
    def all_flags(self) -> tuple[Flag, ...]:
        http = {"": (), "agent": _AGENT_FLAGS, "server": _AGENT_FLAGS + _SERVER_FLAGS}[self.reach]
        own = {flag.name for flag in self.flags}
        return (*self.flags, *(flag for flag in http if flag.name not in own))


def parse(argv: Sequence[str], flags: Sequence[Flag], *, mixes: bool = False) -> Call:
    """The call that these words make. Raises UsageError or HelpWanted."""
    known = {flag.name: flag for flag in flags}
    values: dict[str, Any] = {flag.name: _default(flag) for flag in flags}

    def find(name: str) -> Flag | None:
        return known.get(name) or known.get(_dashed(name))

    def is_switch(name: str) -> bool | None:
        flag = find(name)
        return None if flag is None else flag.kind in ("switch", "choice")

    rest, args = list(argv), []
    given = list(take_flags(rest, is_switch))
    while mixes and rest:
        args.append(rest.pop(0))
        given += take_flags(rest, is_switch)
    for name, text in given:
        flag = find(name)
        if name in ("h", "help"):
            raise HelpWanted
        if flag is None:
            raise UsageError(f"flag provided but not defined: -{name}{did_you_mean(name, known, '-')}")
        if text is None:
            raise UsageError(f"flag needs an argument: -{name}")
        _take(values, flag, text)
        if flag.refusal and values[flag.name] and values[flag.name] != flag.default:
            raise UsageError(f"-{flag.name} is not supported: {flag.refusal}")
    # An accepted value of an unsupported flag asks for nothing, so it must not reach a request.
    values.update({flag.name: None for flag in flags if flag.refusal and flag.default})
    return Call(values, args + rest, [_dashed(name) for name, _ in given])


def _dashed(name: str) -> str:
    """`MinQuorum`, as settings are shown, is the flag `min-quorum`."""
    return "".join(f"-{c.lower()}" if c.isupper() else c for c in name).removeprefix("-")


def check_arguments(call: Call, takes: int | None) -> None:
    """Raises UsageError for an argument that nobody would look at. `-flag false` leaves "false" over, too."""
    if takes == 0 and call.args:
        raise UsageError(f"unexpected argument {call.args[0]!r}: only flags are taken, as -flag=value")
    if takes is not None and len(call.args) > takes:
        raise UsageError(f"too many arguments (expected {takes}, got {len(call.args)})")


def _default(flag: Flag) -> Any:
    if flag.kind == "switch":
        return False
    if flag.kind == "texts":
        return []
    return {} if flag.kind == "pairs" else flag.default


def _take(values: dict[str, Any], flag: Flag, text: str) -> None:
    if flag.kind in ("switch", "choice"):
        if text not in BOOLEANS:
            raise UsageError(f'invalid boolean value "{text}" for -{flag.name}')
        values[flag.name] = BOOLEANS[text]
    elif flag.kind == "whole":
        if not text.isascii() or not text.isdigit():
            raise UsageError(f'invalid value "{text}" for flag -{flag.name}: not a whole number')
        if len(text.lstrip("0")) > 20 or (number := int(text.lstrip("0") or "0")) >= 1 << 64:
            raise UsageError(f"invalid value for flag -{flag.name}: the number does not fit into 64 bits")
        values[flag.name] = number
    elif flag.kind == "duration":
        values[flag.name] = _seconds(flag, text)
    elif flag.kind == "texts":
        values[flag.name].append(text)
    elif flag.kind == "pairs":
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise UsageError(f'invalid value "{text}" for flag -{flag.name}: it must have the form key=value')
        values[flag.name][key] = value
    elif flag.values and text not in flag.values:
        raise UsageError(f'-{flag.name}: "{text}" must be {", ".join(flag.values[:-1])} or {flag.values[-1]}')
    else:
        values[flag.name] = text


def _seconds(flag: Flag, text: str) -> float:
    from rostra.wire.durations import SECOND, parse_duration

    try:
        seconds = parse_duration(text) / SECOND
    except ValueError as e:
        raise UsageError(f'invalid value "{text}" for flag -{flag.name}: {e}') from None
    if seconds < 0:
        raise UsageError(f'invalid value "{text}" for flag -{flag.name}: it must be 0 or more')
    return seconds


def help_text(command: Command) -> str:
    """What `-h` prints."""
    if command.program_help:
        return command.program_help()
    lines = [f"Usage: rostra {command.usage}", "", f"  {command.summary}"]
    if command.text:
        lines += ["", *(f"  {line}".rstrip() for line in command.text.strip().splitlines())]
    if command.reach:
        lines += ["", "HTTP API Options", "", *_flag_lines(command.all_flags[len(command.flags) :])][:-1]
    if command.flags:
        lines += ["", "Command Options", "", *_flag_lines(command.flags)]
    return "\n".join(lines).rstrip() + "\n"


def _flag_lines(flags: Sequence[Flag]) -> list[str]:
    lines = []
    shown = {
        "switch": "",
        "choice": "=<true|false>",
        "whole": "=<uint>",
        "duration": "=<duration>",
        "pairs": "=<key=value>",
    }
    for flag in sorted(flags):
        lines += [f"  -{flag.name}{shown.get(flag.kind, '=<string>')}", f"     {flag.help}", ""]
    return lines


def did_you_mean(word: str, known: Mapping[str, Any], prefix: str = "") -> str:
    """`; did you mean "x"?` where something known is close, else nothing."""
    import difflib

    close = difflib.get_close_matches(word, [k for k in known if k], n=1, cutoff=0.6)
    return f'; did you mean "{prefix}{close[0]}"?' if close else ""
