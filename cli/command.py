"""The declaration of a CLI command, and the parser for its flags and arguments.

The module of each top-level command declares `COMMANDS`, a map from subcommand words ("" for none) to a `Command`.
`cli/main.py` finds the command, parses its flags into a `Call` and runs it. Every command loads this module, so it must
not import anything slow. Subcommands that need slow imports are declared in another module, and listed with `deferred`.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence

from rostra.cli.errors import Failed, HelpWanted, UsageError
from rostra.cli.output import say, tabbed_json
from rostra.runtime.consul_version import is_called_consul
from rostra.runtime.parsing.flags import BOOLEANS, take_flags

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from rostra.cli.api import Client


class Flag:
    """The declaration of a command-line flag.

    `kind` is "switch", "choice" (a switch that is None if omitted), "text", "whole" (an integer ≥ 0), "duration" (in
    seconds), "texts" (repeatable) or "pairs" (repeatable key=value). `values` lists the allowed values of a text flag.
    `refusal` is set for a Consul flag that Rostra does not support, and gives the reason.
    """

    def __init__(
        self,
        name: str,
        help: str,
        kind: str = "text",
        default: str | float | None = None,
        values: tuple[str, ...] = (),
        refusal: str = "",
    ) -> None:
        self.name = name
        self.help = help
        self.kind = kind
        self.default = default
        self.values = values
        self.refusal = refusal

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Flag) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash(self.name)

    def with_help(self, text: str) -> Flag:
        """Return a copy of this flag with another help text."""
        return Flag(self.name, text, self.kind, self.default, self.values, self.refusal)


def unsupported(names: str, reason: str, kind: str = "text", *, accepts: str = "") -> tuple[Flag, ...]:
    """Declare Consul flags that Rostra does not support. `reason` explains why, and what to use instead.

    Using such a flag is an error that names the flag, unless its value is empty, false, zero or equal to `accepts`.
    """
    text = f'Only "{accepts}" is supported' if accepts else "Not supported"
    return tuple(Flag(name, f"{text}: {reason}.", kind, accepts or None, refusal=reason) for name in names.split())


#: For commands that show data. "json" prints the agent's response, for scripts.
FORMAT = Flag("format", "Output format.", default="pretty", values=("pretty", "json"))
#: For commands whose only output is JSON, so that they accept `-format=json` too.
ALWAYS_JSON = Flag("format", "Has no effect: the output is always JSON.", values=FORMAT.values)
#: For commands whose argument is a prefix of keys.
ALL_KEYS = Flag("force", "Accept an empty prefix, which selects all keys.", "switch")

AGENT_FLAGS = (
    Flag(
        "http-addr",
        "Address of the agent: HOST:PORT, http://HOST:PORT, https://HOST:PORT or unix://PATH."
        " Default: ROSTRA_HTTP_ADDR, CONSUL_HTTP_ADDR, or 127.0.0.1:8500.",
    ),
    Flag("token", "ACL token. Takes precedence over CONSUL_HTTP_TOKEN_FILE and CONSUL_HTTP_TOKEN."),
    Flag("token-file", "File with the ACL token. Unless empty, it takes precedence over -token and the environment."),
    Flag("ca-file", "File of CA certificates to trust for HTTPS. Default: CONSUL_CACERT."),
    Flag("ca-path", "Directory of CA certificates to trust for HTTPS. Default: CONSUL_CAPATH."),
    Flag("client-cert", "Client certificate file for HTTPS. Default: CONSUL_CLIENT_CERT."),
    Flag("client-key", "Private key file of the client certificate. Default: CONSUL_CLIENT_KEY."),
    Flag("tls-server-name", "Name to expect in the agent's certificate. Default: CONSUL_TLS_SERVER_NAME."),
    *unsupported("partition", "there are no admin partitions; omit the flag", accepts="default"),
)
SERVER_FLAGS = (
    Flag("datacenter", "Datacenter to query. Default: the agent's datacenter."),
    Flag("namespace", "Rostra has no namespaces: omit the flag. A change refuses any name but default."),
    Flag("stale", "Let any server respond, not only the leader. The data may be out of date.", "switch"),
)
_HELP = ("h", "help")


class Call:
    """One invocation of a command: its flags by name, its arguments, and a client for the agent."""

    def __init__(self, flags: Mapping[str, Any], args: Sequence[str], given: Sequence[str] = ()) -> None:
        self.flags = flags
        self.given = given  # the names of the flags that were not left to their defaults
        self.args = list(args)
        self._client: Client | None = None

    def __getitem__(self, flag: str) -> Any:
        return self.flags[flag]

    def required(self, flag: str) -> str:
        """Return the value of a text flag. Raises Failed, with Consul's message, if it is missing or empty."""
        if not self.flags[flag]:
            raise Failed(f"Must specify the -{flag} parameter")
        return str(self.flags[flag])

    @property
    def client(self) -> Client:
        if self._client is None:
            from rostra.cli.api import client_for

            self._client = client_for(self.flags)
        return self._client

    def print_if_json(self, value: object) -> bool:
        """Print `value` as JSON if -format=json was given. Return whether it was printed."""
        if self.flags.get("format") != "json":
            return False
        say(tabbed_json(value))
        return True


#: The function of a command. It returns the exit status; None means 0.
Run = Callable[[Call], int | None]


class Command:
    """A CLI command: its help, its flags and the function that runs it.

    `http_flags` is "agent", "server" (adds -datacenter and -stale) or "" for none. `max_args` is None if the command
    checks its arguments itself. `example` has one command line per line; a line starting with "#" is a comment. Flags
    may come before, between or after the arguments, with three exceptions:

    - `child_at` is the position of the argument at which another program's command line begins.
    - `second_is_data` tells, given the first argument, whether the second one is data even if it starts with a dash,
      as the value in `kv put KEY -5` is. One of the command's own flags is refused there.
    - With `second_is_name`, a last word after the first argument is the second argument, unless it is one of the
      command's flags. `rtt a -b` names the node "-b".
    """

    def __init__(
        self,
        usage: str,
        summary: str,
        run: Run | None = None,
        flags: tuple[Flag, ...] = (),
        http_flags: str = "",
        text: str = "",
        max_args: int | None = 0,
        program: Callable[[list[str]], int] | None = None,
        program_help: Callable[[], str] | None = None,
        example: str = "",
        child_at: int | None = None,
        second_is_data: Callable[[str], bool] | None = None,
        second_is_name: bool = False,
    ) -> None:
        self.usage = usage
        self.summary = summary
        self.run = run
        self.flags = flags
        self.http_flags = http_flags
        self.text = text
        self.max_args = max_args
        self.program = program  # takes its own flags: the agent, the server, the proxy
        self.program_help = program_help
        self.example = example
        self.child_at = child_at
        self.second_is_data = second_is_data
        self.second_is_name = second_is_name

    def replace(self, **changes: Any) -> Command:
        """Return a copy of this command with other values for some attributes."""
        return Command(**(vars(self) | changes))

    @property
    def all_flags(self) -> tuple[Flag, ...]:
        http = {"": (), "agent": AGENT_FLAGS, "server": AGENT_FLAGS + SERVER_FLAGS}[self.http_flags]
        own = {flag.name for flag in self.flags}
        return (*self.flags, *(flag for flag in http if flag.name not in own))


#: A function that imports further subcommands, and returns them by name.
Loader = Callable[[], Mapping[str, Command]]
#: The type of a `COMMANDS` that has deferred subcommands.
CommandTable = dict[str, Command | Loader]


def deferred(load: Loader, *names: str) -> CommandTable:
    """Return the table entries of the subcommands that `load` imports. The other subcommands start without them."""
    return dict.fromkeys(names, load)


def always(_first: str) -> bool:
    """Return True for any first argument.

    A command passes this function as `Command.second_is_data` if its second argument may always start with a dash.
    """
    return True


def parse(argv: Sequence[str], command: Command) -> Call:
    """Parse the words that follow the command's name. Raises UsageError or HelpWanted."""
    flags = command.all_flags
    known = {flag.name: flag for flag in flags}
    values: dict[str, Any] = {flag.name: _default(flag) for flag in flags}

    def find(name: str) -> Flag | None:
        return known.get(name) or known.get(_dashed(name))

    given, args = _split(argv, command, find)
    for name, text in given:
        flag = find(name)
        if name in _HELP:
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
    return Call(values, args, [_dashed(name) for name, _ in given])


def _split(
    argv: Sequence[str], command: Command, find: Callable[[str], Flag | None]
) -> tuple[list[tuple[str, str | None]], list[str]]:
    """Separate the flags from the arguments. Raises UsageError if a word could be either."""

    def is_switch(name: str) -> bool | None:
        flag = find(name)
        return None if flag is None else flag.kind in ("switch", "choice")

    given: list[tuple[str, str | None]] = []
    rest = list(argv)
    args = list[str]()
    doubtful = ""
    while rest:
        word = rest[0]
        name = word.lstrip("-").partition("=")[0]
        may_be_argument = bool(args) and find(name) is None and name not in _HELP
        may_be_child = may_be_argument and len(args) == command.child_at
        if not word.startswith("-") or word == "-" or (may_be_child and _is_program(word)):
            if len(args) == command.child_at:
                return given, args + rest
            args.append(rest.pop(0))
            continue
        if len(args) == 1 and command.second_is_data and command.second_is_data(args[0]) and not doubtful:
            if len(rest) == 1:
                if (find(name) or name in _HELP) and not is_called_consul():
                    raise UsageError(
                        f"-{name} could be a flag or the second argument: put a flag before the arguments,"
                        " or -- before them if it is data"
                    )
                return given, args + rest
            if name and not name[0].isalpha():  # such as a negative number
                args.append(rest.pop(0))
                continue
            doubtful = name
        if may_be_argument and command.second_is_name and len(args) == len(rest) == 1:
            return given, args + rest
        if word == "--":
            return given, args + rest[1:]
        if args and command.max_args is None and os.path.lexists(word):  # one of several files
            args.append(rest.pop(0))
        else:
            given.append(next(take_flags(rest, is_switch)))
    if doubtful and len(args) < 2 and not any(name in _HELP for name, _ in given):
        raise UsageError(f"flags must come before the arguments here: -{doubtful} could also be the second argument")
    return given, args


def _is_program(word: str) -> bool:
    import shutil

    return shutil.which(word) is not None


def _dashed(name: str) -> str:
    """Convert a setting's name, such as `MinQuorum`, to its flag, `min-quorum`."""
    return "".join(f"-{c.lower()}" if c.isupper() else c for c in name).removeprefix("-")


def check_arguments(call: Call, max_args: int | None) -> None:
    """Raise UsageError if there are too many arguments.

    This also catches a switch written as `-flag false`, because "false" is then parsed as an argument.
    """
    if max_args == 0 and call.args:
        raise UsageError(f"unexpected argument {call.args[0]!r}: this command takes only flags, written as -flag=value")
    if max_args is not None and len(call.args) > max_args:
        raise UsageError(f"too many arguments (expected {max_args}, got {len(call.args)})")


def _default(flag: Flag) -> object:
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
    from rostra.wire.values.durations import SECOND, parse_duration

    try:
        seconds = parse_duration(text) / SECOND
    except ValueError as e:
        raise UsageError(f'invalid value "{text}" for flag -{flag.name}: {e}') from None
    if seconds < 0:
        raise UsageError(f'invalid value "{text}" for flag -{flag.name}: it must be 0 or more')
    return seconds


def did_you_mean(word: str, known: Iterable[str], prefix: str = "") -> str:
    """Return `; did you mean "x"?` if a known word is similar to `word`, else ""."""
    import difflib

    close = difflib.get_close_matches(word, [k for k in known if k], n=1, cutoff=0.6)
    return f'; did you mean "{prefix}{close[0]}"?' if close else ""
