"""The command line: an HTTP client of the agent, with Consul's grammar. It also starts the agent and other programs.

main.py        the table of top-level commands, and exit codes; imports nothing slow until the command is known
command.py     a command's flags and arguments; `help.py` renders `-h`
scope.py       refuses a command line whose limit is empty or would be ignored
api.py         the HTTP client
output.py      all printing, with control characters escaped on a terminal
arguments.py   data given as `@FILE`, `-` or literally; `runtime/parsing/inputs.py` reads every file
streams.py     whole files that may be `-` or a pipe
entry_files.py reads configuration entries; `entry_directories.py` finds their files
entry_changes.py decides what `config apply` writes and deletes; `entry_denies.py` keeps other writers' denies
commands/      one module for each top-level command
jobs/          programs that `watch`, `lock` and `exec` run

Commands get their data from the agent over HTTP. A few also need code from `rostra.agent`, for example to print the
agent's help, to run `validate`, or to parse the files of `services register`. They import that code inside functions,
so that other commands do not load it. Only the table of watch types is imported at module level. Likewise, subcommands
that need the schemas of `rostra.mesh` have their own modules, which their table lists with `command.deferred`.

The modules that ordinary commands load do not import `typing` at run time, because it takes a tenth of their time. They
define `TYPE_CHECKING = False`, which type checkers treat like `typing.TYPE_CHECKING`, and use plain classes instead of
`NamedTuple`.
"""
