"""The entry point of the server process, which the agent starts with `python -P -m rostra.server -lifeline-fd N`.

N is the file descriptor of the lifeline: a socket to the agent, whose closing makes the server stop.
"""

import signal

from rostra.runtime.process import signals, tuning

if __name__ == "__main__":
    signals.survive(signal.SIGHUP)
    tuning.begin_imports()
    from rostra.server.run import main_child

    main_child()
