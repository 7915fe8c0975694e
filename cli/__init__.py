"""The command line: an HTTP client of the agent, with Consul's grammar. It also starts the agent and other programs.

main.py        the table of top-level commands, and exit codes; imports nothing slow until the command is known
command.py     a command's flags and arguments; `help.py` renders `-h`
api.py         the HTTP client
output.py      all printing, with control characters escaped
arguments.py   data given as `@FILE`, `-` or literally; `runtime/inputs.py` reads every file
commands/      one module for each top-level command
jobs/          programs that `watch`, `lock` and `exec` run

`rostra.agent` is imported only inside functions, apart from the table of watch types: for the programs' help, for
`validate`, and for the definitions of `services register`. Everything else comes from the agent over HTTP.
"""
