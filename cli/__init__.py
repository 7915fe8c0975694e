"""The command line: an HTTP client of the agent with Consul's grammar, and the door to the three programs.

    main.py      the table of nouns; exit codes; nothing heavy is imported before the noun is known
    command.py   what a command is: its flags and arguments          help.py     the text of -h
    api.py       the HTTP client (http.client)          output.py   all printing, with control characters escaped
    arguments.py  data given as @FILE, - or itself; `runtime/inputs.py` reads every file
    agent.py server.py connect.py                       programs, whose modules are imported when they run
    kv.py members.py …                                  one file per noun
    follow.py    a watch, from change to change         program.py  a program that is run for somebody else
    remote_job.py  what `rostra exec` asks a node for   handlers.py  runs both for an agent, as a process of its own

Parts of `rostra.agent` are imported inside functions only: for the help of the programs, for `validate`, and for the
definitions of `services register`. (The table of what can be watched is no part of a program.) Everything else that it
knows, it asks the agent over HTTP.
"""
