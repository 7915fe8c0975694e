"""`rostra completion bash|zsh|fish` and `-autocomplete-install`: shell completion.

On every Tab, the shell runs `rostra completion words LINE` to get the candidates. The completion scripts therefore need
no list of commands of their own.
"""

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, failing_on_os_error
from rostra.cli.help import help_text
from rostra.cli.output import block, joined, say

_BASH = """
_rostra() {
    local IFS=$'\\n'
    COMPREPLY=($(rostra completion words "${COMP_LINE:0:COMP_POINT}" 2>/dev/null | cut -f1))
    [[ ${COMP_LINE:0:COMP_POINT} =~ =[^\\ ]*$ ]] && COMPREPLY=("${COMPREPLY[@]#*=}")
}
complete -o default -F _rostra rostra
"""
_ZSH = """
#compdef rostra
_rostra() {
    local -a found
    found=("${(@f)$(rostra completion words "${(j: :)words[1,CURRENT-1]} $PREFIX" 2>/dev/null)}")
    found=("${(@)found//:/\\\\:}")
    found=("${(@)found/$'\\t'/:}")
    if [[ -n $found ]]; then _describe rostra found; else _files; fi
}
(( $+functions[compdef] )) || { autoload -U compinit && compinit }
compdef _rostra rostra
[[ $funcstack[1] != _rostra ]] || _rostra  # zsh loads it from its fpath at the first Tab
"""
_FISH = """
function __rostra_words
    rostra completion words (commandline -cp | string collect) 2>/dev/null
end
complete -c rostra -f -a '(__rostra_words)'
complete -c rostra -n 'not __rostra_words | string length -q' -F
"""
_SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}
_LINE = "command -v rostra >/dev/null && source <(rostra completion %s)\n"
_FISH_LINE = "rostra completion fish | source\n"


def _script(call: Call) -> None:
    if len(call.args) != 1 or call.args[0] not in _SCRIPTS:
        raise Failed(f"Name your shell: rostra completion {'|'.join(_SCRIPTS)}")
    say(block(_SCRIPTS[call.args[0]].strip()))


def _words(call: Call) -> None:
    for word, meaning in candidates(" ".join(call.args)):
        say(joined([word, meaning], "\t"))


def candidates(line: str) -> list[tuple[str, str]]:
    """Return the completions of the last word of `line`, each with its description. Free text has none."""
    *before, last = re.split(r"\s+", line.lstrip())
    return [(word, meaning) for word, meaning in _possible(before[1:], last) if word.startswith(last)]


def _possible(before: list[str], last: str) -> Iterable[tuple[str, str]]:
    from rostra.cli.main import NOUNS, choose, commands_of

    if before[:1] == ["help"]:
        before = before[1:]
    if not before:
        return NOUNS.items()
    if before[0] not in NOUNS:
        return ()
    commands = commands_of(before[0])
    name, rest = choose(commands, before[1:])
    if name in commands and (last.startswith("-") or rest):
        return _of_flags(commands[name], rest[-1] if rest else "", last)
    group = name.split()
    below = {c.split()[len(group)]: c for c in commands if c.split()[: len(group)] == group and c != name}
    return ((word, commands[c].summary if c.split()[-1] == word else "") for word, c in below.items())


def _of_flags(command: Command, previous: str, last: str) -> Iterator[tuple[str, str]]:
    flags = {flag.name: flag for flag in command.all_flags}
    if command.program:  # it parses its own flags, so read them from its help
        flags = {name: Flag(name, "") for name in re.findall(r"^  -([\w-]+)", help_text(command), re.MULTILINE)}
    dashes = "--" if last.startswith("--") else "-"
    name = previous.lstrip("-")
    if previous.startswith("-") and name in flags and flags[name].values:
        yield from ((value, "") for value in flags[name].values)
    elif "=" in last:
        name = last.lstrip("-").partition("=")[0]
        yield from ((f"{dashes}{name}={value}", "") for value in (flags[name].values if name in flags else ()))
    elif last.startswith("-"):
        yield from ((dashes + flag.name, flag.help) for flag in flags.values())


# -- in the shells' own files ------------------------------------------------------------------------------------------


def install() -> None:
    """Add completion to the startup file of each shell that this user has configured. Raises Failed."""
    done = []
    for file, line in _places():
        text = _read(file)
        if line not in text:
            _write(file, text + ("" if not text or text.endswith("\n") else "\n") + line)
            done.append(file)
    if not done:
        raise Failed("Completion is already installed: open a new shell to use it")
    say(f"Completion is installed in {', '.join(map(str, done))}: open a new shell to use it")


def uninstall() -> None:
    """Remove completion from the shells' startup files. Raises Failed."""
    done = []
    for file, line in _places():
        text = _read(file)
        if line in text:
            _write(file, text.replace(line, ""))
            done.append(file)
    if not done:
        raise Failed("Completion is not installed")
    say(f"Completion is removed from {', '.join(map(str, done))}")


def _places() -> list[tuple[Path, str]]:
    home = Path.home()
    fish = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config") / "fish"
    places = [
        (home / ".bashrc", home / ".bashrc", _LINE % "bash"),
        (zshrc := Path(os.environ.get("ZDOTDIR") or home) / ".zshrc", zshrc, _LINE % "zsh"),
        (fish, fish / "completions" / "rostra.fish", _FISH_LINE),
    ]
    found = [(file, line) for sign, file, line in places if sign.exists()]
    if not found:
        raise Failed(
            f"No shell startup file found: add the output of 'rostra completion {'|'.join(_SCRIPTS)}' to yours"
        )
    return found


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="surrogateescape")
    except FileNotFoundError:
        return ""
    except OSError as e:
        raise Failed(f"cannot read {file}: {e.strerror}") from None


def _write(file: Path, text: str) -> None:
    """Overwrite a file in place, which preserves a symlink, the owner and the mode."""
    with failing_on_os_error(f"cannot write {file}"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text, errors="surrogateescape")


COMMANDS = {
    "": Command(
        f"completion {'|'.join(_SCRIPTS)}",
        "Print the completion script for a shell",
        _script,
        max_args=None,
        example="source <(rostra completion bash)",
        text="'rostra -autocomplete-install' adds the script to your shells' startup files, and"
        " '-autocomplete-uninstall' removes it.",
    ),
    "words": Command(
        "completion words LINE",
        "Print the completions of a command line's last word",
        _words,
        max_args=1,
        example="rostra completion words 'rostra kv g'",
    ),
}
