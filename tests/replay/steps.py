"""Parse scenarios. The files of a scenario are played in the order of their names, with one step per line.

These steps are recorded. `NAME=VALUE` before them sets a variable for that step only:

    rostra WORDS              a command line, quoted as in a shell
    METHOD PATH [BODY]        a request to $CONSUL_HTTP_ADDR with $CONSUL_HTTP_TOKEN; the body may be @FILE
    each STEP                 a read: play it with the current token, and with each narrow token
    least STEP                a write: try the narrow tokens in order and then the current one, until one succeeds
    stop NAME                 send SIGTERM to a background command, and wait for its exit status

These steps prepare others:

    set NAME=VALUE ...        set environment variables, which later steps can also use as $NAME
    file PATH                 write the indented lines that follow to a file
    token NAME RULES          create a narrow token for `each` and `least`
    start NAME rostra WORDS   run a command in the background, with its output in NAME.out and NAME.err
    serve PORT                serve the working directory over HTTP, as an application
    connect PORT              open a TCP connection, and leave it open
    sh COMMAND                run a shell command, which must succeed
    quietly STEP              play a command or request without recording it

`{a,b}` makes one step of each alternative. Indented lines below a step modify it:

    input PATH                give the command this file as stdin
    keep NAME REGEX           set a variable to the first group of the match in the output
    save PATH                 write the output to a file
    until REGEX               repeat the step until "STATUS OUTPUT" matches
    shows REGEX               also record all matches in the output; for values and effects
    ignore REGEX              omit the facts with a matching name, which depend on the host, timing or wording
    stream                    read only the head of a response that never ends
"""

import itertools
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SCENARIOS = Path(__file__).with_name("scenarios")
_STEP = re.compile(r"(?:(each|least|quietly) )?((?:[A-Z_]+=\S* )*)(\S+) ?(.*)")
_MODIFIERS = {"input", "keep", "save", "until", "shows", "ignore", "stream"}


@dataclass(frozen=True)
class Step:
    #: The file's topic and the line, with a number if the file repeats that line.
    name: str
    mode: str
    variables: str
    verb: str
    rest: str
    indented: tuple[str, ...]

    @property
    def is_request(self) -> bool:
        return self.verb.isupper()

    @property
    def is_recorded(self) -> bool:
        return self.mode != "quietly" and (self.is_request or self.verb in ("rostra", "stop"))

    def modifiers(self, keyword: str) -> list[str]:
        """Return the arguments of the modifiers with this keyword."""
        return [line.partition(" ")[2] for line in self.indented if line.partition(" ")[0] == keyword]


def steps_of(scenario: str) -> list[Step]:
    return [step for path in sorted((SCENARIOS / scenario).glob("*.txt")) for step in _parse(path)]


def _parse(path: Path) -> Iterator[Step]:
    topic = path.stem.lstrip("0123456789-")
    seen = Counter[str]()
    for first, below in re.findall(r"^([^#\s].*)\n((?:  .*\n)*)", path.read_text() + "\n", re.MULTILINE):
        indented = tuple(line[2:] for line in below.splitlines())
        if not first.startswith("file ") and (unknown := {line.split()[0] for line in indented} - _MODIFIERS):
            raise ValueError(f"{path}: unknown modifiers {sorted(unknown)} below {first!r}")
        for line in _alternatives(first):
            mode, variables, verb, rest = _STEP.fullmatch(line).groups("")
            name = " ".join(f"{topic}: {variables}{verb} {rest}".split())
            seen[name] += mode != "quietly"
            yield Step(f"{name} ({seen[name]})" if seen[name] > 1 else name, mode, variables, verb, rest, indented)


def _alternatives(line: str) -> list[str]:
    """Expand `a{b,c}` to ab and ac. Braces around a space or a double quote are JSON or HCL, and stay."""
    parts = re.split(r'\{([^{}"\s]*,[^{}"\s]*)\}', line)
    choices = [part.split(",") if number % 2 else [part] for number, part in enumerate(parts)]
    return ["".join(chosen) for chosen in itertools.product(*choices)]
