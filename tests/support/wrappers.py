"""Ways in which people start a program that drop something it would inherit: its group, session, parent or pipes."""

import sys

#: Forks twice, as a daemon does. Only the grandchild runs the program.
_DOUBLE_FORK = "import os, sys; os.fork() and os._exit(0); os.setsid(); os.fork() and os._exit(0); {run}"

#: The words to put before a program's, by name. Wrappers can be nested.
WRAPPERS = {
    "shell": ["sh", "-c", '"$@"; true', "wrapper"],
    "timeout": ["timeout", "1h"],
    "setsid": ["setsid", "--fork"],
    "double fork": [sys.executable, "-IS", "-c", _DOUBLE_FORK.format(run="os.execvp(sys.argv[1], sys.argv[1:])")],
    "closed pipe": [sys.executable, "-IS", "-c", "import subprocess, sys; subprocess.run(sys.argv[1:])"],
}
