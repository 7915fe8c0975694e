"""Lists the modules that command lines import, without letting a command do anything.

    python -BP command_imports.py PRELOADED... < LINES

Each input line has the name of a command and the words of a command line, separated by tabs. Without words, the
command is only loaded. Each output line has the name, a colon, and the modules that PRELOADED has not imported.
Each command runs in a forked process, which ends just before its first connection, child process or change to a file.
"""

import importlib
import os
import sys
from itertools import groupby

#: The audit events after which a command may go on. Any other event ends it.
_HARMLESS = (
    *("builtins.id", "compile", "exec", "import", "marshal.loads", "code.", "function.", "object.", "sys._get"),
    *("os.listdir", "os.scandir", "os.walk", "glob.", "pathlib.Path.glob", "socket.__new__", "socket.gethostname"),
)


def main():
    lines = [line.split("\t") for line in sys.stdin.read().splitlines()]
    for module in sys.argv[1:]:
        importlib.import_module(module)
    preloaded = set(sys.modules)
    cli = importlib.import_module("rostra.cli.main")
    for noun, of_noun in groupby(lines, lambda line: line[0].split()[0]):
        _in_child(_report_noun, cli, noun, list(of_noun), preloaded)


def _in_child(function, *arguments):
    """Call a function in a forked process, and wait for it."""
    if child := os.fork():
        os.waitpid(child, 0)
        return
    try:
        function(*arguments)
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(0)


def _report_noun(cli, noun, lines, preloaded):
    cli.module_of(noun)  # once, because all its subcommands need it
    for name, *words in lines:
        _in_child(_report, cli, name, words, preloaded)


def _report(cli, name, words, preloaded):
    """Run one command line, print its modules, and exit."""
    report = os.dup(1)
    os.dup2(2, 1)
    os.geteuid = lambda: 1000  # as root, some commands read the configuration of the agent that this host has

    def finish():
        os.write(report, f"{name}: {' '.join(sys.modules.keys() - preloaded)}\n".encode())
        os._exit(0)

    def audit(event, arguments):
        is_reading = event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)
        if not is_reading and not event.startswith(_HARMLESS):
            finish()

    noun, _, subcommand = name.partition(" ")
    cli.load_command(noun, subcommand)
    sys.addaudithook(audit)
    if words:
        cli.main(words)
    finish()


if __name__ == "__main__":
    main()
